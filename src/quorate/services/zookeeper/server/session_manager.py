"""Opens and reattaches ZooKeeper sessions, and connects them to the expiry manager (`quorate.services.common.expiry`).

Any request counts as a keep-alive. A ping is answered once the leader has confirmed its keep-alive.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection
from functools import partial
from typing import Final

from quorate.common.runtime.fair_share import ClientId, FairShare, host_of
from quorate.common.runtime.token_bucket import TokenBucket
from quorate.consensus.api.replica import NodeId
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import PASSWORD_BYTES, ConnectRequest
from quorate.services.common.expiry import ExpiryManager
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.server.connection import Connection, ConnectionState
from quorate.services.zookeeper.server.connection_registry import ConnectionRegistry
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.scheduler import ConnectionScheduler
from quorate.services.zookeeper.server.write_batcher import PendingConnect, PendingExpiry, WriteBatcher
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.store import ZooKeeperStore

LOG: Final = logging.getLogger("quorate.zookeeper")

MAX_EXPIRIES_PER_TICK: Final = 200
CHECK_INTERVAL_MS: Final = 500
REPEAT_ATTACH_WITHIN_MS: Final = 500
"""For this long after a connect request has arrived, its attach may use a newer epoch than the node knew then. Later,
a partition may hide that the client has moved to another node.
"""

SESSIONS_PER_CONNECTION: Final = 2
"""The session limit is this multiple of the connection limit, to allow for sessions whose clients have disconnected."""
RESERVE_FRACTION: Final = 0.25
"""The size of the reserve as a fraction of the limit. The reserve is in addition to the limit."""
RESERVE_SESSIONS_PER_HOST: Final = 60
"""A host with fewer sessions may use the reserve. This is ZooKeeper's default for `maxClientCnxns`."""
FULL_DISK_SESSIONS_PER_S: Final = 10
"""A full disk accepts sessions so that clients can delete znodes. A flood of them would use up the space for that."""
FULL_DISK_SESSION_BURST: Final = 100


class SessionLimit:
    """Caps a node's ZooKeeper sessions at twice its connection limit, plus a reserve for client hosts with few.

    A session outlives its connection until it times out. It must not be ended earlier, because it may hold a lock. A
    client that keeps opening sessions could therefore use up the whole limit, so a reserve is kept for hosts that have
    few sessions. Beyond that, a new session replaces one that has neither a connection nor an ephemeral znode, and so
    holds no lock (see `quorate.common.runtime.fair_share`).
    """

    def __init__(self, store: ZooKeeperStore, node: NodeId, max_connections: int) -> None:
        self._store = store
        self._node = node
        self._max_sessions = SESSIONS_PER_CONNECTION * max_connections
        self._count = 0
        """The number of this node's sessions at the last `recount`, or 0 if the whole cluster had fewer than the
        limit.
        """
        self._host_by_session: dict[int, str] = {}
        """The host that opened each session on this node."""
        self._count_by_host: Counter[str] = Counter()
        self.abandoned: FairShare[int] = FairShare()
        """The sessions whose connection to this node has closed, and that had no ephemeral znodes then."""

    def can_open(self, peer: str) -> bool:
        """Return whether the client at `peer` (`host:port`) may open a session."""
        may_use_reserve = self._count_by_host[host_of(peer)] < min(RESERVE_SESSIONS_PER_HOST, self._max_sessions)
        return self._count < self._max_sessions * (1 + RESERVE_FRACTION * may_use_reserve)

    def take_victim(self, client: ClientId, has_authentication: bool) -> int | None:
        """Return an abandoned session that must end to make room for a session of `client`, if there is one."""
        while True:
            session = self.abandoned.find_victim(client)
            if session is None and has_authentication:
                session = self.abandoned.oldest_anonymous()
            if session is None:
                return None
            self.abandoned.remove(session)
            if session in self._store.sessions and not self._store.tree.ephemerals.get(session):
                return session

    def on_opened(self, session: int, peer: str) -> None:
        if session not in self._host_by_session:
            host = self._host_by_session[session] = host_of(peer)
            self._count_by_host[host] += 1

    def on_ended(self, session: int) -> None:
        self.abandoned.remove(session)
        host = self._host_by_session.pop(session, None)
        if host is not None:
            self._count_by_host[host] -= 1
            if not self._count_by_host[host]:
                del self._count_by_host[host]

    def on_restored(self) -> None:
        """Discard the sessions that no longer exist after a snapshot replaced the store.

        Restoring a snapshot emits no session events.
        """
        self.abandoned = FairShare()
        for session in [session for session in self._host_by_session if session not in self._store.sessions]:
            self.on_ended(session)

    def recount(self) -> None:
        """Count this node's sessions. This may scan all sessions, so call it infrequently."""
        sessions = self._store.sessions
        may_be_at_limit = len(sessions) >= self._max_sessions
        self._count = sum(session.owner == self._node for session in sessions.values()) if may_be_at_limit else 0


