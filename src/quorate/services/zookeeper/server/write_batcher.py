"""Submits a ZooKeeper frontend's commands in one batch per event loop iteration, and enforces the storage quota.

Each connection is a flow, so the group keeps its writes in order. This module keeps them free of gaps: once a write is
lost or withdrawn, the connection's later writes are never submitted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from quorate.net.wire.zookeeper.protocol import ConnectRequest, Op
from quorate.services.api import Cost, Flows
from quorate.services.zookeeper.server import storage_quota
from quorate.services.zookeeper.server.connection import Connection, PauseReason, PendingWrite
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.store.commands import read_operation

BYTES_PER_OPERATION: Final = 32
"""The frontend does not decode a multi, so it counts one operation per this many bytes."""


class PendingConnect:
    """A ZooKeeper connect request that is waiting for the command that creates or attaches its session."""

    def __init__(
        self, connection: Connection, request: ConnectRequest, session: int, password: bytes, received_ms: int
    ) -> None:
        self.connection = connection
        self.request = request
        self.session = session
        self.password = password
        self.received_ms = received_ms


class PendingExpiry:
    """Identifies a ZooKeeper session whose expiry the leader has proposed, while the result is outstanding."""

    def __init__(self, session: int) -> None:
        self.session = session


Waiter: TypeAlias = PendingWrite | PendingConnect | PendingExpiry | None
"""`None` is used for commands whose result is not needed."""


class WriteBatcher:
    """Submits the commands that a ZooKeeper frontend has collected in `ServerContext.commands`."""

    def __init__(self, context: ServerContext[Connection]) -> None:
        self._context = context
        self._quota = context.config.quota
        self._quota.measure = lambda: storage_quota.used_bytes(context.store)
        self._flows = Flows(_flow_of, self._recheck)
        self._failed: dict[Connection, None] = {}
        """Connections that lost a write, and whose later writes must be dropped before the next submission."""

    def flush(self) -> None:
        """Submit all collected commands in their order, and pause the connections that are backlogged."""
        context = self._context
        commands, waiters, has_multi = context.commands, context.waiters, context.has_multi
        if not commands:
            return
        context.commands, context.waiters, context.has_multi = [], [], False
        if self._failed or self._quota.is_reached():
            accepted = [pair for pair in zip(commands, waiters, strict=True) if self._accept(*pair)]
            self._failed.clear()
            if not accepted:
                return
            commands, waiters = [command for command, _ in accepted], [waiter for _, waiter in accepted]
        context.counters.outstanding_commands += len(commands)
        if not context.group.submit(commands, waiters, None, self._flows, _cost_of if has_multi else None):
            for connection in dict.fromkeys(map(_flow_of, waiters)):
                if connection is not None and context.group.defer_if_backlogged(connection, connection.end_backlog):
                    connection.pause(PauseReason.BACKLOGGED)

    def submit_now(self, commands: Sequence[bytes], waiters: Sequence[Waiter], term: int | None = None) -> None:
        """Submit the server's own commands. The collected ones go first, so that a pending attach saves its session."""
        self.flush()
        self._context.counters.outstanding_commands += len(commands)
        self._context.group.submit(commands, waiters, term)

    def discard_writes(self, connections: dict[Connection, None]) -> None:
        """Drop the collected writes of connections that lost an earlier write.

        A peer link can fail in the same poll that delivers the client's next write. Applying only that write would
        leave a gap in the client's sequence.
        """
        if self._context.commands:
            self._failed.update(connections)

    def _accept(self, command: bytes, waiter: Waiter) -> bool:
        """Return whether a command may proceed. A write that the quota forbids gets its error here."""
        if not isinstance(waiter, PendingWrite):
            return True
        if waiter.connection in self._failed:
            return False
        return not (self._quota.is_reached() and storage_quota.reject_if_growing(command, waiter, self._quota))

    def _recheck(self, command: bytes, waiter: Waiter) -> bool:
        """Withdraw a queued write if its client has disconnected, or the quota was reached in the meantime."""
        if isinstance(waiter, PendingWrite) and not waiter.connection.is_active():
            self.discard_writes({waiter.connection: None})
        elif self._accept(command, waiter):
            self._keep_alive_if_unread(_flow_of(waiter))
            return True
        self._context.counters.outstanding_commands -= 1
        return False

    def _keep_alive_if_unread(self, connection: Connection | None) -> None:
        """Count a queued write as activity while the server does not read the connection, and so cannot see its pings.

        A connection's queued writes may take longer to drain than its session timeout.
        """
        if connection is not None and connection.session and not connection.is_reading:
            self._context.keepalives.active[connection.session] = None


def _flow_of(waiter: Waiter) -> Connection | None:
    """Return a write's connection. Session commands share the default flow, so an expiry never overtakes an attach."""
    return waiter.connection if isinstance(waiter, PendingWrite) else None


def _cost_of(command: bytes) -> Cost | None:
    op, body_offset = read_operation(command)
    return Cost(max(1, (len(command) - body_offset) // BYTES_PER_OPERATION)) if op == Op.MULTI else None
