"""A ZooKeeper session wrapper that records every call and watch event in a history for the checker.

Server and network errors are stored in the record instead of being raised.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from quorate.checking.zookeeper.model import SUPERUSER
from quorate.checking.zookeeper.records import (
    NO_NODE,
    WRITE_TYPES,
    Call,
    CallType,
    History,
    ModeledOp,
    MultiOp,
    ReceivedEvent,
    Session,
    SessionEnd,
    Watch,
    WatchKind,
)
from quorate.client.zookeeper.client import SessionState, ZooKeeperClient, ZooKeeperTransaction
from quorate.client.zookeeper.errors import (
    ConnectionLoss,
    SessionExpired,
    SessionMoved,
    ZooKeeperClientClosed,
    ZooKeeperError,
)
from quorate.client.zookeeper.watches import Watcher, WatchEvent
from quorate.net.wire.zookeeper.protocol import EventType, Stat
from quorate.simulation.workloads.activities import Recorder
from quorate.simulation.workloads.zookeeper.modeled.requests import send_read, send_write
from quorate.simulation.workloads.zookeeper.modeled.users import SUPER_USER, digest_id

_UNKNOWN_OUTCOME_ERRORS: Final = (ConnectionLoss, SessionExpired, SessionMoved, ZooKeeperClientClosed)
"""These errors may also mean that the call was never sent. Recording it as unknown only makes the checker more
lenient.
"""


class RecordedWatch:
    """The history record of a simulated client's ZooKeeper watch, with an event to wait on until it fires."""

    __slots__ = ("finished", "record")

    def __init__(self, record: Watch) -> None:
        self.record = record
        self.finished = asyncio.Event()
        """Set when the watch fires or its session ends."""


