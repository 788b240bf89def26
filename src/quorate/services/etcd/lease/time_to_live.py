"""LeaseTimeToLive: how long a lease has still to live is known by the leader's clock alone.

So the leader's door is asked first, by a note that is repeated until there is an answer, then this node's store, behind
a barrier: whether the lease is there, and its keys.  A lease that the leader did not know and that is there then was
granted in between, so its time has just begun.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from quorate.consensus.api.replica import NodeId
from quorate.net.grpc.api import Call
from quorate.net.grpc.chunked_message import CHUNK_BYTES, DeferredPart
from quorate.runtime.steps import Steps, batches
from quorate.services.api import Group
from quorate.services.etcd.auth.authenticator import Callers
from quorate.services.etcd.lease.ttl_messages import UNKNOWN, Told, encode_asked
from quorate.services.etcd.mvcc.costs import PIECE
from quorate.services.etcd.mvcc.response_parts import Parts
from quorate.services.etcd.pipeline.read_queue import Reads
from quorate.services.etcd.store.permissions import Rights
from quorate.services.etcd.store.pinned_read import Reading
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.fast_encode import bytes_field, integer_field, varint_size

ASK_AGAIN_MS: Final = 200
MAX_QUESTIONS: Final = 10_000


class Question(NamedTuple):
    """A call that waits for the leader's answer."""

    call: Call
    request: pb.LeaseTimeToLiveRequest
    deadline_ms: int


class RemainingTimes:
    """Answers these calls.  `local` is this node's own clock: what remains of a lease, None where it cannot say."""

    def __init__(
        self,
        store: Store,
        group: Group,
        reads: Reads,
        callers: Callers,
        timeout_ms: int,
        local: Callable[[int], int | None],
    ) -> None:
        self._store = store
        self._group = group
        self._reads = reads
        self._callers = callers
        self._timeout_ms = timeout_ms
        self._local = local
        self._questions: dict[int, Question] = {}
        self._last_number = 0
        self._ask_again_at_ms = 0

    def answer(self, call: Call, request: pb.LeaseTimeToLiveRequest) -> None:
        question = Question(call, request, self._group.now_ms() + self._timeout_ms)
        remaining_ms = self._local(request.ID)
        if remaining_ms is not None:
            self._read(question, remaining_ms)
            return
        if len(self._questions) >= MAX_QUESTIONS:
            call.fail(*EtcdError.TOO_MANY_REQUESTS.value)
            return
        self._last_number += 1
        self._questions[self._last_number] = question
        self._ask(self._last_number, question)

    def _ask(self, number: int, question: Question) -> None:
        leader: NodeId | None = self._group.leadership.leader
        if leader is not None and leader != self._group.node_id:
            self._group.tell(leader, encode_asked(number, question.request.ID))

    def told(self, told: Told) -> None:
        question = self._questions.pop(told.number, None)
        if question is not None:
            self._read(question, told.remaining_ms)

    def tick(self, now_ms: int) -> None:
        if not self._questions or now_ms < self._ask_again_at_ms:
            return
        self._ask_again_at_ms = now_ms + ASK_AGAIN_MS
        for number, question in list(self._questions.items()):
            remaining_ms = self._local(question.request.ID)
            if question.deadline_ms <= now_ms:
                del self._questions[number]
                without = self._group.leadership.leader is None
                question.call.fail(*(EtcdError.NO_LEADER if without else EtcdError.TIMEOUT).value)
            elif question.call.is_over:
                del self._questions[number]
            elif remaining_ms is not None:
                del self._questions[number]
                self._read(question, remaining_ms)
            else:
                self._ask(number, question)

    def _read(self, question: Question, remaining_ms: int) -> None:
        self._reads.add(question.call, (question, remaining_ms), self._result, question.request.ByteSize())

    def _result(self, asked: tuple[Question, int]) -> Reading:
        question, remaining_ms = asked
        limits = self._callers.limits(question.call)
        lease = self._store.leases.get(question.request.ID) if question.request.keys else None
        # Its keys are copied at the first step, so no more than a few of such answers may be under way.
        expected_cost = 0 if lease is None else len(lease.keys)
        return Reading(partial(self._write, question.request, remaining_ms, limits), expected_cost)

    def _write(
        self, request: pb.LeaseTimeToLiveRequest, remaining_ms: int, limits: Rights | None, parts: Parts
    ) -> Steps[Result]:
        revision = self._store.revision
        lease = self._store.leases.get(request.ID)
        parts.append(integer_field(2, request.ID))
        if lease is None:
            parts.append(integer_field(3, -1))
            return Result(revision, b"")
        # More than its TTL remains for what a new leader gives on top.
        remaining_s = lease.ttl_s if remaining_ms == UNKNOWN else min(remaining_ms // 1_000, lease.ttl_s)
        parts.append(integer_field(3, remaining_s) + integer_field(4, lease.ttl_s))
        if request.keys:
            keys = yield from self._store.keys_of(lease)
            for some in batches(keys, PIECE):
                if limits is not None and not all(map(limits.may_read, some)):
                    return Result(revision, b"", limits.key_error)
                _append_keys(some, parts)
                yield PIECE
        return Result(revision, b"")


def _append_keys(keys: list[bytes], parts: Parts) -> None:
    """Append the keys of a lease as parts that are encoded when the client reads them."""
    start = part_bytes = 0
    for end, key in enumerate(keys, 1):
        part_bytes += 1 + varint_size(len(key)) + len(key)
        if part_bytes >= CHUNK_BYTES or end == len(keys):
            parts.append(DeferredPart(partial(_encode_keys, tuple(keys[start:end])), part_bytes, end - start))
            start, part_bytes = end, 0


def _encode_keys(keys: tuple[bytes, ...]) -> bytes:
    return b"".join([bytes_field(5, key) for key in keys])
