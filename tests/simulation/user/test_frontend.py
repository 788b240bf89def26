"""Tests for the frontend, client and store that wrap a user's state machine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, cast

import pytest
from examples.simulate_counter import Counter

from quorate.common.runtime.framing import FrameDecoder
from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import Leadership, Role
from quorate.errors import OutcomeUnknown, Refused
from quorate.net.wire.admin import GroupStatus
from quorate.services.api import FrontendConfig, RejectReason
from quorate.services.settings import ClientLimits
from quorate.simulation.harness.framed_wire import (
    REPLY_HEADER,
    REQUEST_HEADER,
    ReplyStatus,
    describe,
    encode_reply,
    encode_request,
)
from quorate.simulation.harness.state_machine_client import StateMachineClient
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.user.frontend import StateMachineFrontend
from quorate.simulation.user.statemachine import ReplicaComparator, StateMachineStore
from tests.support.fake_groups import FakeGroupBase

HOST, PORT = "10.0.0.1", 2181
DEFAULT_CONFIG = FrontendConfig(HOST, PORT)


class FakeGroup(FakeGroupBase):
    """A group that records submitted commands, so that the test can supply their outcomes."""

    node_id = 0
    random: RandomSource = cast(RandomSource, Random(1))

    def __init__(self) -> None:
        self.leadership = Leadership(Role.LEADER, 0, 1)
        self.commands: list[bytes] = []
        self.waiters: list[Any] = []
        self.overloaded = False
        self.resume: Callable[[], None] = lambda: None

    def append(self, commands: Sequence[bytes], waiters: Sequence[Any], term: int | None) -> None:
        self.commands += commands
        self.waiters += waiters

    def defer_if_backlogged(self, flow: object, resume: Callable[[], None]) -> bool:
        self.resume = resume
        return self.overloaded

    def read_index(self, callback: Callable[[bool], None]) -> None:
        raise AssertionError

    def send_message(self, node: int, message: bytes) -> None:
        raise AssertionError

    def quorum_contact_ms(self) -> int | None:
        raise AssertionError

    def wall_ms(self) -> int:
        raise AssertionError

    def describe(self) -> GroupStatus:
        raise AssertionError


class FrontendHarness:
    """A frontend on one simulated machine, and a second machine for its clients."""

    def __init__(self, config: FrontendConfig = DEFAULT_CONFIG) -> None:
        self.simulation = Simulation(seed=1)
        self.server = self.simulation.boot(HOST)
        self.client = self.simulation.boot("10.0.1.1")
        self.group = FakeGroup()
        self.frontend = StateMachineFrontend(self.group, config)
        self.simulation.run(self.server, self.frontend.start())
        self.simulation.run(self.server, self.frontend.open())

    def connect(self) -> RawConnection:
        return self.simulation.run(self.client, RawConnection.open())

    def settle(self) -> None:
        self.simulation.run_until(self.simulation.now_s + 0.1)

    def on_server(self, call: Callable[..., None], *args: object) -> None:
        async def act() -> None:
            call(*args)

        self.simulation.run(self.server, act())
        self.settle()


class RawConnection:
    """A connection that writes raw bytes and collects the decoded replies."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        self.replies: list[tuple[int, ReplyStatus, bytes]] = []
        self.closed = False
        self._task = asyncio.get_running_loop().create_task(self._read(reader))

    @classmethod
    async def open(cls) -> RawConnection:
        return cls(*await asyncio.open_connection(HOST, PORT))

    async def _read(self, reader: asyncio.StreamReader) -> None:
        frames = FrameDecoder()
        try:
            while data := await reader.read(1 << 16):
                for body in frames.feed(data):
                    request_id, status = REPLY_HEADER.unpack_from(body)
                    self.replies.append((request_id, ReplyStatus(status), body[REPLY_HEADER.size :]))
        except ConnectionError:
            pass
        self.closed = True


def test_each_outcome_has_its_status() -> None:
    harness = FrontendHarness()
    raw = harness.connect()
    raw.writer.write(b"".join(encode_request(number, b"command %d" % number) for number in range(3)))
    harness.settle()
    assert harness.group.commands == [b"command 0", b"command 1", b"command 2"]
    first, second, third = harness.group.waiters
    harness.on_server(harness.frontend.on_applied, [b"result"], [second])
    harness.on_server(harness.frontend.on_rejected, [first], RejectReason.NO_LEADER)
    harness.on_server(harness.frontend.on_outcome_unknown, [third])
    harness.on_server(harness.frontend.on_applied, [b"of another door"], None)
    assert raw.replies == [
        (1, ReplyStatus.DONE, b"result"),
        (0, ReplyStatus.REFUSED, b"no leader is known"),
        (2, ReplyStatus.UNKNOWN, b""),
    ]
    assert harness.frontend.stats() == {"connections": 1, "requests": 3, "in_flight": 0}


