"""The ZooKeeper frontend of one node, which accepts connections and delivers results and watch events to them.

The frontend connects these parts:

- `Connection` parses requests and answers reads, using the shared `ServerContext`.
- `ConnectionScheduler` batches the work of all connections once per event loop iteration.
- `WriteBatcher` submits writes to the replication group.
- `ConnectionRegistry` tracks the open connections.
- `SessionManager` opens sessions, and its `ExpiryManager` keeps them alive and expires them.
- `ReadOnlyMode` opens local sessions while the node has no quorum.
- `AuthPolicy` holds the settings by which connections authenticate.
- `ContainerReaper` finds the empty containers and expired TTL nodes that the leader deletes.
- `ReconfigHandler` changes the membership, and `ConfigPublisher` writes it to `/zookeeper/config`.

`on_applied` delivers the watch events and responses of a batch, result by result, before any later read is answered. A
client is therefore notified of a change before it can read it. This requires the group to call `on_applied` in the same
call in which the store applied the batch. If one command has very many events, the store delivers them in batches
before its result (`ZooKeeperStore.on_events`).

If the outcome of a write is unknown, or no leader accepts it, its connection is closed. The client sees ConnectionLoss,
as with ZooKeeper.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.net.listener import Listener
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import ConnectRequest, ReconfigRequest
from quorate.services.api import FrontendConfig, Group, RejectReason
from quorate.services.zookeeper.admin import four_letter
from quorate.services.zookeeper.admin.browse import ZnodeBrowser
from quorate.services.zookeeper.auth.authenticator import AuthPolicy
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.reconfig.handler import ReconfigHandler
from quorate.services.zookeeper.reconfig.publisher import ConfigPublisher
from quorate.services.zookeeper.server.audit import multi_error
from quorate.services.zookeeper.server.connection import Connection, PauseReason, PendingWrite
from quorate.services.zookeeper.server.connection_registry import HANDSHAKE_TIMEOUT_MS, ConnectionRegistry
from quorate.services.zookeeper.server.container_reaper import ContainerReaper
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.handlers import encode_event
from quorate.services.zookeeper.server.read_only import ReadOnlyMode
from quorate.services.zookeeper.server.reply_queue import REPLY_FRAME_HEADER, REPLY_HEADER_BYTES
from quorate.services.zookeeper.server.scheduler import ConnectionScheduler
from quorate.services.zookeeper.server.session_manager import SessionManager
from quorate.services.zookeeper.server.write_batcher import PendingConnect, PendingExpiry, Waiter, WriteBatcher
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.permissions import OPEN_ACL, Permission
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import EVENT_TYPE_INDEX, EventItem, Result

REJECTION_CODES: Final[Mapping[RejectReason, ErrorCode | None]] = MappingProxyType(
    {
        # The client sees ConnectionLoss and tries another server, as it does when a ZooKeeper server loses its quorum
        # or stops.
        RejectReason.NO_LEADER: None,
        RejectReason.STOPPING: None,
        RejectReason.OVERLOADED: None,
        # The write was definitely not applied, and the connection is healthy. ZooKeeper stops when its disk is full,
        # but this server continues to serve reads. The write therefore gets an error that no recipe treats specially.
        RejectReason.DISK_FULL: ErrorCode.SYSTEM_ERROR,
        RejectReason.OUT_OF_DESCRIPTORS: ErrorCode.SYSTEM_ERROR,
    }
)
"""The error code for each reason to reject a command. `None` closes the connection without a reply."""

LARGE_RUN_EVENTS: Final = 16
"""A connection that gets this many events together is flushed like one with a large reply: after the others."""


class ZooKeeperFrontend:
    """Serves ZooKeeper clients on one node: accepts their connections and delivers results and watch events.

    It implements `quorate.services.api.Frontend` for the node, and `ConnectionHost` for the connections.
    """

    def __init__(
        self,
        store: ZooKeeperStore,
        group: Group,
        config: FrontendConfig,
        settings: ZooKeeperConfig,
        find_password: Callable[[str], str | None] | None = None,
    ) -> None:
        self.store = store
        store.on_events = self._on_events
        self.group = group
        self.config = config
        auth_policy = AuthPolicy(settings, find_password, group.random, config.required_credentials)
        self.context: ServerContext[Connection] = ServerContext(store, group, config, auth_policy)
        self.watches = self.context.watches
        store.delivery_estimator = self.watches.delivery_estimator
        self.counters = self.context.counters
        self.scheduler = ConnectionScheduler(store, config.scheduler, self._submit_pending)
        self.connections = ConnectionRegistry(self.context)
        self._writes = WriteBatcher(self.context)
        self.sessions = SessionManager(self.context, self.connections, self.scheduler, self._writes, settings)
        self.expiry = self.sessions.expiry
        self.read_only = ReadOnlyMode(self.context, self.connections, settings)
        self.container_reaper = ContainerReaper()
        self._publisher: ConfigPublisher | None = None
        if config.cluster is not None:
            self._publisher = ConfigPublisher(
                store,
                group,
                config.cluster,
                lambda command: self._writes.submit_now([command], [None]),
                advertises_peer_host=config.host in ("0.0.0.0", "::") and not config.advertised_address,
                is_reconfig_enabled=settings.reconfig_enabled,
            )
        self._reconfig = ReconfigHandler(self.context, self._publisher, settings.reconfig_enabled)
        self.opened_ms = 0
        """When the frontend began to accept connections."""
        self.listener = Listener(
            self._create_client_connection, self.context.input_scheduler, HANDSHAKE_TIMEOUT_MS / 1000
        )

    # --- lifecycle, called by the node ---------------------------------------------------------------

    async def start(self) -> None:
        config = self.config
        await self.listener.bind(
            config.host, config.port, config.credentials, secondary=config.secondary_addresses, start_serving=False
        )

    async def open(self) -> None:
        self.opened_ms = self.group.now_ms()
        self.container_reaper.start(self.store, self.opened_ms)
        await self.listener.start_serving()

    async def stop(self) -> None:
        self.listener.close()
        if self._publisher is not None:
            self._publisher.stop()
        await self._reconfig.stop()
        for connection in list(self.connections):
            connection.close()
        self.scheduler.run()
        await self.connections.wait_closed()

    def tick(self, now_ms: int) -> None:
        self.expiry.tick(now_ms)
        self.container_reaper.tick(self.store, now_ms)
        if self.store.tree.quotas.last_violation is not None:
            self._log_quota_violation(*self.store.tree.quotas.last_violation)
        if self.expiry.is_tracking():
            self._reap_containers(now_ms)
        if self._publisher is not None:
            self._publisher.tick(now_ms)
        self.connections.abort_overdue(now_ms)
        self.connections.abort_revoked(now_ms)
        self.sessions.check_limits(now_ms)
        self.read_only.tick(now_ms)

    def _reap_containers(self, now_ms: int) -> None:
        """Propose the deletion of empty containers and expired TTL nodes. The next scan repeats a lost proposal."""
        deletions = self.container_reaper.find_deletions(self.store, now_ms)
        if deletions:
            self._writes.submit_now(deletions, [None] * len(deletions))

    def _log_quota_violation(self, subtree: bytes, kind: str, limit: int, usage: int) -> None:
        self.store.tree.quotas.last_violation = None
        message = "a write exceeded the quota on %s: the usage with it is %d, and the %s limit is %d"
        self.context.log_throttled("subtree quota", message, subtree.decode(errors="replace"), usage, kind, limit)

    def is_idle(self) -> bool:
        return self.expiry.is_idle() and not (
            len(self.connections) or self.store.tree.containers or self.store.tree.ttls
        )

    def stats(self) -> dict[str, int]:
        return {
            "connections": len(self.connections),
            "requests": self.counters.requests,
            "in_flight": self.connections.outstanding(),
            "watches": self.watches.count(),
            "events": self.counters.events,
            "soft_quota_violations": self.store.tree.quotas.soft_violations,
            "hard_quota_violations": self.store.tree.quotas.hard_violations,
        }

    def data_browser(self) -> ZnodeBrowser:
        return ZnodeBrowser(self.store, self.watches, self._create_console_connection, self.config.scheduler)

    def on_leadership_change(self, leadership: Leadership) -> None:
        self.expiry.on_leadership_change(leadership)
        if leadership.leader is not None:
            self.read_only.on_leader_found()

    def on_message(self, sender: NodeId, message: bytes) -> None:
        self.expiry.on_message(sender, message)

    def expire(self, sessions: Iterable[int]) -> None:
        """Expire these sessions as if they had timed out.

        This has no effect unless this node is the leader that tracks expiry.
        """
        self.expiry.expire(sessions)

    def _submit_pending(self) -> None:
        """Submit the pending commands and report pings. The scheduler calls this before it flushes connections."""
        self._writes.flush()
        if self.context.keepalives.is_urgent:
            self.expiry.report_pings()

    # --- results -----------------------------------------------------------------------------

    def on_applied(self, results: Sequence[Result], waiters: Sequence[Waiter] | None) -> None:
        """Publish the events of applied commands and, if this node submitted them, queue their replies."""
        # Without watches, only session events matter. A session event is always the last event of its result.
        has_no_watches = self.watches.is_empty()
        scheduler = self.scheduler
        if waiters is None:
            for _, zxid, _, events in results:
                if events and not (has_no_watches and events[-1][EVENT_TYPE_INDEX] < commands.SESSION_OPENED):
                    self._publish(zxid, events)
            if scheduler.store_waiters:
                scheduler.resume_store_waiters()
            return
        if self.sessions.has_sessions_elsewhere():
            # Programs rely on a write being visible on all servers soon after its reply, although that is not promised.
            self.context.group.expedite_commit_notifications()
        self.counters.outstanding_commands -= len(waiters)
        pack, add_to_batch = REPLY_FRAME_HEADER.pack, self.counters.add_to_batch
        for (error, zxid, body, events), waiter in zip(results, waiters, strict=True):
            if events and not (has_no_watches and events[-1][EVENT_TYPE_INDEX] < commands.SESSION_OPENED):
                self._publish(zxid, events)
            if not isinstance(waiter, PendingWrite):
                self._finish_session_command(waiter, error, body)
                continue
            connection = waiter.connection
            replies = connection.replies
            in_flight = replies.in_flight
            if not in_flight or in_flight[0] is not waiter:
                assert not connection.is_active(), (
                    "a result arrived before the result of an earlier write on the same connection"
                )
                continue
            in_flight.popleft()
            code = error or (multi_error(body) if waiter.op == 14 and not events else 0)  # 14 is multi.
            add_to_batch(waiter.op, code, waiter.received_s)
            if waiter.audited is not None:
                waiter.audit_outcome(error, body)
            elif code and code == ErrorCode.NO_AUTH and connection.audit is not None:
                connection.audit.record_denied_write(waiter.command)
            replies.output.append(pack(REPLY_HEADER_BYTES + len(body), waiter.xid, zxid, error))
            if body:
                replies.output.append(body)
            if in_flight and in_flight[0].reply is not None:
                replies.release_held()
            if not in_flight and connection.pause_reasons:
                connection.unpause(PauseReason.PENDING_WRITES)
            if not connection.is_flush_scheduled:
                scheduler.schedule(connection)
        self.counters.end_batch()
        if scheduler.store_waiters:
            scheduler.resume_store_waiters()

    def _finish_session_command(self, waiter: PendingConnect | PendingExpiry | None, error: int, body: bytes) -> None:
        if isinstance(waiter, PendingConnect):
            self.sessions.finish_connect(waiter, error, body)
        elif isinstance(waiter, PendingExpiry) and error:
            self.expiry.retry(waiter.session)

    def on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        self._fail(waiters, REJECTION_CODES[reason], f"{len(waiters)} requests cannot be served: {reason.value}")

    def on_outcome_unknown(self, waiters: Sequence[Waiter]) -> None:
        self._fail(waiters, None, f"the outcome of {len(waiters)} requests is unknown")

    def _fail(self, waiters: Sequence[Waiter], code: int | None, reason: str) -> None:
        """Reject the waiters' writes with `code`, if there is one.

        Otherwise abort connections that lost a write, and discard their later writes, even if the client has
        disconnected.
        """
        self.counters.outstanding_commands -= len(waiters)
        to_close: dict[Connection, None] = {}
        for waiter in waiters:
            if isinstance(waiter, PendingExpiry):
                self.expiry.retry(waiter.session)
            elif isinstance(waiter, PendingWrite) and code is not None:
                waiter.connection.reject_write(waiter, code)
            elif waiter is not None:
                to_close[waiter.connection] = None
        self._writes.discard_writes(to_close)
        self.connections.abort(to_close, reason)

    def on_restored(self) -> None:
        self.connections.abort(
            self.connections, "a snapshot replaced the store, so their watches may have missed events"
        )
        self.sessions.on_restored()

    def _on_events(self, events: Sequence[EventItem]) -> None:
        """Publish one batch of the events of a large command. Such batches contain no session events."""
        if not self.watches.is_empty():
            undo = self.context.store.tree.undo
            assert undo is not None, "the command is still being applied"
            self._notify_watchers(int.from_bytes(undo.zxid_bytes, "big"), events)

    def _publish(self, zxid: int, events: Sequence[EventItem]) -> None:
        """Send a result's watch events, and pass its session event to the session manager."""
        event_type, payload, _ = events[-1]
        if event_type < commands.SESSION_OPENED:
            self._notify_watchers(zxid, events)
            return
        self._notify_watchers(zxid, events[:-1])
        if event_type == commands.SESSION_OPENED:
            self.sessions.session_opened(commands.read_session_event(payload), zxid)
        else:
            self.sessions.session_ended(commands.read_session_event(payload))

    def _notify_watchers(self, zxid: int, events: Iterable[EventItem]) -> None:
        """Send watch events to the watchers that may read the znode."""
        for watchers, run in self.watches.fire(events):
            frames, acl = b"".join([encode_event(event_type, path, zxid) for event_type, path, _ in run]), run[0][2]
            is_open = acl == OPEN_ACL
            for connection in watchers:
                # As in ZooKeeper, a one-time watch is used up even if its event is withheld.
                if is_open or connection.authenticator.identities.allows(acl, Permission.READ):
                    connection.replies.output.append(frames)
                    connection.replies.has_large_reply |= len(run) >= LARGE_RUN_EVENTS
                    self.counters.events += len(run)
                    self.scheduler.schedule(connection)

    # --- ConnectionHost ------------------------------------------------------------------------

    def _create_console_connection(self) -> Connection:
        """Return a connection that ACLs do not restrict, because the admin API lets only operators use it."""
        connection = Connection(self.context, self.scheduler, self)
        connection.is_console = True
        connection.authenticator.trust_as_operator()
        return connection

    def _create_client_connection(self) -> Connection:
        return Connection(self.context, self.scheduler, self)

    def connection_made(self, connection: Connection) -> None:
        self.connections.add(connection)

    def connection_lost(self, connection: Connection) -> None:
        self.context.output_budget.update(connection, 0)
        self.scheduler.start_task(self.watches.remove_watcher(connection))
        self.sessions.connection_lost(connection)
        self.read_only.connection_lost(connection)
        self.connections.remove(connection)

    def connection_closing(self, connection: Connection) -> None:
        self.connections.start_close_timeout(connection)

    def open_session(self, connection: Connection, request: ConnectRequest) -> None:
        if not self.read_only.handle_connect(connection, request):
            self.sessions.open_session(connection, request)

    def start_reconfig(self, connection: Connection, xid: int, request: ReconfigRequest) -> None:
        self._reconfig.start(connection, xid, request)

    def run_four_letter_command(self, request: bytes) -> Iterator[bytes] | None:
        server = four_letter.ServerView(
            store=self.store,
            group=self.group,
            config=self.config,
            watches=self.watches,
            counters=self.counters,
            connections=self.connections,
            read_only=self.read_only,
            settings=self.sessions.timeouts,
            opened_ms=self.opened_ms,
        )
        return four_letter.run_command(request, server)
