"""What a door does with each operation: forward it to the group, or answer it from this node's store.

`LOCAL` has a function for every operation that is answered here.  Each takes the connection,
the request's xid and a Reader at the record, and returns the reply's record, the steps in
which it is made, or None where the function replies by itself.  A failure that the client is
told of is `RequestFailed`; a record that cannot be decoded is JuteError.

Source: `FinalRequestProcessor` of ZooKeeper 3.8.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from struct import Struct
from types import MappingProxyType
from typing import Any, Final, Protocol, TypeAlias

from quorate.runtime.steps import Steps
from quorate.services.zookeeper.server.background_work import NAMES_AT_ONCE
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.watches import WatchKind
from quorate.services.zookeeper.store.costs import sort_in_steps
from quorate.services.zookeeper.store.tree import NotYet
from quorate.services.zookeeper.store.znode import Znode
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.jute import Reader, pack_buffer, pack_strings
from quorate.wire.zookeeper.protocol import (
    MULTI_END,
    MULTI_HEADER,
    STAT,
    AuthPacket,
    Op,
    PathAndMode,
    PathAndWatch,
    SetWatches,
    WatcherEvent,
)

FORWARDED: Final = frozenset(
    int(op)
    for op in (
        *(Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.DELETE),
        *(Op.SET_DATA, Op.SET_ACL, Op.MULTI, Op.CLOSE_SESSION),
    )
)
"""Operations that become commands as they stand."""

MULTI_READ_PARTS_MOST: Final = 15_000
"""All parts are looked up at once. The 1 MiB response that the Java client accepts by default holds about 13,000."""
MULTI_READ_BYTES_MOST: Final = 32 << 20
"""The size of the response. Large values and long lists of children are shared with other readers, not copied."""
MULTI_READ_COPIED_BYTES_MOST: Final = 8 << 20
"""The part of the response that is copied at once: small values and short lists of children."""
SHARED_BYTES: Final = 4 << 10
"""A value of this size or more is not copied."""
NAME_CHARGE_BYTES: Final = 50
"""The name of a child costs as much time as so many bytes of data, and more."""
IDENTITIES_MOST: Final = 32
IDENTITY_BYTES_MOST: Final = 1_024

_INT: Final = Struct(">i")
_EVENT_HEAD: Final = Struct(">iiqi")


class ClientConnection(Protocol):
    """The part of `Connection` that request handlers use."""

    context: ServerContext[Any]
    peer: str
    session: int
    identities: dict[tuple[bytes, bytes], None]

    def reply(self, xid: int, code: int, body: bytes = b"") -> int:
        """Queue a response and return its size in bytes."""

    def sync(self, xid: int, body: bytes) -> None:
        """Respond once this node has applied all writes that were committed before the call."""

    def close(self) -> None:
        """Close the connection after the queued responses are written."""

    def fail(self, kind: str, what: str) -> None:
        """Log the reason and abort the connection."""


class RequestFailed(Exception):
    """The request was understood and cannot be done; `code` goes into the reply."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code = code


LongReply: TypeAlias = tuple[bytes, ...]
"""Frames that go ahead of the reply, then its record in pieces."""
Handler = Callable[[ClientConnection, int, Reader], bytes | Steps[LongReply] | None]


def encode_event(event_type: int, path: bytes) -> bytes:
    """The whole frame of a watch event."""
    record = WatcherEvent(event_type, path).encode()
    return _EVENT_HEAD.pack(16 + len(record), -1, -1, 0) + record


def _exists(connection: ClientConnection, xid: int, reader: Reader) -> bytes:
    request = PathAndWatch.decode(reader)
    if b"\0" in request.path:
        raise RequestFailed(ErrorCode.BAD_ARGUMENTS)
    context = connection.context
    znode = context.store.tree.read(request.path)
    if request.watch:
        _check_room(context.watches.watch_data(request.path, connection))
    if znode is None:
        raise RequestFailed(ErrorCode.NO_NODE)
    return znode.stat


def _get_data(connection: ClientConnection, xid: int, reader: Reader) -> bytes:
    request = PathAndWatch.decode(reader)
    znode = _find(connection, request.path)
    if request.watch:
        _check_room(connection.context.watches.watch_data(request.path, connection))
    return znode.data_buffer + znode.stat


def _check_room(is_set: bool) -> None:
    """The client is told that nothing was done: there are too many watches."""
    if not is_set:
        raise RequestFailed(ErrorCode.THROTTLED_OP)


def _check_is_settled(connection: ClientConnection) -> None:
    """For what cannot be answered while a command changes any part of the tree."""
    if connection.context.store.tree.undo is not None:
        raise NotYet


def _get_children(connection: ClientConnection, xid: int, reader: Reader) -> bytes | Steps[LongReply]:
    return _list_children(connection, reader, False)


