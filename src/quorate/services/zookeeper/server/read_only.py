"""Read-only mode, in which a node without a quorum serves its last committed state to clients that ask for that.

Such a client gets a *local session*, which exists only as its connection. It never reaches the log, owns no znodes, and
leaves `Connection.session` at 0, so nothing that it sends can count as a keep-alive.

A replicated session is never served in this mode. Its client would report that it is connected, and would trust its
locks, while the majority expires the session. Its connection is therefore closed when the mode starts. A request to
resume it fails at once and without a response, so the client keeps its session and tries the next node.

When the quorum returns, the connections are closed. The Java client then requests a new session. kazoo tries to resume
the local one, is told that it has expired, and requests a new one too.

Source: `ReadOnlyZooKeeperServer` and `ReadOnlyRequestProcessor` of ZooKeeper 3.8.
"""

from __future__ import annotations

import logging
from typing import Final

from quorate.net.wire.zookeeper.protocol import ConnectRequest
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.server.connection import Connection, ConnectionState
from quorate.services.zookeeper.server.connection_registry import ConnectionRegistry
from quorate.services.zookeeper.server.context import ServerContext

LOG: Final = logging.getLogger("quorate.zookeeper")

LOCAL_PASSWORD: Final = b"read-only-client"
"""The password of every local session, by which any node recognizes one. It need not be secret, because identities and
watches belong to the connection. The passwords of replicated sessions are 16 random bytes.
"""
MIN_DELAY_MS: Final = 2_000
DELAY_LEASE_MARGINS: Final = 4
"""The mode starts after this many lease margins (eight election timeouts) without a leader, or after `MIN_DELAY_MS` if
that is longer. An ordinary election therefore does not start it.
"""
IDLE_CHECK_INTERVAL_MS: Final = 500


class ReadOnlyMode:
    """Decides when a ZooKeeper frontend is in read-only mode, and opens and ends its local sessions.

    A local session ends with its connection, so the connection limit also bounds their number.
    """

    def __init__(
        self, context: ServerContext[Connection], connections: ConnectionRegistry, settings: ZooKeeperConfig
    ) -> None:
        self.is_active = False
        self._context = context
        self._connections = connections
        self._settings = settings
        self._delay_ms = max(MIN_DELAY_MS, DELAY_LEASE_MARGINS * context.config.lease_margin_ms)
        self._leaderless_since_ms: int | None = None
        self._activity: dict[Connection, tuple[int, int]] = {}
        """The request count of each local session's connection, and the time at which that count was first seen."""
        self._next_idle_check_ms = 0

    def session_count(self) -> int:
        return len(self._activity)

    def tick(self, now_ms: int) -> None:
        """Start the mode once the delay has passed, and end the local sessions that have timed out."""
        if self.is_active:
            self._abort_idle(now_ms)
        elif self._context.group.leadership.leader is None:
            if self._leaderless_since_ms is None:
                self._leaderless_since_ms = now_ms
            elif now_ms - self._leaderless_since_ms >= self._delay_ms and self._can_serve_store():
                self._start()

    def _can_serve_store(self) -> bool:
        """Return False if a restart may have left the store empty."""
        return self._context.store.zxid > 0

    def _start(self) -> None:
        LOG.warning("no leader for %d ms; serving possibly stale data to read-only clients", self._delay_ms)
        self.is_active = True
        replicated = [
            connection
            for connection in self._connections
            if connection.session or connection.state is ConnectionState.OPENING
        ]
        self._connections.abort(replicated, "this node has no quorum, so their sessions must move to another node")

    def on_leader_found(self) -> None:
        """End the mode and close its connections, so that their clients open replicated sessions."""
        self._leaderless_since_ms = None
        if self.is_active:
            LOG.info("a leader is known again; leaving read-only mode")
            self.is_active = False
            connections, self._activity = self._activity, {}
            self._connections.abort(connections, "read-only mode has ended")

    def handle_connect(self, connection: Connection, request: ConnectRequest) -> bool:
        """Handle a connect request in read-only mode or for a local session. Return False for any other request."""
        context = self._context
        is_resuming = request.session_id != 0 and request.password == LOCAL_PASSWORD
        if self.is_active and request.read_only and (is_resuming or request.session_id == 0):
            self._open(connection, request)
        elif self.is_active:
            connection.fail("read-only", "requested a read-write session, but this node has no leader")
        elif not is_resuming:
            return False
        elif context.group.leadership.leader is None:
            connection.fail("read-only", "tried to resume a read-only session during an election")
        else:
            connection.reject_session(request.has_read_only_flag)
        return True

    def _open(self, connection: Connection, request: ConnectRequest) -> None:
        group, zxid = self._context.group, self._context.store.zxid
        if request.last_zxid_seen > zxid:
            connection.fail("zxid", f"has seen zxid 0x{request.last_zxid_seen:x}, our last zxid is 0x{zxid:x}")
            return
        session = request.session_id or (group.node_id & 0x7F) << 56 | group.random.randrange(1, 1 << 56)
        self._connections.finish_handshake(connection)
        self._activity[connection] = 0, group.now_ms()
        connection.open_read_only(session, self._settings.negotiate_timeout(request.timeout_ms), LOCAL_PASSWORD)

    def connection_lost(self, connection: Connection) -> None:
        self._activity.pop(connection, None)

    def _abort_idle(self, now_ms: int) -> None:
        if now_ms < self._next_idle_check_ms:
            return
        self._next_idle_check_ms = now_ms + IDLE_CHECK_INTERVAL_MS
        idle = []
        for connection, (request_count, since_ms) in self._activity.items():
            if connection.request_count != request_count:
                self._activity[connection] = connection.request_count, now_ms
            elif now_ms - since_ms > connection.timeout_ms:
                idle.append(connection)
        self._connections.abort(idle, "their read-only sessions have timed out")
