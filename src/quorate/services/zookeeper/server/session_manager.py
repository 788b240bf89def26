"""Opens, attaches, keeps alive and expires the ZooKeeper sessions of one node.

Each node records which sessions were active ("touches") and reports them to the leader. The leader keeps the session
clock and proposes expiries. It confirms touches only if a quorum has acknowledged its leadership within the margin,
which is one election timeout. A ping is answered once its touch is confirmed.

A new leader adds the margin to every session's timeout, so a confirmation by its predecessor is never cut short.
It starts its clock only after its store has applied everything that was committed earlier. It therefore neither
confirms a session whose expiry is already committed, nor misses a session that a snapshot is about to restore.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial
from typing import Final

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.services.common import keepalive_batches
from quorate.services.common.expiry_queue import KeepAliveClock
from quorate.services.zookeeper.server.connection import Connection, Phase
from quorate.services.zookeeper.server.connection_registry import ConnectionRegistry
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.pending_requests import Expiry, Opening, Waiter
from quorate.services.zookeeper.server.scheduler import Scheduler
from quorate.services.zookeeper.server.session_limit import SessionRoom
from quorate.services.zookeeper.server.submitter import Submitter
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.session import SessionTimeouts
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.protocol import PASSWORD_BYTES, ConnectRequest

LOG: Final = logging.getLogger("quorate.zookeeper")

TICK_MS: Final = 50
"""How far ticks are apart, as `Door.tick` says."""
PAUSE_MS: Final = 2 * TICK_MS
"""Ticks further apart than this mean that the process stood still, and clients could not be heard."""
LONG_PAUSE_MS: Final = 1_000
"""A pause that is worth a line in the log."""
EXPIRE_AGAIN_MS: Final = 1_000
EXPIRED_IN_TICK: Final = 200
GUARD_INTERVAL_MS: Final = 500


class SessionManager:
    """Binds sessions to this node's connections and, on the leader, expires sessions that have timed out."""

    def __init__(
        self,
        context: ServerContext[Connection],
        connections: ConnectionRegistry,
        scheduler: Scheduler,
        submitter: Submitter,
        timeouts: SessionTimeouts,
    ) -> None:
        self.timeouts = timeouts
        self.expired_in_tick = EXPIRED_IN_TICK
        """Expiries proposed per tick.  The simulator lowers it, so that a few sessions already form a queue."""
        self._context = context
        self._store = context.store
        self._group = context.group
        self._touches = context.touches
        self._pipeline = context.pipeline
        self._connections = connections
        self._scheduler = scheduler
        self._submitter = submitter
        self._by_session: dict[int, Connection] = {}
        self._clock: KeepAliveClock | None = None
        """Only while this node is the ready leader, and its store holds all that was committed before."""
        self._due: list[int] = []
        """Sessions whose time is over by this clock, and whose expiry is still to be proposed."""
        self._led_generation: int | None = None
        """The generation that this node leads and is ready in: the clock's, also while it is not there yet."""
        self._margin_ms = context.config.margin_ms
        """A leader confirms touches only if it surely led so short a time ago; every new one grants this much more.

        Confirmations come as seldom as heartbeats, so no shorter margin would do on every setting of the timing.
        """
        self._unconfirmed_since_ms: int | None = None
        """When the oldest report of touches was made that no leader has confirmed."""
        self._last_note = 0
        self._last_tick_ms = context.group.now_ms()
        self._next_guard_ms = 0
        self._room = SessionRoom(context.store, context.group.node_id, context.config.max_connections)

    @property
    def has_clock(self) -> bool:
        """Whether this node is the leader and has started the session clock."""
        return self._clock is not None

    def start(self) -> None:
        """Start measuring the time between ticks, so that the node's startup does not count as a pause."""
        self._last_tick_ms = self._group.now_ms()

    def tick(self, now_ms: int) -> None:
        """Report active sessions and, on the leader, propose the expiries that are due."""
        pause_ms = now_ms - self._last_tick_ms
        self._last_tick_ms = now_ms
        self.report_touches(now_ms)
        if self._clock is not None:
            if pause_ms > PAUSE_MS:
                # Less the usual distance, so that a process that is always late still ends sessions.
                self._clock.excuse(pause_ms - TICK_MS)
            if pause_ms > LONG_PAUSE_MS:
                self._context.log_once(
                    "pause", "this process stood still for %d ms: sessions get that much longer", pause_ms
                )
            self._propose_expiries(self._clock, now_ms)

    def check_limits(self, now_ms: int) -> None:
        """Close connections with unconfirmed sessions and recount the sessions, at most once per interval."""
        if now_ms >= self._next_guard_ms:
            self._next_guard_ms = now_ms + GUARD_INTERVAL_MS
            self._drop_unconfirmed(now_ms)
            self._room.count()

    def restored(self) -> None:
        """Reload the sessions after a snapshot has replaced the store."""
        self._room.restored()
        if self._clock is not None:
            self._start_clock()

    def connection_lost(self, connection: Connection) -> None:
        """Unbind a closed connection from its session. The session lives on until its timeout."""
        if self._by_session.get(connection.session) is connection:
            del self._by_session[connection.session]
            self._touches.forget(connection.session)

    # --- opening sessions -------------------------------------------------------------------------

    def open_session(self, connection: Connection, request: ConnectRequest) -> None:
        """A connect request came in whole.  The connection is answered when its session is applied here."""
        if request.last_zxid_seen > self._store.zxid:
            self._group.barrier(partial(self._open_after_barrier, connection, request))
        else:
            self._propose_opening(connection, request)

    def _open_after_barrier(self, connection: Connection, request: ConnectRequest, passed: bool) -> None:
        if connection.phase is not Phase.OPENING:
            return
        if request.last_zxid_seen > self._store.zxid:
            connection.fail(
                "zxid", f"has seen zxid 0x{request.last_zxid_seen:x}, our last zxid is 0x{self._store.zxid:x}"
            )
        else:
            self._propose_opening(connection, request)

    def _propose_opening(self, connection: Connection, request: ConnectRequest) -> None:
        timeout_ms = self.timeouts.negotiate(request.timeout_ms)
        session, password, node = request.session_id, request.password, self._group.node_id
        if session == 0 and not self._room.takes(connection.peer):
            connection.fail("sessions", "asked for a session, and this node has too many")
            return
        if session == 0:
            # The node's number in front keeps the ids of two nodes apart; chance does the rest.
            session = (node & 0x7F) << 56 | self._group.random.randrange(1, 1 << 56)
            password = self._group.random.randrange(0, 1 << 8 * PASSWORD_BYTES).to_bytes(PASSWORD_BYTES, "big")
            command = commands.create_session(session, timeout_ms, password, node)
        else:
            command = commands.attach(session, password, timeout_ms, node)
        self._pipeline.commands.append(command)
        self._pipeline.waiters.append(Opening(connection, session, password, request.has_read_only))
        self._scheduler.wake()

    def finish_opening(self, opening: Opening, error: int, body: bytes) -> None:
        """Answer a connect request with the result of its create-session or attach command."""
        connection = opening.connection
        if not error:
            self._room.opened(opening.session, connection.peer)
        if connection.phase is not Phase.OPENING:
            return
        self._connections.finish_handshake(connection)
        if error in (ErrorCode.SESSION_EXPIRED, ErrorCode.AUTH_FAILED):
            self._context.log_once(
                "session", "%s asked for session 0x%x: %s", connection.peer, opening.session, ErrorCode(error).name
            )
            connection.reject(opening.with_flag)
        elif error:
            connection.fail("session", f"asked for a session, which could not be made: error {error}")
        else:
            timeout_ms, generation = commands.read_session_reply(body)
            self._by_session[opening.session] = connection
            self._touches.heard[opening.session] = None
            connection.open(opening.session, generation, timeout_ms, opening.password, opening.with_flag)

    # --- session events and expiry ----------------------------------------------------------------

    def session_opened(self, session: int, generation: int) -> None:
        """Handle a session that was created or attached on any node."""
        if self._clock is not None:
            known = self._store.sessions.get(session)
            if known is not None:
                self._clock.add(session, known.timeout_ms, self._group.now_ms())
        connection = self._by_session.get(session)
        if connection is not None and connection.generation != generation:
            del self._by_session[session]
            self._touches.forget(session)
            connection.moved()

    def session_ended(self, session: int) -> None:
        """Handle a session that was closed or has expired."""
        if self._clock is not None:
            self._clock.remove(session)
        self._room.ended(session)
        self._touches.heard.pop(session, None)
        connection = self._by_session.get(session)
        if connection is not None:
            connection.close()

    def leadership_changed(self, leadership: Leadership) -> None:
        """Start or stop the session clock when this node gains or loses leadership."""
        leads = leadership.ready and leadership.leader == self._group.node_id
        generation = leadership.generation if leads else None
        if generation != self._led_generation:
            self._led_generation = generation
            self._clock = None
            if generation is not None:
                self._group.barrier(partial(self._start_clock_in, generation))

    def _start_clock_in(self, generation: int, passed: bool) -> None:
        # A barrier fails where the leadership is over; the next one asks for another.
        if passed and generation == self._led_generation:
            self._start_clock()

    def _start_clock(self) -> None:
        self._due.clear()
        self._clock = KeepAliveClock()
        sessions = [(session.session_id, session.timeout_ms) for session in self._store.sessions.values()]
        self._clock.start(sessions, self._group.now_ms(), self._margin_ms)

    def _propose_expiries(self, clock: KeepAliveClock, now_ms: int) -> None:
        expiries: list[bytes] = []
        waiters: list[Waiter] = []
        self._due += clock.due(now_ms)
        due, self._due = self._due[: self.expired_in_tick], self._due[self.expired_in_tick :]
        for session in due:
            known = self._store.sessions.get(session)
            if known is None:
                clock.remove(session)
                continue
            if not clock.is_ending(session):
                continue  # Its client reconnected while it was queued, and was promised a full timeout.
            LOG.info("session 0x%x was not heard from for %d ms: proposing its expiry", session, known.timeout_ms)
            expiries.append(commands.expire_session(session, known.generation))
            waiters.append(Expiry(session))
        if expiries:
            assert self._led_generation is not None, "only a leader has a clock"
            self._submitter.submit()  # an attach that came before saves its session
            # The next leader's clock may prolong a session, so it must not be given these.
            self._pipeline.submit(expiries, waiters, self._led_generation)

    def expire(self, sessions: Iterable[int]) -> None:
        """As if these had not been heard from for their timeout.  Only where this node keeps their clock."""
        if self._clock is not None:
            self._clock.end(sessions)
            self._propose_expiries(self._clock, self._group.now_ms())

    def retry_expiry(self, session: int) -> None:
        """Schedule another attempt after an expiry command was refused or lost."""
        if self._clock is not None:
            self._clock.propose_again(session, self._group.now_ms() + EXPIRE_AGAIN_MS)

    def finish_expiry(self, session: int, error: int) -> None:
        """Handle the result of an expiry command that this node proposed."""
        if self._clock is not None and error == ErrorCode.SESSION_EXPIRED:
            self._clock.remove(session)

    # --- touches ----------------------------------------------------------------------------------

    def _may_confirm(self, now_ms: int) -> bool:
        contact_ms = self._group.quorum_contact_ms()
        return contact_ms is not None and now_ms - contact_ms <= self._margin_ms

    def report_touches(self, now_ms: int) -> None:
        """To the clock where it is here, else to the leader's door; without a leader all waits."""
        leader = self._group.leadership.leader
        if self._clock is not None:
            sessions = self._touches.take()
            taken = [session for session in sessions if self._clock.touch(session, now_ms)]
            if self._may_confirm(now_ms):
                self._unconfirmed_since_ms = None
                self._answer_pings(self._touches.confirm_here(taken))
                return
            if not sessions:
                return
        elif leader is not None and leader != self._group.node_id:
            note = self._touches.note()
            if note is None:
                return
            self._last_note, encoded = note
            self._group.tell(leader, encoded)
        else:
            self._touches.urgent = False
            if not self._touches.has_any():
                return
        if self._unconfirmed_since_ms is None:
            self._unconfirmed_since_ms = now_ms

    def told(self, sender: NodeId, note: bytes) -> None:
        """Handle a follower's report of active sessions, or the leader's confirmation of such a report."""
        read = keepalive_batches.decode(note)
        now_ms = self._group.now_ms()
        if isinstance(read, keepalive_batches.Touched):
            number, sessions = read
            if self._clock is not None:
                refused = [session for session in sessions if not self._clock.touch(session, now_ms)]
                if self._may_confirm(now_ms):
                    self._group.tell(sender, keepalive_batches.encode_confirmed(number, refused))
        else:
            self._unconfirmed_since_ms = None if read[0] >= self._last_note else now_ms
            self._answer_pings(self._touches.confirm(read))

    def _answer_pings(self, sessions: Iterable[int]) -> None:
        for session in sessions:
            connection = self._by_session.get(session)
            if connection is not None:
                connection.reply_pings()

    def _drop_unconfirmed(self, now_ms: int) -> None:
        """Cut off clients whose sessions may have expired unseen: no leader has vouched for them that long."""
        if not self._by_session:
            self._unconfirmed_since_ms = None  # whoever comes next was not among them
        if self._unconfirmed_since_ms is None:
            return
        unconfirmed_ms = now_ms - self._unconfirmed_since_ms
        overdue = [c for c in self._by_session.values() if unconfirmed_ms > c.timeout_ms]
        self._connections.abort(overdue, f"no leader has confirmed their sessions for {unconfirmed_ms} ms")
