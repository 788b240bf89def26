"""Parses and applies ZooKeeper's multi request, which runs several operations atomically under one zxid.

A 1 MiB request can hold up to 58,000 operations, so it is parsed and applied incrementally (see `costs`).

The reply to a failed multi has no error in its header. Its body has an error code for each operation: 0 for those
before the one that failed, and RUNTIME_INCONSISTENCY for those after it.

Source: MultiOperationRecord and MultiResponse of ZooKeeper 3.8.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from struct import error as struct_error
from typing import Final, TypeAlias

from quorate.common.runtime.steps import Steps
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.net.wire.zookeeper.protocol import MULTI_END, MULTI_HEADER, Op
from quorate.services.zookeeper.store.acls import AclCache
from quorate.services.zookeeper.store.bulk_children import (
    SIBLING_BATCH_SIZE,
    SIBLINGS_PER_WORK_UNIT,
    create_siblings,
    delete_siblings,
    last_sibling_events,
)
from quorate.services.zookeeper.store.costs import ACL_BYTES_PER_WORK_UNIT, EVENT_BATCH_SIZE, WORK_PER_STEP
from quorate.services.zookeeper.store.permissions import NO_IDENTITIES, Identities, Permission
from quorate.services.zookeeper.store.subtree_quotas import UsageUnknown
from quorate.services.zookeeper.store.tree import (
    CONTAINER,
    EPHEMERAL,
    SEQUENTIAL_TTL,
    TTL,
    EventItem,
    Result,
    ZnodeTree,
    error_result,
)

MAX_MULTI_EXPANSION_BYTES: Final = 1 << 20
"""Once `auth` entries have added this much to the distinct ACLs of a multi, further ones are invalid."""
MAX_RECOUNTED_ZNODES: Final = 10_000
"""A multi can create no further quota once its quotas have counted this many more znodes than the tree has.

