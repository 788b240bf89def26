"""Limits the memory that a node holds for its clients, with one tree of budgets that derives from one setting.

The root is the node (`limits.memory_bytes`). It has a child for each listener, which has a child for each `Use`, which
may in turn account for each connection. Bytes that are charged to a budget also count for its ancestors. The shares of
one listener add up to less than the node's limit, but those of all listeners add up to more.

A budget is enforced in one of three ways, depending on whether its memory can be refused:

- `charge` only counts. The caller checks `is_exceeded`, and rejects or postpones further requests.
- `reserve` refuses memory that would exceed the limit of the connection, the budget or an ancestor. If the budget
  itself is full, it first evicts the connections of a client that holds more (see `fair_share`).
- `update` is for buffers that already exist. It makes room by closing the slowest connections.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final, NamedTuple, Protocol

from quorate.common.runtime.fair_share import UNKNOWN_CLIENT, ClientId, FairShare

DEFAULT_MEMORY_BYTES: Final = 2 << 30
MIN_MEMORY_BYTES: Final = 256 << 20
MIN_MEMORY_PER_REQUEST_BYTE: Final = 32
"""With this ratio, one connection's share of `BUFFERS` holds the largest request even if JSON doubles its size."""


class Use(NamedTuple):
    """A purpose for which a listener holds memory, and the limits for it."""

    name: str
    share: float
    """The limit for one listener, as a fraction of the node's limit."""
    connection_share: float = 1.0
    """The limit for one connection, as a fraction of the listener's limit."""


BUFFERS: Final = Use("buffers", 1 / 8, 1 / 2)
"""Unread responses, incomplete requests and open calls. The limit per connection applies to incomplete requests."""
INPUT: Final = Use("input", 1 / 8)
"""Received bytes that wait for the scheduler."""
WATCHES: Final = Use("watches", 1 / 8, 1 / 4)
WRITES: Final = Use("writes", 1 / 8)
"""Writes that wait for admission."""
RESPONSES: Final = Use("responses", 1 / 16)
"""Large responses that are being built."""
REQUESTS: Final = Use("requests", 1 / 64, 1 / 2)
"""Complete requests that have no response yet."""
CACHE: Final = Use("cache", 1 / 64)
"""Encoded responses that are kept for identical requests."""
READS: Final = Use("reads", 1 / 128)
"""Reads that wait for a read index, for the scheduler or for their client."""


class BudgetedConnection(Protocol):
    """A connection whose buffers are charged to a `MemoryBudget`, which may ask it to close."""

    def on_budget_exceeded(self) -> None:
        """Close the connection, because the budget is exceeded and it is the slowest of the large consumers."""
        ...


