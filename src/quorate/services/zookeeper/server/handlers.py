"""Handlers for the ZooKeeper requests that a node answers from its own store, such as reads and watches.

`WRITE_OPS` lists the operations that are submitted to the group instead. `LOCAL_HANDLERS` maps each local operation to
its handler, which takes the connection, the request's xid and a `JuteReader` positioned at the record. A handler
returns the reply record, steps that build it, or `None` if it sends the reply itself. It raises `RequestError` to send
an error code to the client, and `JuteError` if the record is malformed.

Source: `FinalRequestProcessor` of ZooKeeper 3.8.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from struct import Struct
from types import MappingProxyType
from typing import Any, Final, Protocol, TypeAlias

from msgspec.structs import replace

from quorate.common.runtime.steps import Steps
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer, pack_strings
from quorate.net.wire.zookeeper.protocol import (
    MULTI_END,
    MULTI_HEADER,
    STAT,
    Op,
    PathAndMode,
    PathAndWatch,
    ReconfigRequest,
    SetWatches,
    WatcherEvent,
    pack_acl,
    read_acl_entry,
)
from quorate.services.zookeeper.auth.authenticator import Authenticator
from quorate.services.zookeeper.server.audit import AuditTrail
from quorate.services.zookeeper.server.child_lists import NAME_BATCH_SIZE
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.watches import WatchKind
from quorate.services.zookeeper.store.costs import ACL_BYTES_PER_WORK_UNIT, sort_in_steps
from quorate.services.zookeeper.store.descendant_count import MAX_CONCURRENT_COUNTS, count_descendants
from quorate.services.zookeeper.store.permissions import OPEN_ACL, Permission
from quorate.services.zookeeper.store.tree import StoreBusy
from quorate.services.zookeeper.store.znode import MZXID_INDEX, PZXID_INDEX, Znode

WRITE_OPS: Final = frozenset(
    int(op)
    for op in (
        Op.CREATE,
        Op.CREATE2,
        Op.CREATE_CONTAINER,
        Op.CREATE_TTL,
        Op.DELETE,
        Op.SET_DATA,
        Op.SET_DATA_IF_ZXID,
        Op.SET_ACL,
        Op.MULTI,
        Op.CLOSE_SESSION,
    )
)
"""Operations whose records are submitted unchanged as commands."""

MAX_MULTI_READ_OPERATIONS: Final = 15_000
"""Limits the operations in a multiRead, which are all looked up in one step. The 1 MiB response that the Java client
accepts by default holds about 13,000 results.
"""
MAX_MULTI_READ_BYTES: Final = 32 << 20
"""Limits the size of the response. Large values and long lists of children are shared with other readers, not
copied.
"""
MAX_MULTI_READ_COPIED_BYTES: Final = 8 << 20
"""Limits the part of the response that is copied in one step: small values and short lists of children."""
MIN_SHARED_VALUE_BYTES: Final = 4 << 10
"""A value of this size or more is not copied."""
NAME_COST_BYTES: Final = 50
"""The fixed cost of encoding one child name, expressed as the number of data bytes that take the same time."""
ACL_BYTE_COST_BYTES: Final = 7
"""The cost of checking one byte of an ACL, in the same unit. A multiRead can check any ACL of the default 1 MiB."""

_INT: Final = Struct(">i")
_EVENT_HEADER: Final = Struct(">iiqi")


class ClientConnection(Protocol):
    """The part of a server-side `Connection` that ZooKeeper request handlers use to reply to the client."""

    context: ServerContext[Any]
    peer: str
    session: int
    authenticator: Authenticator
    audit: AuditTrail | None

    def has_permission(self, acl: bytes, permission: int) -> bool:
        """Return whether `acl` grants the client one of the bits in `permission`."""

    def sync(self, xid: int, body: bytes) -> bytes | None:
        """Respond once this node has applied all writes that preceded the request, or return `body` if it has."""

    def reconfig(self, xid: int, request: ReconfigRequest) -> None:
        """Change the cluster's members, and respond once the change is in effect."""

    def fail(self, kind: str, reason: str) -> None:
        """Log the reason and abort the connection."""


