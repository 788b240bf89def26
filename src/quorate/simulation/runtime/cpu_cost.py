"""What it costs a simulated node to change much: time in which its loop stands still.

Virtual time does not pass while code runs, so a store that changed a million keys in one call would do so in no time.
Therefore observed stores tell how much each call changed.  A command that is done in pieces takes time, far more than
on a real machine, so that heartbeats, other requests and faults come in between although it changes hundreds of keys
only.  A command that changes them all in one turn would stop a real node that has hundreds of thousands: it is a
violation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.violation import Violation

CHANGE_S: Final = 5e-4
MOST_AT_ONCE: Final = 200
"""Changes.  What is taken back after a failure counts, and is cheap: a call may do more of that."""


class Labour:
    """Of all nodes."""

    def __init__(self, turning: Callable[[], Machine | None], on_violation: Callable[[Violation], None]) -> None:
        self._turning = turning
        self._on_violation = on_violation
        self._turn = ("", 0.0)
        """The last one in which a command was not finished: whose, and when it began."""
        self._changed = 0
        """Of that command, in that turn."""

    def changed(self, count: int, unfinished: bool) -> None:
        """The store of the node whose turn it is changed so much in one call, which may have stopped amid a command."""
        machine = self._turning()
        if unfinished and machine is not None:
            turn = machine.name, machine.simulation.now_s
            if turn != self._turn:
                self._turn, self._changed = turn, 0
            machine.spend(count * CHANGE_S)
            self._changed = count = self._changed + count
        if count > MOST_AT_ONCE:
            text = f"a command changed {count} keys or znodes while the loop did nothing else"
            self._on_violation(Violation("standstill", text))
