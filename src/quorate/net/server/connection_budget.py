"""Divides a limited number of client connections among the listeners that are running.

Each listener gets an equal share. When another listener starts, the others keep the connections that exceed their new
share. Until those have closed, the new listener gets only what is free, so that the total always fits.
"""

from __future__ import annotations

from collections.abc import Callable, Collection


class ConnectionBudget:
    """The client connections that all listeners of a process may have open together."""

    def __init__(self, capacity: Callable[[Collection[str]], int]) -> None:
        """`capacity` returns the total number of connections, given the names of the running listeners."""
        self._capacity = capacity
        self._total = 0
        self._shares: dict[str, ConnectionShare] = {}

    def add(self, name: str) -> ConnectionShare:
        """Return the share of a listener that is about to start."""
        share = self._shares[name] = ConnectionShare(self)
        self._total = self._capacity(self._shares)
        return share

    def remove(self, name: str) -> None:
        """Divide the share of a stopped listener among the others."""
        if self._shares.pop(name, None) is not None and self._shares:
            self._total = self._capacity(self._shares)

    def limit_of(self, share: ConnectionShare) -> int:
        """Return how many connections the share's listener may have now. It is at least one."""
        others = [other.count_connections() for other in self._shares.values() if other is not share]
        return max(1, min(self._total // (len(others) + 1), self._total - sum(others)))


class ConnectionShare:
    """One listener's part of a `ConnectionBudget`. Without a budget, only the configured limit applies."""

    def __init__(self, budget: ConnectionBudget | None = None) -> None:
        self._budget = budget
        self.count_connections: Callable[[], int] = lambda: 0
        """Returns the number of open connections. The listener's owner must set it."""

    def limit(self, configured: int) -> int:
        """Return how many connections the listener may have now, given its configured limit."""
        return configured if self._budget is None else min(configured, self._budget.limit_of(self))
