"""Transactions that have few bytes, and cost every replica much work: they wait here, and connections take turns.

A transaction of 50 bytes may compare 10,000 versions, and one of 2 KB may put 128 keys.  With hundreds of them in the
log, the next write of anybody else would wait for seconds.  So a door keeps few of their operations under way.  Those
that compare or delete much also have a rate (a token bucket).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from quorate.services.etcd.store.txn import MAX_COMPARED, MAX_COMPARED_IN_STEPS, Cost

T = TypeVar("T")

VERSIONS_PER_MS: Final = 100
"""At this rate, a slow processor spends about a fifth of its time on the costly commands of one door."""
MAX_UNDER_WAY: Final = 1_000
"""Operations: about five milliseconds.  The command that passes this is the last one that goes."""
MIN_RATED_SHARE: Final = MAX_UNDER_WAY // 4
"""A command that has a rate counts as so many operations at least.  Its estimate may be far too low: earlier commands
can fill a range before the compare is applied."""
MAX_WAITING: Final = 10_000
MAX_WAITING_OF_ONE: Final = 1_000
"""A connection may have so many commands waiting."""


class Costly(Generic[T]):
    """One queue of costly commands."""

    def __init__(self, now_ms: Callable[[], int], is_wanted: Callable[[T], bool]) -> None:
        """`is_wanted` tells whether a client still waits for a command.  Other commands use none of the rate."""
        self.count = 0
        self._waiting: OrderedDict[str, deque[tuple[T, Cost]]] = OrderedDict()
        """Connection -> its commands.  The first connection is next."""
        self._shares: dict[T, int] = {}
        """Commands that are under way -> their operations."""
        self._under_way = 0
        self._now_ms = now_ms
        self._is_wanted = is_wanted
        self._credit = MAX_COMPARED
        self._credited_ms = now_ms()

    def add(self, peer: str, command: T, cost: Cost) -> bool:
        """Have a command wait until `take` returns it.  False if too many wait already."""
        if self.count >= MAX_WAITING or len(self._waiting.get(peer, ())) >= MAX_WAITING_OF_ONE:
            return False
        self._waiting.setdefault(peer, deque()).append((command, cost))
        self.count += 1
        return True

    def take(self) -> T | None:
        """The next command, or None if it has to wait longer.  The command is under way until `release`."""
        now_ms = self._now_ms()
        self._credit = min(self._credit + (now_ms - self._credited_ms) * VERSIONS_PER_MS, MAX_COMPARED)
        self._credited_ms = now_ms
        if not self._waiting or self._credit <= 0 or self._under_way >= MAX_UNDER_WAY:
            return None
        peer, queue = self._waiting.popitem(last=False)
        command, cost = queue.popleft()
        if queue:
            self._waiting[peer] = queue
        self.count -= 1
        share = cost.operations
        if cost.is_rated and self._is_wanted(command):
            self._credit -= min(cost.versions, MAX_COMPARED_IN_STEPS)
            share = max(share, MIN_RATED_SHARE)
        self._shares[command] = share
        self._under_way += share
        return command

    def release(self, command: T) -> int:
        """Stop counting a command.  Returns the operations that it counted for: 0 if it did not come from `take`."""
        share = self._shares.pop(command, 0)
        self._under_way -= share
        return share

    def waiting(self) -> list[T]:
        return [command for queue in self._waiting.values() for command, _ in queue]

    def clear(self) -> None:
        self._waiting.clear()
        self.count = 0
