"""Enforces the ZooKeeper frontend's connection limit and its handshake and close timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from typing import Final

from quorate.services.zookeeper.server.connection import Connection, ConnectionState
from quorate.services.zookeeper.server.context import ServerContext

HANDSHAKE_TIMEOUT_MS: Final = 10_000
CLOSE_TIMEOUT_MS: Final = 5_000
"""A closing connection is aborted after this time if its client does not read the remaining replies."""


class ConnectionRegistry:
    """Tracks open ZooKeeper connections, and enforces the connection limit and the handshake and close timeouts."""

    def __init__(self, context: ServerContext[Connection]) -> None:
        self._context = context
        self._connections: dict[Connection, None] = {}
        self._handshaking: dict[Connection, int] = {}
        """When each connection without a session was accepted, oldest first."""
        self._closing: dict[Connection, int] = {}
        """When each closing connection began to close, oldest first."""
        self._all_closed: asyncio.Future[None] | None = None
        self._share = share = context.config.connections
        share.has_authentication = lambda: context.auth_policy.has_users
        context.watches.budget.client_of = lambda connection: share.client_at(connection.peer)
        context.watches.budget.evict = lambda connection: connection.evict()

    def __iter__(self) -> Iterator[Connection]:
        return iter(self._connections)

    def __len__(self) -> int:
        return len(self._connections)

    def add(self, connection: Connection) -> None:
        """Register a new connection, and abort it or another one if it exceeds the connection limit."""
        self._connections[connection] = None
        limit = self._context.config.limits.max_connections
        principal = connection.authenticator.principal
        if not (connection.is_console or self._share.admit(connection, principal, limit)):
            reason = self._share.refusal(principal) or f"exceeds the limit of {self._share.limit(limit)} connections"
            connection.fail("connections", reason)
            return
        self._handshaking[connection] = self._context.group.now_ms()

    def remove(self, connection: Connection) -> None:
        """Unregister a closed connection."""
        self._connections.pop(connection, None)
        self._share.remove(connection)
        self._handshaking.pop(connection, None)
        self._closing.pop(connection, None)
        if self._all_closed is not None and not self._connections and not self._all_closed.done():
            self._all_closed.set_result(None)

    def finish_handshake(self, connection: Connection) -> None:
        """Cancel the connection's handshake timeout."""
        self._handshaking.pop(connection, None)

    def start_close_timeout(self, connection: Connection) -> None:
        """Abort the connection unless it closes within `CLOSE_TIMEOUT_MS`."""
        self._closing.setdefault(connection, self._context.group.now_ms())

    def abort_overdue(self, now_ms: int) -> None:
        """Abort the connections whose handshake timeout or close timeout has elapsed."""
        self._abort_started_before(self._handshaking, now_ms - HANDSHAKE_TIMEOUT_MS, "did not open a session in time")
        self._abort_started_before(self._closing, now_ms - CLOSE_TIMEOUT_MS, "did not read its last replies")

    def abort_revoked(self, now_ms: int) -> None:
        """Abort the connections whose SASL user has been removed, or has a new password."""
        if not (revoked := self._context.auth_policy.take_revoked_logins(now_ms)):
            return
        for connection in [each for each in self._connections if each.authenticator.sasl_login in revoked]:
            if connection.audit is not None:
                connection.audit.record_denial("authenticate", "SASL: the user or the password was revoked")
            connection.fail("revoked", "logged in with a SASL user or password that has been revoked")

    def _abort_started_before(self, since_ms: dict[Connection, int], cutoff_ms: int, reason: str) -> None:
        overdue = []
        for connection, started_ms in since_ms.items():
            if started_ms > cutoff_ms:
                break
            overdue.append(connection)
        for connection in overdue:
            del since_ms[connection]
            connection.fail("overdue", reason)

    def abort(self, connections: Iterable[Connection], reason: str) -> None:
        """Abort these connections without flushing their queued replies, and log the reason once."""
        open_connections = [connection for connection in connections if connection.state is not ConnectionState.CLOSED]
        if open_connections:
            self._context.log_throttled("lost", "closing %d connections: %s", len(open_connections), reason)
        for connection in open_connections:
            connection.abort()

    def outstanding(self) -> int:
        """Return the number of writes in flight on all connections."""
        return sum(len(connection.replies.in_flight) for connection in self._connections)

    async def wait_closed(self) -> None:
        """Wait until all connections are closed. Connections that are still open after one second are aborted."""
        if self._connections:
            loop = asyncio.get_running_loop()
            self._all_closed = loop.create_future()
            abort_timer = loop.call_later(1, self._abort_all)
            await self._all_closed
            abort_timer.cancel()

    def _abort_all(self) -> None:
        for connection in list(self._connections):
            connection.transport.abort()
