"""What is proposed to the store, as MessagePack, and by which keys its rows are known."""

from __future__ import annotations

from typing import Final, TypeAlias
from zlib import crc32

import msgspec

from quorate.objects.protocol.messages import Call, Later, ObjectName, Problem
from quorate.objects.protocol.request_id import born_ms

CHECKSUM_BYTES: Final = 4
BORN_BYTES: Final = 6
_LAST_MS: Final = (1 << 8 * BORN_BYTES) - 1
OPAQUE: Final = b"\xff" * BORN_BYTES
"""Prefix of the result keys of opaque request ids. They sort after all timestamped ones."""
SWEEP_FORMAT: Final = 4
"""The format that adds `Sweep`, `EnableOutbound`, `Commit.deleted`, `Later.is_timer` and opaque request ids.

Before it, the store treats them exactly as a release that does not know them.
"""


def object_key(target: ObjectName) -> bytes:
    """Objects of one class are neighbours, in the order of their keys."""
    return f"{target.kind}\0{target.key}".encode()


def object_of(key: bytes) -> ObjectName:
    kind, _, name = key.decode().partition("\0")
    return ObjectName(kind, name)


def answer_key(request: str) -> bytes:
    """Of the answer to a request: the oldest come first.  Raises ValueError for what is no request's id."""
    time_ms = born_ms(request)
    return OPAQUE + request.encode() if time_ms is None else key_of_born(time_ms, request)


def key_of_born(born_ms: int, request: str) -> bytes:
    """`answer_key`, where it is known when the request was born."""
    return born_ms.to_bytes(BORN_BYTES, "big") + request.encode()


def born_before(time_ms: int) -> bytes:
    """No answer to a request that was born before this time has a key that is not less."""
    return min(max(time_ms, 0), _LAST_MS).to_bytes(BORN_BYTES, "big")


def time_of_key(key: bytes) -> int:
    """Return the Unix time in milliseconds with which a key begins."""
    return int.from_bytes(key[:BORN_BYTES], "big")


def request_of(key: bytes) -> str:
    return key[BORN_BYTES:].decode()


def gist(target: ObjectName, call: Call) -> int:
    """Of what is asked for: whoever repeats a request repeats this."""
    return crc32(call.arguments, crc32(f"{target.kind}/{target.key}/{call.method}".encode()))


class Told(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a caller was told, and is told again."""

    answer: bytes = b""
    problem: Problem | None = None
    gist: int = 0
    """Of the request."""
    run: int = 0
    """A request may run several times.  Of a transaction, this tells one run from the others."""


def commit_id(answer_key: bytes, told: bytes) -> bytes:
    """Of the commit that holds this answer (`Told`).  Another run of the same request has another one."""
    return answer_key + crc32(told).to_bytes(CHECKSUM_BYTES, "big")


class Task(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What an object asked for at a time to come."""

    later: Later
    origin: bytes = b""
    """The object's key; empty: a transaction asked for it."""
    attempts: int = 0
    """That failed."""


class Commit(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """All of it, or nothing: where an object that was read has changed, an answer is known, or a task is gone."""

    reads: tuple[tuple[bytes, int | bytes], ...]
    """(object's key, its revision; 0: it was not there).  Or the `commit_id` of the commit that wrote it."""
    writes: tuple[tuple[bytes, bytes | None], ...] = ()
    """(object's key, new state; None: it is deleted)"""
    answers: tuple[tuple[bytes, bytes], ...] = ()
    """(`answer_key`, `Told`)"""
    tasks: tuple[Task, ...] = ()
    done: tuple[str, ...] = ()
    """Tasks that this carries out."""
    deleted: tuple[bytes, ...] = ()
    """Keys of the objects whose tasks are cancelled, before `tasks` are added.

    This is not derived from `writes`, because an object may be deleted and created again in one commit.
    """


class Postpone(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """A task could not be carried out: it is tried again."""

    task: str
    at_ms: int


class Sweep(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """Does a bounded amount of maintenance. It takes no revision."""

    expired_ms: int
    """Results with opaque ids that were stored before this Unix time are deleted."""
    time_ms: int | None = None
    """Replaces the store's time, which an earlier leader with a fast clock has advanced."""


class EnableOutbound(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """An operator lets a restored cluster send outbound HTTP requests. It takes no revision."""


Command: TypeAlias = Commit | Postpone | Sweep | EnableOutbound
