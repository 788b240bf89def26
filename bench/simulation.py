"""Measures the speed of the simulator in simulated seconds per CPU second.

    python bench/simulation.py [--duration 60] [--seeds 3] [--rate 100] [--service NAME] [--source]

It runs the default campaign (three nodes, ten clients and all faults) for each service. Without `--service`, it then
varies the ZooKeeper campaign, and finally runs it with one process per core, which includes starting those processes.

Like `quorate simulate`, it uses the modules that `quorate compile --simulator` has built, unless `--source` is given.

Each line ends with a digest of its runs. A pure optimization leaves the digests unchanged. Other changes alter the
runs, so comparing them takes more seeds. CPU time still rises on a busy machine, so alternate between the two commits.

Clients wait for responses, so they perform fewer operations than requested. They perform none during the final phase of
a run, which also counts as simulated time.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Iterable
from dataclasses import replace
from functools import partial

from quorate.common.compilation.finder import loaded_target, use_compiled_for_simulator

if "--source" not in sys.argv:  # This must precede the import of the simulator.
    use_compiled_for_simulator()

from quorate.simulation.runner.campaign import CampaignTotals, Summary, run_and_summarize, run_campaign
from quorate.simulation.runner.run import PlanOptions, generate_plan, run

SERVICES = ("zookeeper", "etcd", "objects")


def cpu_time_s() -> float:
    """Return the CPU time of this process and of its children that have exited."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def report(name: str, summaries: Iterable[Summary]) -> None:
    """Execute the runs by iterating over `summaries`, and print their speed."""
    totals = CampaignTotals()
    started_s = cpu_time_s()
    for summary in summaries:
        assert not summary.check, f"seed {summary.plan.seed}: {summary.check}: {summary.text}"
        totals.add(summary)
    cpu_s = cpu_time_s() - started_s
    print(
        f"{name:<22} {totals.simulated_s / cpu_s:6.1f} simulated s per CPU s  {cpu_s:6.1f} CPU s  "
        f"{totals.coverage['operations'] / totals.simulated_s:5.1f} operations per simulated s  {totals.digest()[:16]}"
    )


def measure(name: str, options: PlanOptions, seeds: int, *, record: bool = False) -> None:
    runner = partial(run, record=record)
    report(name, (run_and_summarize(runner, generate_plan(seed, options)) for seed in range(seeds)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--duration", type=float, default=60.0, help="simulated seconds of each run")
    parser.add_argument("--seeds", type=int, default=3, help="runs per measurement")
    parser.add_argument("--rate", type=float, default=100.0, help="requested operations per simulated second")
    parser.add_argument("--service", help="measure only the default campaign of this service")
    parser.add_argument("--source", action="store_true", help="do not use compiled modules")
    arguments = parser.parse_args()
    print(f"compiled modules: {loaded_target() or 'none'}")
    default = PlanOptions(duration_s=arguments.duration, operations_per_s=arguments.rate)
    for service in [arguments.service] if arguments.service else SERVICES:
        measure(service, replace(default, service=service), arguments.seeds)
    if arguments.service:
        return
    measure("zookeeper, no faults", replace(default, faults=()), arguments.seeds)
    measure("zookeeper, traced", default, arguments.seeds, record=True)
    measure("zookeeper, 5 nodes", replace(default, nodes=5), arguments.seeds)
    jobs = os.cpu_count() or 1
    plans = [generate_plan(seed, default) for seed in range(4 * jobs)]
    report(f"zookeeper, {jobs} jobs", run_campaign(plans, run, jobs))


if __name__ == "__main__":
    main()
