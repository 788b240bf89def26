"""The replicated state machine of the ZooKeeper service: a tree of znodes and a table of sessions.

`ZooKeeperStore.apply` is deterministic: it depends only on the store, the commands and the time passed in. Every
command takes the next zxid, even if it fails. A multi takes a single zxid, and so does the end of a session together
with the deletion of all its ephemeral znodes.

A session's *owner* is the node that its client is connected to, and its *epoch* is the zxid at which the client
attached there. A command with any other epoch has no effect and fails with SESSION_MOVED. Once a client has reattached,
the requests that it sent over its previous connection can therefore no longer take effect.

ACLs are checked against the identities in the command.

A multi or the end of a session can change very many znodes, so these commands are applied incrementally, over several
calls (see `costs`). Until such a command completes, clients read the previous state (`ZnodeTree.read`), and the store's
zxid remains that of the previous command.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from struct import Struct
from struct import error as struct_error
from typing import Final
from zlib import crc32

import msgspec

from quorate.common.runtime import format_version
from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.common.runtime.steps import Steps
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import PASSWORD_BYTES, Op
from quorate.services.zookeeper.store.acls import AclCache
from quorate.services.zookeeper.store.bulk_children import delete_ephemerals, ephemeral_events
from quorate.services.zookeeper.store.commands import (
    ATTACH,
    COMMAND_HEADER,
    DELETE_TTL_NODE,
    EXPIRE,
    PUBLISH_CONFIG,
    SESSION_ENDED,
    SESSION_OPENED,
    WITH_IDENTITIES,
    expire_session,
    may_grow_tree,
    pack_session_reply,
    read_operation,
    read_server_fields,
    session_event,
)
from quorate.services.zookeeper.store.config_znode import CONFIG_PATH, clear_config, modified_zxid, write_config
from quorate.services.zookeeper.store.costs import EVENT_BATCH_SIZE, WORK_PER_APPLY
from quorate.services.zookeeper.store.frequent_writes import FrequentWrites
from quorate.services.zookeeper.store.multi import EventBatch, apply_multi, parse_multi
from quorate.services.zookeeper.store.permissions import NO_IDENTITIES, OPEN_ACL, Identities
from quorate.services.zookeeper.store.session import Session
from quorate.services.zookeeper.store.snapshot import FORMAT_VERSION, LoadedState, SnapshotLoader, SnapshotWriter
from quorate.services.zookeeper.store.subtree_quotas import UsageUnknown
from quorate.services.zookeeper.store.tree import EventItem, Result, ZnodeTree, error_result
from quorate.services.zookeeper.store.znode import Znode

_unpack_int: Final = Struct(">i").unpack_from
_unpack_header: Final = COMMAND_HEADER.unpack_from
_unpack_size: Final = Struct(">I").unpack_from
_HEADER_BYTES: Final = COMMAND_HEADER.size
_MAX_CALLER_CACHE_BYTES: Final = 8 << 20
_SESSIONS_PART_PREFIX: Final = b"sessions "
"""Starts a checksum part that lists session ids. The other parts list paths, which start with a slash."""
_CHECKSUM_PART_SESSIONS: Final = 500
_CHECKSUM_PART_ZNODES: Final = 500
_CHECKSUM_PART_BYTES: Final = 1 << 20
"""A checksum part ends once the data and ACLs of its znodes have this size."""

Handler = Callable[[bytes, int, Identities, int, int], Result]
"""(command, offset of its body, identities, session id, zxid) -> result.

