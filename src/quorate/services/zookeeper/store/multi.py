"""multi: several operations under one zxid, all or none.

A request of 1 MiB holds up to 58,000 operations, so whatever is done with them is done in steps (`costs.py`).

Source: MultiOperationRecord and MultiResponse of ZooKeeper 3.8.  A multi that fails is
answered without an error in the header; its body has an error for each operation: 0 for
those before the one that failed, RUNTIME_INCONSISTENCY for those after it.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from struct import error as struct_error
from typing import Final, TypeAlias

from quorate.runtime.steps import Steps
from quorate.services.zookeeper.store.acls import AclCache
from quorate.services.zookeeper.store.bulk_children import AT_ONCE, FOR_ONE, create_siblings, delete_siblings, events_of
from quorate.services.zookeeper.store.costs import EVENTS_AT_ONCE, STEP
from quorate.services.zookeeper.store.tree import CREATED, DELETED, EPHEMERAL, EventItem, Result, Tree, refusal
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.jute import JuteError, Reader
from quorate.wire.zookeeper.protocol import MULTI_END, MULTI_HEADER, Op

_FEW: Final = 4
"""Siblings, where it does not pay to do them together."""
READ_AT_ONCE: Final = 200
READ_FOR_ONE: Final = 10
"""Operations that are read while a znode is created."""
_unpack_int: Final = Struct(">i").unpack_from
_unpack_header: Final = MULTI_HEADER.unpack_from
# Plain integers: to look at a member of an enumeration takes as long as to create half a znode.
_CREATE, _CREATE2, _CREATE_CONTAINER, _CREATE_TTL = map(
    int, (Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL)
)
_DELETE, _SET_DATA, _CHECK = map(int, (Op.DELETE, Op.SET_DATA, Op.CHECK))
_CREATES: Final = frozenset((_CREATE, _CREATE2, _CREATE_CONTAINER, _CREATE_TTL))
_WITH_DATA: Final = frozenset((*_CREATES, _SET_DATA))
_KNOWN: Final = frozenset((*_WITH_DATA, _DELETE, _CHECK))


Events: TypeAlias = tuple[int, Iterable[EventItem]]
"""(how many, they themselves): few enough to be told at once."""


class Run:
    """Operations in a row that differ in path and data alone.  What an operation has not is empty."""

    __slots__ = ("acl", "data_buffers", "number", "op", "paths")

    def __init__(self, op: int, acl: bytes | None, number: int) -> None:
        self.op = op
        self.acl = acl
        self.number = number
        """Flags or version."""
        self.paths: list[bytes] = []
        self.data_buffers: list[bytes] = []


def read_multi(command: bytes, at: int, acls: AclCache) -> Steps[list[Run]]:
    """The operations of a multi request that begins at `at`.  Raises JuteError."""
    runs: list[Run] = []
    run = Run(0, None, 0)
    # Of the operation before: nearly always the next one's are the same, and are not decoded again.
    op, head, data_buffer, tail, acl_sent = 0, b"", b"", b"", b""
    acl: bytes | None = None
    count = 0
    try:
        while True:
            is_other = not head or not command.startswith(head, at)
            if is_other:
                op, done, _ = _unpack_header(command, at)
                if done:
                    return runs
                if op not in _KNOWN:
                    raise JuteError(
                        f"operation in a multi: expected create, create2, delete, setData or check, found {op}"
                    )
                head, data_buffer = command[at : at + 9], b""
            start = at + 13
            at = start + _length(command, start - 4, 0, "path")
            path = command[start:at]
            if op in _WITH_DATA:
                if not data_buffer or not command.startswith(data_buffer, at):
                    data_buffer = command[at : at + 4 + max(0, _length(command, at, -1, "data"))]
                at += len(data_buffer)
            if is_other or not command.startswith(tail, at):
                start = at
                if op in _CREATES:
                    if not acl_sent or not command.startswith(acl_sent, at):
                        reader = Reader(command, at)
                        acl = acls.read(reader)
                        acl_sent = command[at : reader.at]
                        yield len(acl_sent) // 32
                    at += len(acl_sent)
                run = Run(op, acl if op in _CREATES else None, _unpack_int(command, at)[0])
                runs.append(run)
                at += 12 if op == _CREATE_TTL else 4
                tail = command[start:at]
            else:
                at += len(tail)
            run.paths.append(path)
            run.data_buffers.append(data_buffer)
            count += 1
            # Where two were alike already: nobody else should pay for the look.
            while len(run.paths) > 1 and (end := _read_alike(command, at, run, head, data_buffer + tail)) > at:
                at = end
                yield READ_AT_ONCE // READ_FOR_ONE
            if not count % READ_FOR_ONE:
                yield 1
    except struct_error as error:
        raise JuteError("multi: bytes are missing") from error


def _read_alike(command: bytes, at: int, run: Run, head: bytes, rest: bytes) -> int:
    """READ_AT_ONCE more operations at most that differ from the one before in their paths alone; where they end.

    A function of its own, because in a generator each look at a variable takes longer.
    """
    # With the upper half of the path's length.
    head += b"\0\0"
    head_bytes, rest_bytes = len(head), len(rest)
    paths = run.paths
    before = len(paths)
    last = len(command) - head_bytes - 2
    while at <= last and command[at : at + head_bytes] == head and len(paths) < before + READ_AT_ONCE:
        start = at + head_bytes + 2
        end = start + (command[start - 2] << 8) + command[start - 1]
        if command[end : end + rest_bytes] != rest:
            break
        paths.append(command[start:end])
        at = end + rest_bytes
    if len(paths) > before:
        run.data_buffers += [run.data_buffers[-1]] * (len(paths) - before)
    return at


def _length(command: bytes, at: int, least: int, what: str) -> int:
    length: int = _unpack_int(command, at)[0]
    if length < least:
        raise JuteError(f"length of {what}: expected {least} or more, found {length}")
    return length


def apply_multi(
    tree: Tree, runs: list[Run], session_id: int, zxid: int, time_ms: int
) -> Steps[tuple[bytes, list[Events]]]:
    """Do all, or none and say which failed: the reply's body, and the events.  The caller stops `tree.undo`."""
    parts: list[bytes] = []
    events: list[Events] = []
    singles: list[EventItem] = []
    """Those of operations that were done alone."""
    done = work = op = 0
    head = b""
    tree.start_undo(zxid)
    for run in runs:
        if run.op != op:
            op = run.op
            # A container is answered as create2.
            head = MULTI_HEADER.pack(Op.CREATE2 if op == _CREATE_CONTAINER else op, False, 0)
        start, count = 0, len(run.paths)
        while start < count:
            together = 0
            if count - start >= _FEW:
                if singles:
                    events.append((len(singles), singles))
                    singles = []
                together = _do_siblings(tree, run, start, session_id, zxid, time_ms, head, parts, events)
                start += together
                work += together // FOR_ONE + 1
            if not together:
                error, _, body, its_events = _do_one(tree, run, start, session_id, zxid, time_ms)
                if error:
                    yield from _take_back(tree)
                    left = sum([len(each.paths) for each in runs]) - done - start - 1
                    failed = _error(0) * (done + start) + _error(error)
                    return failed + _error(ErrorCode.RUNTIME_INCONSISTENCY) * left + MULTI_END, []
                parts += (head, body)
                singles += its_events
                if len(singles) >= EVENTS_AT_ONCE // 2:
                    events.append((len(singles), singles))
                    singles = []
                start += 1
                work += 1
            if together or work >= STEP:
                yield work
                work = 0
        done += count
    events.append((len(singles), singles))
    parts.append(MULTI_END)
    yield work
    return b"".join(parts), events


