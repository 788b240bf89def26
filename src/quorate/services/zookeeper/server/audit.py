"""Records ZooKeeper requests and their outcomes in the audit log. Paths are logged, but data never is."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import MappingProxyType
from typing import Final, NamedTuple

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.net.wire.zookeeper.protocol import MULTI_HEADER, Op, read_acl
from quorate.services.api import AuditSink
from quorate.services.zookeeper.auth.authenticator import Authenticator
from quorate.services.zookeeper.store.commands import read_operation

MAX_LOGGED_OPERATIONS: Final = 20
"""Maximum number of operations that are logged for one multi."""
_CREATE_OPS: Final = (Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL)

READ_OP_NAMES: Final[Mapping[int, str]] = MappingProxyType(
    {
        Op.EXISTS: "exists",
        Op.GET_DATA: "getData",
        Op.GET_ACL: "getACL",
        Op.GET_CHILDREN: "getChildren",
        Op.GET_CHILDREN2: "getChildren2",
        Op.GET_ALL_CHILDREN_NUMBER: "getAllChildrenNumber",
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
        Op.SET_DATA_IF_ZXID: "setDataIfZxid",
        Op.SET_ACL: "setACL",
        Op.MULTI: "multi",
    }
)


class AuditedRequest(NamedTuple):
    """The part of a ZooKeeper request that the audit log records."""

    operation: str
    target: object
    """The path, a list of operations for a multi, or `None` if the request is malformed."""


class AuditTrail:
    """Writes the audit records of one ZooKeeper connection. Denials are recorded whichever requests the log covers."""

    __slots__ = ("_authenticator", "_peer", "sink")

    def __init__(self, sink: AuditSink, authenticator: Authenticator, peer: str) -> None:
        self.sink = sink
        self._authenticator = authenticator
        self._peer = peer

    def record_request(self, op: int, record: bytes, code: int) -> None:
        """Record a request that this node has answered itself."""
        if (request := self.describe(op, record)) is not None:
            self.record_outcome(request, code, b"")
        elif code == ErrorCode.NO_AUTH:
            self._record_no_auth(op, record)

    def record_denied_write(self, command: bytes) -> None:
        """Record a write that failed with NO_AUTH, although the audit log does not record all writes."""
        op, offset = read_operation(command)
        self._record_no_auth(op, command[offset:])

    def record_denied_reads(self, reads: Iterable[tuple[int, bytes]]) -> None:
        """Record the (operation, path) pairs of a multiRead that failed with NO_AUTH."""
        target = _truncate(f"{READ_OP_NAMES[op]} {_format_path(path)}" for op, path in reads)
        self.record_denial("multiRead", "no auth", target)

    def record_denial(self, operation: str, reason: str, target: object = None) -> None:
        self.sink.record_denial("zookeeper", self._authenticator.principal, self._peer, operation, reason, target)

    def describe(self, op: int, record: bytes) -> AuditedRequest | None:
        """Return what the audit log records about a request, or `None` if it does not log this operation."""
        sink = self.sink
        name = (sink.logs_reads and READ_OP_NAMES.get(op)) or (sink.logs_writes and WRITE_OP_NAMES.get(op))
        return AuditedRequest(name, _describe_target(op, JuteReader(record))) if name else None

    def record_outcome(self, request: AuditedRequest, code: int | None, body: bytes) -> None:
        """Record a request's outcome. `code` is `None` if the outcome is unknown."""
        principal, outcome = self._authenticator.principal, _describe_outcome(request, code, body)
        if outcome == "no auth":
            self.record_denial(request.operation, outcome, request.target)
        else:
            self.sink.record("zookeeper", principal, self._peer, request.operation, request.target, outcome)

    def _record_no_auth(self, op: int, record: bytes) -> None:
        name = READ_OP_NAMES.get(op) or WRITE_OP_NAMES.get(op)
        self.record_denial(name or str(op), "no auth", _describe_target(op, JuteReader(record)) if name else None)


def _describe_target(op: int, reader: JuteReader) -> object:
    try:
        if op not in (Op.MULTI, Op.MULTI_READ):
            return _format_path(reader.string("path"))
        return _truncate(_describe_operations(reader))
    except JuteError:
        return None  # The connection reports the error to the client.


def _truncate(operations: Iterator[str]) -> list[str]:
    logged = [*islice(operations, MAX_LOGGED_OPERATIONS)]
    return logged if next(operations, None) is None else [*logged, "..."]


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


def multi_error(body: bytes) -> int:
    """Return the first error code in the body of a multi reply, or 0 if it succeeded."""
    size = MULTI_HEADER.size + 4
    for offset in range(0, len(body) - size + 1, size):
        op, _, code = MULTI_HEADER.unpack_from(body, offset)
        if op != Op.ERROR or code:
            return int(code) if op == Op.ERROR else 0
    return 0


def _describe_outcome(request: AuditedRequest, code: int | None, body: bytes) -> str:
    """Describe a reply with this error code and body. `code` is `None` if the request got no reply."""
    if code is None:
        return "unknown: the connection ended"
    if not code and request.operation == "multi":
        code = multi_error(body)
    return ErrorCode(code).name.lower().replace("_", " ")
