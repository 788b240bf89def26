"""The objects store's commands (commit, postpone a task, sweep, enable outbound HTTP) and its row key encodings."""

from __future__ import annotations

from typing import Final, TypeAlias
from zlib import crc32

import msgspec

from quorate.objects.protocol.messages import Call, ObjectName, Problem, TaskSpec
from quorate.objects.protocol.request_id import request_timestamp_ms

CHECKSUM_BYTES: Final = 4
TIMESTAMP_BYTES: Final = 6
_MAX_TIMESTAMP_MS: Final = (1 << 8 * TIMESTAMP_BYTES) - 1
OPAQUE_PREFIX: Final = b"\xff" * TIMESTAMP_BYTES
"""Prefix of the result keys of opaque request ids. They sort after all timestamped ones."""
SWEEP_FORMAT: Final = 4
"""The cluster format that adds `Sweep`, `EnableOutbound`, `Commit.deleted`, `TaskSpec.is_timer` and opaque request ids.

Until the cluster adopts it, the store rejects or ignores these exactly as an older release would.
"""


def object_key(target: ObjectName) -> bytes:
    """Return an object's row key. The objects of one class are adjacent, and sorted by their keys."""
    return f"{target.type_name}\0{target.key}".encode()


def parse_object_key(key: bytes) -> ObjectName:
    type_name, _, name = key.decode().partition("\0")
    return ObjectName(type_name, name)


def make_result_key(request_id: str) -> bytes:
    """Return the row key of a request's cached result. Timestamped ids sort oldest first, before all opaque ids.

    Raises:
        ValueError: The request id is invalid.
    """
    time_ms = request_timestamp_ms(request_id)
    return OPAQUE_PREFIX + request_id.encode() if time_ms is None else timestamped_result_key(time_ms, request_id)


def timestamped_result_key(timestamp_ms: int, request_id: str) -> bytes:
    """Return the same key as `make_result_key`, for a request id whose timestamp is already known."""
    return timestamp_ms.to_bytes(TIMESTAMP_BYTES, "big") + request_id.encode()


def time_prefix(time_ms: int) -> bytes:
    """Encode a time as a key prefix, which is the exclusive upper bound for the keys of all earlier times."""
    return min(max(time_ms, 0), _MAX_TIMESTAMP_MS).to_bytes(TIMESTAMP_BYTES, "big")


def key_timestamp_ms(key: bytes) -> int:
    """Return the Unix time in milliseconds with which a key begins."""
    return int.from_bytes(key[:TIMESTAMP_BYTES], "big")


def request_fingerprint(target: ObjectName, call: Call) -> int:
    """Return a checksum of a request's content, which distinguishes a retry from another request with the same id."""
    return crc32(call.arguments, crc32(f"{target.type_name}/{target.key}/{call.method}".encode()))


class CachedResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The replicated result of a request to the objects service, which is returned again if the client retries."""

    value: bytes = b""
    problem: Problem | None = None
    fingerprint: int = 0
    """The `request_fingerprint` of the request."""
    nonce: int = 0
    """A random number that distinguishes the executions of a transaction, which may run several times."""


def commit_id(result_key: bytes, encoded_result: bytes) -> bytes:
    """Return the id of the commit that contains this `CachedResult`. Each execution of a request has a different id."""
    return result_key + crc32(encoded_result).to_bytes(CHECKSUM_BYTES, "big")


class Task(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The objects store's record of a scheduled method call, transaction or HTTP request, with its attempt count."""

    spec: TaskSpec
    origin: bytes = b""
    """The row key of the object that scheduled the task, or empty if a transaction function did."""
    attempts: int = 0
    """The number of failed attempts so far."""


class Commit(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """An objects store command that atomically applies the effects of method calls or of a transaction.

    The store rejects the whole commit if an object in `reads` has changed, if a request in `results` already has a
    result or is too old, or if a task in `completed_tasks` is no longer pending.
    """

    reads: tuple[tuple[bytes, int | bytes], ...]
    """Pairs of object key and expected version. The version is a revision (0 for a missing object), or the `commit_id`
    of the commit that wrote the object.
    """
    writes: tuple[tuple[bytes, bytes | None], ...] = ()
    """Pairs of object key and new state. A state of None deletes the object."""
    results: tuple[tuple[bytes, bytes], ...] = ()
    """Pairs of result key and encoded `CachedResult`."""
    tasks: tuple[Task, ...] = ()
    completed_tasks: tuple[str, ...] = ()
    """The ids of the tasks that this commit completes."""
    deleted: tuple[bytes, ...] = ()
    """Keys of the objects whose tasks are cancelled, before `tasks` are added.

    This is not derived from `writes`, because an object may be deleted and created again in one commit.
    """


class Postpone(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """An objects store command that reschedules a task after a failed attempt."""

    task_id: str
    due_ms: int


class Sweep(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """An objects store command that deletes a bounded amount of obsolete data, and may correct the store's time.

    It does not increment the revision.
    """

    expire_before_ms: int
    """Results with opaque ids that were stored before this Unix time are deleted."""
    time_ms: int | None = None
    """Replaces the store's time, which an earlier leader with a fast clock has advanced."""


class EnableOutbound(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Lets a restored cluster send outbound HTTP requests again. It does not increment the revision."""


Command: TypeAlias = Commit | Postpone | Sweep | EnableOutbound
