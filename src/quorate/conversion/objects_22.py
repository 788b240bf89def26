"""Converts the snapshots and commands of the objects store from format 22 to format 26.

Format 26 appends fields to tasks, to their failures and to recorded errors. The store would decode the shorter rows
too, but replicas compare checksums of the bytes. A row from a converted snapshot must therefore equal the row that
another replica builds from converted commands. The states of objects and the local logs of eventually consistent
objects are the same in both formats.

Four commands also behave differently in format 26: `StartAttempt` and `Postpone` record times, the declaration of a
cron task changes its running attempt, and `Reconcile` raises revisions. No command of format 26 has the old effects, so
a converted command has a prefix that makes the store omit the new ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec
from msgspec.msgpack import decode, encode

from quorate.conversion.source import Source

_SNAPSHOT_VERSION: Final = 6
_OPAQUE_BYTES: Final = 8
"""The position in the snapshot's header of the total size of the results with opaque ids."""
_OPAQUE_PREFIX: Final = b"\xff" * 6
_FORMAT_22_PREFIX: Final = b"\xc1"
_RESULTS, _TASKS, _PREPARED = 1, 2, 5
_COMMIT, _POSTPONE, _PREPARE, _ADOPT, _START_ATTEMPT = 1, 2, 12, 18, 22
_UNCHANGED_COMMANDS: Final = frozenset({10, 11, 13, 14, 15, 16, 17, 19, 20, 21, 30, 40})

decode_chunk: Final = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw, int]).decode
decode_rows: Final = msgspec.msgpack.Decoder(list[tuple[bytes, int, bytes]]).decode


def convert_snapshot(chunks: Iterator[bytes], source: Source) -> Iterator[bytes]:
    """Convert the chunks of a shard's snapshot."""
    header = _fields(decode(next(chunks, b"")), 18, "the header of a snapshot")
    if header[:2] != [1, _SNAPSHOT_VERSION] or type(header[_OPAQUE_BYTES]) is not int:
        raise ValueError("objects: the header of a snapshot has an unknown layout")
    # The header counts the bytes of results, so it waits for their table. Loaded rows need more memory than this.
    converted: deque[bytes] = deque()
    for chunk in chunks:
        tag, data, table = decode_chunk(chunk)
        if table in (_RESULTS, _TASKS, _PREPARED):
            rows = decode_rows(data)
            new_rows = _rows(rows, {_RESULTS: _result, _TASKS: _task, _PREPARED: _prepare}[table])
            if table == _RESULTS:
                header[_OPAQUE_BYTES] += opaque_bytes(new_rows) - opaque_bytes(rows)
            chunk = encode((tag, new_rows, table))
        converted.append(chunk)
    yield encode(header)
    while converted:
        yield converted.popleft()


def convert_command(command: bytes, source: Source) -> bytes:
    """Convert one command of a shard's log."""
    fields = decode(command, type=list[Any])
    tag = fields[0] if fields and type(fields[0]) is int else None
    if tag in _UNCHANGED_COMMANDS:
        return _FORMAT_22_PREFIX + command
    if tag == _COMMIT:
        _commit(fields)
    elif tag == _PREPARE:
        _prepare(fields)
    elif tag == _POSTPONE:
        _fields(fields, 11, "Postpone")
        fields[4], fields[7] = _failure(fields[4]), _tasks(fields[7])
    elif tag == _START_ATTEMPT:
        _fields(fields, 6, "StartAttempt").append(None)  # node
    elif tag == _ADOPT:
        _fields(fields, 8, "Adopt")
        fields[3] = _rows(decode_rows(encode(fields[3])), _result)
        fields[4] = _rows(decode_rows(encode(fields[4])), _task)
    else:
        raise ValueError(f"objects: a command has the unknown tag {tag}")
    return _FORMAT_22_PREFIX + encode(fields)


def _fields(value: Any, count: int, subject: str) -> list[Any]:
    if type(value) is not list or len(value) != count:
        raise ValueError(f"objects: expected {count} fields in {subject}")
    return value


def _rows(rows: list[tuple[bytes, int, bytes]], convert: Callable[[Any], Any]) -> list[tuple[bytes, int, bytes]]:
    return [(key, revision, encode(convert(decode(data)))) for key, revision, data in rows]


def opaque_bytes(rows: list[tuple[bytes, int, bytes]]) -> int:
    return sum(len(data) for key, _, data in rows if key >= _OPAQUE_PREFIX)


def _result(result: Any) -> Any:
    """Convert a `CachedResult` that a slot move has merged, which is the only kind that the store encodes itself.

    All others keep their bytes, because a later commit may refer to their checksum.
    """
    _, problem, _, _, slot, *_ = _fields(result, 8, "a result")
    if problem is not None and slot is None:
        _fields(problem, 4, "an error").extend(["", None])  # cause, node
    return result


def _task(task: Any) -> Any:
    """Convert a `Task`, or a `StoredTask`, which has six more fields."""
    if type(task) is list and len(task) == 12:
        task[6] = _failure(task[6])
        task += [None, 0, 0]  # node, started_ms, first_due_ms
    else:
        _fields(task, 6, "a task")
    _fields(task[0], 18, "the description of a task").append([])  # related
    return task


def _tasks(tasks: Any) -> list[Any]:
    return [_task(task) for task in msgspec.convert(tasks, list[Any])]


def _failure(failure: Any) -> Any:
    return (
        None if failure is None else [*_fields(failure, 3, "the failure of a task"), None, ""]
    )  # node, operator_error


def _commit(commit: Any) -> None:
    commit[4] = _tasks(_fields(commit, 11, "Commit")[4])


def _prepare(prepare: Any) -> Any:
    _commit(_fields(prepare, 3, "Prepare")[2])
    return prepare
