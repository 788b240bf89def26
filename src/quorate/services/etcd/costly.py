"""Commands that have few bytes, and cost every replica much work: they enter the log at a limited rate.

A transaction of 50 bytes may compare 10,000 versions.  With 300 of them in the log, the next write of anybody else
would wait for seconds.  So they wait here, behind a token bucket, and connections take turns.  Costs are in compared
versions (`transactions.estimate_cost`).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from quorate.services.etcd.transactions import MAX_COMPARED

T = TypeVar("T")

COST_PER_MS: Final = 100
"""At this rate, a slow processor spends about a fifth of its time on the costly commands of one door."""
MAX_UNDER_WAY: Final = 4
"""An estimate may be far too low: earlier commands can fill a range before the compare is applied."""
MAX_WAITING: Final = 10_000
MAX_WAITING_OF_ONE: Final = 1_000
"""A connection may have so many commands waiting."""


class Costly(Generic[T]):
    """The costly commands of one door."""

    def __init__(self, now_ms: Callable[[], int], is_wanted: Callable[[T], bool]) -> None:
        """`is_wanted` tells whether a client still waits for a command.  Other commands cost nothing."""
        self.count = 0
        self._waiting: OrderedDict[str, deque[tuple[T, int]]] = OrderedDict()
        """Connection -> its commands and their costs.  The first connection is next."""
        self._now_ms = now_ms
        self._is_wanted = is_wanted
        self._credit = MAX_COMPARED
        self._credited_ms = now_ms()

    def add(self, peer: str, command: T, cost: int) -> bool:
        """Have a command wait until `take` returns it.  False if too many wait already."""
        if self.count >= MAX_WAITING or len(self._waiting.get(peer, ())) >= MAX_WAITING_OF_ONE:
            return False
        self._waiting.setdefault(peer, deque()).append((command, min(cost, MAX_COMPARED)))
        self.count += 1
        return True

    def take(self) -> T | None:
        """The next command, or None if it has to wait longer."""
        now_ms = self._now_ms()
        self._credit = min(self._credit + (now_ms - self._credited_ms) * COST_PER_MS, MAX_COMPARED)
        self._credited_ms = now_ms
        if not self._waiting or self._credit <= 0:
            return None
        peer, queue = self._waiting.popitem(last=False)
        command, cost = queue.popleft()
        if queue:
            self._waiting[peer] = queue
        self.count -= 1
        if self._is_wanted(command):
            self._credit -= cost
        return command

    def waiting(self) -> list[T]:
        return [command for queue in self._waiting.values() for command, _ in queue]

    def clear(self) -> None:
        self._waiting.clear()
        self.count = 0
