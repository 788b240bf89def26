"""What clients of ZooKeeper read and write, for the audit log: paths, never data.

A `Tap` stands between a client's socket and its connection, and only where somebody wants to know.  It reads both ways
and changes nothing.  Replies come in the order of the requests, but for pings and events.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, cast

from quorate.services.api import Audit
from quorate.services.zookeeper.server.connection import Connection
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.jute import JuteError, Reader
from quorate.wire.zookeeper.protocol import (
    MULTI_HEADER,
    NOTIFICATION_XID,
    PING_XID,
    REPLY_HEADER,
    REQUEST_HEADER,
    Op,
    read_acl,
)

LISTED_MOST: Final = 20
"""Operations of one multi."""
FRAME_BYTES_MOST: Final = 256 << 20
"""What seems longer is text: a four-letter word, or its answer."""
_CREATES: Final = (Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL)

READS: Final[Mapping[int, str]] = MappingProxyType(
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
WRITES: Final[Mapping[int, str]] = MappingProxyType(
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


class Tap(asyncio.Protocol):
    """Of one connection."""

    def __init__(self, connection: Connection, audit: Audit) -> None:
        self._connection = connection
        self._audit = audit
        self._heard: _Heard
        self._wanted = {**(READS if audit.reads else {}), **(WRITES if audit.writes else {})}
        self._requests, self._replies = _Frames(), _Frames()
        self._unanswered: deque[tuple[str, object] | None] = deque()
        """(operation, paths) of each request; None where nobody wants to know."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._heard = _Heard(transport, self._hear)
        self._connection.connection_made(cast(asyncio.Transport, self._heard))

    def data_received(self, data: bytes) -> None:
        for frame in self._requests.feed(data):
            op = REQUEST_HEADER.unpack_from(frame)[1] if len(frame) >= REQUEST_HEADER.size else Op.ERROR
            if op != Op.PING:
                name = self._wanted.get(op)
                self._unanswered.append(None if name is None else (name, _about(op, frame)))
        self._connection.data_received(data)

    def _hear(self, data: bytes) -> None:
        """What the client is told."""
        for frame in self._replies.feed(data):
            xid, _, code = REPLY_HEADER.unpack_from(frame)
            if xid in (NOTIFICATION_XID, PING_XID) or not self._unanswered:
                continue
            asked = self._unanswered.popleft()
            if asked is not None:
                self._note(asked, _outcome(code or _failure(asked[0], frame)))

    def _note(self, asked: tuple[str, object], outcome: str) -> None:
        who = self._connection.principal
        self._audit.note("zookeeper", who, self._connection.peer, asked[0], asked[1], outcome)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.connection_lost(exc)
        self._heard.hear = lambda data: None  # breaks the reference cycle
        for asked in self._unanswered:
            if asked is not None:
                self._note(asked, "unknown: the connection ended")

    def eof_received(self) -> bool | None:
        return self._connection.eof_received()

    def pause_writing(self) -> None:
        self._connection.pause_writing()

    def resume_writing(self) -> None:
        self._connection.resume_writing()


class _Heard:
    """A transport of which `hear` is told what is written."""

    def __init__(self, transport: asyncio.BaseTransport, hear: Callable[[bytes], None]) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.hear = hear

    def write(self, data: bytes) -> None:
        self.hear(data)
        self._transport.write(data)

    def writelines(self, parts: Sequence[bytes]) -> None:
        self.hear(b"".join(parts))
        self._transport.writelines(parts)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


class _Frames:
    """Cuts frames out of one direction, but for the first, which opens the session."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._has_begun = False
        self._is_text = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        buffer = self._buffer
        if not self._is_text:
            buffer += data
        while len(buffer) >= 4:
            end = 4 + int.from_bytes(buffer[:4], "big")
            if end > FRAME_BYTES_MOST:
                self._is_text = True
                buffer.clear()
            if len(buffer) < end:
                return
            frame = bytes(buffer[4:end])
            del buffer[:end]
            if self._has_begun:
                yield frame
            self._has_begun = True


def _about(op: int, frame: bytes) -> object:
    reader = Reader(frame, REQUEST_HEADER.size)
    try:
        if op not in (Op.MULTI, Op.MULTI_READ):
            return _text(reader.string("path"))
        parts = list(islice(_parts(reader), LISTED_MOST + 1))
    except JuteError:
        return None  # the client hears of it
    return [*parts[:LISTED_MOST], *(["..."] if len(parts) > LISTED_MOST else [])]


def _parts(reader: Reader) -> Iterator[str]:
    """Raises JuteError."""
    while True:
        op, done = reader.int32("type"), reader.boolean("done")
        reader.int32("err")
        if done:
            return
        yield f"{READS.get(op) or WRITES.get(op, 'check')} {_text(reader.string('path'))}"
        if op in (Op.GET_DATA, Op.GET_CHILDREN):
            reader.boolean("watch")
            continue
        if op in (*_CREATES, Op.SET_DATA):
            reader.buffer("data")
        if op in _CREATES:
            read_acl(reader)
        reader.int32("flags or version")
        if op == Op.CREATE_TTL:
            reader.int64("ttl")


def _text(path: bytes) -> str:
    return path[:500].decode("utf-8", "backslashreplace")


def _failure(name: str, frame: bytes) -> int:
    """The error of a multi, which stands behind its header: that of the first operation that has one."""
    at, size = REPLY_HEADER.size, MULTI_HEADER.size + 4
    while name == "multi" and len(frame) >= at + size:
        op, _, code = MULTI_HEADER.unpack_from(frame, at)
        if op != Op.ERROR or code:
            return int(code) if op == Op.ERROR else 0
        at += size
    return 0


def _outcome(code: int) -> str:
    try:
        return ErrorCode(code).name.lower().replace("_", " ")
    except ValueError:
        return f"error {code}"
