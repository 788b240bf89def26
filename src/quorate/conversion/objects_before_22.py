"""Converts the snapshots of the objects store from formats 3 to 15 to format 22.

| Snapshot version | Formats | Adds                                                                  |
| ---------------- | ------- | --------------------------------------------------------------------- |
| 1                | 3       | Objects, cached results and tasks                                     |
| 2 and 3          | 4 to 9  | Opaque request ids, slots, two-phase commit and dead letters          |
| 5                | 15      | Schema numbers in states and tasks, indexes, activities and callbacks |

A snapshot of version 3 may hold rows of version 1. The encoding of the values in a state has not changed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from types import MappingProxyType
from typing import Any, Final, TypeAlias
from urllib.parse import unquote

import msgspec
from msgspec.msgpack import Ext, decode, encode

from quorate.conversion.objects_22 import decode_chunk, decode_rows, opaque_bytes
from quorate.conversion.source import Source

_FIRST_SCHEMA: Final = 1
"""The schema of data from before schemas had numbers. The first code that runs after the restore registers it, so later
releases are checked against that data as against any other.
"""
_HEADER_LENGTHS: Final = MappingProxyType({1: 6, 2: 10, 3: 16, 5: 18})
_HeaderStart: TypeAlias = tuple[int, int, int, int, int, list[int]]
_ROW_COUNTS, _LOG_TIME, _EVICTED, _OPAQUE_BYTES, _CLOCK, _SHARD, _RECOVERY, _FENCE = 5, 6, 7, 8, 11, 12, 16, 17
"""Positions in the header."""
_OBJECTS, _RESULTS, _TASKS, _PREPARED, _TABLE_COUNT = 0, 1, 2, 5, 8
_ALL_SLOTS: Final = ((0, 16_384, 1),)
_PLAIN, _MARKED, _MARKER = 0, 1, 2
_MARKER_DELAY_MS: Final = 5_000

# The defaults of the trailing fields in format 22, under the names of its structs.
_TASK_SPEC: Final = (False, 0, None, None, "", "", "", False, None, False, 0, "")
_CALLBACK: Final = (b"{}", False)
_TASK: Final = (None, _PLAIN, b"")
_STORED_TASK: Final = (*_TASK, None, 0, False, False, None, False)
_CACHED_RESULT: Final = (None, None, None, 0)


def convert_snapshot(chunks: Iterator[bytes], source: Source) -> Iterator[bytes]:
    """Convert the chunks of a shard's snapshot."""
    if source.format >= 22:
        yield from chunks
        return
    header = decode(next(chunks, b""), type=list[Any])
    has_schemas, header = header[1:2] == [5], _header(header)
    # The header counts task markers and the bytes of results, so it comes out only after all rows were read.
    converted: deque[bytes] = deque()
    for chunk in chunks:
        tag, data, table = decode_chunk(chunk)
        if table == _OBJECTS and not has_schemas:
            rows = [(key, revision, _state(key, state, source)) for key, revision, state in decode_rows(data)]
        elif table == _RESULTS:
            rows = [(key, revision, _result(result)) for key, revision, result in decode_rows(data)]
            header[_OPAQUE_BYTES] += opaque_bytes(rows) - opaque_bytes(decode_rows(data))
        elif table == _TASKS:
            old_rows = decode_rows(data)
            rows = [new for row in old_rows for new in _task_rows(*row, has_schemas)]
            header[_ROW_COUNTS][_TASKS] += len(rows) - len(old_rows)
        elif table == _PREPARED:
            rows = [(key, revision, _prepare(row, has_schemas, source)) for key, revision, row in decode_rows(data)]
        else:
            converted.append(chunk)
            continue
        converted.append(encode((tag, rows, table)))
    if header[_OPAQUE_BYTES] and not has_schemas:
        source.report(
            f"objects: do not retry the requests whose idempotency keys shard {header[_SHARD]} has recorded. A retry "
            "may be rejected as a reuse of its key, and a transaction with several hash tags may run again"
        )
    yield encode(header)
    while converted:
        yield converted.popleft()


def _padded(fields: Any, min_length: int, defaults: tuple[Any, ...], subject: str) -> list[Any]:
    """Complete a struct that has at least `min_length` fields with the defaults of the following ones."""
    if type(fields) is not list or not min_length <= len(fields) <= min_length + len(defaults):
        raise ValueError(f"objects: {subject} has an unknown layout")
    return [*fields, *defaults[len(fields) - min_length :]]


def _header(old: list[Any]) -> list[Any]:
    tag, version, revision, time_ms, horizon_ms, counts = msgspec.convert(old[:6], _HeaderStart)
    if tag != 1 or len(old) != _HEADER_LENGTHS.get(version):
        raise ValueError("objects: the header of a snapshot has an unknown layout")
    defaults: tuple[Any, ...] = (time_ms, None, 0, False, False, 0, 0, _ALL_SLOTS, 0, None, [], [])
    header = _padded([1, 6, *old[2:]], 6, defaults, "the header of a snapshot")
    header[_ROW_COUNTS] = _padded(counts, 3, (0,) * (_TABLE_COUNT - 3), "the list of tables")
    header[_CLOCK] = max(header[_CLOCK], header[_LOG_TIME])
    if header[_EVICTED] is None:  # Evictions were not recorded yet, so any result before the horizon may be gone.
        header[_EVICTED] = [(0, horizon_ms)] if revision else []
    header[_RECOVERY] = _padded(header[_RECOVERY], 0, (0, 0, 0, None, None, (), 0, 0), "the state of a recovery")
    header[_FENCE] = _padded(header[_FENCE], 0, (0, (), (), ()), "the fence")
    return header


