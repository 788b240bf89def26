"""How much work a door has under way.  The next write of any client, on any node, waits behind all of it.

Reading a write costs far less than applying it, so clients that do not wait for answers could pile up seconds of work.
Once the pipeline is full, each connection may have only a few writes in flight, and multis wait as large writes do.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from quorate.services.api import Group, Waiter
from quorate.services.zookeeper.server.stats import Counters

MAX_OPERATIONS: Final = 2_048
"""Two full entries: one is applied while the next is replicated."""
IN_FLIGHT_WHEN_FULL: Final = 8
OPERATION_BYTES: Final = 32
"""A multi counts as one operation for so many bytes.  The door does not decode it."""


class Pipeline:
    """Holds the commands of the next submission and counts the operations that are in flight."""

    def __init__(self, group: Group, counters: Counters, max_in_flight: int) -> None:
        self.min_in_flight = min(IN_FLIGHT_WHEN_FULL, max_in_flight)
        """A connection may always have so many writes in flight."""
        self.commands: list[bytes] = []
        """The commands that will be submitted at the end of this event-loop iteration."""
        self.waiters: list[Waiter] = []
        """One waiter for each of `commands`."""
        self._group = group
        self._counters = counters
        self._max_in_flight = max_in_flight
        self._operations = 0
        self._submitted = 0
        self._answered = 0
        self._in_new_multis = 0
        self._in_multis: deque[tuple[int, int]] = deque()
        """Per submission with multis: (the number of its last command, their operations)."""

    def has_room(self, in_flight: int, gathered: list[bytes]) -> bool:
        """Whether a connection may go beyond `min_in_flight`.  `gathered`: commands for the next submission."""
        return in_flight < self._max_in_flight and self._operations + len(gathered) < MAX_OPERATIONS

    def reserve_multi(self, size_bytes: int) -> bool:
        """Count a multi for the next submission.  False if it has to wait."""
        if self._operations >= MAX_OPERATIONS:
            return False
        self._in_new_multis += size_bytes // OPERATION_BYTES
        self._operations += size_bytes // OPERATION_BYTES
        return True

    def submit(self, commands: Sequence[bytes], waiters: Sequence[Waiter], generation: int | None = None) -> None:
        """Count the commands, and give them to `Group.submit`."""
        count = len(commands)
        self._counters.submitted(count, self._group.now_ms())
        self._submitted += count
        self._operations += count
        if self._in_new_multis:
            self._in_multis.append((self._submitted, self._in_new_multis))
            self._in_new_multis = 0
        self._group.submit(commands, waiters, generation)

    def answered(self, count: int) -> None:
        """So many commands were applied, refused or lost."""
        self._counters.answered(count, self._group.now_ms())
        self._answered += count
        self._operations -= count
        while self._in_multis and self._in_multis[0][0] <= self._answered:
            self._operations -= self._in_multis.popleft()[1]
