"""A simulated node whose store changes too much at once is found out."""

from __future__ import annotations

import asyncio

from quorate.simulation.runtime.cpu_cost import CHANGE_S, MOST_AT_ONCE, Labour
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation


def violations_of(*turns: tuple[int, ...]) -> tuple[list[Violation], float]:
    """What comes of a command that changes so much with each call, in one turn of the loop after another; how long."""
    simulation = Simulation(seed=1)
    found: list[Violation] = []
    labour = Labour(simulation.turning, found.append)

    async def work() -> None:
        for calls in turns:
            for count in calls:
                labour.changed(count, True)
            await asyncio.sleep(0)

    simulation.run(simulation.boot("10.0.0.1"), work())
    return found, simulation.now_s


def test_much_may_be_changed_in_many_turns_and_takes_time() -> None:
    found, took_s = violations_of(*[(MOST_AT_ONCE,)] * 5)
    assert not found
    assert took_s >= 4 * MOST_AT_ONCE * CHANGE_S


def test_much_may_not_be_changed_in_one_turn_however_many_calls_it_takes() -> None:
    found, _ = violations_of((MOST_AT_ONCE, 1))
    assert [violation.check for violation in found] == ["standstill"]


def test_one_call_may_not_change_much() -> None:
    found: list[Violation] = []
    Labour(lambda: None, found.append).changed(MOST_AT_ONCE + 1, False)
    assert [violation.check for violation in found] == ["standstill"]
