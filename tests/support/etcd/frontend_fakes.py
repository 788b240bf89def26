"""A fake group and fake calls for unit tests of the etcd frontend's components."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from quorate.common.runtime.memory import RESPONSES, MemoryBudget
from quorate.common.runtime.random_source import RandomSource
from quorate.common.runtime.scheduler import Scheduler
from quorate.common.runtime.steps import Steps
from quorate.common.security.principal import ANONYMOUS, AuthMethod, Principal
from quorate.consensus.api.replica import Leadership, Role
from quorate.net.grpc.api import Call
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.status import Code
from quorate.net.wire.admin import GroupStatus
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.api import RejectReason
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.mvcc.response_parts import ResponseParts
from quorate.services.etcd.pipeline.proposer import Proposal
from quorate.services.etcd.pipeline.read_queue import ReadQueue
from quorate.services.etcd.pipeline.write_queue import WriteQueue
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.pinned_read import PinnedRead
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.store_helpers import make_authenticator
from tests.support.fake_groups import FakeGroupBase
from tests.support.node.status_documents import group_status

TIMEOUT_MS = 5_000


class FakeUnaryCall:
    """A fake unary call that records the responses sent to its client."""

    path = "/test"
    metadata: Mapping[str, str] = {}
    deadline_s: float | None = None
    principal = ANONYMOUS

    def __init__(self) -> None:
        self.responses: list[str] = []
        self.peer = f"client {id(self)}"
        self.principal = ANONYMOUS
        self.is_done = False
        self.is_reading = True
        """Set it to false to simulate a client with a large backlog of unread responses."""
        self.resume: Callable[[Call], None] | None = None

    def reply(self, message: bytes) -> None:
        if not self.is_done:
            self.responses.append(f"revision {pb.PutResponse.FromString(message).header.revision}")
            self.is_done = True

    def reply_chunked(self, message: ChunkedMessage) -> None:
        self.reply(message.read_all())

    def fail(self, code: Code, message: str) -> None:
        if not self.is_done:
            self.responses.append(message)
            self.is_done = True

    def send(self, message: bytes) -> None:
        raise AssertionError("a unary call does not support streaming")

    def send_chunked(self, message: ChunkedMessage) -> None:
        raise AssertionError("a unary call does not support streaming")

    def finish(self) -> None:
        raise AssertionError("a unary call does not support streaming")

    def unsent_bytes(self) -> int:
        return 0

    def defer_if_backlogged(self, resume: Callable[[Call], None]) -> bool:
        if self.is_reading:
            return False
        self.resume = resume
        return True


class FakeProposal(Proposal):
    """An internal proposal without a client call, such as a lease expiry, that records its outcomes."""

    def __init__(self) -> None:
        self.outcomes: list[Result | EtcdError] = []

    def on_applied(self, result: Result) -> None:
        self.outcomes.append(result)

    def on_failed(self, error: EtcdError) -> None:
        self.outcomes.append(error)


class PipelineHarness(FakeGroupBase):
    """A fake group and event loop that drive a `ReadQueue` and a `WriteQueue`."""

    node_id = 0

    def __init__(self, max_command_bytes: int = 100, quota_bytes: int = 2 << 30) -> None:
        self.random: RandomSource = random.Random(1)
        self.leadership = Leadership(Role.LEADER, 0, 1, True)
        self.time_ms = 1_000
        self.submitted: list[tuple[Sequence[bytes], Sequence[Any]]] = []
        self.read_index_callbacks: list[Callable[[bool], None]] = []
        self.scheduled_flushes = 0
        header, store = HeaderWriter(1, 2), EtcdStore()
        self.quota = quota = StorageQuota(quota_bytes)
        quota.measure = lambda: store.size_bytes
        self.store = store
        self.auth_store = store.auth_store
        callers = make_authenticator(store)
        self._callbacks: list[Callable[[], None]] = []
        self.memory = MemoryBudget()
        scheduler = Scheduler(lambda: 0.0, self._call_soon)
        self.reads = ReadQueue(store, self, header, callers, TIMEOUT_MS, self._schedule, scheduler, self.memory, quota)
        self.writes = WriteQueue(
            self,
            header,
            callers,
            quota,
            store.is_cleanup,
            max_command_bytes,
            TIMEOUT_MS,
            self._schedule,
            self._complete,
        )

    def _call_soon(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)
        self._schedule()

    def _schedule(self) -> None:
        self.scheduled_flushes += 1

    def _complete(self, call: Call, result: Result) -> None:
        raise AssertionError("these tests produce no result with a deferred read")

    def run_iteration(self) -> None:
        """Simulate one event loop iteration: flush the queues and run the scheduler, if either is scheduled."""
        scheduled_flushes, self.scheduled_flushes = self.scheduled_flushes, 0
        if scheduled_flushes:
            self.writes.flush()
            self.reads.flush()
            for _ in range(len(self._callbacks)):
                self._callbacks.pop(0)()
        self.admission.flush()

    def tick(self, after_ms: int) -> None:
        self.time_ms += after_ms
        self.writes.tick(self.time_ms)
        self.reads.tick(self.time_ms)
        self.admission.drop_withdrawn()

    def propose(self, command: bytes = b"p") -> FakeUnaryCall:
        client = FakeUnaryCall()
        self.writes.propose(command, client)
        return client

    def read_short(self, size_bytes: int = 1, response_bytes: int = 0) -> FakeUnaryCall:
        client = FakeUnaryCall()
        body = _padding(response_bytes) if response_bytes else b""
        self.reads.add_linearizable(client, b"key", lambda _: Result(7, body), size_bytes)
        return client

    def read_long(
        self,
        cost: int,
        serializable: bool = False,
        buffered_bytes: int = 0,
        size_bytes: int = 1,
        principal_name: str = "",
    ) -> FakeUnaryCall:
        """Start an incremental read that costs `cost` and buffers `buffered_bytes` from its first step on."""
        client = FakeUnaryCall()
        client.principal = Principal(principal_name, AuthMethod.CERTIFICATE)

        def steps(parts: ResponseParts) -> Steps[Result]:
            for _ in range(cost // 100):
                if buffered_bytes and not parts:
                    parts.append(_padding(buffered_bytes))
                yield 100
            return Result(7, b"")

        add = self.reads.add_serializable if serializable else self.reads.add_linearizable
        add(client, b"key", lambda _: PinnedRead(steps), size_bytes)
        return client

    def buffered_bytes(self) -> int:
        """Return the number of bytes buffered by partially built responses."""
        return self.memory.for_use(RESPONSES).used_bytes

    def read_range(self, keys: int) -> FakeUnaryCall:
        """Start a linearizable read of a range that has `keys` keys."""
        store = EtcdStore()
        store.apply(
            [commands.PUT + pb.PutRequest(key=b"k%d" % number).SerializeToString() for number in range(keys)], 1
        )
        client, request = FakeUnaryCall(), pb.RangeRequest(key=b"k", range_end=b"l")
        self.reads.add_linearizable(client, request, store.read, 1)
        return client

    def apply(self, *submissions: int, revision: int = 9) -> None:
        """Apply the submissions with the given indexes as one batch."""
        waiters = [waiter for index in submissions for waiter in self.submitted[index][1]]
        self.release(waiters)
        self.writes.on_applied([Result(revision, b"")] * len(waiters), waiters)

    # --- services.api.Group -------------

    def append(self, commands: Sequence[bytes], waiters: Sequence[Any], term: int | None) -> None:
        self.submitted.append((list(commands), list(waiters)))

    def read_index(self, callback: Callable[[bool], None]) -> None:
        self.read_index_callbacks.append(callback)

    def on_not_admitted(self, waiters: Sequence[Any], reason: RejectReason) -> None:
        self.writes.on_rejected(waiters, reason)

    def send_message(self, node: int, message: bytes) -> None:
        raise AssertionError("the components under test must not send messages")

    def quorum_contact_ms(self) -> int | None:
        return None

    def now_ms(self) -> int:
        return self.time_ms

    def wall_ms(self) -> int:
        return self.time_ms

    def describe(self) -> GroupStatus:
        return group_status()


def _padding(size_bytes: int) -> bytes:
    """Return `size_bytes` of padding, encoded as field 15, which no message defines."""
    return b"\x7a" + _varint(size_bytes) + bytes(size_bytes)


def _varint(number: int) -> bytes:
    encoded = b""
    while number > 0x7F:
        encoded += bytes([number & 0x7F | 0x80])
        number >>= 7
    return encoded + bytes([number])
