"""What a command is answered with, where that is more than a number or two.

Every replica does what a command asks for; one of them answers the client.  So `Store.apply` says what is in the
answer and no more: versions, which never change, and ranges that are yet to be read, each with the moment that it is
of.  The node that answers reads and encodes all that, in pieces.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from quorate.runtime.steps import Steps, batches
from quorate.services.etcd.mvcc.costs import PIECE
from quorate.services.etcd.mvcc.key_value import Version
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.range import answer_key, encode, read_range
from quorate.services.etcd.mvcc.read_view import View
from quorate.services.etcd.mvcc.response_parts import Parts
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.fast_encode import bytes_field, bytes_head, integer_field

RESPONSE_COST: Final = 4
"""Writing the response to one operation takes as long as reading so many keys (`pieces`)."""


@dataclass(frozen=True, slots=True)
class Changed:
    """A put or a deletion was done."""

    number: int
    """Of its response's field in a ResponseOp, and as it happens of `previous` in that response."""
    revision: int
    """For the response's header, as it is in a transaction."""
    fields: bytes
    previous: Sequence[Version]
    """What was there before, where the client wants to know."""
    deleted: Sequence[bytes] = ()
    """Or keys: what these were before the command is yet to be looked up."""


@dataclass(frozen=True, slots=True)
class Puts:
    """So many puts were done, about which the client wants to know no more."""

    revision: int
    count: int


@dataclass(frozen=True, slots=True)
class Found:
    """A key was read."""

    revision: int
    request: pb.RangeRequest
    versions: list[Version]


@dataclass(frozen=True, slots=True)
class Unread:
    """A range is to be read, as it was after so many changes of its transaction."""

    revision: int
    request: pb.RangeRequest
    changes: int


@dataclass(frozen=True, slots=True)
class Branch:
    """What a transaction did."""

    succeeded: bool
    steps: list[Step]


Step: TypeAlias = Changed | Puts | Found | Unread | Branch


@dataclass(frozen=True, slots=True)
class Answer:
    """Of one command."""

    revision: int
    """Before the command."""
    changes: int
    """That it made, all in the next revision."""
    content: Changed | Branch
    oldest_revision: int | None
    """That the ranges in it are of; None where there are none."""


def write(keyspace: Keyspace, answer: Answer, parts: Parts) -> Steps[int]:
    """Append the response's fields but for its header; returns how many bytes they are."""
    content = answer.content
    if isinstance(content, Changed):
        return (yield from _write_changed(keyspace, answer, content, parts))
    return (yield from _Writer(keyspace, answer, parts).write(content))


def _write_changed(keyspace: Keyspace, answer: Answer, step: Changed, parts: Parts) -> Steps[int]:
    parts.append(step.fields)
    size_bytes = len(step.fields) + (yield from encode(step.number, step.previous, False, parts))
    for keys in batches(step.deleted, PIECE):
        size_bytes += yield from encode(step.number, keyspace.find(keys, answer.revision), False, parts)
        yield PIECE // 2
    return size_bytes


class _Writer:
    """Writes a transaction's response."""

    def __init__(self, keyspace: Keyspace, answer: Answer, parts: Parts) -> None:
        self._keyspace = keyspace
        self._answer = answer
        self._parts = parts
        """Joined once, at the end: else every level of nesting would copy those in it."""
        self._amid = View(keyspace, answer.revision)
        """Of the last range that was amid the transaction: the next one sees the same changes and more."""

    def write(self, branch: Branch) -> Steps[int]:
        answer, parts = self._answer, self._parts
        parts.append(integer_field(2, branch.succeeded))
        total_bytes = len(parts[-1])
        for step in branch.steps:
            if isinstance(step, Puts):
                put = bytes_field(2, bytes_field(1, integer_field(3, step.revision)))
                parts.append(bytes_field(3, put) * step.count)
                total_bytes += len(parts[-1])
                yield 1
                continue
            place = len(parts)
            parts.append(b"")  # what comes before the body, whose length must be known
            if isinstance(step, Branch):
                body_bytes = yield from self.write(step)
                # The response in a ResponseOp is numbered as the request in a RequestOp.
                number, header = 4, bytes_field(1, b"")  # etcd leaves the header of a nested transaction empty
            else:
                header = bytes_field(1, integer_field(3, step.revision))
                if isinstance(step, Changed):
                    number, body_bytes = step.number, (yield from _write_changed(self._keyspace, answer, step, parts))
                elif isinstance(step, Found):
                    number, body_bytes = 1, (yield from answer_key(step.request, step.versions, parts))
                else:
                    number, body_bytes = 1, (yield from self._read(step))
            response = bytes_head(number, len(header) + body_bytes) + header
            parts[place] = bytes_head(3, len(response) + body_bytes) + response
            total_bytes += len(parts[place]) + body_bytes
            yield RESPONSE_COST
        return total_bytes

    def _read(self, step: Unread) -> Steps[int]:
        answer, revision = self._answer, step.request.revision
        if revision > 0:
            view = View(self._keyspace, revision)
        elif step.changes == answer.changes:
            view = View(self._keyspace, answer.revision + bool(answer.changes))
        else:
            view = self._amid
            yield from view.advance(step.changes)
        return (yield from read_range(view, step.request, self._parts))
