"""Caps a listener's total memory for unread responses and incomplete requests by closing the slowest connections.

Each client may hold a few megabytes. Thousands of slow clients would exhaust the machine's memory, so they also share a
limit.
"""

from __future__ import annotations

from typing import Final, Protocol

MAX_UNSENT_BYTES: Final = 256 << 20


class BudgetedConnection(Protocol):
    """A connection whose buffers are charged to a `BufferBudget`, which may ask it to close."""

    def on_budget_exceeded(self) -> None:
        """Close the connection, because the budget is exceeded and it is the slowest of the large consumers."""
        ...


class BufferBudget:
    """Caps a listener's total buffered request and response bytes by closing its slowest client connections."""

    def __init__(self) -> None:
        self.max_bytes = MAX_UNSENT_BYTES
        self._total_bytes = 0
        self._bytes_by_connection: dict[BudgetedConnection, int] = {}
        """Ordered by when each connection's buffer last shrank, oldest first."""

    def update(self, connection: BudgetedConnection, buffered_bytes: int) -> None:
        """Record the bytes buffered for `connection`, and close connections until the total is within the limit."""
        previous_bytes = self._bytes_by_connection.get(connection, 0)
        if buffered_bytes < previous_bytes:
            del self._bytes_by_connection[connection]
        if buffered_bytes:
            self._bytes_by_connection[connection] = buffered_bytes
        self._total_bytes += buffered_bytes - previous_bytes
        while self._total_bytes > self.max_bytes:
            slowest = self._find_slowest()
            self.update(slowest, 0)
            slowest.on_budget_exceeded()

    def _find_slowest(self) -> BudgetedConnection:
        """Return the slowest connection that holds at least half the average.

        Closing a smaller one would free little.
        """
        average_bytes = self._total_bytes // len(self._bytes_by_connection)
        for connection, held_bytes in self._bytes_by_connection.items():
            if 2 * held_bytes >= average_bytes:
                return connection
        raise AssertionError("at least one connection must hold the average")