The caller has checked that the session exists and has the right epoch.
"""
IncrementalHandler = Callable[[bytes, int, Identities, int, int], Steps[Result]]


class ZooKeeperStore:
    """The ZooKeeper state machine, which applies replicated commands to the znode tree and the session table.

    Readers access `tree`, `sessions`, `zxid` and `time_ms` directly.
    """

    def __init__(self, first_zxid: int = 0) -> None:
        self.tree: Final = ZnodeTree()
        self.sessions: dict[int, Session] = {}
        self.cluster_format = format_version.FIRST
        self.zxid = first_zxid
        """The zxid of the last applied command."""
        self.time_ms = 0
        """The time of the last applied batch, in Unix milliseconds."""
        self.acls: Final = AclCache()
        self._callers: Final[dict[bytes, tuple[Identities, int]]] = {}
        """Caches the identities and the operation that follow a `WITH_IDENTITIES` header, by their encoding."""
        self._caller_cache_bytes = 0
        self.on_events: Callable[[Sequence[EventItem]], None] = lambda events: None
        """Receives the events of a command that has very many, in batches. Only the last batch is part of the result.

        Watchers are then notified over several event loop iterations, but still before they can read the change.
        """
        self.delivery_estimator: Callable[[], Callable[[Iterable[EventItem]], Iterable[int]] | None] = lambda: None
        """Returns a function that estimates the work of delivering each event, or None if that work is negligible.

        A node with many watchers pauses more often than the others. That changes neither the state nor the replies.
        """
        self._in_progress: Steps[Result] | None = None
        """The partly applied command that the next call of `apply` resumes."""
        self._counting: Steps[object] | None = None
        """Counts the usage of subtree quotas. The next command waits until it has finished."""
        self.work_per_apply = WORK_PER_APPLY
        """The work budget of one call of `apply`. It must be the same on every replica."""
        self._budget = 0
        """The work units that remain in the current call."""
        self._frequent: Final = FrequentWrites(self.tree, self.acls)
        self._handlers: Final[dict[int, Handler]] = {
            Op.CREATE: self._frequent.create,
            Op.CREATE2: self._frequent.create2,
            Op.CREATE_CONTAINER: self._frequent.create2,
            Op.CREATE_TTL: self._create_ttl_node,
            Op.DELETE: self._delete,
            Op.SET_DATA: self._frequent.set_data,
            Op.SET_ACL: self._set_acl,
            Op.SET_DATA_IF_ZXID: self._set_data_if_zxid,
        }
        """Handlers of operations that require an existing session with the epoch in the command header."""
        self._incremental_handlers: Final[dict[int, IncrementalHandler]] = {
            Op.MULTI: self._multi,
            Op.CLOSE_SESSION: self._end_session,
            EXPIRE: self._end_session,
        }
        """Like `_handlers`, but for operations that are applied incrementally."""

    @property
    def format(self) -> int:
        return FORMAT_VERSION

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """Apply a batch of commands and return their results. Invalid requests produce error results, never exceptions.

        If the work budget runs out, only the results of the completed commands are returned, and the caller must pass
        the remaining commands again.
        """
        self.time_ms = self._frequent.time_ms = time_ms
        self._budget = self.work_per_apply
        results: list[Result] = []
        handlers = self._handlers
        tree, sessions, callers = self.tree, self.sessions, self._callers
        tree.extra_work = 0
        estimate_delivery = self.delivery_estimator()
        if self._counting is not None and not self._continue_counting(self._counting):
            return results
        # The bytes before the previous command's body. Pipelined writes repeat them, so they are decoded only once.
        prefix: bytes | None = None
        offset = 0
        for command in commands:
            self.zxid = zxid = self.zxid + 1
            if command[:offset] != prefix:
                try:
                    session_id, epoch, op = _unpack_header(command)
                    if op == WITH_IDENTITIES:
                        offset = _unpack_size(command, 20)[0] + 28  # The header, the size and the operation.
                        identities, op = callers.get(command[20:offset]) or self._read_caller(command, offset)
                    else:
                        identities, offset = NO_IDENTITIES, _HEADER_BYTES
                except (struct_error, JuteError) as error:
                    raise UndecodableCommandError(f"invalid header of a ZooKeeper command: {error}") from error
                prefix = command[:offset]
                handler = handlers.get(op)
            if handler is None:
                result = self._apply_other(command, offset, identities, session_id, epoch, op, zxid)
                if result is None:
                    self.zxid = zxid - 1
                    break
                results.append(result)
                continue
            session = sessions.get(session_id)
            if session is None:
                results.append(error_result(ErrorCode.SESSION_EXPIRED, zxid))
            elif session.epoch != epoch:
                # Return no zxid. The client would assume that it has seen all events up to that zxid, but its old
                # connection no longer receives any.
                results.append(error_result(ErrorCode.SESSION_MOVED, 0))
            else:
                try:
                    result = handler(command, offset, identities, session_id, zxid)
                except JuteError:
                    # This is raised during decoding, so nothing has been changed.
                    result = error_result(ErrorCode.MARSHALLING_ERROR, zxid)
                except UsageUnknown:
                    self._counting = self.tree.quotas.count()
                    self.zxid = zxid - 1
                    break
                results.append(result)
                if estimate_delivery is not None:
                    tree.extra_work += sum(estimate_delivery(result[3]))
                if tree.extra_work:
                    self._charge_extra_work()
                    if self._budget <= 0:
                        break
        return results

    def _charge_extra_work(self) -> None:
        self._budget -= self.tree.extra_work
        self.tree.extra_work = 0

    def _continue_counting(self, steps: Steps[object]) -> bool:
        """Advance `_counting` within the budget, and return whether it has finished."""
        for work in steps:
            self._budget -= work
            if self._budget <= 0:
                return False
        self._counting = None
        return True

    def _read_caller(self, command: bytes, body_offset: int) -> tuple[Identities, int]:
        """Decode and cache the identities and the operation of a `WITH_IDENTITIES` command."""
        op = _unpack_int(command, body_offset - 4)[0]
        caller = Identities.decode(command[_HEADER_BYTES + 4 : body_offset - 4]), op
        if self._caller_cache_bytes > _MAX_CALLER_CACHE_BYTES:
            self._callers.clear()
            self._caller_cache_bytes = 0
        self._callers[command[_HEADER_BYTES:body_offset]] = caller
        self._caller_cache_bytes += 500 + 4 * body_offset
        return caller

    def is_cleanup(self, command: bytes) -> bool:
        """Implement `ShrinkableStore`. A client needs a session in order to delete znodes."""
        server_ops = (Op.CREATE_SESSION, ATTACH, EXPIRE, Op.DELETE_CONTAINER, DELETE_TTL_NODE)
        try:
            return read_operation(command)[0] in server_ops or not may_grow_tree(command)
        except struct_error:
            return False

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Implement `Store`. The bodies of writes come from clients and are not checked."""
        write_prefix: bytes | None = None
        for command in commands:
            if write_prefix is not None and command.startswith(write_prefix):
                continue
            try:
                op, offset = read_operation(command)
                if offset > _HEADER_BYTES and command[_HEADER_BYTES:offset] not in self._callers:
                    self._read_caller(command, offset)
            except (struct_error, JuteError) as error:
                raise UndecodableCommandError(f"invalid header of a ZooKeeper command: {error}") from error
            if op in self._handlers or (op in self._incremental_handlers and op != EXPIRE):
                write_prefix = command[:offset]
            else:
                read_server_fields(op, command, offset)

    def _apply_other(
        self,
        command: bytes,
        offset: int,
        identities: Identities,
        session_id: int,
        epoch: int,
        op: int,
        zxid: int,
    ) -> Result | None:
        """Apply a command that is not a simple write.

        Return `None` if the budget ran out and the next call must continue.
        """
        incremental_handler = self._incremental_handlers.get(op)
        if incremental_handler is None:
            return self._apply_server_command(command, offset, session_id, epoch, op, zxid)
        steps, is_resumed = self._in_progress, self._in_progress is not None
        if steps is None:
            if op == EXPIRE:
                read_server_fields(op, command, offset)
            session = self.sessions.get(session_id)
            if session is None:
                return error_result(ErrorCode.SESSION_EXPIRED, zxid)
            if session.epoch != epoch:
                return error_result(ErrorCode.SESSION_MOVED, 0)
            if self._budget <= 0:
                return None
            steps = self._in_progress = incremental_handler(command, offset, identities, session_id, zxid)
        try:
            while self._budget > 0:
                self._budget -= next(steps)
            return None
        except StopIteration as stop:
            result: Result = stop.value
        except JuteError:
            result = error_result(ErrorCode.MARSHALLING_ERROR, zxid)
        self._in_progress = None
        self._charge_extra_work()
        if self.tree.undo is not None:
            self.tree.stop_undo()
        if is_resumed:
            # Reads may be waiting for this command. Let them run before another incremental command starts.
            self._budget = 0
        return result

    # --- writes -------------------------------------------------------------------------------

    def _create_ttl_node(
        self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int
    ) -> Result:
        reader = JuteReader(command, offset)
        path, data_buffer = reader.string("path"), pack_buffer(reader.buffer("data"))
        acl = self._frequent.read_acl(reader, identities)
        flags, ttl_ms = reader.int32("flags"), reader.int64("ttl")
        return self.tree.create_ttl_node(path, data_buffer, acl, flags, ttl_ms, zxid, self.time_ms, identities)

    def _delete(self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int) -> Result:
        reader = JuteReader(command, offset)
        path = reader.string("path")
        return self.tree.delete(path, reader.int32("version"), zxid, identities)

    def _set_data_if_zxid(
        self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int
    ) -> Result:
        reader = JuteReader(command, offset)
        path, data_buffer, mzxid = reader.string("path"), pack_buffer(reader.buffer("data")), reader.int64("mzxid")
        znode = self.tree.get(path)
        if znode is None or modified_zxid(znode) != mzxid:
            return error_result(ErrorCode.BAD_VERSION, zxid)
        return self.tree.set_data(path, data_buffer, -1, zxid, self.time_ms, identities)

    def _set_acl(self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int) -> Result:
        reader = JuteReader(command, offset)
        path = reader.string("path")
        acl = self._frequent.read_acl(reader, identities)
        return self.tree.set_acl(path, acl, reader.int32("version"), zxid, identities)

    def _multi(self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int) -> Steps[Result]:
        runs = yield from parse_multi(command, offset, self.acls, identities)
        body, events = yield from apply_multi(self.tree, runs, session_id, zxid, self.time_ms, identities)
        return (yield from self._finish_with_events(zxid, body, events))

    def _finish_with_events(self, zxid: int, body: bytes, events: list[EventBatch]) -> Steps[Result]:
        """Emit all but the last batch of a finished command's events, and return a result with the last batch."""
        batch: list[Iterable[EventItem]] = []
        size = 0
        for count, group in events:
            if size + count > EVENT_BATCH_SIZE:
                yield from self._emit_events(chain.from_iterable(batch))
                batch, size = [], 0
            batch.append(group)
            size += count
        return (0, zxid, body, (yield from self._emit_excess(chain.from_iterable(batch))))

    def _emit_excess(self, events: Iterable[EventItem]) -> Steps[tuple[EventItem, ...]]:
        """Emit the first events until the rest can be delivered in one step, and return the rest."""
        items, estimate_delivery = tuple(events), self.delivery_estimator()
        if estimate_delivery is None:
            return items
        start = work = 0
        for position, event_work in enumerate(estimate_delivery(items)):
            if work >= WORK_PER_APPLY:
                yield from self._emit_batch(items[start:position])
                start, work = position, 0
            work += event_work
        self.tree.extra_work += work
        return items[start:]

    def _emit_events(self, events: Iterable[EventItem]) -> Steps[None]:
        yield from self._emit_batch((yield from self._emit_excess(events)))

    def _emit_batch(self, events: Sequence[EventItem]) -> Steps[None]:
        """Pass events to `on_events` in a later `apply` call, so that the frontend handles earlier results first."""
        yield WORK_PER_APPLY
        assert self.tree.undo is not None
        self.tree.undo.events_sent = True
        self.on_events(events)

    # --- sessions -----------------------------------------------------------------------------

    def _apply_server_command(
        self, command: bytes, offset: int, session_id: int, epoch: int, op: int, zxid: int
    ) -> Result:
        """Apply a command that needs no open session, such as opening one or deleting a container or TTL node."""
        fields = read_server_fields(op, command, offset)
        if op == Op.CREATE_SESSION:
            return self._create_session(session_id, fields["timeout"], fields["password"], fields["owner"], zxid)
        if op == ATTACH:
            return self._attach(session_id, epoch, fields["password"], fields["timeout"], fields["owner"], zxid)
        if op == PUBLISH_CONFIG:
            return write_config(self.tree, fields["mzxid"], fields["data"], zxid, self.time_ms)
        if op == Op.DELETE_CONTAINER:
            return self.tree.delete_container(fields["path"], zxid)
        assert op == DELETE_TTL_NODE, op
        return self.tree.delete_ttl_node(fields["path"], fields["mzxid"], zxid)

    def _create_session(
        self, session_id: int, timeout_ms: int, password: bytes | None, owner: int, zxid: int
    ) -> Result:
        # Id 0 is reserved. It means "no session" in a connect request and "not ephemeral" in a stat.
        if session_id == 0 or session_id in self.sessions or password is None or len(password) != PASSWORD_BYTES:
            return error_result(ErrorCode.BAD_ARGUMENTS, zxid)
        self.sessions[session_id] = Session(session_id, timeout_ms, password, owner, zxid)
        return (0, zxid, pack_session_reply(timeout_ms, zxid), (session_event(SESSION_OPENED, session_id),))

    def _attach(
        self, session_id: int, epoch: int, password: bytes | None, timeout_ms: int, owner: int, zxid: int
    ) -> Result:
        session = self.sessions.get(session_id)
        if session is None:
            return error_result(ErrorCode.SESSION_EXPIRED, zxid)
        if session.password != password:
            return error_result(ErrorCode.AUTH_FAILED, zxid)
        if session.epoch != epoch:
            return error_result(ErrorCode.SESSION_MOVED, zxid)
        self.sessions[session_id] = Session(session_id, timeout_ms, password, owner, zxid)
        return (0, zxid, pack_session_reply(timeout_ms, zxid), (session_event(SESSION_OPENED, session_id),))

    def _end_session(
        self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int
    ) -> Steps[Result]:
        """Close or expire a session, and delete its ephemeral znodes."""
        self.tree.start_undo(zxid)
        paths = [*self.tree.ephemerals.pop(session_id, ())]
        yield from delete_ephemerals(self.tree, session_id, paths, zxid)
        if len(paths) > EVENT_BATCH_SIZE // 2:
            # The order is unspecified, as in ZooKeeper. The result is still deterministic, because it contains none of
            # these events.
            for start in range(0, len(paths), EVENT_BATCH_SIZE // 2):
                yield from self._emit_events(ephemeral_events(self.tree, paths[start : start + EVENT_BATCH_SIZE // 2]))
            paths = []
        events = yield from self._emit_excess(ephemeral_events(self.tree, sorted(paths)))
        del self.sessions[session_id]
        return (0, zxid, b"", (*events, session_event(SESSION_ENDED, session_id)))

    # --- snapshots and checksums ------------------------------------------------------------------------

    def snapshot(self) -> SnapshotWriter:
        """Start a snapshot of the current state. Only one can be open at a time, so close or exhaust the writer."""
        return SnapshotWriter(self.tree, list(self.sessions.values()), self.zxid, self.time_ms)

    def restore(self) -> SnapshotLoader:
        """Return a loader that replaces the state. Both states are held in memory until its `finish` returns."""
        return SnapshotLoader(self.acls, self._install)

    def _install(self, state: LoadedState) -> None:
        self._in_progress = self._counting = None
        self.tree.replace(
            state.root,
            state.node_count,
            state.data_bytes,
            state.metadata_bytes,
            state.restricted_count,
            state.ephemerals,
            state.containers,
            state.ttls,
        )
        self.sessions.clear()
        self.sessions.update(state.sessions)
        self.zxid = state.zxid
        self.time_ms = state.time_ms

    def current_revision(self) -> int:
        return self.zxid

    def prepare_restore(self, revision_bump: int) -> None:
        """Empty `/zookeeper/config`. Unless `revision_bump` is 0, advance the zxid by it and expire every session.

        Expiry is ZooKeeper's only way to make a client read the state again. A session that resumed would get no events
        for the changes that were rolled back, and would believe that it still owns lost ephemeral znodes.
        """
        clear_config(self.tree, self.zxid, time_ms=self.time_ms)
        if not revision_bump:
            return
        self.zxid += revision_bump
        commands = [expire_session(session_id, session.epoch) for session_id, session in sorted(self.sessions.items())]
        while commands:
            del commands[: len(self.apply(commands, self.time_ms))]

    def checksum_parts(self) -> Iterator[bytes]:
        """Yield batches of znode paths, and then of session ids. Znodes that are deleted meanwhile are skipped.

        The parts list explicit paths because the order of children differs between replicas.
        """
        paths, remaining_bytes = [b""], _CHECKSUM_PART_BYTES
        parents = [b""]
        while parents:
            parent_path = parents.pop()
            parent = self.tree.get(parent_path)
            if parent is None:
                continue
            for name in [*parent.children]:
                child = parent.children.get(name)
                if child is None:
                    continue
                paths.append(parent_path + b"/" + name)
                remaining_bytes -= len(child.data_buffer) + len(child.acl)
                if child.children:
                    parents.append(paths[-1])
                if len(paths) >= _CHECKSUM_PART_ZNODES or remaining_bytes <= 0:
                    yield b"\0".join(paths)
                    paths, remaining_bytes = [], _CHECKSUM_PART_BYTES
        yield b"\0".join(paths)
        session_ids = [*self.sessions]
        for start in range(0, len(session_ids), _CHECKSUM_PART_SESSIONS):
            batch = session_ids[start : start + _CHECKSUM_PART_SESSIONS]
            yield _SESSIONS_PART_PREFIX + b" ".join([b"%d" % session_id for session_id in batch])

    def checksum(self, part: bytes) -> int:
        """Return a CRC-32 of the znodes or sessions in `part` and of the store's counters.

        A znode that exists on only one replica is detected through the stat of its parent.
        """
        fields = [b"%d %d %d %d" % (self.zxid, self.time_ms, self.tree.node_count, len(self.sessions))]
        if part.startswith(_SESSIONS_PART_PREFIX):
            sessions = [self.sessions.get(int(number)) for number in part[len(_SESSIONS_PART_PREFIX) :].split()]
            return crc32(fields[0] + msgspec.msgpack.encode(sessions))
        for path in part.split(b"\0"):
            node = self.tree.get(path)
            if node is not None:
                kind = b"container" if path in self.tree.containers else b""
                if path in self.tree.ttls:
                    kind = b"ttl %d" % self.tree.ttls[path]
                fields += (path, kind, node.data_buffer, node.stat, node.acl)
        return crc32(b"".join(fields))

    def stored_credentials(self) -> tuple[str, ...]:
        """Implement `ProtectableStore`."""
        config = self.tree.get(CONFIG_PATH)  # It is read-only from the start, and holds no data of clients.
        return (
            ("zookeeper.acl",) if self.tree.restricted_count > (config is not None and config.acl != OPEN_ACL) else ()
        )

    def stats(self) -> dict[str, int]:
        """Return the counts that the status output and the metrics report."""
        return {
            "zxid": self.zxid,
            "znodes": self.tree.node_count,
            "sessions": len(self.sessions),
            "ephemerals": sum(map(len, self.tree.ephemerals.values())),
            "data_bytes": self.tree.data_bytes,
        }

    def digest(self) -> str:
        """Return a SHA-256 of the whole state in a canonical order, so that equal stores have equal digests.

        This is slow.
        """
        hasher = hashlib.sha256(repr((self.zxid, self.time_ms)).encode())
        for session_id in sorted(self.sessions):
            hasher.update(repr(self.sessions[session_id]).encode())
        for session_id in sorted(self.tree.ephemerals):
            hasher.update(repr((session_id, sorted(self.tree.ephemerals[session_id]))).encode())
        hasher.update(repr((sorted(self.tree.containers), self.tree.data_bytes)).encode())
        for path, ttl_ms in sorted(self.tree.ttls.items()):
            hasher.update(repr((path, ttl_ms)).encode())
        size_bytes = restricted_count = 0
        for path, node in self._walk():
            hasher.update(repr((path, node.data_buffer, node.stat, node.acl)).encode())
            size_bytes += len(path or b"/") + len(node.acl)
            restricted_count += int(node.acl != OPEN_ACL)
        actual, counted = (size_bytes, restricted_count), (self.tree.metadata_bytes, self.tree.restricted_count)
        assert self.tree.undo is not None or actual == counted, (actual, counted)
        return hasher.hexdigest()

    def _walk(self) -> Iterator[tuple[bytes, Znode]]:
        stack = [(b"", self.tree.root)]
        while stack:
            path, node = stack.pop()
            yield path, node
            stack.extend((path + b"/" + name, node.children[name]) for name in sorted(node.children, reverse=True))
