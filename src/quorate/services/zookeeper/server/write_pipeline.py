"""Limits the writes that a ZooKeeper frontend has in flight, so that one client cannot delay all others.

The next write of any client, on any node, waits behind all writes in flight. Parsing a write is far cheaper than
applying it, so clients that pipeline their requests could queue seconds of work. Once the pipeline is full, each
connection may have only a few writes in flight, and multis are queued like large writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from quorate.services.api import Group, Waiter
from quorate.services.zookeeper.server.stats import ServerStats

MAX_OPERATIONS: Final = 2_048
"""The pipeline is full at this many operations in flight. That is two full log entries, so that one is applied while
the next is replicated.
"""
IN_FLIGHT_WHEN_FULL: Final = 8
BYTES_PER_OPERATION: Final = 32
"""The frontend does not decode a multi, so it counts one operation per this many bytes."""


class WritePipeline:
    """Collects a ZooKeeper frontend's commands for the next submission, and limits its operations in flight."""

    def __init__(self, group: Group, counters: ServerStats, max_in_flight: int) -> None:
        self.min_in_flight = min(IN_FLIGHT_WHEN_FULL, max_in_flight)
        """A connection may have this many writes in flight even if the pipeline is full."""
        self.commands: list[bytes] = []
        """The commands that will be submitted at the end of this event-loop iteration."""
        self.waiters: list[Waiter] = []
        """One waiter for each of `commands`."""
        self._group = group
        self._counters = counters
        self._max_in_flight = max_in_flight
        self._operations = 0
        self._submitted = 0
        self._completed = 0
        self._pending_multi_operations = 0
        self._multi_operations: deque[tuple[int, int]] = deque()
        """(sequence number of the last command, operations in multis) for each submission in flight that contains
        multis.
        """

    def has_capacity(self, in_flight: int, pending_commands: list[bytes]) -> bool:
        """Return whether a connection with `in_flight` writes may add another beyond `min_in_flight`."""
        return in_flight < self._max_in_flight and self._operations + len(pending_commands) < MAX_OPERATIONS

    def reserve_multi(self, size_bytes: int) -> bool:
        """Count a multi toward the next submission. Return False if the pipeline is full and the multi must wait."""
        if self._operations >= MAX_OPERATIONS:
            return False
        self._pending_multi_operations += size_bytes // BYTES_PER_OPERATION
        self._operations += size_bytes // BYTES_PER_OPERATION
        return True

    def submit(self, commands: Sequence[bytes], waiters: Sequence[Waiter], term: int | None = None) -> None:
        """Count the commands as in flight, and pass them to `Group.submit`."""
        count = len(commands)
        self._counters.record_submitted(count, self._group.now_ms())
        self._submitted += count
        self._operations += count
        if self._pending_multi_operations:
            self._multi_operations.append((self._submitted, self._pending_multi_operations))
            self._pending_multi_operations = 0
        self._group.submit(commands, waiters, term)

    def record_completed(self, count: int) -> None:
        """Record that `count` commands were applied, rejected or lost."""
        self._counters.record_completed(count, self._group.now_ms())
        self._completed += count
        self._operations -= count
        while self._multi_operations and self._multi_operations[0][0] <= self._completed:
            self._operations -= self._multi_operations.popleft()[1]
