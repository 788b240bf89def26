"""The replicated state of the ZooKeeper service: a tree of znodes and a table of sessions.

Pure and deterministic: `apply` reads nothing but the store, the commands and the time.

Every command, also one that fails, takes the next zxid; a multi is one zxid, and so is
the end of a session with the deletion of all its ephemeral znodes.

A session's owner is the node that its client is connected to, and its generation the
zxid at which it came there.  A command made under another generation is answered
SESSION_MOVED and does nothing: once a client has attached elsewhere, what it had sent
through its former node can no longer take effect behind its back.

A multi and the end of a session may change very many znodes.  They are applied in steps, over several calls
(`costs.py`).  Until the result is there, clients read the state before (`Tree.read`), and the store's zxid is the last
command's.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from struct import Struct
from struct import error as struct_error
from typing import Final
from zlib import crc32

from quorate.runtime import format_version
from quorate.runtime.steps import Steps
from quorate.services.zookeeper.store.acls import AclCache
from quorate.services.zookeeper.store.bulk_children import end_ephemerals, events_of
from quorate.services.zookeeper.store.commands import (
    ATTACH,
    COMMAND_HEADER,
    EXPIRE,
    SESSION_ENDED,
    SESSION_OPENED,
    expire_session,
    pack_session_reply,
    session_event,
)
from quorate.services.zookeeper.store.costs import EVENTS_AT_ONCE, WORK_AT_ONCE
from quorate.services.zookeeper.store.multi import Events, apply_multi, read_multi
from quorate.services.zookeeper.store.session import Session
from quorate.services.zookeeper.store.snapshot import FORMAT_VERSION, Loaded, SnapshotLoader, SnapshotWriter
from quorate.services.zookeeper.store.tree import DELETED, EventItem, Result, Tree, refusal
from quorate.services.zookeeper.store.znode import Znode
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.jute import JuteError, Reader
from quorate.wire.zookeeper.protocol import PASSWORD_BYTES, Op

_unpack_int: Final = Struct(">i").unpack_from
_unpack_header: Final = COMMAND_HEADER.unpack_from
_BODY: Final = COMMAND_HEADER.size
_PATH: Final = _BODY + 4
_PART_ZNODES: Final = 500
_PART_BYTES: Final = 1 << 20
"""Of data, beyond which a part gets no more znodes."""

Handler = Callable[[bytes, int, int], Result]
"""(command, session id, zxid) -> result.  The session is known to be there and to be of the right generation."""
StepsHandler = Callable[[bytes, int, int], Steps[Result]]


class Store:
    """The state machine.  Reads go to `tree`, `sessions`, `zxid` and `time_ms` directly."""

    format: Final = FORMAT_VERSION

    def __init__(self, first_zxid: int = 0) -> None:
        self.tree: Final = Tree()
        self.sessions: dict[int, Session] = {}
        self.common_format = format_version.FIRST
        self.zxid = first_zxid
        """Of the last command applied."""
        self.time_ms = 0
        """Of the last batch applied: Unix milliseconds."""
        self.acls: Final = AclCache()
        self.tell: Callable[[Iterable[EventItem]], None] = lambda events: None
        """Where a command has very many events, the door gets them in portions, and only the last ones with the result.

        So watchers are told in several turns of the loop, and still before they can read what they are told of.
        """
        self._in_hand: Steps[Result] | None = None
        """The command that the next call begins with."""
        self.work_at_once = WORK_AT_ONCE
        """How much one call does: the same number on every replica."""
        self._room = 0
        """How much of that this call may still do."""
        self._handlers: Final[dict[int, Handler]] = {
            Op.CREATE: self._create,
            Op.CREATE2: self._create2,
            Op.CREATE_CONTAINER: self._create2,
            Op.DELETE: self._delete,
            Op.SET_DATA: self._set_data,
            Op.SET_ACL: self._set_acl,
        }
        """What needs a session of the generation named in the header."""
        self._long_handlers: Final[dict[int, StepsHandler]] = {
            Op.MULTI: self._multi,
            Op.CLOSE_SESSION: self._end_session,
            EXPIRE: self._end_session,
        }
        """The same, in steps."""

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """Apply one batch; a Result for each command (see tree.Result), or for the first ones, where one takes longer.

        Never raises for what is in a command.
        """
        self.time_ms = time_ms
        self._room = self.work_at_once
        results: list[Result] = []
        handlers = self._handlers
        sessions = self.sessions
        for command in commands:
            self.zxid = zxid = self.zxid + 1
            try:
                session_id, generation, op = _unpack_header(command)
            except struct_error:
                results.append(refusal(ErrorCode.MARSHALLING_ERROR, zxid))
                continue
            handler = handlers.get(op)
            if handler is None:
                result = self._apply_other(command, session_id, generation, op, zxid)
                if result is None:
                    self.zxid = zxid - 1
                    break
                results.append(result)
                continue
            session = sessions.get(session_id)
            if session is None:
                results.append(refusal(ErrorCode.SESSION_EXPIRED, zxid))
            elif session.generation != generation:
                # With no zxid: a client takes what it is shown for what it has seen, and nobody watches for it here.
                results.append(refusal(ErrorCode.SESSION_MOVED, 0))
            else:
                try:
                    results.append(handler(command, session_id, zxid))
                except JuteError:
                    # Raised while decoding, so before anything was changed.
                    results.append(refusal(ErrorCode.MARSHALLING_ERROR, zxid))
        return results

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Raise ValueError if a command has no header or an unknown operation. The body comes from a client."""
        known = {*self._handlers, *self._long_handlers, Op.CREATE_SESSION, ATTACH, Op.DELETE_CONTAINER}
        for command in commands:
            if len(command) < _BODY:
                raise ValueError(f"a ZooKeeper command has {len(command)} bytes, expected at least {_BODY}")
            if (op := _unpack_header(command)[2]) not in known:
                raise ValueError(f"unknown ZooKeeper operation {op}")

    def _apply_other(self, command: bytes, session_id: int, generation: int, op: int, zxid: int) -> Result | None:
        """What is no simple write of a session.  None where this call has done enough and the next must go on."""
        long_handler = self._long_handlers.get(op)
        if long_handler is None:
            return self._open_session(command, session_id, op, zxid)
        steps, went_on = self._in_hand, self._in_hand is not None
        if steps is None:
            session = self.sessions.get(session_id)
            if session is None:
                return refusal(ErrorCode.SESSION_EXPIRED, zxid)
            if session.generation != generation:
                return refusal(ErrorCode.SESSION_MOVED, 0)
            if self._room <= 0:
                return None
            steps = self._in_hand = long_handler(command, session_id, zxid)
        try:
            while self._room > 0:
                self._room -= next(steps)
            return None
        except StopIteration as end:
            result: Result = end.value
        except JuteError:
            result = refusal(ErrorCode.MARSHALLING_ERROR, zxid)
        self._in_hand = None
        if self.tree.undo is not None:
            self.tree.stop_undo()
        if went_on:
            # Some reads may have waited for this one.  Another may not begin before they were answered.
            self._room = 0
        return result

    # --- writes -------------------------------------------------------------------------------

    def _set_data(self, command: bytes, session_id: int, zxid: int) -> Result:
        try:
            path_end = _PATH + _unpack_int(command, _BODY)[0]
            if path_end < _PATH:
                raise JuteError("path: expected a string, found null")
            data_size = _unpack_int(command, path_end)[0]
            if data_size < -1:
                raise JuteError(f"length of data: expected -1 or more, found {data_size}")
            data_end = path_end + 4 + data_size if data_size > 0 else path_end + 4
            version = _unpack_int(command, data_end)[0]
        except struct_error as error:
            raise JuteError("setData: bytes are missing") from error
        return self.tree.set_data(command[_PATH:path_end], command[path_end:data_end], version, zxid, self.time_ms)

    def _create(self, command: bytes, session_id: int, zxid: int) -> Result:
        return self._create_any(command, session_id, zxid, False)

    def _create2(self, command: bytes, session_id: int, zxid: int) -> Result:
        return self._create_any(command, session_id, zxid, True)

    def _create_any(self, command: bytes, session_id: int, zxid: int, with_stat: bool) -> Result:
        try:
            path_end = _PATH + _unpack_int(command, _BODY)[0]
            if path_end < _PATH:
                raise JuteError("path: expected a string, found null")
            data_size = _unpack_int(command, path_end)[0]
            if data_size < -1:
                raise JuteError(f"length of data: expected -1 or more, found {data_size}")
        except struct_error as error:
            raise JuteError("create: bytes are missing") from error
        data_end = path_end + 4 + data_size if data_size > 0 else path_end + 4
        # The bytes between data and flags are a list that was seen before, nearly always.
        acl = self.acls.known(command[data_end:-4])
        if acl is not None:
            flags = _unpack_int(command, len(command) - 4)[0]
        else:
            if data_end > len(command):
                raise JuteError(f"data: expected {data_size} bytes, found fewer")
            reader = Reader(command, data_end)
            acl = self.acls.read(reader)
            flags = reader.int32("flags")
        return self.tree.create(
            command[_PATH:path_end],
            command[path_end:data_end],
            acl,
            flags,
            session_id,
            zxid,
            self.time_ms,
            with_stat,
        )

    def _delete(self, command: bytes, session_id: int, zxid: int) -> Result:
        reader = Reader(command, _BODY)
        path = reader.string("path")
        return self.tree.delete(path, reader.int32("version"), zxid)

    def _set_acl(self, command: bytes, session_id: int, zxid: int) -> Result:
        reader = Reader(command, _BODY)
        path = reader.string("path")
        acl = self.acls.read(reader)
        return self.tree.set_acl(path, acl, reader.int32("version"), zxid)

    def _multi(self, command: bytes, session_id: int, zxid: int) -> Steps[Result]:
        runs = yield from read_multi(command, _BODY, self.acls)
        body, events = yield from apply_multi(self.tree, runs, session_id, zxid, self.time_ms)
        return (yield from self._tell(zxid, body, events))

    def _tell(self, zxid: int, body: bytes, events: list[Events]) -> Steps[Result]:
        """All of a command is done but for its events."""
        portion: list[Iterable[EventItem]] = []
        size = 0
        for count, some in events:
            if size + count > EVENTS_AT_ONCE:
                yield from self._tell_some(chain.from_iterable(portion))
                portion, size = [], 0
            portion.append(some)
            size += count
        return (0, zxid, body, tuple(chain.from_iterable(portion)))

    def _tell_some(self, events: Iterable[EventItem]) -> Steps[None]:
        """In a call of its own: the door has not seen yet what this one returns."""
        yield WORK_AT_ONCE
        assert self.tree.undo is not None
        self.tree.undo.is_told = True
        self.tell(events)

    # --- sessions -----------------------------------------------------------------------------

    def _open_session(self, command: bytes, session_id: int, op: int, zxid: int) -> Result:
        """Operations that need no owner of the session: it is made or changed here, or there is none."""
        reader = Reader(command, _BODY)
        try:
            if op == Op.CREATE_SESSION:
                timeout_ms = reader.int32("timeout")
                password = reader.buffer("password")
                return self._create_session(session_id, timeout_ms, password, reader.int32("owner"), zxid)
            if op == ATTACH:
                password = reader.buffer("password")
                timeout_ms = reader.int32("timeout")
                return self._attach(session_id, password, timeout_ms, reader.int32("owner"), zxid)
            if op == Op.DELETE_CONTAINER:
                return self.tree.delete_container(reader.string("path"), zxid)
        except JuteError:
            return refusal(ErrorCode.MARSHALLING_ERROR, zxid)
        return refusal(ErrorCode.UNIMPLEMENTED, zxid)

    def _create_session(
        self, session_id: int, timeout_ms: int, password: bytes | None, owner: int, zxid: int
    ) -> Result:
        # Id 0 is a client that has no session, and an ephemeral owner of 0 is none.
        if session_id == 0 or session_id in self.sessions or password is None or len(password) != PASSWORD_BYTES:
            return refusal(ErrorCode.BAD_ARGUMENTS, zxid)
        self.sessions[session_id] = Session(session_id, timeout_ms, password, owner, zxid)
        return (0, zxid, pack_session_reply(timeout_ms, zxid), (session_event(SESSION_OPENED, session_id),))

    def _attach(self, session_id: int, password: bytes | None, timeout_ms: int, owner: int, zxid: int) -> Result:
        session = self.sessions.get(session_id)
        if session is None:
            return refusal(ErrorCode.SESSION_EXPIRED, zxid)
        if session.password != password:
            return refusal(ErrorCode.AUTH_FAILED, zxid)
        self.sessions[session_id] = Session(session_id, timeout_ms, password, owner, zxid)
        return (0, zxid, pack_session_reply(timeout_ms, zxid), (session_event(SESSION_OPENED, session_id),))

    def _end_session(self, command: bytes, session_id: int, zxid: int) -> Steps[Result]:
        """Close and expire: forget the session and delete its ephemeral znodes."""
        self.tree.start_undo(zxid)
        paths = [*self.tree.ephemerals.pop(session_id, ())]
        yield from end_ephemerals(self.tree, session_id, paths, zxid)
        if len(paths) > EVENTS_AT_ONCE // 2:
            # In any order, as in ZooKeeper.  The result is the same everywhere: none of them is in it.
            for told in range(0, len(paths), EVENTS_AT_ONCE // 2):
                yield from self._tell_some(events_of(DELETED, paths[told : told + EVENTS_AT_ONCE // 2]))
            paths = []
        del self.sessions[session_id]
        return (0, zxid, b"", (*events_of(DELETED, sorted(paths)), session_event(SESSION_ENDED, session_id)))

    # --- the whole state ----------------------------------------------------------------------

    def snapshot(self) -> SnapshotWriter:
        """The state as of this call, in slices.  At most one is open at a time; close it or exhaust it."""
        return SnapshotWriter(self.tree, list(self.sessions.values()), self.zxid, self.time_ms)

    def restore(self) -> SnapshotLoader:
        """Start to replace the state.  Until `finish` returns the old state is held beside the new."""
        return SnapshotLoader(self.acls, self._install)

    def _install(self, loaded: Loaded) -> None:
        self._in_hand = None
        self.tree.replace(
            loaded.root, loaded.node_count, loaded.data_bytes, loaded.acl_bytes, loaded.ephemerals, loaded.containers
        )
        self.sessions.clear()
        self.sessions.update(loaded.sessions)
        self.zxid = loaded.zxid
        self.time_ms = loaded.time_ms

    def prepare_restore(self, revision_bump: int) -> None:
        """Advance the zxid and expire every session.

        Expiry is ZooKeeper's only way to make a client read the state again. A session that resumed would get no
        events for the changes that were rolled back, and would believe that it still owns lost ephemeral znodes.
        """
        if not revision_bump:
            return
        self.zxid += revision_bump
        commands = [expire_session(key, session.generation) for key, session in sorted(self.sessions.items())]
        while commands:
            del commands[: len(self.apply(commands, self.time_ms))]

    def parts(self) -> Iterator[bytes]:
        """Lists of paths: children have no order that is the same everywhere.  Who goes meanwhile is left out."""
        paths, room_bytes = [b""], _PART_BYTES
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
                room_bytes -= len(child.data_buffer)
                if child.children:
                    parents.append(paths[-1])
                if len(paths) >= _PART_ZNODES or room_bytes <= 0:
                    yield b"\0".join(paths)
                    paths, room_bytes = [], _PART_BYTES
        yield b"\0".join(paths)

    def checksum(self, part: bytes) -> int:
        """Of these znodes, and of counts.  One that only one replica has shows in the stat of its parent."""
        pieces = [b"%d %d %d %d" % (self.zxid, self.time_ms, self.tree.node_count, len(self.sessions))]
        for path in part.split(b"\0"):
            node = self.tree.get(path)
            if node is not None:
                kind = b"container" if path in self.tree.containers else b""
                pieces += (path, kind, node.data_buffer, node.stat, node.acl)
        return crc32(b"".join(pieces))

    def summary(self) -> dict[str, int]:
        """Counts for status and metrics."""
        return {
            "zxid": self.zxid,
            "znodes": self.tree.node_count,
            "sessions": len(self.sessions),
            "ephemerals": sum(map(len, self.tree.ephemerals.values())),
            "data_bytes": self.tree.data_bytes,
        }

    def digest(self) -> str:
        """A SHA-256 over the whole state, in an order of its own: equal stores have equal digests.  Slow."""
        total = hashlib.sha256(repr((self.zxid, self.time_ms)).encode())
        for session_id in sorted(self.sessions):
            total.update(repr(self.sessions[session_id]).encode())
        for session_id in sorted(self.tree.ephemerals):
            total.update(repr((session_id, sorted(self.tree.ephemerals[session_id]))).encode())
        total.update(repr((sorted(self.tree.containers), self.tree.data_bytes)).encode())
        acl_bytes = 0
        for path, node in self._walk():
            total.update(repr((path, node.data_buffer, node.stat, node.acl)).encode())
            acl_bytes += len(node.acl)
        assert self.tree.undo is not None or acl_bytes == self.tree.acl_bytes, (acl_bytes, self.tree.acl_bytes)
        return total.hexdigest()

    def _walk(self) -> Iterator[tuple[bytes, Znode]]:
        waiting = [(b"", self.tree.root)]
        while waiting:
            path, node = waiting.pop()
            yield path, node
            waiting.extend((path + b"/" + name, node.children[name]) for name in sorted(node.children, reverse=True))
