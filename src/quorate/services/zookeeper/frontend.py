"""The ZooKeeper frontend of one node: accepts connections and delivers results and watch events to them.

The frontend connects these parts:

- `Connection` parses requests and answers reads, using the shared `ServerContext`.
- `Scheduler` batches the work of all connections once per event-loop iteration.
- `Submitter` submits writes to the replication group.
- `ConnectionRegistry` tracks the open connections.
- `SessionManager` opens, keeps alive and expires sessions.

`applied` delivers the watch events and responses of a batch, result by result, before any later read is answered.
A client is therefore notified of a change before it can read it. This requires the group to call `applied` in the same
call in which the store applied the batch. If one command has very many events, the store delivers them in chunks
before its result (`Store.tell`).

If the outcome of a write is unknown, or no leader accepts it, its connection is closed. The client sees
ConnectionLoss, as with ZooKeeper.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.net.server.acceptor import listen, start_accepting
from quorate.net.tls.server import Entrance
from quorate.services.api import DoorConfig, Group, Refused
from quorate.services.zookeeper.admin import four_letter
from quorate.services.zookeeper.admin.browse import ZnodeShowcase
from quorate.services.zookeeper.audit import Tap
from quorate.services.zookeeper.server import quota
from quorate.services.zookeeper.server.connection import REPLY_HEAD, REPLY_HEADER_BYTES, Connection, Stall, Write
from quorate.services.zookeeper.server.connection_registry import HANDSHAKE_MS, ConnectionRegistry
from quorate.services.zookeeper.server.container_reaper import ContainerRounds
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.handlers import encode_event
from quorate.services.zookeeper.server.pending_requests import Expiry, Opening, Waiter
from quorate.services.zookeeper.server.scheduler import Scheduler
from quorate.services.zookeeper.server.session_manager import SessionManager
from quorate.services.zookeeper.server.submitter import Submitter
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.session import SessionTimeouts
from quorate.services.zookeeper.store.store import Store
from quorate.services.zookeeper.store.tree import EventItem, Result
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.protocol import ConnectRequest

REFUSED_CODES: Final[Mapping[Refused, ErrorCode | None]] = MappingProxyType(
    {
        # None: close the connection.  The client sees ConnectionLoss and looks for another server, which is
        # what ZooKeeper does when it loses its quorum or stops.
        Refused.NO_LEADER: None,
        Refused.STOPPING: None,
        # Certainly not done, and the connection is sound.  A full disk stops ZooKeeper.  Here reads go on, so the
        # write gets an error that no recipe mistakes for something it knows.
        Refused.DISK_FULL: ErrorCode.SYSTEM_ERROR,
    }
)
"""What a refused command's client gets; None where its connection is closed without an answer."""


