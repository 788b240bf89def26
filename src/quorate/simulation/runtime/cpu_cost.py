"""Charges virtual CPU time for large commands, and reports those that would stall the event loop.

Virtual time does not pass while code runs, so a store could change a million keys in one call at no cost. The observed
stores therefore report how many changes each call made. A command that is applied incrementally is charged far more
time than on a real machine, so that heartbeats, other requests and faults interleave with it even though it changes
only hundreds of keys. Making more than `MAX_CHANGES_PER_ITERATION` changes without yielding to the event loop is a
violation, because the same code would stall a real node with hundreds of thousands of keys.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.violation import Violation

CHANGE_COST_S: Final = 5e-4
MAX_CHANGES_PER_ITERATION: Final = 200
"""Limit on the keys or znodes that a command changes in one iteration. Changes that are rolled back after a failure
count too. They are cheap, so a store may make more of them per call.
"""


class CpuCostModel:
    """Charges simulated CPU time for large store commands, and reports those that would stall the event loop."""

    def __init__(
        self, running_machine: Callable[[], Machine | None], on_violation: Callable[[Violation], None]
    ) -> None:
        self._running_machine = running_machine
        self._on_violation = on_violation
        self._iteration = ("", 0.0)
        """Machine name and start time of the last loop iteration in which a command was left unfinished."""
        self._change_count = 0
        """Changes made by that command in that iteration."""

    def record_changes(self, count: int, unfinished: bool) -> None:
        """Record that the running node's store made `count` changes in one call.

        `unfinished` is true if the call stopped in the middle of a command.
        """
        machine = self._running_machine()
        if unfinished and machine is not None:
            iteration = machine.name, machine.simulation.now_s
            if iteration != self._iteration:
                self._iteration, self._change_count = iteration, 0
            machine.spend(count * CHANGE_COST_S)
            self._change_count = count = self._change_count + count
        if count > MAX_CHANGES_PER_ITERATION:
            message = f"a command changed {count} keys or znodes without yielding to the event loop"
            self._on_violation(Violation("event loop stall", message))
