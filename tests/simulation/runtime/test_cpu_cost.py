"""Tests that the simulator detects a store that makes too many changes without yielding."""

from __future__ import annotations

import asyncio

from quorate.simulation.runtime.cpu_cost import CHANGE_COST_S, MAX_CHANGES_PER_ITERATION, CpuCostModel
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation


def violations_of(*iterations: tuple[int, ...]) -> tuple[list[Violation], float]:
    """Record one tuple of change counts per event loop iteration, and return the violations and the elapsed time."""
    simulation = Simulation(seed=1)
    violations: list[Violation] = []
    cost_model = CpuCostModel(simulation.running_machine, violations.append)

    async def main() -> None:
        for calls in iterations:
            for count in calls:
                cost_model.record_changes(count, True)
            await asyncio.sleep(0)

    simulation.run(simulation.boot("10.0.0.1"), main())
    return violations, simulation.now_s


def test_changes_spread_over_iterations_are_allowed_and_take_time() -> None:
    violations, elapsed_s = violations_of(*[(MAX_CHANGES_PER_ITERATION,)] * 5)
    assert not violations
    assert elapsed_s >= 4 * MAX_CHANGES_PER_ITERATION * CHANGE_COST_S


def test_too_many_changes_in_one_iteration_is_a_violation() -> None:
    violations, _ = violations_of((MAX_CHANGES_PER_ITERATION, 1))
    assert [violation.check for violation in violations] == ["event loop stall"]


def test_too_many_changes_in_one_call_is_a_violation() -> None:
    violations: list[Violation] = []
    CpuCostModel(lambda: None, violations.append).record_changes(MAX_CHANGES_PER_ITERATION + 1, False)
    assert [violation.check for violation in violations] == ["event loop stall"]
