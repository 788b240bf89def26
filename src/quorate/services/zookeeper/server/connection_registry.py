"""Tracks the open client connections of a ZooKeeper frontend and closes those that miss a deadline."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from typing import Final

from quorate.services.zookeeper.server.connection import Connection, Phase
from quorate.services.zookeeper.server.context import ServerContext

HANDSHAKE_MS: Final = 10_000
LEAVING_MS: Final = 5_000
"""A connection that should close is cut off after this, should its client not read what is left."""


class ConnectionRegistry:
    """The open connections, oldest first. Enforces the connection limit and the handshake and close timeouts."""

    def __init__(self, context: ServerContext[Connection]) -> None:
        self._context = context
        self._connections: dict[Connection, None] = {}
        self._handshaking: dict[Connection, int] = {}
        """When each connection without a session was accepted, oldest first."""
        self._leaving: dict[Connection, int] = {}
        """When each closing connection began to close, oldest first."""
        self._all_gone: asyncio.Future[None] | None = None

    def __iter__(self) -> Iterator[Connection]:
        return iter(self._connections)

    def __len__(self) -> int:
        return len(self._connections)

    def add(self, connection: Connection) -> None:
        """Register a new connection, and abort it if it exceeds the connection limit."""
        self._connections[connection] = None
        limit = self._context.config.max_connections
        if len(self._connections) > limit:
            connection.fail("connections", f"is one more than the {limit} that are allowed")
            return
        self._handshaking[connection] = self._context.group.now_ms()

    def remove(self, connection: Connection) -> None:
        """Unregister a closed connection."""
        self._connections.pop(connection, None)
        self._handshaking.pop(connection, None)
        self._leaving.pop(connection, None)
        if self._all_gone is not None and not self._connections and not self._all_gone.done():
            self._all_gone.set_result(None)

    def finish_handshake(self, connection: Connection) -> None:
        """Cancel the connection's handshake timeout."""
        self._handshaking.pop(connection, None)

    def start_close_timeout(self, connection: Connection) -> None:
        """Abort the connection unless it closes within `LEAVING_MS`."""
        self._leaving.setdefault(connection, self._context.group.now_ms())

    def abort_overdue(self, now_ms: int) -> None:
        """Abort the connections whose handshake timeout or close timeout has elapsed."""
        self._drop_overdue(self._handshaking, now_ms - HANDSHAKE_MS, "did not open a session in time")
        self._drop_overdue(self._leaving, now_ms - LEAVING_MS, "did not read its last replies")

    def _drop_overdue(self, since_ms: dict[Connection, int], latest_ms: int, what: str) -> None:
        overdue = []
        for connection, at_ms in since_ms.items():
            if at_ms > latest_ms:
                break
            overdue.append(connection)
        for connection in overdue:
            del since_ms[connection]
            connection.fail("overdue", what)

    def abort(self, connections: Iterable[Connection], why: str) -> None:
        """Close now, without the replies that have not been written: they may be the ones that are missing."""
        alive = [connection for connection in connections if connection.phase is not Phase.CLOSED]
        if alive:
            self._context.log_once("lost", "closing %d connections: %s", len(alive), why)
        for connection in alive:
            connection.abort()

    def outstanding(self) -> int:
        """Requests that are not answered yet."""
        return sum(len(connection.in_flight) for connection in self._connections)

    async def wait_closed(self) -> None:
        """Wait until all connections are closed. Connections that are still open after one second are aborted."""
        if self._connections:
            loop = asyncio.get_running_loop()
            self._all_gone = loop.create_future()
            cut_off = loop.call_later(1, self._cut_off)
            await self._all_gone
            cut_off.cancel()

    def _cut_off(self) -> None:
        for connection in list(self._connections):
            connection.transport.abort()
