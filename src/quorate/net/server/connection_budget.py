"""Divides a limited number of client connections among the listeners that are running, and among their clients.

Each listener gets an equal share. When another listener starts, the others keep the connections that exceed their new
share. Until those have closed, the new listener gets only what is free, so that the total always fits.

When a listener is full, a new connection replaces one of the client that has the most (see
`quorate.common.runtime.fair_share`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Final, Protocol

from quorate.common.runtime.fair_share import UNKNOWN_CLIENT, ClientId, FairShare, host_of
from quorate.common.security.principal import Principal

MAX_IDLE_SEARCH: Final = 1_000
"""Limits the time that the search for an idle connection takes while clients keep connecting to a full listener."""


class LimitedConnection(Protocol):
    """A connection that counts against a listener's limit, and may have to make room for another one."""

    @property
    def peer(self) -> str:
        """The client's address, as `host:port`."""
        ...

    def is_idle(self) -> bool:
        """Return whether the client would lose nothing if the connection were closed."""
        ...

    def evict(self) -> None:
        """Close the connection immediately, because another client needs its resources."""
        ...


class ConnectionBudget:
    """The client connections that all listeners of a process may have open together."""

    def __init__(self, capacity: Callable[[Collection[str]], int]) -> None:
        """`capacity` returns the total number of connections, given the names of the running listeners."""
        self._capacity = capacity
        self._total = 0
        self.reserved: Callable[[], int] = lambda: 0
        """Returns how much of the capacity the process needs for other connections at the moment."""
        self.on_overflow: Callable[[str, int], None] = lambda name, limit: None
        """Called with a listener's name and limit when it refuses or evicts a connection."""
        self._shares: dict[str, ConnectionShare] = {}

    def add(self, name: str) -> ConnectionShare:
        """Return the share of a listener that is about to start."""
        share = self._shares[name] = ConnectionShare(self, name)
        self._total = self._capacity(self._shares)
        return share

    def remove(self, name: str) -> None:
        """Divide the share of a stopped listener among the others."""
        if self._shares.pop(name, None) is not None and self._shares:
            self._total = self._capacity(self._shares)

    def reached_limits(self, configured: int) -> dict[str, int]:
        """Return the limit of each listener that is full."""
        limits = {name: share.limit(configured) for name, share in self._shares.items()}
        return {name: limit for name, limit in limits.items() if self._shares[name].count() >= limit}

    def limit_of(self, share: ConnectionShare) -> int:
        """Return how many connections the share's listener may have now. It is at least one."""
        others = [other.count() for other in self._shares.values() if other is not share]
        total = self._total - self.reserved()
        return max(1, min(total // (len(others) + 1), total - sum(others)))


class ConnectionShare:
    """The connections of one listener, and their clients. Without a budget, only the configured limit applies."""

    def __init__(self, budget: ConnectionBudget | None = None, name: str = "") -> None:
        self._budget = budget
        self._name = name
        self._connections: FairShare[LimitedConnection] = FairShare()
        self._by_peer: dict[str, LimitedConnection] = {}
        self.has_authentication: Callable[[], bool] = lambda: False
        """Returns whether clients can log in after they have connected. A frontend that calls `identify` sets it."""
        self.refusal: Callable[[Principal], str | None] = lambda principal: None
        """Returns why a client may not connect at all, or None."""

    def count(self) -> int:
        return len(self._connections)

    def limit(self, configured: int) -> int:
        """Return how many connections the listener may have now, given its configured limit."""
        return configured if self._budget is None else min(configured, self._budget.limit_of(self))

    def on_overflow(self, limit: int) -> None:
        """Record that a connection is refused or evicted because of the limit. Only a budget reports that."""
        if self._budget is not None:
            self._budget.on_overflow(self._name, limit)

    def admit(self, connection: LimitedConnection, principal: Principal, configured_limit: int) -> bool:
        """Register a connection, and evict another one if necessary. Return False if the caller must close it."""
        if self.refusal(principal) is not None:
            return False
        client = ClientId(principal.verified_name, host_of(connection.peer))
        if self.count() >= (limit := self.limit(configured_limit)):
            self.on_overflow(limit)
            if (victim := self._find_victim(client)) is None:
                return False
            self.remove(victim)
            victim.evict()
        self._connections.add(connection, client)
        self._by_peer[connection.peer] = connection
        return True

    def _find_victim(self, client: ClientId) -> LimitedConnection | None:
        connections = self._connections
        larger = connections.larger_client(client)
        if idle := _first_idle(connections.holders_of(larger or client)):
            return idle
        victim = connections.find_victim(client)
        if victim is None and self.has_authentication():
            victim = connections.oldest_anonymous()
        return victim or _first_idle(connections.holders())

    def remove(self, connection: LimitedConnection) -> None:
        """Unregister a connection. Do nothing if it is not registered."""
        self._connections.remove(connection)
        if self._by_peer.get(connection.peer) is connection:
            del self._by_peer[connection.peer]

    def mark_active(self, connection: LimitedConnection) -> None:
        """Record a request. Of a client's idle connections, the one whose last request is oldest is evicted first."""
        self._connections.renew(connection)

    def identify(self, peer: str, user: str) -> None:
        """Charge the connection from `peer` to the user whose credential it has presented."""
        connection = self._by_peer.get(peer)
        if connection is not None and (client := self._connections.client_of(connection)) and client.user != user:
            self._connections.remove(connection)
            self._connections.add(connection, ClientId(user, client.host))

    def client_at(self, peer: str) -> ClientId:
        """Return the client to which the connection from `peer` is charged."""
        connection = self._by_peer.get(peer)
        return UNKNOWN_CLIENT if connection is None else self._connections.client_of(connection) or UNKNOWN_CLIENT

    def evict(self, peer: str) -> None:
        """Close the connection from `peer`, unless it is closed already."""
        if (connection := self._by_peer.get(peer)) is not None:
            self.remove(connection)
            connection.evict()

    def evict_all(self) -> None:
        for peer in [*self._by_peer]:
            self.evict(peer)


def _first_idle(connections: Iterable[LimitedConnection]) -> LimitedConnection | None:
    return next((connection for connection in islice(connections, MAX_IDLE_SEARCH) if connection.is_idle()), None)
