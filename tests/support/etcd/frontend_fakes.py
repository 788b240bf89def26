"""The group and the clients around parts of the etcd door, for their tests."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from quorate.consensus.api.replica import Leadership, Role
from quorate.net.grpc.api import Call
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.status import Code
from quorate.runtime.random_source import RandomSource
from quorate.runtime.steps import Steps
from quorate.security.principal import ANYBODY, Principal, Proof
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.mvcc.response_parts import Parts
from quorate.services.etcd.pipeline.proposer import Proposal
from quorate.services.etcd.pipeline.read_queue import Reads
from quorate.services.etcd.pipeline.write_queue import Submissions
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.pinned_read import Reading
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.store_helpers import callers_of
from tests.support.fake_groups import NoFreshReads

TIMEOUT_MS = 5_000


class Client:
    """A unary call, and what its client was told."""

    path = "/test"
    metadata: Mapping[str, str] = {}
    deadline_s: float | None = None
    principal = ANYBODY

    def __init__(self) -> None:
        self.told: list[str] = []
        self.peer = f"client {id(self)}"
        self.principal = ANYBODY
        self.is_over = False
        self.reads = True
        """False: it has much to read before the next answer."""
        self.resume: Callable[[Call], None] | None = None

    def reply(self, message: bytes) -> None:
        if not self.is_over:
            self.told.append(f"revision {pb.PutResponse.FromString(message).header.revision}")
            self.is_over = True

    def reply_in_parts(self, message: ChunkedMessage) -> None:
        self.reply(message.read_all())

    def fail(self, code: Code, message: str) -> None:
        if not self.is_over:
            self.told.append(message)
            self.is_over = True

    def send(self, message: bytes) -> None:
        raise AssertionError("not of a unary call")

    def send_in_parts(self, message: ChunkedMessage) -> None:
        raise AssertionError("not of a unary call")

    def finish(self) -> None:
        raise AssertionError("not of a unary call")

    def unsent_bytes(self) -> int:
        return 0

    def must_wait(self, resume: Callable[[Call], None]) -> bool:
        if self.reads:
            return False
        self.resume = resume
        return True


class Expiry(Proposal):
    """A waiter that is no call."""

    def __init__(self) -> None:
        self.outcomes: list[Result | EtcdError] = []

    def applied(self, result: Result) -> None:
        self.outcomes.append(result)

    def failed(self, error: EtcdError) -> None:
        self.outcomes.append(error)


class Stage(NoFreshReads):
    """The group around the part under test, and its turns."""

    node_id = 0

    def __init__(self, max_command_bytes: int = 100, quota_bytes: int = 2 << 30) -> None:
        self.random: RandomSource = random.Random(1)
        self.leadership = Leadership(Role.LEADER, 0, 1, True)
        self.is_congested = False
        self.congested_above_bytes: int | None = None
        """Of what was submitted."""
        self.time_ms = 1_000
        self.submitted: list[tuple[Sequence[bytes], Sequence[Any]]] = []
        self.barriers: list[Callable[[bool], None]] = []
        self.turns = 0
        header, store = HeaderWriter(1, 2), Store(quota_bytes)
        self.store = store
        self.accounts = store.accounts
        callers = callers_of(store)
        self.reads = Reads(store, self, header, callers, TIMEOUT_MS, self._schedule)
        self.submissions = Submissions(
            self, header, callers, max_command_bytes, TIMEOUT_MS, self._schedule, self._complete
        )

    def _schedule(self) -> None:
        self.turns += 1

    def _complete(self, call: Call, result: Result) -> None:
        raise AssertionError("no result here has its answer still to be read")

    def turn(self) -> None:
        """The loop comes round, if somebody has asked for it."""
        turns, self.turns = self.turns, 0
        if turns:
            self.submissions.submit()
            self.reads.submit()

    def relieve(self) -> None:
        self.is_congested = False
        self.submissions.relieved()
        self.turn()

    def tick(self, after_ms: int) -> None:
        self.time_ms += after_ms
        self.submissions.tick(self.time_ms)
        self.reads.tick(self.time_ms)

    def propose(self, command: bytes = b"p") -> Client:
        client = Client()
        self.submissions.propose(command, client)
        return client

    def read_short(self, size_bytes: int = 1, answer_bytes: int = 0) -> Client:
        client = Client()
        body = _filling(answer_bytes) if answer_bytes else b""
        self.reads.add(client, b"key", lambda _: Result(7, body), size_bytes)
        return client

    def read_long(
        self, cost: int, serializable: bool = False, held_bytes: int = 0, size_bytes: int = 1, who: str = ""
    ) -> Client:
        """What costs so much, and holds so much from its first step on."""
        client = Client()
        client.principal = Principal(who, Proof.CERTIFICATE)

        def steps(held: Parts) -> Steps[Result]:
            for _ in range(cost // 100):
                if held_bytes and not held:
                    held.append(_filling(held_bytes))
                yield 100
            return Result(7, b"")

        add = self.reads.add_serializable if serializable else self.reads.add
        add(client, b"key", lambda _: Reading(steps), size_bytes)
        return client

    def held_bytes(self) -> int:
        """By answers that are half made."""
        return self.reads._long._held_bytes

    def read_range(self, keys: int) -> Client:
        """A range of so many keys."""
        store = Store()
        store.apply(
            [commands.PUT + pb.PutRequest(key=b"k%d" % number).SerializeToString() for number in range(keys)], 1
        )
        client, request = Client(), pb.RangeRequest(key=b"k", range_end=b"l")
        self.reads.add(client, request, store.read, 1)
        return client

    def apply(self, *submissions: int, revision: int = 9) -> None:
        """The group applies these submissions, as one batch."""
        waiters = [waiter for at in submissions for waiter in self.submitted[at][1]]
        self.submissions.applied([Result(revision, b"")] * len(waiters), waiters)

    # --- services.interface.Group ---

    def submit(self, commands: Sequence[bytes], waiters: Sequence[Any], generation: int | None = None) -> None:
        self.submitted.append((list(commands), list(waiters)))
        if self.congested_above_bytes is not None:
            submitted_bytes = sum(len(command) for batch, _ in self.submitted for command in batch)
            self.is_congested = submitted_bytes > self.congested_above_bytes

    def barrier(self, done: Callable[[bool], None]) -> None:
        self.barriers.append(done)

    def congested(self) -> bool:
        return self.is_congested

    def tell(self, node: int, note: bytes) -> None:
        raise AssertionError("no part under test here sends notes")

    def quorum_contact_ms(self) -> int | None:
        return None

    def now_ms(self) -> int:
        return self.time_ms

    def wall_ms(self) -> int:
        return self.time_ms

    def describe(self) -> dict[str, Any]:
        return {}


def _filling(size_bytes: int) -> bytes:
    """Field 15, which no message has."""
    return b"\x7a" + _varint(size_bytes) + bytes(size_bytes)


def _varint(number: int) -> bytes:
    encoded = b""
    while number > 0x7F:
        encoded += bytes([number & 0x7F | 0x80])
        number >>= 7
    return encoded + bytes([number])
