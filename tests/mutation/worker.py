"""Worker process that runs one mutant: `python -m tests.mutation.worker NAME FIRST COUNT [DURATION_S]`.

It runs up to COUNT seeds starting at FIRST, and stops at the first finding. For each seed it prints one line of JSON,
either `{"seed": 3}` or the finding. All other output goes to stderr. If NAME is `CONTROL_PREFIX` followed by a campaign
name, no mutant is applied.
"""

from __future__ import annotations

import json
import logging
import resource
import sys
from dataclasses import asdict
from typing import Final

from tests.mutation import apply, campaign
from tests.mutation.catalog import MUTANTS

CONTROL_PREFIX: Final = "unmutated-"
MEMORY_LIMIT_BYTES: Final = 4 << 30
"""Prevents a mutant that allocates in an infinite loop from exhausting the machine's memory."""


def run_seeds(name: str, first: int, count: int, duration_s: float | None) -> None:
    results, sys.stdout = sys.stdout, sys.stderr
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))
    logging.disable()  # the simulated nodes' logs are not needed
    mutant = None if name.startswith(CONTROL_PREFIX) else MUTANTS[name]
    campaign_name = name.removeprefix(CONTROL_PREFIX) if mutant is None else mutant.campaign
    if mutant is not None:
        apply.apply(mutant)
    campaign.load(campaign_name)
    if mutant is not None:
        apply.check_applied(mutant)
    for seed in range(first, first + count):
        finding = campaign.run(campaign_name, seed, duration_s)
        print(json.dumps({"seed": seed} if finding is None else asdict(finding)), file=results, flush=True)
        if finding is not None:
            return


if __name__ == "__main__":
    name, first, count, *duration_s = sys.argv[1:]
    run_seeds(name, int(first), int(count), float(duration_s[0]) if duration_s else None)
