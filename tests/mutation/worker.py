"""Worker process that runs one mutant: `python -m tests.mutation.worker NAME SEED...`.

It prints one `SeedResult` per line as JSON, and stops at the first finding. All other output goes to stderr. If NAME is
`CONTROL_PREFIX` followed by a campaign name, no mutant is applied.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import logging
import math
import os
import resource
import signal
import sys
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from tests.mutation import apply, campaign
from tests.mutation.catalog import MUTANTS
from tests.mutation.mutant import is_test
from tests.mutation.records import SeedResult

CONTROL_PREFIX: Final = "unmutated-"
MEMORY_LIMIT_BYTES: Final = 4 << 30
"""Prevents a mutant that allocates in an infinite loop from exhausting the machine's memory."""
SEED_CPU_LIMIT_S: Final = 360.0
"""SIGPROF kills a worker that spends this much CPU time on one seed, which normally takes 5 to 20 seconds.

The unmutated code gets half as much, so that a seed that is merely slow cannot count as a hang of the mutant.
"""


def seed_cpu_limit_s(name: str) -> float:
    return SEED_CPU_LIMIT_S / 2 if name.startswith(CONTROL_PREFIX) else SEED_CPU_LIMIT_S


def load(name: str) -> str:
    """Apply the mutant, import its campaign and return the campaign's name."""
    mutant = None if name.startswith(CONTROL_PREFIX) else MUTANTS[name]
    campaign_name = name.removeprefix(CONTROL_PREFIX) if mutant is None else mutant.campaign
    # The imports take 0.6 s. Garbage collection would add 0.1 s, and a missing bytecode cache 1.5 s.
    sys.dont_write_bytecode = False
    os.environ.pop("QUORATE_COMPILED", None)  # A mutant changes only the Python source.
    gc.disable()
    if mutant is not None:
        apply.apply(mutant)
    campaign.load(campaign_name)
    if mutant is not None:
        if is_test(campaign_name):
            for module in mutant.modules():
                importlib.import_module(module)
        apply.check_applied(mutant)
    gc.freeze()
    gc.enable()
    return campaign_name


def run_seeds(name: str, seeds: Sequence[int], time_slice_s: float, duration_s: float | None) -> None:
    results, sys.stdout = sys.stdout, sys.stderr
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))
    campaign_name = load(name)
    if not is_test(campaign_name):
        logging.disable()  # the simulated nodes' logs are not needed
    cpu_s = 0.0
    for seed in seeds:
        signal.setitimer(signal.ITIMER_PROF, seed_cpu_limit_s(name))
        finding = campaign.run(campaign_name, seed, duration_s)
        signal.setitimer(signal.ITIMER_PROF, 0)
        previous_cpu_s, cpu_s = cpu_s, time.process_time()
        result = SeedResult(name, seed, cpu_s - previous_cpu_s, finding)
        print(msgspec.json.encode(result).decode(), file=results, flush=True)
        if finding is not None or cpu_s >= time_slice_s:
            return


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("name")
    parser.add_argument("seeds", type=int, nargs="+")
    parser.add_argument("--time-slice", type=float, default=math.inf, help="CPU seconds after which no seed is started")
    parser.add_argument("--duration", type=float, help="simulated seconds per run")
    options = parser.parse_args()
    run_seeds(options.name, options.seeds, options.time_slice, options.duration)
    os._exit(0)  # A normal exit would spend time on freeing every object.
