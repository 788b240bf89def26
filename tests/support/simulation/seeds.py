"""Runs the simulation of one seed."""

from __future__ import annotations

from quorate.simulation.runner.run import PlanOptions, generate_plan, run
from quorate.simulation.runtime.plan import RunResult


def run_seed(seed: int, options: PlanOptions) -> RunResult:
    """Generate the plan for `seed` and execute it."""
    return run(generate_plan(seed, options))
