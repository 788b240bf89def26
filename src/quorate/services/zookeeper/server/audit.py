"""Describes ZooKeeper requests and their outcomes for the audit log. Paths are logged, but data never is."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import MappingProxyType
from typing import Final, NamedTuple

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.net.wire.zookeeper.protocol import MULTI_HEADER, Op, read_acl
from quorate.services.api import AuditSink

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
        Op.SET_ACL: "setACL",
        Op.MULTI: "multi",
    }
)


class AuditedRequest(NamedTuple):
    """The part of a ZooKeeper request that the audit log records."""

    operation: str
    target: object
    """The path, a list of operations for a multi, or `None` if the request is malformed."""


def describe_request(audit: AuditSink, op: int, record: bytes) -> AuditedRequest | None:
    """Return what `audit` records about a request, or `None` if it does not log this operation."""
    name = (audit.logs_reads and READ_OP_NAMES.get(op)) or (audit.logs_writes and WRITE_OP_NAMES.get(op))
    return AuditedRequest(name, _describe_target(op, JuteReader(record))) if name else None


def describe_denial(op: int, record: bytes) -> AuditedRequest:
    """Return what the audit log records about a request that failed with NO_AUTH, whichever requests it logs."""
    name = READ_OP_NAMES.get(op) or WRITE_OP_NAMES.get(op)
    return AuditedRequest(name, _describe_target(op, JuteReader(record))) if name else AuditedRequest(str(op), None)


def describe_denied_reads(reads: Iterable[tuple[int, bytes]]) -> AuditedRequest:
    """Return what the audit log records about the (operation, path) pairs of a multiRead that failed with NO_AUTH."""
    return AuditedRequest("multiRead", _truncate(f"{READ_OP_NAMES[op]} {_format_path(path)}" for op, path in reads))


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


def describe_outcome(request: AuditedRequest, code: int | None, body: bytes) -> str:
    """Describe a reply with this error code and body. `code` is `None` if the request got no reply."""
    if code is None:
        return "unknown: the connection ended"
    if not code and request.operation == "multi":
        code = multi_error(body)
    return ErrorCode(code).name.lower().replace("_", " ")