def _take_back(tree: Tree) -> Steps[None]:
    work = 0
    for znodes in tree.take_back():
        work += znodes
        if work >= STEP:
            yield work // 4
            work = 0


def _error(code: int) -> bytes:
    return MULTI_HEADER.pack(Op.ERROR, False, code) + int(code).to_bytes(4, "big", signed=True)


def _do_siblings(
    tree: Tree,
    run: Run,
    start: int,
    session_id: int,
    zxid: int,
    time_ms: int,
    head: bytes,
    parts: list[bytes],
    events: list[Events],
) -> int:
    """Some of the run from there on, if these are siblings to be created or deleted; how many it did."""
    op, acl = run.op, run.acl
    stop = start + AT_ONCE
    if op == _DELETE and run.number == -1:
        paths = run.paths[start:stop]
        deleted = delete_siblings(tree, paths, zxid)
        parts.append(head * deleted)
        events.append((2 * deleted, events_of(DELETED, paths[:deleted])))
        return deleted
    if acl is None or op not in (_CREATE, _CREATE2) or run.number not in (0, EPHEMERAL):
        return 0
    owner, with_stat = session_id if run.number else 0, op == _CREATE2
    paths, data_buffers = run.paths[start:stop], run.data_buffers[start:stop]
    bodies = create_siblings(tree, paths, data_buffers, acl, owner, zxid, time_ms, with_stat)
    if bodies:
        parts += (head, head.join(bodies))
        events.append((2 * len(bodies), events_of(CREATED, paths[: len(bodies)])))
    return len(bodies)


def _do_one(tree: Tree, run: Run, number: int, session_id: int, zxid: int, time_ms: int) -> Result:
    op, path = run.op, run.paths[number]
    if op in _CREATES and op != _CREATE_TTL:
        data_buffer, with_stat = run.data_buffers[number], op != _CREATE
        return tree.create(path, data_buffer, run.acl, run.number, session_id, zxid, time_ms, with_stat)
    if op == _DELETE:
        return tree.delete(path, run.number, zxid)
    if op == _SET_DATA:
        return tree.set_data(path, run.data_buffers[number], run.number, zxid, time_ms)
    if op == _CHECK:
        return tree.check(path, run.number, zxid)
    return refusal(ErrorCode.UNIMPLEMENTED, zxid)