class RecordedSession:
    """A simulated client's ZooKeeper session, whose calls are recorded and return their record instead of raising.

    The session has ended once `record.end` is set. `is_linearizable` marks a call as part of the history that is
    checked for linearizability.
    """

    def __init__(
        self,
        recorder: Recorder[History],
        client: str,
        host: str,
        servers: Sequence[str],
        random: Random,
        timeout_ms: int,
        on_response: Callable[[], None],
    ) -> None:
        self.recorder = recorder
        self.zk = ZooKeeperClient(servers, random, timeout_ms)
        history = recorder.history
        self.record = Session(len(history.sessions), client, timeout_ms, recorder.now_s())
        self.record.identities = (("ip", host),)
        history.sessions.append(self.record)
        self.number = self.record.number
        self.process = ""
        self.call_count = 0
        self._on_response = on_response
        self.watches: list[RecordedWatch] = []
        """The watches that have not fired yet."""
        self.persistent_watch_count = 0
        self.one_shot_paths: dict[str, bool] = {}
        """The paths in the modeled subtree on which the client may have a one-shot watch, and whether it is a child
        watch.
        """
        self.is_local = False
        """Whether a server in read-only mode opened the session, which then ends with that mode."""
        self._process_count = 0
        self._server = ""
        self.private_path = ""
        """The path of a znode that this session created and that no other session writes."""
        self._start_new_process()

    # --- lifecycle ---------------------------------------------------------------------------

    async def open(self, timeout_s: float) -> bool:
        """Open the session. If no server accepts it in time, abandon it and return false."""
        try:
            async with asyncio.timeout(timeout_s):
                await self.zk.start()
        except TimeoutError, ZooKeeperError:
            self.abandon()
            return False
        self.record.session_id = self.zk.session_id
        self.record.timeout_ms = self.zk.timeout_ms
        self._server = self.zk.server
        self.is_local = self.zk.is_read_only
        self.recorder.coverage["sessions opened"] += 1
        return True

    def authenticate(self, credentials: str) -> bool:
        """Add a digest identity for all later requests and connections. Return false if the session already has it."""
        identity = ("digest", digest_id(credentials))
        if identity in self.record.identities:
            return False
        self.zk.add_credentials(credentials)
        self.record.identities += (SUPERUSER, identity) if credentials == SUPER_USER else (identity,)
        return True

    async def close(self) -> None:
        """Request that the server close the session. If no response arrives, leave it to expire."""
        if self.has_ended():
            return
        call = self._record_invocation(Call(self.number, CallType.CLOSE, "", self.recorder.now_s()))
        if await self.zk.close():
            self._record_response(call)
            self._record_end(SessionEnd.CLOSED)
            self.recorder.coverage["sessions closed"] += 1
        else:
            self._record_unknown_outcome(call, "not confirmed")
            self._record_end(SessionEnd.ABANDONED)

    def abandon(self) -> None:
        """Disconnect without closing the session, so that it expires."""
        self.zk.abandon()
        if self.record.end is None:
            self._record_end(SessionEnd.ABANDONED)
            self.recorder.coverage["sessions abandoned"] += 1

    def has_ended(self) -> bool:
        if self.record.end is None and self.zk.state is SessionState.EXPIRED:
            self._record_expiry()
        return self.record.end is not None

    def _record_expiry(self) -> None:
        if self.record.end is None:
            self._record_end(SessionEnd.EXPIRED)
            self.recorder.coverage["sessions expired"] += 1

    def _record_end(self, end: SessionEnd) -> None:
        self.record.end = end
        self.record.ended_at = self.recorder.now_s()
        if self.zk._confirmed_at_s is not None and not self.is_local:
            # Client clocks run at the same rate as true time, so an interval on one is valid on the other.
            elapsed_s = asyncio.get_running_loop().time() - self.zk._confirmed_at_s
            self.record.renewed_at = self.record.ended_at - elapsed_s
            self.recorder.coverage["sessions acknowledged"] += 1
        self.record.unexpected_events = self.zk._unmatched_events
        self.record.broken_connections = self.zk._broken_connections

    # --- reads -------------------------------------------------------------------------------

    async def get(self, path: str, *, synced: bool = False, watch: bool = False) -> Call:
        call = self._record_invocation(
            Call(self.number, CallType.GET, path, self.recorder.now_s(), None, self.process if synced else "", synced)
        )
        recorded_watch = self._new_watch(WatchKind.DATA, path) if watch else None
        try:
            sync_task = await self._start_sync(path) if synced else None
            data, stat = await self.zk.get(path, self._make_watcher(recorded_watch))
            if sync_task is not None:
                # The sync either completed before the read, or was lost with an earlier connection, in which case this
                # raises.
                sync_task.result()
        except ZooKeeperError as error:
            return self._record_error(call, error)
        call.value = data.decode()
        return self._record_stat(call, stat, recorded_watch)

    async def _start_sync(self, path: str) -> asyncio.Task[None]:
        """Send a sync without waiting for its response, so that the next request is pipelined directly behind it."""
        sync_task = asyncio.ensure_future(self.zk.sync(path))
        # Retrieve the exception here, because the caller ignores the sync's result if the read fails.
        sync_task.add_done_callback(lambda task: task.cancelled() or task.exception())
        await asyncio.sleep(0)
        return sync_task

    async def exists(self, path: str, *, synced: bool = False, watch: bool = False) -> Call:
        call = self._record_invocation(Call(self.number, CallType.EXISTS, path, self.recorder.now_s(), synced=synced))
        recorded_watch = self._new_watch(WatchKind.DATA, path) if watch else None
        try:
            if synced:
                await self.zk.sync(path)
            stat = await self.zk.exists(path, self._make_watcher(recorded_watch))
        except ZooKeeperError as error:
            return self._record_error(call, error)
        if stat is not None:
            return self._record_stat(call, stat, recorded_watch)
        call.code = NO_NODE
        self._record_response(call)
        if recorded_watch is not None:
            recorded_watch.record.kind = WatchKind.EXIST
            self._record_watch_set(call, recorded_watch)
        return call

    async def children(self, path: str, *, synced: bool = False, watch: bool = False) -> Call:
        call = self._record_invocation(Call(self.number, CallType.CHILDREN, path, self.recorder.now_s(), synced=synced))
        recorded_watch = self._new_watch(WatchKind.CHILD, path) if watch else None
        try:
            if synced:
                await self.zk.sync(path)
            names, stat = await self.zk.get_children2(path, self._make_watcher(recorded_watch))
        except ZooKeeperError as error:
            return self._record_error(call, error)
        call.children = tuple(names)
        return self._record_stat(call, stat, recorded_watch)

    async def sync(self) -> Call:
        call = self._record_invocation(Call(self.number, CallType.SYNC, "/", self.recorder.now_s(), synced=True))
        try:
            await self.zk.sync()
        except ZooKeeperError as error:
            return self._record_error(call, error)
        return self._record_response(call)

    # --- writes ------------------------------------------------------------------------------

    async def set(
        self,
        path: str,
        value: str,
        *,
        expected_version: int = -1,
        expected_value: str | None = None,
    ) -> Call:
        """Set a znode's data.

        `expected_value` is not sent: it records the value that was read at `expected_version` for the checker.
        """
        is_private = path == self.private_path
        call = Call(self.number, CallType.SET, path, self.recorder.now_s(), value, "" if is_private else self.process)
        call.expected_version = expected_version
        call.expected_value = expected_value
        if is_private:
            # A request that is made while disconnected is sent on the next connection.
            call.connection = self.zk._connections + (self.zk.state is not SessionState.CONNECTED)
        self._record_invocation(call)
        try:
            stat = await self.zk.set(path, value.encode(), expected_version)
        except ZooKeeperError as error:
            return self._record_error(call, error)
        return self._record_stat(call, stat, None)

    async def create(
        self,
        path: str,
        value: str | None,
        *,
        ephemeral: bool = False,
        sequential: bool = False,
        is_linearizable: bool = False,
    ) -> Call:
        """Create a znode. On success, the record's path is the actual path, including any sequence number."""
        call = Call(
            self.number, CallType.CREATE, path, self.recorder.now_s(), value, self.process if is_linearizable else ""
        )
        call.ephemeral = ephemeral
        call.sequential = sequential
        self._record_invocation(call)
        try:
            call.path, stat = await self.zk.create2(
                path, (value or "").encode(), ephemeral=ephemeral, sequential=sequential
            )
        except ZooKeeperError as error:
            return self._record_error(call, error)
        return self._record_stat(call, stat, None)

    async def create_container(self, path: str) -> bool:
        """Create a container and return whether that succeeded.

        This is not recorded, because the server may delete it at any time when empty.
        """
        try:
            await self.zk.create_container(path)
        except ZooKeeperError:
            return False
        return True

    async def delete(self, path: str, *, is_linearizable: bool = False) -> Call:
        call = self._record_invocation(
            Call(
                self.number,
                CallType.DELETE,
                path,
                self.recorder.now_s(),
                process=self.process if is_linearizable else "",
            )
        )
        try:
            await self.zk.delete(path)
        except ZooKeeperError as error:
            return self._record_error(call, error)
        return self._record_response(call)

    async def multi(self, parts: Sequence[MultiOp]) -> Call:
        """Run `parts` atomically.

        For a check, `version` is the expected version. For a set, it receives the new version.
        """
        call = Call(self.number, CallType.MULTI, "", self.recorder.now_s(), process=self.process, parts=tuple(parts))
        self._record_invocation(call)
        transaction = ZooKeeperTransaction()
        for part in parts:
            data = (part.value or "").encode()
            if part.kind is CallType.SET:
                transaction.set(part.path, data)
            elif part.kind is CallType.CREATE:
                transaction.create(part.path, data)
            elif part.kind is CallType.DELETE:
                transaction.delete(part.path)
            else:
                transaction.check(part.path, part.version)
        try:
            results = await self.zk.multi(transaction)
        except ZooKeeperError as error:
            return self._record_error(call, error)
        for part, result in zip(parts, results, strict=True):
            if part.kind is CallType.SET and result.stat is not None:
                part.version = result.stat.version
        return self._record_response(call)

    # --- the modeled subtree -----------------------------------------------------------------

    async def send(self, *ops: ModeledOp) -> Call:
        """Send an operation on the modeled subtree, or several writes as a multi."""
        kind, path = (ops[0].kind, ops[0].path) if len(ops) == 1 else (CallType.MULTI, "")
        call = self._record_invocation(Call(self.number, kind, path, self.recorder.now_s(), modeled=ops))
        if ops[0].watch:
            self.one_shot_paths[path] = kind is CallType.CHILDREN
        try:
            if kind in WRITE_TYPES:
                stat = await send_write(self.zk, call)
            else:
                stat = await send_read(self.zk, call, self._on_modeled_event)
        except ZooKeeperError as error:
            if ops[0].watch and kind is not CallType.EXISTS:
                self.one_shot_paths.pop(path, None)
            return self._record_error(call, error)
        return self._record_response(call) if stat is None else self._record_stat(call, stat, None)

    def _on_modeled_event(self, event: WatchEvent) -> None:
        """Record an event once, however many of the session's watches it triggers."""
        zk, events = self.zk, self.record.events
        if event.event_type == WatchEvent.SESSION_ENDED or (events and events[-1].arrival == zk._messages_received):
            return
        if self.one_shot_paths.get(event.path) is (event.event_type == EventType.CHILDREN_CHANGED):
            del self.one_shot_paths[event.path]
        if self.persistent_watch_count:
            self.recorder.coverage["persistent watch events"] += 1
            is_restored = bool(events) and events[-1].connection != zk._connections
            self.recorder.coverage["persistent watches restored"] += is_restored
        now_s = self.recorder.now_s()
        events.append(ReceivedEvent(event.event_type, event.path, zk._messages_received, zk._connections, now_s))

    # --- recording ---------------------------------------------------------------------------

    def _record_invocation(self, call: Call) -> Call:
        self.recorder.history.calls.append(call)
        call.identities = self.record.identities
        self.call_count += 1
        if self.recorder.trace is not None:
            self.recorder.note(self.record.client, "invoke", _describe(call))
        return call

    def _record_response(self, call: Call) -> Call:
        zk = self.zk
        call.returned_at = self.recorder.now_s()
        call.zxid = zk.reply_zxid
        call.arrival = zk._reply_sequence
        call.reply_connection = zk._connections
        if zk.is_read_only and not self.is_local:
            text = f"{zk.server} has no quorum, but served session {self.number}, which the quorum may have expired"
            self.recorder.report_violation("read-only mode", text, self.record.client)
        self._on_response()
        self.recorder.coverage[call.kind.value] += 1
        if zk.server != self._server:
            self._server = zk.server
            self.recorder.coverage["sessions moved"] += 1
            self.recorder.coverage["sessions authenticated again"] += len(call.identities) > 1
        if self.recorder.trace is not None:
            self.recorder.note(
                self.record.client, "return", f"{_describe(call)}: {call.code or 'ok'} as of zxid {call.zxid:#x}"
            )
        return call

    def _record_stat(self, call: Call, stat: Stat, recorded_watch: RecordedWatch | None) -> Call:
        call.czxid = stat.czxid
        call.mzxid = stat.mzxid
        call.pzxid = stat.pzxid
        call.version = stat.version
        call.owner = stat.ephemeral_owner
        self._record_response(call)
        if recorded_watch is not None:
            self._record_watch_set(call, recorded_watch)
        return call

    def _record_error(self, call: Call, error: ZooKeeperError) -> Call:
        if not isinstance(error, _UNKNOWN_OUTCOME_ERRORS):
            call.code = error.code
            return self._record_response(call)
        self._record_unknown_outcome(call, str(error))
        if isinstance(error, SessionExpired):
            self._record_expiry()
        return call

    def _record_unknown_outcome(self, call: Call, reason: str) -> None:
        self.recorder.coverage["unknown outcomes"] += 1
        if self.recorder.trace is not None:
            self.recorder.note(self.record.client, "return", f"{_describe(call)}: unknown, {reason}")
        self._start_new_process()

    def _start_new_process(self) -> None:
        """Switch to a new logical process in the history.

        This is necessary because an operation with an unknown outcome may still be in flight.
        """
        self._process_count += 1
        self.process = f"{self.record.client}.{self.number}.{self._process_count}"

    # --- watches -----------------------------------------------------------------------------

    def _new_watch(self, kind: WatchKind, path: str) -> RecordedWatch:
        recorded_watch = RecordedWatch(Watch(self.number, kind, path))
        self.recorder.history.watches.append(recorded_watch.record)
        return recorded_watch

    def _make_watcher(self, recorded_watch: RecordedWatch | None) -> Watcher | None:
        if recorded_watch is None:
            return None

        def on_event(event: WatchEvent) -> None:
            if event.event_type != WatchEvent.SESSION_ENDED:
                record = recorded_watch.record
                record.fire_count += 1
                record.fired_arrival = self.zk._messages_received
                record.event_type = event.event_type
                self.recorder.coverage["watches fired"] += 1
            if recorded_watch in self.watches:
                self.watches.remove(recorded_watch)
            recorded_watch.finished.set()

        return on_event

    def _record_watch_set(self, call: Call, recorded_watch: RecordedWatch) -> None:
        recorded_watch.record.set_zxid = call.zxid
        recorded_watch.record.set_arrival = call.arrival
        if not recorded_watch.finished.is_set():
            self.watches.append(recorded_watch)


def _describe(call: Call) -> str:
    if call.kind is CallType.MULTI:
        return "multi " + ", ".join(f"{part.kind.value} {part.path}" for part in call.parts or call.modeled)
    synced = "synced " if call.synced else ""
    value = "" if call.value is None else f" {call.value}"
    return f"{synced}{call.kind.value} {call.path}{value}"
