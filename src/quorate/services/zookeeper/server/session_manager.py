"""Opens and reattaches ZooKeeper sessions, and reports their keep-alives to the leader, which alone expires them.

Each node records which sessions were active and reports these keep-alives to the leader. The leader tracks the
deadlines in an `ExpiryQueue` and proposes expiries. It confirms keep-alives only if a quorum has acknowledged its
leadership within the margin, which is two election timeouts. A ping is answered once its keep-alive is confirmed.

A new leader adds the margin to every session's timeout, so a confirmation by its predecessor is never cut short. It
starts its queue only after its store has applied everything that was committed earlier. It therefore neither confirms a
session whose expiry is already committed, nor misses a session that a snapshot is about to restore.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial
from typing import Final

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.services.common import keepalive_batches
from quorate.services.common.expiry_queue import ExpiryQueue
from quorate.services.zookeeper.server.connection import Connection, ConnectionState
from quorate.services.zookeeper.server.connection_registry import ConnectionRegistry
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.pending_requests import PendingConnect, PendingExpiry, Waiter
from quorate.services.zookeeper.server.scheduler import ConnectionScheduler
from quorate.services.zookeeper.server.session_limit import SessionLimit
from quorate.services.zookeeper.server.submitter import CommandSubmitter
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.session import SessionTimeouts
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.protocol import PASSWORD_BYTES, ConnectRequest

LOG: Final = logging.getLogger("quorate.zookeeper")

TICK_MS: Final = 50
"""The interval at which the node calls `Frontend.tick`."""
STALL_THRESHOLD_MS: Final = 2 * TICK_MS
"""A longer gap between ticks means that the process stalled and could not receive keep-alives."""
STALL_WARNING_MS: Final = 1_000
"""A stall longer than this is logged."""
EXPIRY_RETRY_MS: Final = 1_000
MAX_EXPIRIES_PER_TICK: Final = 200
CHECK_INTERVAL_MS: Final = 500


class SessionManager:
    """Binds ZooKeeper sessions to this node's connections and, on the leader, expires those that have timed out."""

    def __init__(
        self,
        context: ServerContext[Connection],
        connections: ConnectionRegistry,
        scheduler: ConnectionScheduler,
        submitter: CommandSubmitter,
        timeouts: SessionTimeouts,
    ) -> None:
        self.timeouts = timeouts
        self.max_expiries_per_tick = MAX_EXPIRIES_PER_TICK
        """Expiries proposed per tick.  The simulator lowers it, so that a few sessions already form a queue."""
        self._context = context
        self._store = context.store
        self._group = context.group
        self._keepalives = context.keepalives
        self._pipeline = context.pipeline
        self._connections = connections
        self._scheduler = scheduler
        self._submitter = submitter
        self._by_session: dict[int, Connection] = {}
        self._expiry_queue: ExpiryQueue | None = None
        """Set only while this node is the ready leader and its store has applied everything that was committed
        earlier.
        """
        self._timed_out: list[int] = []
        """Sessions that have timed out, but whose expiry has not been proposed yet."""
        self._leader_term: int | None = None
        """The term in which this node is the ready leader, if any. It is set before the expiry queue is started."""
        self._margin_ms = context.config.lease_margin_ms
        """A leader confirms keep-alives only within this time of its last quorum contact, and a new leader extends
        every session by it.

        Quorum contact is only as frequent as heartbeats, so a shorter margin would not work with all timing settings.
        """
        self._unconfirmed_since_ms: int | None = None
        """The time of the oldest keep-alive report that no leader has confirmed."""
        self._last_report_sequence = 0
        self._last_tick_ms = context.group.now_ms()
        self._next_check_ms = 0
        self._session_limit = SessionLimit(context.store, context.group.node_id, context.config.max_connections)

    @property
    def tracks_expiry(self) -> bool:
        """Whether this node is the leader and has started the expiry queue."""
        return self._expiry_queue is not None

    def start(self) -> None:
        """Start measuring the time between ticks, so that the node's startup does not count as a stall."""
        self._last_tick_ms = self._group.now_ms()

    def tick(self, now_ms: int) -> None:
        """Report active sessions and, on the leader, propose the expiries that are due."""
        elapsed_ms = now_ms - self._last_tick_ms
        self._last_tick_ms = now_ms
        self.report_keepalives(now_ms)
        if self._expiry_queue is not None:
            if elapsed_ms > STALL_THRESHOLD_MS:
                # Subtract the normal interval, so that sessions still expire in a process whose ticks are always late.
                self._expiry_queue.extend_all(elapsed_ms - TICK_MS)
            if elapsed_ms > STALL_WARNING_MS:
                self._context.log_throttled(
                    "pause", "the process stalled for %d ms; extending session timeouts accordingly", elapsed_ms
                )
            self._propose_expiries(self._expiry_queue, now_ms)

    def check_limits(self, now_ms: int) -> None:
        """Close connections with unconfirmed sessions and recount the sessions, at most once per interval."""
        if now_ms >= self._next_check_ms:
            self._next_check_ms = now_ms + CHECK_INTERVAL_MS
            self._abort_unconfirmed(now_ms)
            self._session_limit.recount()

    def on_restored(self) -> None:
        """Reload the sessions after a snapshot has replaced the store."""
        self._session_limit.on_restored()
        if self._expiry_queue is not None:
            self._start_expiry_queue()

    def connection_lost(self, connection: Connection) -> None:
        """Unbind a closed connection from its session. The session lives on until its timeout."""
        if self._by_session.get(connection.session) is connection:
            del self._by_session[connection.session]
            self._keepalives.cancel_ping(connection.session)

    # --- opening sessions -------------------------------------------------------------------------

    def open_session(self, connection: Connection, request: ConnectRequest) -> None:
        """Handle a connect request. The response is sent once this node has applied the session's command."""
        if request.last_zxid_seen > self._store.zxid:
            self._group.read_index(partial(self._open_after_read_index, connection, request))
        else:
            self._propose_session(connection, request)

    def _open_after_read_index(self, connection: Connection, request: ConnectRequest, is_confirmed: bool) -> None:
        if connection.state is not ConnectionState.OPENING:
            return
        if request.last_zxid_seen > self._store.zxid:
            connection.fail(
                "zxid", f"has seen zxid 0x{request.last_zxid_seen:x}, our last zxid is 0x{self._store.zxid:x}"
            )
        else:
            self._propose_session(connection, request)

    def _propose_session(self, connection: Connection, request: ConnectRequest) -> None:
        timeout_ms = self.timeouts.negotiate(request.timeout_ms)
        session, password, node = request.session_id, request.password, self._group.node_id
        if session == 0 and not self._session_limit.can_open(connection.peer):
            connection.fail("sessions", "requested a new session, but this node has reached its session limit")
            return
        if session == 0:
            # The node id in the top byte keeps the ids of different nodes distinct. The remaining bits are random.
            session = (node & 0x7F) << 56 | self._group.random.randrange(1, 1 << 56)
            password = self._group.random.randrange(0, 1 << 8 * PASSWORD_BYTES).to_bytes(PASSWORD_BYTES, "big")
            command = commands.create_session(session, timeout_ms, password, node)
        else:
            command = commands.attach(session, password, timeout_ms, node)
        self._pipeline.commands.append(command)
        self._pipeline.waiters.append(PendingConnect(connection, session, password, request.has_read_only_flag))
        self._scheduler.wake()

    def finish_connect(self, pending: PendingConnect, error: int, body: bytes) -> None:
        """Respond to a connect request with the result of its create-session or attach command."""
        connection = pending.connection
        if not error:
            self._session_limit.on_opened(pending.session, connection.peer)
        if connection.state is not ConnectionState.OPENING:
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
            connection.reject_session(pending.has_read_only_flag)
        elif error:
            connection.fail("session", f"requested a session, which could not be opened: error {error}")
        else:
            timeout_ms, epoch = commands.read_session_reply(body)
            self._by_session[pending.session] = connection
            self._keepalives.active[pending.session] = None
            connection.open(pending.session, epoch, timeout_ms, pending.password, pending.has_read_only_flag)

    # --- session events and expiry ----------------------------------------------------------------

    def session_opened(self, session: int, epoch: int) -> None:
        """Handle a session that was created or attached on any node."""
        if self._expiry_queue is not None:
            record = self._store.sessions.get(session)
            if record is not None:
                self._expiry_queue.add(session, record.timeout_ms, self._group.now_ms())
        connection = self._by_session.get(session)
        if connection is not None and connection.epoch != epoch:
            del self._by_session[session]
            self._keepalives.cancel_ping(session)
            connection.on_session_moved()

    def session_ended(self, session: int) -> None:
        """Handle a session that was closed or has expired."""
        if self._expiry_queue is not None:
            self._expiry_queue.remove(session)
        self._session_limit.on_ended(session)
        self._keepalives.active.pop(session, None)
        connection = self._by_session.get(session)
        if connection is not None:
            connection.close()

    def leadership_changed(self, leadership: Leadership) -> None:
        """Start or stop the expiry queue when this node gains or loses leadership."""
        is_leader = leadership.ready and leadership.leader == self._group.node_id
        term = leadership.term if is_leader else None
        if term != self._leader_term:
            self._leader_term = term
            self._expiry_queue = None
            if term is not None:
                self._group.read_index(partial(self._on_leader_read_index, term))

    def _on_leader_read_index(self, term: int, is_confirmed: bool) -> None:
        # The read index fails if leadership was lost. A later term requests a new one.
        if is_confirmed and term == self._leader_term:
            self._start_expiry_queue()

    def _start_expiry_queue(self) -> None:
        self._timed_out.clear()
        self._expiry_queue = ExpiryQueue()
        sessions = [(session.session_id, session.timeout_ms) for session in self._store.sessions.values()]
        self._expiry_queue.reset(sessions, self._group.now_ms(), self._margin_ms)

    def _propose_expiries(self, expiry_queue: ExpiryQueue, now_ms: int) -> None:
        expiries: list[bytes] = []
        waiters: list[Waiter] = []
        self._timed_out += expiry_queue.pop_expired(now_ms)
        batch, self._timed_out = (
            self._timed_out[: self.max_expiries_per_tick],
            self._timed_out[self.max_expiries_per_tick :],
        )
        for session in batch:
            record = self._store.sessions.get(session)
            if record is None:
                expiry_queue.remove(session)
                continue
            if not expiry_queue.is_expiring(session):
                continue  # Its client reconnected while it was queued, and is guaranteed a full timeout.
            LOG.info("session 0x%x was inactive for %d ms; proposing its expiry", session, record.timeout_ms)
            expiries.append(commands.expire_session(session, record.epoch))
            waiters.append(PendingExpiry(session))
        if expiries:
            assert self._leader_term is not None, "only the leader has an expiry queue"
            self._submitter.submit()  # Submit any pending attach first, so that it saves its session.
            # Restrict the expiries to this term, because the next leader may extend these sessions.
            self._pipeline.submit(expiries, waiters, self._leader_term)

    def expire(self, sessions: Iterable[int]) -> None:
        """Expire these sessions as if they had timed out. This has no effect unless this node tracks expiry."""
        if self._expiry_queue is not None:
            self._expiry_queue.expire_now(sessions)
            self._propose_expiries(self._expiry_queue, self._group.now_ms())

    def retry_expiry(self, session: int) -> None:
        """Schedule another attempt after an expiry command was rejected or lost."""
        if self._expiry_queue is not None:
            self._expiry_queue.retry_expiry(session, self._group.now_ms() + EXPIRY_RETRY_MS)

    def finish_expiry(self, session: int, error: int) -> None:
        """Handle the result of an expiry command that this node proposed."""
        if self._expiry_queue is not None and error == ErrorCode.SESSION_EXPIRED:
            self._expiry_queue.remove(session)

    # --- keep-alives ----------------------------------------------------------------------------------------

    def _can_confirm(self, now_ms: int) -> bool:
        contact_ms = self._group.quorum_contact_ms()
        return contact_ms is not None and now_ms - contact_ms <= self._margin_ms

    def report_keepalives(self, now_ms: int) -> None:
        """Renew the active sessions if this node tracks expiry, or else report them to the leader.

        If there is no leader to report to, the keep-alives stay pending.
        """
        leader = self._group.leadership.leader
        if self._expiry_queue is not None:
            sessions = self._keepalives.take_ids()
            renewed = [session for session in sessions if self._expiry_queue.renew(session, now_ms)]
            if self._can_confirm(now_ms):
                self._unconfirmed_since_ms = None
                self._reply_to_pings(self._keepalives.confirm_locally(renewed))
                return
            if not sessions:
                return
        elif leader is not None and leader != self._group.node_id:
            report = self._keepalives.build_report()
            if report is None:
                return
            self._last_report_sequence, encoded = report
            self._group.send_message(leader, encoded)
        else:
            self._keepalives.is_urgent = False
            if not self._keepalives.has_pending():
                return
        if self._unconfirmed_since_ms is None:
            self._unconfirmed_since_ms = now_ms

    def on_message(self, sender: NodeId, message: bytes) -> None:
        """Handle a follower's report of active sessions, or the leader's confirmation of such a report."""
        decoded = keepalive_batches.decode(message)
        now_ms = self._group.now_ms()
        if isinstance(decoded, keepalive_batches.KeepAliveReport):
            sequence, sessions = decoded
            if self._expiry_queue is not None:
                rejected = [session for session in sessions if not self._expiry_queue.renew(session, now_ms)]
                if self._can_confirm(now_ms):
                    self._group.send_message(sender, keepalive_batches.encode_confirmation(sequence, rejected))
        else:
            self._unconfirmed_since_ms = None if decoded[0] >= self._last_report_sequence else now_ms
            self._reply_to_pings(self._keepalives.confirm(decoded))

    def _reply_to_pings(self, sessions: Iterable[int]) -> None:
        for session in sessions:
            connection = self._by_session.get(session)
            if connection is not None:
                connection.reply_pings()

    def _abort_unconfirmed(self, now_ms: int) -> None:
        """Abort the connections whose sessions may have expired: no leader has confirmed them for a full timeout."""
        if not self._by_session:
            self._unconfirmed_since_ms = None  # Future connections were not part of the unconfirmed reports.
        if self._unconfirmed_since_ms is None:
            return
        unconfirmed_ms = now_ms - self._unconfirmed_since_ms
        overdue = [connection for connection in self._by_session.values() if unconfirmed_ms > connection.timeout_ms]
        self._connections.abort(overdue, f"no leader has confirmed their sessions for {unconfirmed_ms} ms")