class ZooKeeperDoor:
    """Implements `quorate.services.api.Door` for the node, and `ConnectionHost` for client connections."""

    def __init__(self, store: Store, group: Group, config: DoorConfig, session_timeouts: SessionTimeouts) -> None:
        self.store = store
        store.tell = self._tell
        self.group = group
        self.config = config
        self.context: ServerContext[Connection] = ServerContext(store, group, config)
        self.watches = self.context.watches
        self.counters = self.context.counters
        self.pipeline = self.context.pipeline
        self.scheduler = Scheduler(store, self.context.turns, self._submit_pending)
        self.connections = ConnectionRegistry(self.context)
        self._submitter = Submitter(self.context)
        self.sessions = SessionManager(
            self.context, self.connections, self.scheduler, self._submitter, session_timeouts
        )
        self.containers = ContainerRounds()
        self.opened_ms = 0
        """When it began to serve."""
        self._server: asyncio.Server | None = None
        self._entrance: Entrance | None = None
        """Where it speaks TLS."""

    # --- the node's side: start, stop, tick ------------------------------------------------

    async def start(self) -> None:
        self.sessions.start()
        arrive: Callable[[], asyncio.Protocol] = self._create_connection
        if (audit := self.config.audit) is not None and (audit.reads or audit.writes):
            arrive = lambda: Tap(self._create_connection(), audit)  # noqa: E731
        if self.config.credentials is not None:
            self._entrance = Entrance(self.config.credentials, self.context.turns, arrive, HANDSHAKE_MS / 1000)
            arrive = self._entrance.arrive
        self._server = await listen(arrive, self.config.host, self.config.port, start_serving=False)

    async def open(self) -> None:
        assert self._server is not None
        self.opened_ms = self.group.now_ms()
        await start_accepting(self._server)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        if self._entrance is not None:
            self._entrance.close()
        for connection in list(self.connections):
            connection.close()
        self.scheduler.run()
        await self.connections.wait_closed()

    def tick(self, now_ms: int) -> None:
        keeps_clock = self.sessions.has_clock
        self.sessions.tick(now_ms)
        if keeps_clock:
            self._propose_deletions(now_ms)
        self.connections.abort_overdue(now_ms)
        if self._submitter.large_writes:
            self.scheduler.wake()  # The client of the large write in flight may have disconnected.
        self.sessions.check_limits(now_ms)

    def _propose_deletions(self, now_ms: int) -> None:
        """Of containers that nobody needs any more.  One whose proposal is lost is found again in the next round."""
        spent = self.containers.find_spent(self.store, now_ms)
        if spent:
            self.pipeline.submit([commands.delete_container(path) for path in spent], [None] * len(spent))

    def summary(self) -> dict[str, int]:
        return {
            "connections": len(self.connections),
            "requests": self.counters.requests,
            "in_flight": self.connections.outstanding(),
            "watches": self.watches.count(),
            "events": self.counters.events,
            "alarm": int(quota.is_used_up(self.store.tree, self.config.quota_bytes)),
        }

    def showcase(self) -> ZnodeShowcase:
        return ZnodeShowcase(self.store, self.watches, self._create_connection)

    @property
    def port(self) -> int:
        """Where it listens; of interest where the settings leave it to the system."""
        assert self._server is not None
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    def leadership_changed(self, leadership: Leadership) -> None:
        self.sessions.leadership_changed(leadership)

    def told(self, sender: NodeId, note: bytes) -> None:
        self.sessions.told(sender, note)

    def relieved(self) -> None:
        if self._submitter.large_writes:
            self.scheduler.wake()
        self._submitter.resume_congested()

    def expire(self, sessions: Iterable[int]) -> None:
        """Expire these sessions as if they had timed out. Has no effect unless this node keeps the session clock."""
        self.sessions.expire(sessions)

    def _submit_pending(self) -> None:
        """Submit the pending commands and report pings. The scheduler calls this before it flushes connections."""
        self._submitter.submit()
        if self.context.touches.urgent:
            self.sessions.report_touches(self.group.now_ms())

    # --- results -----------------------------------------------------------------------------

    def applied(self, results: Sequence[Result], waiters: Sequence[Waiter] | None) -> None:
        # Where nobody watches, only the events of sessions matter; one of those stands last among its result's.
        unwatched = self.watches.is_empty()
        scheduler = self.scheduler
        if waiters is None:
            for _, zxid, _, events in results:
                if events and not (unwatched and events[-1][0] < commands.SESSION_OPENED):
                    self._publish(zxid, events)
            if scheduler.after_change:
                scheduler.resume_after_change()
            return
        self.pipeline.answered(len(waiters))
        pack = REPLY_HEAD.pack
        for (error, zxid, body, events), waiter in zip(results, waiters, strict=True):
            if events and not (unwatched and events[-1][0] < commands.SESSION_OPENED):
                self._publish(zxid, events)
            if not isinstance(waiter, Write):
                self._finish(waiter, error, body)
                continue
            connection = waiter.connection
            in_flight = connection.in_flight
            if not in_flight or in_flight[0] is not waiter:
                assert not connection.is_served(), "a result overtook that of an earlier write of its connection"
                continue
            in_flight.popleft()
            connection.out.append(pack(REPLY_HEADER_BYTES + len(body), waiter.xid, zxid, error))
            if body:
                connection.out.append(body)
            if in_flight:
                if in_flight[0].reply is not None:
                    connection.finish_ready()
            elif connection.stalled:
                connection.unstall(Stall.BEHIND_WRITES)
            if not connection.queued:
                scheduler.schedule(connection)
        if scheduler.after_change:
            scheduler.resume_after_change()

    def _finish(self, waiter: Opening | Expiry | None, error: int, body: bytes) -> None:
        if isinstance(waiter, Opening):
            self.sessions.finish_opening(waiter, error, body)
        elif isinstance(waiter, Expiry):
            self.sessions.finish_expiry(waiter.session, error)

    def refused(self, waiters: Sequence[Waiter], why: Refused) -> None:
        self.pipeline.answered(len(waiters))
        code = REFUSED_CODES[why]
        closed: dict[Connection, None] = {}
        for waiter in waiters:
            if isinstance(waiter, Expiry):
                self.sessions.retry_expiry(waiter.session)
            elif isinstance(waiter, Write) and code is not None:
                waiter.connection.finish_out_of_turn(waiter, code)
            elif waiter is not None:
                closed[waiter.connection] = None
        self._break_off(closed, f"{len(waiters)} requests cannot be served: {why.value}")

    def lost(self, waiters: Sequence[Waiter]) -> None:
        self.pipeline.answered(len(waiters))
        closed: dict[Connection, None] = {}
        for waiter in waiters:
            if isinstance(waiter, Expiry):
                self.sessions.retry_expiry(waiter.session)
            elif waiter is not None:
                closed[waiter.connection] = None
        self._break_off(closed, f"the outcome of {len(waiters)} requests is unknown")

    def _break_off(self, connections: dict[Connection, None], why: str) -> None:
        """A write of each was lost: nothing that came behind it may be done, also where the client hung up since."""
        self._submitter.discard_writes(connections)
        self.connections.abort(connections, why)

    def restored(self) -> None:
        self.connections.abort(
            self.connections, "the store was replaced by a snapshot, and their watches have missed what it holds"
        )
        self.sessions.restored()

    def _tell(self, events: Iterable[EventItem]) -> None:
        """Some of very many that one command has; those of sessions are not among them."""
        if not self.watches.is_empty():
            self._publish(0, events)

    def _publish(self, zxid: int, events: Iterable[EventItem]) -> None:
        """Tell watchers; follow sessions."""
        for event_type, path in events:
            if event_type == commands.SESSION_OPENED:
                self.sessions.session_opened(commands.read_session_event(path), zxid)
            elif event_type == commands.SESSION_ENDED:
                self.sessions.session_ended(commands.read_session_event(path))
            else:
                watchers = self.watches.fire(event_type, path)
                if watchers:
                    frame = encode_event(event_type, path)
                    for connection in watchers:
                        connection.out.append(frame)
                        self.counters.events += 1
                        self.scheduler.schedule(connection)

    # --- ConnectionHost ------------------------------------------------------------------------

    def _create_connection(self) -> Connection:
        return Connection(self.context, self.scheduler, self)

    def connection_made(self, connection: Connection) -> None:
        self.connections.add(connection)

    def connection_lost(self, connection: Connection) -> None:
        self._submitter.connection_lost(connection)
        self.context.unsent.note(connection, 0)
        self.scheduler.begin(self.watches.forget(connection))
        self.sessions.connection_lost(connection)
        self.connections.remove(connection)

    def leaving(self, connection: Connection) -> None:
        self.connections.start_close_timeout(connection)

    def open_session(self, connection: Connection, request: ConnectRequest) -> None:
        self.sessions.open_session(connection, request)

    def defer_large_write(self, command: bytes, write: Write) -> None:
        self._submitter.large_writes.add(command, write)

    def answer_word(self, word: bytes) -> bytes | None:
        if word not in four_letter.WORDS:
            return None
        server = four_letter.ServerView(
            store=self.store,
            group=self.group,
            config=self.config,
            watches=self.watches,
            counters=self.counters,
            connections=self.connections,
            session_timeouts=self.sessions.timeouts,
            opened_ms=self.opened_ms,
        )
        return four_letter.answer(word, server).encode()