@pytest.mark.parametrize("frame", [encode_request(1, bytes(993)), b"\0\0\0\7", b"GET / HTTP/1.1\r\n\r\n"])
def test_malformed_or_oversized_frame_closes_connection(frame: bytes) -> None:
    harness = FrontendHarness(FrontendConfig(HOST, PORT, limits=ClientLimits(max_request_bytes=1000)))
    raw, other = harness.connect(), harness.connect()
    raw.writer.write(encode_request(0, bytes(992)) + frame)
    harness.settle()
    assert raw.closed and not other.closed
    assert len(harness.group.commands) == 1, "the preceding frame of maximum size must be accepted"


def test_connection_over_limit_is_closed() -> None:
    harness = FrontendHarness(FrontendConfig(HOST, PORT, limits=ClientLimits(max_connections=2)))
    connections = [harness.connect() for _ in range(3)]
    harness.settle()
    assert [raw.closed for raw in connections] == [False, False, True]


def test_requests_in_flight_are_bounded() -> None:
    harness = FrontendHarness(FrontendConfig(HOST, PORT, limits=ClientLimits(max_requests_in_flight=2)))
    raw = harness.connect()
    raw.writer.write(b"".join(encode_request(number, b"%d" % number) for number in range(5)))
    harness.settle()
    assert harness.group.commands == [b"0", b"1"]
    harness.on_server(harness.frontend.on_applied, [b""], harness.group.waiters[:1])
    assert harness.group.commands == [b"0", b"1", b"2"]


def test_overloaded_group_pauses_submission_until_drained() -> None:
    harness = FrontendHarness()
    raw, other = harness.connect(), harness.connect()
    harness.group.overloaded = True
    raw.writer.write(encode_request(1, b"first"))
    harness.settle()
    other.writer.write(encode_request(1, b"second"))
    harness.settle()
    assert harness.group.commands == [b"first"]
    harness.group.overloaded = False
    harness.on_server(harness.group.resume)
    assert harness.group.commands == [b"first", b"second"]


def test_output_limit_closes_stalled_client_but_allows_large_reply() -> None:
    harness = FrontendHarness(FrontendConfig(HOST, PORT, limits=ClientLimits(max_output_buffer_bytes=1 << 20)))
    reading = harness.connect()
    reading.writer.write(encode_request(1, b"much"))
    harness.settle()
    harness.on_server(harness.frontend.on_applied, [bytes(3 << 20)], harness.group.waiters)
    harness.settle()
    assert [len(result) for _, _, result in reading.replies] == [3 << 20]

    stalled = harness.connect()
    stalled.writer.write(b"".join(encode_request(number, b"much") for number in range(5)))
    harness.settle()
    stalled.writer.transport.pause_reading()  # type: ignore[attr-defined]
    harness.on_server(harness.frontend.on_applied, [bytes(1 << 20)] * 2, harness.group.waiters[1:3])
    assert harness.frontend.stats()["connections"] == 2
    harness.on_server(harness.frontend.on_applied, [bytes(1 << 20)] * 2, harness.group.waiters[3:5])
    harness.on_server(harness.frontend.on_applied, [b""], harness.group.waiters[5:])
    assert harness.frontend.stats()["connections"] == 1


def test_stop_flushes_replies_and_closes_connections() -> None:
    harness = FrontendHarness()
    raw = harness.connect()
    raw.writer.write(encode_request(7, b"command"))
    harness.settle()

    async def shut_down() -> None:
        harness.frontend.on_outcome_unknown(harness.group.waiters)
        await harness.frontend.stop()

    harness.simulation.run(harness.server, shut_down())
    harness.settle()
    assert raw.replies == [(7, ReplyStatus.UNKNOWN, b"")]
    assert raw.closed
    with pytest.raises(ConnectionError):
        harness.connect()


# --- the client --------------------------------------------------------------------------------


def _call(harness: FrontendHarness, client: StateMachineClient, command: bytes) -> asyncio.Task[bytes]:
    task = harness.simulation.start(harness.client, client.call(command))
    harness.settle()
    return task


