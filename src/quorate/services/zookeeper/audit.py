"""Records the reads and writes of ZooKeeper clients in the audit log. Paths are logged, but data never is.

If auditing is enabled, an `AuditProtocol` sits between each client's socket and its `Connection`. It observes both
directions without changing them. It matches replies to requests by their order, which is the same except for pings and
watch events.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, cast

from quorate.net.framing import FrameDecoder, FrameError
from quorate.services.api import AuditSink
from quorate.services.zookeeper.server.connection import Connection
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.jute import JuteError, JuteReader
from quorate.wire.zookeeper.protocol import (
    MULTI_HEADER,
    NOTIFICATION_XID,
    PING_XID,
    REPLY_HEADER,
    REQUEST_HEADER,
    Op,
    read_acl,
)

MAX_LOGGED_OPERATIONS: Final = 20
"""Maximum number of operations that are logged for one multi."""
MAX_FRAME_BYTES: Final = 256 << 20
"""A larger length prefix means that the stream is text: a four-letter command or its response."""
_CREATE_OPS: Final = (Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL)

READ_OP_NAMES: Final[Mapping[int, str]] = MappingProxyType(
    {
        Op.EXISTS: "exists",
        Op.GET_DATA: "getData",
        Op.GET_ACL: "getACL",
        Op.GET_CHILDREN: "getChildren",
        Op.GET_CHILDREN2: "getChildren2",
        Op.GET_EPHEMERALS: "getEphemerals",
        Op.MULTI_READ: "multiRead",
        Op.ADD_WATCH: "addWatch",
    }
)
WRITE_OP_NAMES: Final[Mapping[int, str]] = MappingProxyType(
    {
        Op.CREATE: "create",
        Op.CREATE2: "create2",
        Op.CREATE_CONTAINER: "createContainer",
        Op.CREATE_TTL: "createTTL",
        Op.DELETE: "delete",
        Op.SET_DATA: "setData",
        Op.SET_ACL: "setACL",
        Op.MULTI: "multi",
    }
)


class AuditProtocol(asyncio.Protocol):
    """Wraps one ZooKeeper connection and writes its requests and their outcomes to the audit log."""

    def __init__(self, connection: Connection, audit: AuditSink) -> None:
        self._connection = connection
        self._audit = audit
        self._transport: _ObservedTransport
        self._audited_ops = {
            **(READ_OP_NAMES if audit.logs_reads else {}),
            **(WRITE_OP_NAMES if audit.logs_writes else {}),
        }
        self._requests, self._replies = _FrameSplitter(), _FrameSplitter()
        self._pending: deque[tuple[str, object] | None] = deque()
        """(operation, paths) for each unanswered request, or `None` if the request is not audited."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = _ObservedTransport(transport, self._on_write)
        self._connection.connection_made(cast(asyncio.Transport, self._transport))

    def data_received(self, data: bytes) -> None:
        for frame in self._requests.feed(data):
            op = REQUEST_HEADER.unpack_from(frame)[1] if len(frame) >= REQUEST_HEADER.size else Op.ERROR
            if op != Op.PING:
                name = self._audited_ops.get(op)
                self._pending.append(None if name is None else (name, _describe_target(op, frame)))
        self._connection.data_received(data)

    def _on_write(self, data: bytes) -> None:
        """Match the replies in the outgoing bytes to their requests, and record the outcomes."""
        for frame in self._replies.feed(data):
            xid, _, code = REPLY_HEADER.unpack_from(frame)
            if xid in (NOTIFICATION_XID, PING_XID) or not self._pending:
                continue
            request = self._pending.popleft()
            if request is not None:
                self._record(request, _format_outcome(code or _multi_error(request[0], frame)))

    def _record(self, request: tuple[str, object], outcome: str) -> None:
        principal = self._connection.principal
        self._audit.record("zookeeper", principal, self._connection.peer, request[0], request[1], outcome)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.connection_lost(exc)
        self._transport.on_write = lambda data: None  # Break the reference cycle.
        for request in self._pending:
            if request is not None:
                self._record(request, "unknown: the connection ended")

    def eof_received(self) -> bool | None:
        return self._connection.eof_received()

    def pause_writing(self) -> None:
        self._connection.pause_writing()

    def resume_writing(self) -> None:
        self._connection.resume_writing()


class _ObservedTransport:
    """A transport wrapper that lets the audit log see the bytes that are written to a ZooKeeper client."""

    def __init__(self, transport: asyncio.BaseTransport, on_write: Callable[[bytes], None]) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.on_write = on_write

    def write(self, data: bytes) -> None:
        self.on_write(data)
        self._transport.write(data)

    def writelines(self, parts: Sequence[bytes]) -> None:
        self.on_write(b"".join(parts))
        self._transport.writelines(parts)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


class _FrameSplitter:
    """Splits one direction of a ZooKeeper connection into frames for the audit log, and skips the handshake."""

    def __init__(self) -> None:
        self._decoder: FrameDecoder | None = FrameDecoder(MAX_FRAME_BYTES)
        """None once the stream has turned out to be text."""
        self._is_past_handshake = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        try:
            for frame in () if self._decoder is None else self._decoder.frames(data):
                if self._is_past_handshake:
                    yield frame
                self._is_past_handshake = True
        except FrameError:
            self._decoder = None


def _describe_target(op: int, frame: bytes) -> object:
    """Return the request's path, a list of operations for a multi, or `None` if the request is malformed."""
    reader = JuteReader(frame, REQUEST_HEADER.size)
    try:
        if op not in (Op.MULTI, Op.MULTI_READ):
            return _format_path(reader.string("path"))
        operations = list(islice(_describe_operations(reader), MAX_LOGGED_OPERATIONS + 1))
    except JuteError:
        return None  # The connection reports the error to the client.
    return [*operations[:MAX_LOGGED_OPERATIONS], *(["..."] if len(operations) > MAX_LOGGED_OPERATIONS else [])]


def _describe_operations(reader: JuteReader) -> Iterator[str]:
    """Yield the name and path of each operation in a multi or multiRead. Raise `JuteError` if it is malformed."""
    while True:
        op, done = reader.int32("type"), reader.boolean("done")
        reader.int32("err")
        if done:
            return
        yield f"{READ_OP_NAMES.get(op) or WRITE_OP_NAMES.get(op, 'check')} {_format_path(reader.string('path'))}"
        if op in (Op.GET_DATA, Op.GET_CHILDREN):
            reader.boolean("watch")
            continue
        if op in (*_CREATE_OPS, Op.SET_DATA):
            reader.buffer("data")
        if op in _CREATE_OPS:
            read_acl(reader)
        reader.int32("flags or version")
        if op == Op.CREATE_TTL:
            reader.int64("ttl")


def _format_path(path: bytes) -> str:
    return path[:500].decode("utf-8", "backslashreplace")


def _multi_error(name: str, frame: bytes) -> int:
    """Return the first error code in the body of a multi reply, or 0 if it succeeded or is not a multi."""
    offset, size = REPLY_HEADER.size, MULTI_HEADER.size + 4
    while name == "multi" and len(frame) >= offset + size:
        op, _, code = MULTI_HEADER.unpack_from(frame, offset)
        if op != Op.ERROR or code:
            return int(code) if op == Op.ERROR else 0
        offset += size
    return 0


def _format_outcome(code: int) -> str:
    try:
        return ErrorCode(code).name.lower().replace("_", " ")
    except ValueError:
        return f"error {code}"