class MemoryBudget:
    """One node of the tree of memory budgets.

    Example:
        ```python
        watches = MemoryBudget(1 << 30).child("etcd").for_use(WATCHES)
        if not watches.reserve(connection, 1024):
            reject(request)
        ```
    """

    def __init__(self, limit_bytes: int = DEFAULT_MEMORY_BYTES, parent: MemoryBudget | None = None) -> None:
        self.limit_bytes = limit_bytes
        self.connection_limit_bytes = limit_bytes
        self.used_bytes = 0
        self.children: dict[str, MemoryBudget] = {}
        self._parent = parent
        self.client_of: Callable[[Any], ClientId] = lambda connection: UNKNOWN_CLIENT
        """Returns the client of a connection that is passed to `reserve`."""
        self.evict: Callable[[Any], None] = lambda connection: None
        """Ends such a connection, which must then `release` its memory. It is needed if `client_of` is set."""
        self._reserved: FairShare[Hashable] = FairShare()
        self._evicted: dict[Hashable, int] = {}
        """The bytes that evicted connections have yet to release. They are available already."""
        self._evicted_bytes = 0
        self._buffered: dict[BudgetedConnection, int] = {}
        """Ordered by when each connection's buffer last shrank, oldest first."""

    def child(self, name: str) -> MemoryBudget:
        """Return the budget of the listener `name`, which is created on first use."""
        return self.for_use(Use(name, 1.0))

    def remove_child(self, name: str) -> None:
        """Detach the budget of a listener that has closed. Its past and future charges no longer count for this one."""
        budget = self.children.pop(name, None)
        if budget is not None:
            self.charge(-budget.used_bytes)
            budget._parent = None

    def for_use(self, use: Use) -> MemoryBudget:
        """Return this listener's budget for `use`, which is created on first use."""
        budget = self.children.get(use.name)
        if budget is None:
            budget = self.children[use.name] = MemoryBudget(int(self.limit_bytes * use.share), self)
            budget.connection_limit_bytes = int(budget.limit_bytes * use.connection_share)
        return budget

    @property
    def is_exceeded(self) -> bool:
        return self.used_bytes > self.limit_bytes

    def charge(self, delta_bytes: int) -> None:
        """Add `delta_bytes`, which is negative if memory was freed, without checking any limit."""
        budget: MemoryBudget | None = self
        while budget is not None:
            budget.used_bytes += delta_bytes
            budget = budget._parent

    def reserve(self, connection: Hashable, size_bytes: int) -> bool:
        """Charge `size_bytes` to `connection` and return True, or return False if that would exceed a limit."""
        connection_bytes = self._reserved.amount_of(connection) + size_bytes
        if connection_bytes > self.connection_limit_bytes or connection in self._evicted:
            return False
        client = self.client_of(connection)
        while (exceeded := self._find_exceeded(size_bytes - self._evicted_bytes)) is not None:
            victim = self._reserved.find_victim(client, size_bytes) if exceeded is self else None
            if victim is None or victim == connection:
                return False
            self._evicted[victim] = self._reserved.remove(victim)
            self._evicted_bytes += self._evicted[victim]
            self.evict(victim)
        self._reserved.add(connection, client, size_bytes)
        self.charge(size_bytes)
        return True

    def release(self, connection: Hashable, size_bytes: int) -> None:
        """Free memory that `reserve` has granted."""
        if connection in self._evicted:
            self._evicted_bytes -= size_bytes
            self._evicted[connection] -= size_bytes
            if not self._evicted[connection]:
                del self._evicted[connection]
        else:
            self._reserved.subtract(connection, size_bytes)
        self.charge(-size_bytes)

    def update(self, connection: BudgetedConnection, buffered_bytes: int) -> None:
        """Record the bytes buffered for `connection`. If they have grown, close connections until no limit is exceeded.

        If the node's limit is exceeded, the connections are taken from whichever budget buffers the most.
        """
        previous_bytes = self._buffered.get(connection, 0)
        if buffered_bytes < previous_bytes:
            del self._buffered[connection]
        if buffered_bytes:
            self._buffered[connection] = buffered_bytes
        self.charge(buffered_bytes - previous_bytes)
        while buffered_bytes > previous_bytes and (exceeded := self._find_exceeded(0)) is not None:
            candidates = list(exceeded._budgets_with_buffers())
            if not candidates:
                return
            max(candidates, key=lambda budget: budget.used_bytes)._close_slowest()

    def _find_exceeded(self, extra_bytes: int) -> MemoryBudget | None:
        """Return the first of this budget and its ancestors that has no room for `extra_bytes`."""
        budget: MemoryBudget | None = self
        while budget is not None and budget.used_bytes + extra_bytes <= budget.limit_bytes:
            budget = budget._parent
        return budget

    def _budgets_with_buffers(self) -> Iterator[MemoryBudget]:
        if self._buffered:
            yield self
        for child in self.children.values():
            yield from child._budgets_with_buffers()

    def _close_slowest(self) -> None:
        """Close the slowest connection that holds at least half the average. A smaller one would free little."""
        average_bytes = self.used_bytes // len(self._buffered)
        for connection, held_bytes in self._buffered.items():
            if 2 * held_bytes >= average_bytes:
                self.update(connection, 0)
                connection.on_budget_exceeded()
                return
        raise AssertionError("at least one connection must hold the average")