class RequestError(Exception):
    """Raised by a ZooKeeper handler when a well-formed request fails. `code` is sent in the reply header."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code = code


ReplyParts: TypeAlias = tuple[bytes, ...]
"""The frames to send before the reply, followed by the parts of the reply record."""
Handler = Callable[[ClientConnection, int, JuteReader], bytes | Steps[ReplyParts] | None]


def encode_event(event_type: int, path: bytes, zxid: int = -1) -> bytes:
    """Return the complete frame of a watch event.

    As in ZooKeeper 3.9, `zxid` is that of the write, or -1 for an event that a client missed while it reconnected.
    """
    record = WatcherEvent(event_type, path).encode()
    return _EVENT_HEADER.pack(16 + len(record), -1, zxid, 0) + record


def _exists(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes:
    """Return a znode's stat. As in ZooKeeper 3.8.0, this needs no permission, whereas 3.8.4 requires READ."""
    request = PathAndWatch.decode(reader)
    if b"\0" in request.path:
        raise RequestError(ErrorCode.BAD_ARGUMENTS)
    context = connection.context
    znode = context.store.tree.read(request.path)
    if request.watch:
        _check_watch_added(context.watches.watch_data(request.path, connection))
    if znode is None:
        raise RequestError(ErrorCode.NO_NODE)
    return znode.stat