def _result(data: bytes) -> bytes:
    result = _padded(decode(data), 4, _CACHED_RESULT, "a result")
    if result[5] is not None:
        result[5] = _padded(result[5], 2, (0,), "a session token")
    return encode(result)


# --- states ---------------------------------------------------------------------------------------


def _state(key: bytes, state: bytes, source: Source) -> bytes:
    """Put the schema number before the class version, the fields and any positions of shared values."""
    if state[:1] not in (b"\x92", b"\x93"):
        raise ValueError(f"objects: the state of {key!r} has an unknown layout")
    if state[0] == 0x92 and b"\xa4same" in state:  # Format 3 has references, but not their positions.
        positions = _shared_positions(decode(state, type=tuple[int, dict[str, Any]])[1])
        if positions:
            state = b"\x93" + state[1:] + encode(positions)
        elif positions is None:
            path = key.decode().replace("\0", "/", 1)
            source.report(
                f"objects: /{path} holds one list, dict or record in two places. __upgrade__() cannot convert it until "
                "it is stored again: change it once, and do so with the old release if its class has a newer version"
            )
    return bytes([state[0] + 1, _FIRST_SCHEMA]) + state[1:]


def _shared_positions(fields: dict[str, Any]) -> list[int] | None:
    """Return the target of each reference as a position among all containers, or None if that needs their types.

    A reference counts only the mutable containers, which look like tuples and frozen records. Each container from its
    number on is therefore a candidate, and the target is known only if they are all equal.
    """
    containers: list[Any] = []
    positions: list[int] = []
    stack = [(value, value) for value in reversed(fields.values())]
    while stack:
        value, marked = stack.pop()
        if type(value) is Ext:
            marker, *arguments = decode(value.data)
            if marker == "same":
                if any(each != containers[arguments[0]] for each in containers[arguments[0] + 1 :]):
                    return None
                positions.append(arguments[0])
            else:
                stack.append(([*arguments[0], *arguments[1]] if marker == "pairs" else arguments[-1], marked))
        elif isinstance(value, list | tuple | dict):
            containers.append(marked)
            children = [*value, *value.values()] if isinstance(value, dict) else value
            stack += [(child, child) for child in reversed(children)]
    return positions


# --- tasks ----------------------------------------------------------------------------------------


def _task(fields: Any, defaults: tuple[Any, ...], has_schemas: bool) -> list[Any]:
    task = _padded(fields, 3, defaults, "a task")
    spec = task[0] = _padded(task[0], 6, _TASK_SPEC, "the description of a task")
    msgspec.convert(spec[:2], tuple[int, str])
    spec[8:10] = [callback and _padded(callback, 3, _CALLBACK, "a callback") for callback in spec[8:10]]
    if not has_schemas and spec[1].startswith("/") and task[4] < _MARKER:
        spec[7] = _FIRST_SCHEMA
    return task


def _task_rows(key: bytes, revision: int, data: bytes, has_schemas: bool) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield a task's row, and a new marker if it is a transaction's named task that calls an object.

    Older stores added markers only when they were first resharded. Without one, deleting the object would no longer
    cancel the task once the two are on different shards.
    """
    fields = decode(data, type=list[Any])
    if not has_schemas and len(fields) == 6:
        fields.insert(5, b"")  # The predecessor comes before the failure.
    task = _task(fields, _STORED_TASK, has_schemas)
    due_ms, url, _, _, name, *_ = task[0]
    if name and not task[1] and task[4] == _PLAIN and url.startswith("/") and url.count("/") == 3:
        task[4] = _MARKED
        owner = "\0".join(map(unquote, url.split("/")[1:3])).encode()
        marker = [[due_ms + _MARKER_DELAY_MS, url, b"", (), name, None, *_TASK_SPEC], owner, 0, None, _MARKER, b""]
        # No other id has a leading zero in its index, and this one still tells the revision that created the task.
        yield key.replace(b".", b".0"), revision, encode(marker)
    yield key, revision, encode(task)


def _prepare(data: bytes, has_schemas: bool, source: Source) -> bytes:
    """Convert a prepared transaction, whose tasks already have their markers."""
    tag, attempt, commit = _padded(decode(data), 3, (), "a prepared transaction")
    commit = _padded(commit, 10, (None,), "a prepared commit")
    if not has_schemas:
        writes = msgspec.convert(commit[2], list[tuple[bytes, bytes | None]])
        commit[2] = [(key, state and _state(key, state, source)) for key, state in writes]
    commit[4] = [_task(task, _TASK, has_schemas) for task in msgspec.convert(commit[4], list[Any])]
    return encode((tag, attempt, commit))