def _client_of(connection: Connection) -> ClientId:
    return ClientId(connection.authenticator.principal.verified_name, host_of(connection.peer))


class SessionManager:
    """Binds ZooKeeper sessions to this node's connections. Implements `ExpiryHost`."""

    def __init__(
        self,
        context: ServerContext[Connection],
        connections: ConnectionRegistry,
        scheduler: ConnectionScheduler,
        writes: WriteBatcher,
        timeouts: ZooKeeperConfig,
    ) -> None:
        self.timeouts = timeouts
        self.expiry = ExpiryManager(
            self,
            context.group,
            context.config.scheduler,
            context.keepalives,
            context.config.lease_margin_ms,
            MAX_EXPIRIES_PER_TICK,
        )
        self._context = context
        self._store = context.store
        self._group = context.group
        self._keepalives = context.keepalives
        self._connections = connections
        self._scheduler = scheduler
        self._writes = writes
        self._by_session: dict[int, Connection] = {}
        self._next_check_ms = 0
        self._full_disk_sessions = TokenBucket(FULL_DISK_SESSION_BURST, FULL_DISK_SESSIONS_PER_S)
        self._session_limit = SessionLimit(context.store, context.group.node_id, context.config.limits.max_connections)

    def check_limits(self, now_ms: int) -> None:
        """Close connections with unconfirmed sessions and recount the sessions, at most once per interval."""
        if now_ms >= self._next_check_ms:
            self._next_check_ms = now_ms + CHECK_INTERVAL_MS
            self._abort_unconfirmed(now_ms)
            self._session_limit.recount()

    def has_sessions_elsewhere(self) -> bool:
        """Return whether any session is not connected to this node."""
        return len(self._store.sessions) > len(self._by_session)

    def on_restored(self) -> None:
        """Reload the sessions after a snapshot has replaced the store."""
        self._session_limit.on_restored()
        self.expiry.on_restored()

    def connection_lost(self, connection: Connection) -> None:
        """Unbind a closed connection from its session. The session lives on until its timeout."""
        if self._by_session.get(connection.session) is connection:
            del self._by_session[connection.session]
            self._keepalives.cancel_ping(connection.session)
            if connection.session in self._store.sessions and not self._store.tree.ephemerals.get(connection.session):
                self._session_limit.abandoned.add(connection.session, _client_of(connection))

    # --- opening sessions -------------------------------------------------------------------------

    def open_session(self, connection: Connection, request: ConnectRequest) -> None:
        """Handle a connect request. The response is sent once this node has applied the session's command."""
        epoch, now_ms = self._epoch_of(request.session_id), self._group.now_ms()
        if request.last_zxid_seen > self._store.zxid:
            self._group.read_index(partial(self._open_after_read_index, connection, request, epoch, now_ms))
        else:
            self._propose_session(connection, request, epoch, now_ms)

    def _epoch_of(self, session: int) -> int:
        record = self._store.sessions.get(session)
        return 0 if record is None else record.epoch

    def _open_after_read_index(
        self, connection: Connection, request: ConnectRequest, epoch: int, received_ms: int, is_confirmed: bool
    ) -> None:
        if connection.state is not ConnectionState.OPENING:
            return
        if request.last_zxid_seen > self._store.zxid:
            connection.fail(
                "zxid", f"has seen zxid 0x{request.last_zxid_seen:x}, our last zxid is 0x{self._store.zxid:x}"
            )
        else:
            if self._group.now_ms() - received_ms < REPEAT_ATTACH_WITHIN_MS:
                epoch = self._epoch_of(request.session_id)  # Later, a new epoch may be that of the client's next node.
            self._propose_session(connection, request, epoch, received_ms)

    def _propose_session(self, connection: Connection, request: ConnectRequest, epoch: int, received_ms: int) -> None:
        timeout_ms = self.timeouts.negotiate_timeout(request.timeout_ms)
        session, password, node = request.session_id, request.password, self._group.node_id
        if session == 0 and not self._group.has_space_for(1):
            self._full_disk_sessions.refill(self._group.now_ms() / 1000)
            if self._full_disk_sessions.tokens < 1:
                connection.fail(
                    "sessions", "requested a new session, but their rate is limited while writes are rejected"
                )
                return
            self._full_disk_sessions.consume(1)
        if session == 0 and not (self._session_limit.can_open(connection.peer) or self._make_room(connection)):
            connection.fail("sessions", "requested a new session, but this node has reached its session limit")
            return
        if session == 0:
            # The node id in the top byte keeps the ids of different nodes distinct. The remaining bits are random.
            session = (node & 0x7F) << 56 | self._group.random.randrange(1, 1 << 56)
            password = self._group.random.randrange(0, 1 << 8 * PASSWORD_BYTES).to_bytes(PASSWORD_BYTES, "big")
            command = commands.create_session(session, timeout_ms, password, node)
        else:
            command = commands.attach(session, epoch, password, timeout_ms, node)
        self._context.commands.append(command)
        self._context.waiters.append(PendingConnect(connection, request, session, password, received_ms))
        self._scheduler.wake()

    def _make_room(self, connection: Connection) -> bool:
        """Propose the expiry of an abandoned session, and return whether there was one that had to give way."""
        victim = self._session_limit.take_victim(_client_of(connection), self._context.auth_policy.has_users)
        if victim is not None:
            # The command fails if the client has reattached on another node, where it may have taken a lock.
            self._writes.submit_now([commands.expire_session(victim, self._store.sessions[victim].epoch)], [None])
        return victim is not None

    def finish_connect(self, pending: PendingConnect, error: int, body: bytes) -> None:
        """Respond to a connect request with the result of its create-session or attach command."""
        connection = pending.connection
        if not error:
            self._session_limit.on_opened(pending.session, connection.peer)
        if connection.state is not ConnectionState.OPENING:
            if not error and not self._store.tree.ephemerals.get(pending.session):
                self._session_limit.abandoned.add(pending.session, _client_of(connection))
            return
        if error == ErrorCode.SESSION_MOVED and self._group.now_ms() - pending.received_ms < REPEAT_ATTACH_WITHIN_MS:
            # This node had an outdated epoch. It knows the current one now, and the client is still waiting here.
            self._propose_session(connection, pending.request, self._epoch_of(pending.session), pending.received_ms)
            return
        self._connections.finish_handshake(connection)
        if error in (ErrorCode.SESSION_EXPIRED, ErrorCode.AUTH_FAILED):
            self._context.log_throttled(
                "session",
                "%s could not connect to session 0x%x: %s",
                connection.peer,
                pending.session,
                ErrorCode(error).name,
            )
            connection.reject_session(pending.request.has_read_only_flag)
        elif error:
            connection.fail("session", f"requested a session, which could not be opened: error {error}")
        else:
            timeout_ms, epoch = commands.read_session_reply(body)
            if not self._by_session:
                self.expiry.unconfirmed_since_ms = None  # This connection was not part of the unconfirmed reports.
            self._by_session[pending.session] = connection
            self._keepalives.active[pending.session] = None
            connection.open(pending.session, epoch, timeout_ms, pending.password, pending.request.has_read_only_flag)

    # --- session events and expiry ----------------------------------------------------------------

    def session_opened(self, session: int, epoch: int) -> None:
        """Handle a session that was created or attached on any node."""
        self.expiry.add(session)
        self._session_limit.abandoned.remove(session)
        connection = self._by_session.get(session)
        if connection is not None and connection.epoch != epoch:
            del self._by_session[session]
            self._keepalives.cancel_ping(session)
            connection.on_session_moved()

    def session_ended(self, session: int) -> None:
        """Handle a session that was closed or has expired."""
        self.expiry.remove(session)
        self._session_limit.on_ended(session)
        connection = self._by_session.get(session)
        if connection is not None:
            connection.close()

    def expirable_ids(self) -> Collection[int]:
        return self._store.sessions

    def timeout_ms(self, id_: int) -> int | None:
        record = self._store.sessions.get(id_)
        return None if record is None else record.timeout_ms

    def propose_expiries(self, ids: list[int], term: int) -> None:
        expiries: list[bytes] = []
        for session in ids:
            record = self._store.sessions[session]
            LOG.info("session 0x%x was inactive for %d ms; proposing its expiry", session, record.timeout_ms)
            expiries.append(commands.expire_session(session, record.epoch))
        self._writes.submit_now(expiries, [PendingExpiry(session) for session in ids], term)

    def on_confirmed(self, ids: list[int]) -> None:
        for session in ids:
            connection = self._by_session.get(session)
            if connection is not None:
                connection.replies.answer_pings()
                self._scheduler.schedule(connection)

    def _abort_unconfirmed(self, now_ms: int) -> None:
        """Abort the connections whose sessions may have expired: no leader has confirmed them for a full timeout."""
        if self.expiry.unconfirmed_since_ms is None:
            return
        unconfirmed_ms = now_ms - self.expiry.unconfirmed_since_ms
        overdue = [connection for connection in self._by_session.values() if unconfirmed_ms > connection.timeout_ms]
        self._connections.abort(overdue, f"no leader has confirmed their sessions for {unconfirmed_ms} ms")
