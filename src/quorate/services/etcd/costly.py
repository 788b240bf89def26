"""Commands that have few bytes, and cost every replica much work: they enter the log at a limited rate.

A transaction of 50 bytes may compare 10,000 versions.  With 300 of them in the log, the next write of anybody else
would wait for seconds.  So they wait here, behind a token bucket.  The cheapest goes first: a client with modest ranges
does not wait for a client with huge ones.  Costs are in compared versions (`transactions.range_cost`).
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Final, Generic, TypeVar

from quorate.services.etcd.transactions import MAX_COMPARED

T = TypeVar("T")

FREE_COST: Final = 64
"""A command up to this cost is not limited: applying it takes about as long as receiving it."""
COST_PER_MS: Final = 200
"""About a third of the time of a slow processor."""
BYTES_FOR_ONE: Final = 64
"""Replicating so many bytes counts as one compared version."""
MAX_WAITING: Final = 1_000
"""More are refused: most of them would only time out."""


class Costly(Generic[T]):
    """The costly commands of one door."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.waiting: list[tuple[int, int, T]] = []
        """A heap of (cost, number of arrival, command)."""
        self._now_ms = now_ms
        self._arrivals = 0
        self._credit = MAX_COMPARED
        self._credited_ms = now_ms()

    def add(self, command: T, cost: int, size_bytes: int) -> None:
        """Have a command wait until `take` returns it."""
        self._arrivals += 1
        heappush(self.waiting, (min(cost, MAX_COMPARED) + size_bytes // BYTES_FOR_ONE, self._arrivals, command))

    def take(self) -> T | None:
        """The next command, or None if it has to wait longer."""
        now_ms = self._now_ms()
        self._credit = min(self._credit + (now_ms - self._credited_ms) * COST_PER_MS, MAX_COMPARED)
        self._credited_ms = now_ms
        if not self.waiting or self._credit <= 0:
            return None
        cost, _, command = heappop(self.waiting)
        self._credit -= cost
        return command

    def keep(self, is_wanted: Callable[[T], bool]) -> None:
        """Forget all other commands."""
        self.waiting = [item for item in self.waiting if is_wanted(item[2])]
        heapify(self.waiting)