def _get_children2(connection: ClientConnection, xid: int, reader: Reader) -> bytes | Steps[LongReply]:
    return _list_children(connection, reader, True)


def _list_children(connection: ClientConnection, reader: Reader, with_stat: bool) -> bytes | Steps[LongReply]:
    request = PathAndWatch.decode(reader)
    if connection.context.store.tree.is_changing(request.path):
        raise NotYet
    znode = _find(connection, request.path)
    if request.watch:
        _check_room(connection.context.watches.watch_children(request.path, connection))
    stat = znode.stat if with_stat else b""
    if len(znode.children) <= NAMES_AT_ONCE:
        return pack_strings(znode.children) + stat
    return _with_stat(connection.context.child_lists.pack(request.path, znode), stat)


def _with_stat(packing: Steps[bytes], stat: bytes) -> Steps[LongReply]:
    return (b"", (yield from packing), stat)


def _find(connection: ClientConnection, path: bytes) -> Znode:
    znode = connection.context.store.tree.read(path)
    if znode is None:
        raise RequestFailed(ErrorCode.NO_NODE)
    return znode


def _get_acl(connection: ClientConnection, xid: int, reader: Reader) -> bytes:
    znode = _find(connection, reader.string("path"))
    return znode.acl + znode.stat


def _multi_read(connection: ClientConnection, xid: int, reader: Reader) -> bytes | Steps[LongReply]:
    """Read several znodes at one zxid. Each part succeeds or fails independently.

    A request can name the same znode repeatedly, so the size of the response is limited.
    """
    tree = connection.context.store.tree
    copied: list[bytes] = []
    """The bytes since the last shared piece."""
    pieces: list[bytes | Steps[bytes]] = []
    copied_bytes = shared_bytes = 0
    for _ in range(MULTI_READ_PARTS_MOST + 1):
        op = reader.int32("type")
        done = reader.boolean("done")
        reader.int32("err")
        if done:
            last = b"".join([*copied, MULTI_END])
            return _finish_pieces([*pieces, last]) if pieces else last
        request = PathAndWatch.decode(reader)
        if op not in (Op.GET_DATA, Op.GET_CHILDREN):
            raise RequestFailed(ErrorCode.MARSHALLING_ERROR)
        znode = tree.read(request.path)
        head = MULTI_HEADER.pack(op, False, 0)
        if znode is None:
            code = int(ErrorCode.NO_NODE)
            copied.append(MULTI_HEADER.pack(Op.ERROR, False, code) + _INT.pack(code))
        elif op == Op.GET_DATA and len(znode.data_buffer) < SHARED_BYTES:
            copied.append(head + znode.data_buffer + znode.stat)
        elif op == Op.GET_DATA:
            pieces += (b"".join([*copied, head]), znode.data_buffer)
            copied = [znode.stat]
            shared_bytes += len(znode.data_buffer)
        elif tree.is_changing(request.path):
            raise NotYet
        elif len(znode.children) <= NAMES_AT_ONCE:
            copied.append(head + pack_strings(znode.children))
            copied_bytes += NAME_CHARGE_BYTES * len(znode.children)
        else:
            pieces += (b"".join([*copied, head]), connection.context.child_lists.pack(request.path, znode))
            copied = [b""]
            shared_bytes += NAME_CHARGE_BYTES * len(znode.children) + sum(map(len, znode.children))
        copied_bytes += len(copied[-1])
        if copied_bytes > MULTI_READ_COPIED_BYTES_MOST or copied_bytes + shared_bytes > MULTI_READ_BYTES_MOST:
            break
    raise RequestFailed(ErrorCode.THROTTLED_OP)


def _finish_pieces(pieces: list[bytes | Steps[bytes]]) -> Steps[LongReply]:
    record = [b""]
    for piece in pieces:
        packed = piece if isinstance(piece, bytes) else (yield from piece)
        record.append(packed)
    return tuple(record)


def _sync(connection: ClientConnection, xid: int, reader: Reader) -> None:
    connection.sync(xid, pack_buffer(reader.string("path")))


def _auth(connection: ClientConnection, xid: int, reader: Reader) -> bytes | None:
    """Identities are taken down for whoAmI; nothing is enforced yet."""
    packet = AuthPacket.decode(reader)
    identities = connection.identities
    if packet.scheme == b"digest" and b":" in packet.auth[:IDENTITY_BYTES_MOST]:
        identities[b"digest", packet.auth.partition(b":")[0]] = None
        if len(identities) <= IDENTITIES_MOST:
            return b""
    connection.context.log_once(
        "auth",
        "closing %s: authentication scheme %r is not supported, or too much of it",
        connection.peer,
        packet.scheme[:100],
    )
    connection.reply(xid, ErrorCode.AUTH_FAILED)
    connection.close()
    return None