Quotas on disjoint subtrees never reach this limit. Without it, one request that creates and deletes the same quota
thousands of times would block all writes for many minutes, and again whenever a node replays its log.
"""
_MIN_BULK_SIBLINGS: Final = 4
"""The bulk path is not worthwhile for fewer siblings than this."""
_PARSE_BATCH_SIZE: Final = 200
_PARSED_PER_WORK_UNIT: Final = 10
"""Parsing this many operations costs one work unit."""
_unpack_int: Final = Struct(">i").unpack_from
_unpack_long: Final = Struct(">q").unpack_from
_unpack_header: Final = MULTI_HEADER.unpack_from
# These are plain integers, because looking up an enum member takes half as long as creating a znode.
_CREATE, _CREATE2, _CREATE_CONTAINER, _CREATE_TTL = map(
    int, (Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL)
)
_DELETE, _SET_DATA, _CHECK = map(int, (Op.DELETE, Op.SET_DATA, Op.CHECK))
_CREATE_OPS: Final = frozenset((_CREATE, _CREATE2, _CREATE_CONTAINER, _CREATE_TTL))
_OPS_WITH_DATA: Final = frozenset((*_CREATE_OPS, _SET_DATA))
_SUPPORTED_OPS: Final = frozenset((*_OPS_WITH_DATA, _DELETE, _CHECK))


EventBatch: TypeAlias = tuple[int, Iterable[EventItem]]
"""(count, events), small enough to be delivered in one batch."""


class OperationRun:
    """Consecutive operations of a ZooKeeper multi request that differ only in their paths and data.

    Fields that do not apply to the operation are empty.
    """

    __slots__ = ("acl", "data_buffers", "flags_or_version", "op", "paths", "ttl_ms")

    def __init__(self, op: int, acl: bytes | None, flags_or_version: int) -> None:
        self.op = op
        self.acl = acl
        self.flags_or_version = flags_or_version
        """The flags of a create, or the expected version of any other operation."""
        self.ttl_ms = 0
        self.paths: list[bytes] = []
        self.data_buffers: list[bytes] = []


def parse_multi(command: bytes, offset: int, acls: AclCache, identities: Identities) -> Steps[list[OperationRun]]:
    """Parse the multi request at `offset` into runs of similar operations. Raise `JuteError` if it is malformed."""
    runs: list[OperationRun] = []
    run = OperationRun(0, None, 0)
    # The fields of the previous operation. The next one usually has the same bytes, which are then not decoded again.
    op, header, data_buffer, tail, raw_acl = 0, b"", b"", b"", b""
    acl: bytes | None = None
    distinct_acls: dict[bytes, bytes] = {}
    count = expansion_bytes = 0
    try:
        while True:
            header_differs = not header or not command.startswith(header, offset)
            if header_differs:
                op, done, _ = _unpack_header(command, offset)
                if done:
                    return runs
                if op not in _SUPPORTED_OPS:
                    raise JuteError(
                        f"operation in a multi: expected create, create2, delete, setData or check, found {op}"
                    )
                header, data_buffer = command[offset : offset + 9], b""
            start = offset + 13
            offset = start + _read_length(command, start - 4, 0, "path")
            path = command[start:offset]
            if op in _OPS_WITH_DATA:
                if not data_buffer or not command.startswith(data_buffer, offset):
                    data_buffer = command[offset : offset + 4 + max(0, _read_length(command, offset, -1, "data"))]
                offset += len(data_buffer)
            if header_differs or not command.startswith(tail, offset):
                start = offset
                if op in _CREATE_OPS:
                    if not raw_acl or not command.startswith(raw_acl, offset):
                        reader = JuteReader(command, offset)
                        acl = acls.read(reader, identities)
                        raw_acl = command[offset : reader.offset]
                        growth = 0 if acl is None else max(0, len(acl) - len(raw_acl))
                        if growth and acl is not None:
                            expansion_bytes += 0 if acl in distinct_acls else growth
                            acl = distinct_acls.setdefault(acl, acl)
                            if expansion_bytes > MAX_MULTI_EXPANSION_BYTES:
                                identities = NO_IDENTITIES
                        yield (len(raw_acl) + growth) // ACL_BYTES_PER_WORK_UNIT
                    offset += len(raw_acl)
                run = OperationRun(op, acl if op in _CREATE_OPS else None, _unpack_int(command, offset)[0])
                runs.append(run)
                offset += 4
                if op == _CREATE_TTL:
                    _read_ttl(run, command, offset)
                    offset += 8
                tail = command[start:offset]
            else:
                offset += len(tail)
            run.paths.append(path)
            run.data_buffers.append(data_buffer)
            count += 1
            # Try the fast path only after two similar operations, so that other requests do not pay for the check.
            while (
                len(run.paths) > 1
                and (end := _parse_similar(command, offset, run, header, data_buffer + tail)) > offset
            ):
                offset = end
                yield _PARSE_BATCH_SIZE // _PARSED_PER_WORK_UNIT
            if not count % _PARSED_PER_WORK_UNIT:
                yield 1
    except struct_error as error:
        raise JuteError("multi: the record is truncated") from error


def _parse_similar(command: bytes, offset: int, run: OperationRun, header: bytes, suffix: bytes) -> int:
    """Extend `run` by up to `_PARSE_BATCH_SIZE` operations that differ only in their paths, and return the new offset.

    This is a separate function because variable access is slower in a generator.
    """
    # Also match the upper two bytes of the path length, which must be zero.
    header += b"\0\0"
    header_bytes, suffix_bytes = len(header), len(suffix)
    paths = run.paths
    initial_count = len(paths)
    last_offset = len(command) - header_bytes - 2
    while (
        offset <= last_offset
        and command[offset : offset + header_bytes] == header
        and len(paths) < initial_count + _PARSE_BATCH_SIZE
    ):
        start = offset + header_bytes + 2
        end = start + (command[start - 2] << 8) + command[start - 1]
        if command[end : end + suffix_bytes] != suffix:
            break
        paths.append(command[start:end])
        offset = end + suffix_bytes
    if len(paths) > initial_count:
        run.data_buffers += [run.data_buffers[-1]] * (len(paths) - initial_count)
    return offset


def _read_ttl(run: OperationRun, command: bytes, offset: int) -> None:
    """Complete a createTTL. If its flags request no TTL node, ZooKeeper ignores the TTL and runs a plain create."""
    run.ttl_ms = _unpack_long(command, offset)[0]
    if run.flags_or_version not in (TTL, SEQUENTIAL_TTL):
        run.op = _CREATE_CONTAINER if run.flags_or_version == CONTAINER else _CREATE


def _read_length(command: bytes, offset: int, minimum: int, field: str) -> int:
    length: int = _unpack_int(command, offset)[0]
    if length < minimum:
        raise JuteError(f"length of {field}: expected {minimum} or more, found {length}")
    return length


def apply_multi(
    tree: ZnodeTree, runs: list[OperationRun], session_id: int, zxid: int, time_ms: int, identities: Identities
) -> Steps[tuple[bytes, list[EventBatch]]]:
    """Apply all operations, or roll back if one fails. Return the reply body and the events.

    The caller must call `tree.stop_undo` afterwards.
    """
    parts: list[bytes] = []
    events: list[EventBatch] = []
    single_events: list[EventItem] = []
    """Events of the operations that were applied individually."""
    applied = work = op = counted_znodes = 0
    header = b""
    tree.start_undo(zxid)
    for run in runs:
        if run.op != op:
            op = run.op
            # The result of createContainer and createTTL is reported as create2.
            header = MULTI_HEADER.pack(Op.CREATE2 if op in (_CREATE_CONTAINER, _CREATE_TTL) else op, False, 0)
        start, count = 0, len(run.paths)
        while start < count:
            bulk_count = 0
            if count - start >= _MIN_BULK_SIBLINGS and not tree.quotas.may_cover_siblings(run.paths[start]):
                if single_events:
                    events.append((len(single_events), single_events))
                    single_events = []
                bulk_count = _apply_bulk(tree, run, start, session_id, zxid, time_ms, identities, header, parts, events)
                start += bulk_count
                work += bulk_count // SIBLINGS_PER_WORK_UNIT + 1
            if not bulk_count:
                result = _try_single(tree, run, start, session_id, zxid, time_ms, identities)
                if result is None:
                    if counted_znodes <= tree.node_count + MAX_RECOUNTED_ZNODES:
                        subtree_znodes = yield from tree.quotas.count()
                        counted_znodes += subtree_znodes
                        continue
                    result = error_result(ErrorCode.BAD_ARGUMENTS, zxid)
                error, _, body, op_events = result
                if error:
                    yield from _roll_back(tree)
                    skipped = sum([len(other_run.paths) for other_run in runs]) - applied - start - 1
                    error_body = _pack_error(0) * (applied + start) + _pack_error(error)
                    return error_body + _pack_error(ErrorCode.RUNTIME_INCONSISTENCY) * skipped + MULTI_END, []
                parts += (header, body)
                single_events += op_events
                if len(single_events) >= EVENT_BATCH_SIZE // 2:
                    events.append((len(single_events), single_events))
                    single_events = []
                start += 1
                work += 1
            if tree.extra_work:
                work += tree.extra_work
                tree.extra_work = 0
            if bulk_count or work >= WORK_PER_STEP:
                yield work
                work = 0
        applied += count
    events.append((len(single_events), single_events))
    parts.append(MULTI_END)
    yield work
    return b"".join(parts), events


def _roll_back(tree: ZnodeTree) -> Steps[None]:
    work = 0
    for znode_count in tree.roll_back():
        work += znode_count
        if work >= WORK_PER_STEP:
            yield work // 4
            work = 0


def _pack_error(code: int) -> bytes:
    return MULTI_HEADER.pack(Op.ERROR, False, code) + int(code).to_bytes(4, "big", signed=True)


def _apply_bulk(
    tree: ZnodeTree,
    run: OperationRun,
    start: int,
    session_id: int,
    zxid: int,
    time_ms: int,
    identities: Identities,
    header: bytes,
    parts: list[bytes],
    events: list[EventBatch],
) -> int:
    """Create or delete a batch of siblings from `start` on, if the bulk path applies.

    Return how many were processed.
    """
    op, acl = run.op, run.acl
    stop = start + SIBLING_BATCH_SIZE
    if op == _DELETE and run.flags_or_version == -1:
        if _parent_denies(tree, run.paths[start], identities, Permission.DELETE):
            return 0
        paths = run.paths[start:stop]
        deleted = delete_siblings(tree, paths, zxid)
        parts.append(header * deleted)
        if deleted:
            events.append((2 * deleted, last_sibling_events(tree)))
        return deleted
    if acl is None or op not in (_CREATE, _CREATE2) or run.flags_or_version not in (0, EPHEMERAL):
        return 0
    if _parent_denies(tree, run.paths[start], identities, Permission.CREATE):
        return 0
    owner, with_stat = session_id if run.flags_or_version else 0, op == _CREATE2
    paths, data_buffers = run.paths[start:stop], run.data_buffers[start:stop]
    bodies = create_siblings(tree, paths, data_buffers, acl, owner, zxid, time_ms, with_stat)
    if bodies:
        parts += (header, header.join(bodies))
        events.append((2 * len(bodies), last_sibling_events(tree)))
    return len(bodies)


def _parent_denies(tree: ZnodeTree, path: bytes, identities: Identities, permission: int) -> bool:
    """Check the ACL for a bulk operation, which changes only `path` and its siblings."""
    parent = tree.get(path[: path.rfind(b"/")])
    return parent is None or tree.denies(identities, parent, permission)


def _try_single(
    tree: ZnodeTree,
    run: OperationRun,
    index: int,
    session_id: int,
    zxid: int,
    time_ms: int,
    identities: Identities,
) -> Result | None:
    """Apply one operation, or return `None` if the usage of a subtree must be counted first."""
    try:
        return _apply_single(tree, run, index, session_id, zxid, time_ms, identities)
    except UsageUnknown:
        return None


def _apply_single(
    tree: ZnodeTree,
    run: OperationRun,
    index: int,
    session_id: int,
    zxid: int,
    time_ms: int,
    identities: Identities,
) -> Result:
    op, path = run.op, run.paths[index]
    if op in _CREATE_OPS and op != _CREATE_TTL:
        data_buffer, with_stat = run.data_buffers[index], op != _CREATE
        return tree.create(
            path, data_buffer, run.acl, run.flags_or_version, session_id, zxid, time_ms, with_stat, identities
        )
    if op == _DELETE:
        return tree.delete(path, run.flags_or_version, zxid, identities)
    if op == _SET_DATA:
        return tree.set_data(path, run.data_buffers[index], run.flags_or_version, zxid, time_ms, identities)
    if op == _CHECK:
        return tree.check(path, run.flags_or_version, zxid, identities)
    data_buffer, flags = run.data_buffers[index], run.flags_or_version
    return tree.create_ttl_node(path, data_buffer, run.acl, flags, run.ttl_ms, zxid, time_ms, identities)
