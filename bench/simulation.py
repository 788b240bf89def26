"""Measures the speed of the simulator on one core and on all cores.

    python bench/simulation.py [--duration 60] [--seeds 3] [--rate 120]

It reports simulated seconds per real second for three nodes and ten clients: without faults, with all faults, and with
tracing. It then runs a campaign of many seeds with one process per core. The target is 30 on one core.

Clients wait for responses, so they perform fewer operations than requested. At a requested rate of 120 per second they
perform 100 while active, and none during the final phase of a run, which also counts as simulated time.
"""

from __future__ import annotations

import argparse
import os
import time
from dataclasses import replace

from quorate.simulation.runner.campaign import run_campaign
from quorate.simulation.runner.run import PlanOptions, generate_plan, run, run_seed

TARGET_SPEED = 30.0


def measure(name: str, options: PlanOptions, seeds: int, *, record: bool = False) -> float:
    """Print and return the simulated seconds per second of this process's CPU time."""
    simulated_s = operations = 0.0
    started_s = time.process_time()
    for seed in range(seeds):
        result = run_seed(seed, options, record=record)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        simulated_s += result.simulated_s
        operations += result.coverage["operations"]
    speed = simulated_s / (time.process_time() - started_s)
    print(f"{name:<28} {speed:8.1f} simulated s/s   {operations / simulated_s:6.1f} operations per simulated s")
    return speed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--duration", type=float, default=60.0, help="simulated seconds of each run")
    parser.add_argument("--seeds", type=int, default=3, help="runs per measurement")
    parser.add_argument("--rate", type=float, default=120.0, help="requested operations per simulated second")
    arguments = parser.parse_args()
    all_faults = PlanOptions(duration_s=arguments.duration, operations_per_s=arguments.rate)
    no_faults = replace(all_faults, faults=())
    speed = measure("3 nodes, no faults", no_faults, arguments.seeds)
    measure("3 nodes, all faults", all_faults, arguments.seeds)
    measure("3 nodes, all faults, traced", all_faults, arguments.seeds, record=True)
    measure("5 nodes, all faults", replace(all_faults, nodes=5), arguments.seeds)
    jobs = os.cpu_count() or 1
    started_s = time.perf_counter()
    plans = [generate_plan(seed, all_faults) for seed in range(4 * jobs)]
    simulated_s = sum(summary.simulated_s for summary in run_campaign(plans, run, jobs))
    print(
        f"{f'3 nodes, all faults, {jobs} jobs':<28} {simulated_s / (time.perf_counter() - started_s):8.1f} simulated "
        "s/s"
    )
    print(f"target {TARGET_SPEED:.0f} simulated s/s on one core: {'met' if speed >= TARGET_SPEED else 'MISSED'}")


if __name__ == "__main__":
    main()