def _who_am_i(connection: ClientConnection, xid: int, reader: Reader) -> bytes:
    identities = [(b"ip", connection.peer.rpartition(":")[0].encode()), *connection.identities]
    return _INT.pack(len(identities)) + b"".join(
        [pack_buffer(scheme) + pack_buffer(user) for scheme, user in identities]
    )


def _set_watches(connection: ClientConnection, xid: int, reader: Reader) -> Steps[LongReply]:
    _check_is_settled(connection)
    return _set_watches_again(connection, SetWatches.decode(reader, Op.SET_WATCHES))


def _set_watches2(connection: ClientConnection, xid: int, reader: Reader) -> Steps[LongReply]:
    _check_is_settled(connection)
    return _set_watches_again(connection, SetWatches.decode(reader, Op.SET_WATCHES2))


def _set_watches_again(connection: ClientConnection, request: SetWatches) -> Steps[LongReply]:
    """What the client missed is sent before the reply.  It does not look for an error there, so none may be needed."""
    watches = connection.context.watches
    tree = connection.context.store.tree
    fits = True
    for path in request.persistent:
        fits = watches.watch_persistently(path, connection) and fits
        yield 1
    for path in request.persistent_recursive:
        fits = watches.watch_recursively(path, connection) and fits
        yield 1

    def zxids_of(path: bytes) -> tuple[int, int] | None:
        znode = tree.read(path)
        if znode is None:
            return None
        fields = STAT.unpack(znode.stat)
        return fields[1], fields[10]

    missed = yield from watches.set_again(
        connection, request.relative_zxid, zxids_of, request.data, request.exist, request.child
    )
    if missed is None or not fits:
        connection.fail("watches", "set more watches again than it may have")
        return ()
    return (b"".join([encode_event(event_type, path) for event_type, path in missed]),)


def _add_watch(connection: ClientConnection, xid: int, reader: Reader) -> bytes:
    request = PathAndMode.decode(reader)
    if request.mode not in (0, 1):
        raise RequestFailed(ErrorCode.BAD_ARGUMENTS)
    watches = connection.context.watches
    _check_room((watches.watch_recursively if request.mode else watches.watch_persistently)(request.path, connection))
    return _INT.pack(ErrorCode.OK)


def _check_watches(connection: ClientConnection, xid: int, reader: Reader) -> bytes:
    request = PathAndMode.decode(reader)
    if not connection.context.watches.has(_kind_of(request), request.path, connection):
        raise RequestFailed(ErrorCode.NO_WATCHER)
    return b""


def _remove_watches(connection: ClientConnection, xid: int, reader: Reader) -> bytes:
    request = PathAndMode.decode(reader)
    if not connection.context.watches.remove(_kind_of(request), request.path, connection):
        raise RequestFailed(ErrorCode.NO_WATCHER)
    return b""


def _kind_of(request: PathAndMode) -> WatchKind:
    try:
        return WatchKind(request.mode)
    except ValueError as error:
        raise RequestFailed(ErrorCode.BAD_ARGUMENTS) from error


def _get_ephemerals(connection: ClientConnection, xid: int, reader: Reader) -> Steps[LongReply]:
    prefix = (reader.buffer("prefixPath") or b"").strip()
    _check_is_settled(connection)
    return _list_ephemerals(connection.context.store.tree.ephemerals.get(connection.session, ()), prefix)


def _list_ephemerals(paths: Iterable[bytes], prefix: bytes) -> Steps[LongReply]:
    found: list[bytes] = []
    for path in (yield from sort_in_steps(paths)):
        if prefix in (b"", b"/") or path.startswith(prefix):
            found.append(pack_buffer(path))
        yield 1
    return (b"", _INT.pack(len(found)), b"".join(found))


LOCAL: Final[Mapping[int, Handler]] = MappingProxyType(
    {
        int(op): handler
        for op, handler in {
            Op.EXISTS: _exists,
            Op.GET_DATA: _get_data,
            Op.GET_ACL: _get_acl,
            Op.GET_CHILDREN: _get_children,
            Op.GET_CHILDREN2: _get_children2,
            Op.SYNC: _sync,
            Op.MULTI_READ: _multi_read,
            Op.ADD_WATCH: _add_watch,
            Op.CHECK_WATCHES: _check_watches,
            Op.REMOVE_WATCHES: _remove_watches,
            Op.AUTH: _auth,
            Op.SET_WATCHES: _set_watches,
            Op.SET_WATCHES2: _set_watches2,
            Op.GET_EPHEMERALS: _get_ephemerals,
            Op.WHO_AM_I: _who_am_i,
        }.items()
    }
)
"""Operations answered from this node's store.  Ping is none of them: the leader answers it."""