def _get_data(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes:
    request = PathAndWatch.decode(reader)
    znode = _require_znode(connection, request.path)
    if request.watch:
        _check_watch_added(connection.context.watches.watch_data(request.path, connection))
    return znode.data_buffer + znode.stat


def _check_watch_added(was_added: bool) -> None:
    """Fail the request with THROTTLED_OP if the watch was not added because of the memory limit for watches."""
    if not was_added:
        raise RequestError(ErrorCode.THROTTLED_OP)


def _check_store_idle(connection: ClientConnection) -> None:
    """Raise `StoreBusy` if any command is partly applied."""
    if connection.context.store.tree.undo is not None:
        raise StoreBusy


def _get_children(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes | Steps[ReplyParts]:
    return _list_children(connection, reader, False)


def _get_children2(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes | Steps[ReplyParts]:
    return _list_children(connection, reader, True)


def _list_children(connection: ClientConnection, reader: JuteReader, with_stat: bool) -> bytes | Steps[ReplyParts]:
    request = PathAndWatch.decode(reader)
    if connection.context.store.tree.has_pending_changes(request.path):
        raise StoreBusy
    znode = _require_znode(connection, request.path)
    if request.watch:
        _check_watch_added(connection.context.watches.watch_children(request.path, connection))
    stat = znode.stat if with_stat else b""
    if len(znode.children) <= NAME_BATCH_SIZE:
        return pack_strings(znode.children) + stat
    return _with_stat(connection.context.child_lists.pack(request.path, znode), stat)


def _with_stat(packing: Steps[bytes], stat: bytes) -> Steps[ReplyParts]:
    return (b"", (yield from packing), stat)


def _require_znode(connection: ClientConnection, path: bytes, permission: int = Permission.READ) -> Znode:
    """Return the znode at `path`, if it exists and the client has one of the bits in `permission`."""
    znode = connection.context.store.tree.read(path)
    if znode is None:
        raise RequestError(ErrorCode.NO_NODE)
    if not connection.has_permission(znode.acl, permission):
        raise RequestError(ErrorCode.NO_AUTH)
    return znode


def _get_acl(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes:
    """Return a znode's ACL. Without ADMIN, the client gets no password hashes, which it could attack offline."""
    znode = _require_znode(connection, reader.string("path"), Permission.READ | Permission.ADMIN)
    if connection.has_permission(znode.acl, Permission.ADMIN):
        return znode.acl + znode.stat
    return _mask_digests(znode.acl) + znode.stat


def _mask_digests(acl: bytes) -> bytes:
    """Replace the hash in each `digest` entry of a stored ACL by `x`. `auth` expansion may exceed a request's limit."""
    reader = JuteReader(acl)
    entries = [read_acl_entry(reader) for _ in range(reader.count("acl", 12))]
    for index, entry in enumerate(entries):
        if entry.scheme == b"digest":
            entries[index] = replace(entry, identity=entry.identity.partition(b":")[0] + b":x")
    return pack_acl(tuple(entries))


def _multi_read(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes | Steps[ReplyParts]:
    """Read several znodes at one zxid. Each operation succeeds or fails independently.

    A request can name the same znode repeatedly, so the size of the response is limited.
    """
    tree = connection.context.store.tree
    copied: list[bytes] = []
    """The bytes since the last shared part."""
    parts: list[bytes | Steps[bytes]] = []
    is_readable = {OPEN_ACL: True}
    denied: list[tuple[int, bytes]] = []
    copied_bytes = shared_bytes = 0
    for _ in range(MAX_MULTI_READ_OPERATIONS + 1):
        op = reader.int32("type")
        done = reader.boolean("done")
        reader.int32("err")
        if done:
            if denied and connection.audit is not None:
                connection.audit.record_denied_reads(denied)
            tail = b"".join([*copied, MULTI_END])
            return _build_parts([*parts, tail]) if parts else tail
        request = PathAndWatch.decode(reader)
        if op not in (Op.GET_DATA, Op.GET_CHILDREN):
            raise RequestError(ErrorCode.MARSHALLING_ERROR)
        znode = tree.read(request.path)
        header = MULTI_HEADER.pack(op, False, 0)
        if znode is not None and znode.acl not in is_readable:
            is_readable[znode.acl] = connection.has_permission(znode.acl, Permission.READ)
            copied_bytes += ACL_BYTE_COST_BYTES * len(znode.acl)
        if znode is None or not is_readable[znode.acl]:
            code = int(ErrorCode.NO_NODE if znode is None else ErrorCode.NO_AUTH)
            copied.append(MULTI_HEADER.pack(Op.ERROR, False, code) + _INT.pack(code))
            if znode is not None:
                denied.append((op, request.path))
        elif op == Op.GET_DATA and len(znode.data_buffer) < MIN_SHARED_VALUE_BYTES:
            copied.append(header + znode.data_buffer + znode.stat)
        elif op == Op.GET_DATA:
            parts += (b"".join([*copied, header]), znode.data_buffer)
            copied = [znode.stat]
            shared_bytes += len(znode.data_buffer)
        elif tree.has_pending_changes(request.path):
            raise StoreBusy
        elif len(znode.children) <= NAME_BATCH_SIZE:
            copied.append(header + pack_strings(znode.children))
            copied_bytes += NAME_COST_BYTES * len(znode.children)
        else:
            parts += (b"".join([*copied, header]), connection.context.child_lists.pack(request.path, znode))
            copied = [b""]
            shared_bytes += NAME_COST_BYTES * len(znode.children) + sum(map(len, znode.children))
        copied_bytes += len(copied[-1])
        if copied_bytes > MAX_MULTI_READ_COPIED_BYTES or copied_bytes + shared_bytes > MAX_MULTI_READ_BYTES:
            break
    raise RequestError(ErrorCode.THROTTLED_OP)


def _build_parts(parts: list[bytes | Steps[bytes]]) -> Steps[ReplyParts]:
    record = [b""]
    for part in parts:
        packed = part if isinstance(part, bytes) else (yield from part)
        record.append(packed)
    return tuple(record)


def _reconfig(connection: ClientConnection, xid: int, reader: JuteReader) -> None:
    connection.reconfig(xid, ReconfigRequest.decode(reader))


def _sync(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes | None:
    return connection.sync(xid, pack_buffer(reader.string("path")))


def _who_am_i(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes:
    """List the connection's identities. A digest is reduced to its user name."""
    entries = [
        pack_buffer(scheme) + pack_buffer(name.partition(b":")[0] if scheme == b"digest" else name)
        for scheme, name in connection.authenticator.identities.pairs
    ]
    return _INT.pack(len(entries)) + b"".join(entries)


def _set_watches(connection: ClientConnection, xid: int, reader: JuteReader) -> Steps[ReplyParts]:
    _check_store_idle(connection)
    return _restore_watches(connection, SetWatches.decode(reader, Op.SET_WATCHES))


def _set_watches2(connection: ClientConnection, xid: int, reader: JuteReader) -> Steps[ReplyParts]:
    _check_store_idle(connection)
    return _restore_watches(connection, SetWatches.decode(reader, Op.SET_WATCHES2))


def _restore_watches(connection: ClientConnection, request: SetWatches) -> Steps[ReplyParts]:
    """Restore a reconnected client's watches, and send the events that it missed before the reply.

    Clients do not check this reply for errors, so the connection is closed if the watches exceed the limit.

    Unlike in ZooKeeper 3.8.4, a missed event needs READ as any other does. The znode's current ACL applies. A deleted
    znode has none, so that event is always sent, which reveals no more than a read does.
    """
    watches = connection.context.watches
    tree = connection.context.store.tree
    all_added = True
    for path in request.persistent:
        all_added = watches.watch_persistent(path, connection) and all_added
        yield 1
    for path in request.persistent_recursive:
        all_added = watches.watch_recursive(path, connection) and all_added
        yield 1

    def look_up(path: bytes) -> tuple[int, int, bytes] | None:
        znode = tree.read(path)
        if znode is None:
            return None
        fields = STAT.unpack(znode.stat)
        return fields[MZXID_INDEX], fields[PZXID_INDEX], znode.acl

    missed = yield from watches.restore(
        connection, request.relative_zxid, look_up, request.data, request.exist, request.child
    )
    if missed is None or not all_added:
        connection.fail("watches", "tried to restore more watches than the limit allows")
        return ()
    frames: list[bytes] = []
    for event_type, path, acl in missed:
        if connection.authenticator.identities.allows(acl, Permission.READ):
            frames.append(encode_event(event_type, path))
        yield 1 + len(acl) // ACL_BYTES_PER_WORK_UNIT
    return (b"".join(frames),)


def _add_watch(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes:
    request = PathAndMode.decode(reader)
    if request.mode not in (0, 1):
        raise RequestError(ErrorCode.BAD_ARGUMENTS)
    watches = connection.context.watches
    _check_watch_added(
        (watches.watch_recursive if request.mode else watches.watch_persistent)(request.path, connection)
    )
    return _INT.pack(ErrorCode.OK)


def _check_watches(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes:
    request = PathAndMode.decode(reader)
    if not connection.context.watches.has(_watch_kind(request), request.path, connection):
        raise RequestError(ErrorCode.NO_WATCHER)
    return b""


def _remove_watches(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes:
    request = PathAndMode.decode(reader)
    if not connection.context.watches.remove(_watch_kind(request), request.path, connection):
        raise RequestError(ErrorCode.NO_WATCHER)
    return b""


def _watch_kind(request: PathAndMode) -> WatchKind:
    try:
        return WatchKind(request.mode)
    except ValueError as error:
        raise RequestError(ErrorCode.BAD_ARGUMENTS) from error


def _get_ephemerals(connection: ClientConnection, xid: int, reader: JuteReader) -> Steps[ReplyParts]:
    prefix = (reader.buffer("prefixPath") or b"").strip()
    _check_store_idle(connection)
    return _list_ephemerals(connection.context.store.tree.ephemerals.get(connection.session, ()), prefix)


def _list_ephemerals(paths: Iterable[bytes], prefix: bytes) -> Steps[ReplyParts]:
    encoded_paths: list[bytes] = []
    for path in (yield from sort_in_steps(paths)):
        if prefix in (b"", b"/") or path.startswith(prefix):
            encoded_paths.append(pack_buffer(path))
        yield 1
    return (b"", _INT.pack(len(encoded_paths)), b"".join(encoded_paths))


def _get_all_children_number(connection: ClientConnection, xid: int, reader: JuteReader) -> bytes | Steps[ReplyParts]:
    """Count a znode's descendants. As in ZooKeeper, only the ACL of that znode is checked."""
    store, path = connection.context.store, reader.string("path")
    _check_store_idle(connection)
    znode = _require_znode(connection, path)
    if path in (b"/", b""):
        # For the empty path, ZooKeeper counts the root too.
        return _INT.pack(store.tree.node_count - len(path))
    steps = count_descendants(store.tree, path, znode, store.zxid)
    if len(store.tree.observers) < MAX_CONCURRENT_COUNTS:
        return _pack_count(steps)
    # A small subtree is counted in one step, so the limit does not apply to it.
    try:
        next(steps)
    except StopIteration as stop:
        return _INT.pack(stop.value)
    steps.close()
    raise RequestError(ErrorCode.THROTTLED_OP)


def _pack_count(counting: Steps[int]) -> Steps[ReplyParts]:
    return (b"", _INT.pack((yield from counting)))


LOCAL_HANDLERS: Final[Mapping[int, Handler]] = MappingProxyType(
    {
        int(op): handler
        for op, handler in {
            Op.EXISTS: _exists,
            Op.GET_DATA: _get_data,
            Op.GET_ACL: _get_acl,
            Op.GET_CHILDREN: _get_children,
            Op.GET_CHILDREN2: _get_children2,
            Op.SYNC: _sync,
            Op.RECONFIG: _reconfig,
            Op.MULTI_READ: _multi_read,
            Op.ADD_WATCH: _add_watch,
            Op.CHECK_WATCHES: _check_watches,
            Op.REMOVE_WATCHES: _remove_watches,
            Op.SET_WATCHES: _set_watches,
            Op.SET_WATCHES2: _set_watches2,
            Op.GET_ALL_CHILDREN_NUMBER: _get_all_children_number,
            Op.GET_EPHEMERALS: _get_ephemerals,
            Op.WHO_AM_I: _who_am_i,
        }.items()
    }
)
"""The handlers of operations that this node serves itself. Ping is not among them, because the leader must confirm
it. The connection handles authentication itself.
"""
