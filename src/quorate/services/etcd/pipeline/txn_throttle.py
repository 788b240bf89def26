"""Throttles transactions that are small on the wire but expensive for every replica to apply.

A transaction of 50 bytes may compare 10,000 versions, and one of 2 KB may put 128 keys. With hundreds of them in the
log, other clients' writes would wait for seconds. Each node therefore limits how many of their operations are in
flight, and serves connections round-robin. Transactions that compare or delete many versions are also rate-limited by a
token bucket.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from quorate.services.etcd.store.txn import MAX_COMPARE_COST, MAX_STEPPED_COMPARE_COST, TxnCost

T = TypeVar("T")

VERSIONS_PER_MS: Final = 100
"""The refill rate of the token bucket. At this rate, a slow CPU spends about a fifth of its time on the expensive
commands of one node.
"""
MAX_IN_FLIGHT_OPS: Final = 1_000
"""This many operations take about five milliseconds to apply. The last command admitted may exceed the limit."""
MIN_RATE_LIMITED_OPS: Final = MAX_IN_FLIGHT_OPS // 4
"""A rate-limited command counts as at least this many operations. Its estimate may be far too low, because earlier
commands can fill a range before the compare is applied.
"""
MAX_QUEUED: Final = 10_000
MAX_QUEUED_PER_CONNECTION: Final = 1_000
"""Limit on the queued commands of one connection."""


class TxnThrottle(Generic[T]):
    """Delays proposing etcd transactions that are expensive to apply, and releases them round-robin by connection."""

    def __init__(self, now_ms: Callable[[], int], has_waiter: Callable[[T], bool]) -> None:
        """Create a throttle.

        A command for which `has_waiter` returns False has been abandoned, and consumes no tokens.
        """
        self.queued_count = 0
        self._queues: OrderedDict[str, deque[tuple[T, TxnCost]]] = OrderedDict()
        """The queued commands by connection. The first connection is served next."""
        self._ops_by_command: dict[T, int] = {}
        """The number of operations charged for each command in flight."""
        self._in_flight_ops = 0
        self._now_ms = now_ms
        self._has_waiter = has_waiter
        self._tokens = MAX_COMPARE_COST
        self._refilled_ms = now_ms()

    def add(self, peer: str, command: T, cost: TxnCost) -> bool:
        """Queue `command` until `pop_ready` returns it. Return False if the queue is full."""
        if self.queued_count >= MAX_QUEUED or len(self._queues.get(peer, ())) >= MAX_QUEUED_PER_CONNECTION:
            return False
        self._queues.setdefault(peer, deque()).append((command, cost))
        self.queued_count += 1
        return True

    def pop_ready(self) -> T | None:
        """Return the next command, or None if none may be submitted yet. It counts as in flight until `release`."""
        now_ms = self._now_ms()
        self._tokens = min(self._tokens + (now_ms - self._refilled_ms) * VERSIONS_PER_MS, MAX_COMPARE_COST)
        self._refilled_ms = now_ms
        if not self._queues or self._tokens <= 0 or self._in_flight_ops >= MAX_IN_FLIGHT_OPS:
            return None
        peer, queue = self._queues.popitem(last=False)
        command, cost = queue.popleft()
        if queue:
            self._queues[peer] = queue
        self.queued_count -= 1
        ops = cost.operations
        if cost.is_rate_limited and self._has_waiter(command):
            self._tokens -= min(cost.versions, MAX_STEPPED_COMPARE_COST)
            ops = max(ops, MIN_RATE_LIMITED_OPS)
        self._ops_by_command[command] = ops
        self._in_flight_ops += ops
        return command

    def release(self, command: T) -> int:
        """Stop counting `command` as in flight.

        Return the operations charged for it, or 0 if it was not counted here.
        """
        ops = self._ops_by_command.pop(command, 0)
        self._in_flight_ops -= ops
        return ops

    def queued_commands(self) -> list[T]:
        return [command for queue in self._queues.values() for command, _ in queue]

    def clear(self) -> None:
        self._queues.clear()
        self.queued_count = 0