def _client(harness: FrontendHarness, *servers: str) -> StateMachineClient:
    async def make() -> StateMachineClient:
        return StateMachineClient(servers or [f"{HOST}:{PORT}"], Random(1), timeout_s=0.5)

    return harness.simulation.run(harness.client, make())


def test_client_reports_each_outcome() -> None:
    harness = FrontendHarness()
    client = _client(harness)
    done, refused, lost = (_call(harness, client, command) for command in (b"a", b"b", b"c"))
    assert harness.frontend.stats() == {"connections": 1, "requests": 3, "in_flight": 3}
    harness.on_server(harness.frontend.on_applied, [b"result"], harness.group.waiters[:1])
    harness.on_server(harness.frontend.on_rejected, harness.group.waiters[1:2], RejectReason.DISK_FULL)
    harness.on_server(harness.frontend.on_outcome_unknown, harness.group.waiters[2:])
    assert done.result() == b"result"
    assert isinstance(refused.exception(), Refused) and str(refused.exception()) == RejectReason.DISK_FULL.value
    assert isinstance(lost.exception(), OutcomeUnknown)


def test_client_fails_over_to_next_server() -> None:
    harness = FrontendHarness()
    client = _client(harness, f"10.0.0.9:{PORT}", f"{HOST}:{PORT}")
    timed_out = _call(harness, client, b"a")
    harness.simulation.run_until(harness.simulation.now_s + 1)
    assert harness.group.commands == [b"a"], "the client must skip the unreachable first server"
    harness.simulation.run_until(harness.simulation.now_s + 1)
    assert isinstance(timed_out.exception(), OutcomeUnknown) and "0.5 s" in str(timed_out.exception())
    harness.settle()
    assert harness.frontend.stats()["connections"] == 0, "the client must close a connection that timed out"
    retried = _call(harness, client, b"b")
    harness.simulation.run_until(harness.simulation.now_s + 1)
    harness.on_server(harness.frontend.on_applied, [b"result"], harness.group.waiters[1:])
    assert retried.result() == b"result"


def test_lost_connection_is_outcome_unknown_and_failed_connect_is_refused() -> None:
    harness = FrontendHarness()
    client = _client(harness)
    lost = _call(harness, client, b"a")
    harness.simulation.kill(HOST)
    harness.settle()
    assert isinstance(lost.exception(), OutcomeUnknown)
    harness.simulation.boot(HOST)
    refused = _call(harness, client, b"b")
    assert isinstance(refused.exception(), Refused)


# --- the store and trace labels --------------------------------------------------------------------------


def _store(violations: list[Violation], node: int = 0) -> StateMachineStore:
    return StateMachineStore(Counter, node, ReplicaComparator(StateHashChecker(violations.append)))


def test_snapshot_is_point_in_time_and_rejected_if_truncated() -> None:
    violations: list[Violation] = []
    store, other = _store(violations), _store(violations)
    store.apply([b"increment"] * 3, 0)
    chunks = store.snapshot()
    store.apply([b"increment"], 0)
    loader = other.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    assert other.applied_count == 3 and other.apply([b"read"], 0) == [b"3"]
    for data in (b"", b"\0" * 15, b"".join(chunks)[:-1]):
        loader = other.restore()
        loader.feed(data)
        with pytest.raises(ValueError, match="expected"):
            loader.finish()
    assert not violations


def test_large_snapshot_is_split_into_chunks() -> None:
    class LargeSnapshotCounter(Counter):
        """A counter whose snapshot spans several chunks."""

        def snapshot(self) -> bytes:
            return bytes(200_000)

        def restore(self, data: bytes) -> None:
            assert data == bytes(200_000)

    store = StateMachineStore(LargeSnapshotCounter, 0, ReplicaComparator(StateHashChecker(lambda _: None)))
    chunks = list(store.snapshot())
    assert len(chunks) == 4 and max(map(len, chunks)) == 1 << 16
    loader = store.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()


def test_frames_are_described_for_traces() -> None:
    assert describe(encode_request(3, b"x") + encode_request(4, b""), True) == "call #3 b'x', call #4 b''"
    assert describe(encode_reply(3, ReplyStatus.REFUSED, b"why"), False) == "refused #3 b'why'"
    assert describe(b"\0\0\0\1", True) == "4 bytes"
    assert REQUEST_HEADER.size == 8
