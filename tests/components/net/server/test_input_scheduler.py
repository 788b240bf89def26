"""Tests for the order in which `InputScheduler` processes input, using a fake clock."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import INLINE_SHARE_S, SHARES_S, WORK_UNIT_S, Priority, Scheduler
from quorate.net.server import input_scheduler
from quorate.net.server.input_scheduler import (
    CLOSE_WORK,
    INITIAL_QUANTUM_BYTES,
    SMALL_INPUT_BYTES,
    InputScheduler,
    Stage,
)

WORK_S = INLINE_SHARE_S / 4
"""Default simulated time that processing one input takes."""


class FakeLoop:
    """A fake event loop and clock that the test advances one iteration at a time."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.ready: list[Callable[[], None]] = []
        self.scheduler = InputScheduler(Scheduler(lambda: self.now_s, self.ready.append), MemoryBudget())
        self.served: list[tuple[str, int]] = []
        """The connection name and byte count of each input processed in this iteration. A count of -1 marks an
        abort.
        """
        self.all_served: list[tuple[str, int]] = []

    def run_once(self) -> list[tuple[str, int]]:
        """Run one iteration and return the inputs that it processed."""
        ready, self.ready[:] = self.ready[:], []
        self.served = []
        for callback in ready:
            callback()
        return self.served


class FakeConnection:
    """A connection that records its processed input and advances the clock by `work_s` each time."""

    def __init__(self, loop: FakeLoop, name: str) -> None:
        self.loop = loop
        self.name = name
        self.has_queued_input = False
        self.is_reading = True
        self.stage = Stage.ESTABLISHED
        self.processed = b""
        self.work_s = WORK_S

    def receive(self, data: bytes) -> None:
        assert self.is_reading
        if self.loop.scheduler.admit(self, data, self.stage):
            self.process_input(data)

    def process_input(self, data: bytes) -> None:
        self.processed += data
        self.loop.served.append((self.name, len(data)))
        self.loop.all_served.append((self.name, len(data)))
        self.loop.now_s += self.work_s
        if data == b"fail":
            raise ValueError(data)

    def update_reading(self) -> None:
        self.is_reading = not self.has_queued_input

    def abort(self) -> None:
        self.loop.served.append((self.name, -1))
        self.loop.all_served.append((self.name, -1))


def test_small_input_is_processed_immediately() -> None:
    loop = FakeLoop()
    for name in "abcd":
        FakeConnection(loop, name).receive(b"x")
    assert loop.served == [("a", 1), ("b", 1), ("c", 1), ("d", 1)]
    assert loop.run_once() == [] and not loop.ready


def test_isolated_small_request_needs_no_extra_loop_iteration() -> None:
    loop = FakeLoop()
    client = FakeConnection(loop, "client")
    client.work_s = 0.0
    client.receive(b"x")
    loop.run_once()
    client.receive(b"x")
    assert not loop.ready
    client.receive(bytes(SMALL_INPUT_BYTES + 1))
    assert loop.run_once()[0] == ("client", INITIAL_QUANTUM_BYTES)


def test_large_input_is_processed_in_quanta_without_delaying_small_input() -> None:
    loop = FakeLoop()
    heavy, light, other = FakeConnection(loop, "heavy"), FakeConnection(loop, "light"), FakeConnection(loop, "other")
    data = b"".join(number.to_bytes(4, "big") for number in range(SMALL_INPUT_BYTES))
    heavy.receive(data)
    other.receive(bytes(SMALL_INPUT_BYTES + 1))
    light.receive(b"x")
    assert loop.served == [("light", 1)]
    assert not heavy.is_reading and light.is_reading
    quantum = INITIAL_QUANTUM_BYTES
    assert loop.run_once() == [("heavy", quantum), ("other", quantum)], "the share of bulk work is short"
    assert [name for name, _ in loop.run_once()] == ["heavy", "other"]
    assert not other.is_reading and not heavy.is_reading
    light.receive(b"x")
    assert loop.served[-1] == ("light", 1), "small input must not wait for queued large input"
    while loop.ready:
        loop.run_once()
    assert heavy.processed == data and heavy.is_reading


def test_input_is_deferred_when_time_budget_is_used_up() -> None:
    loop = FakeLoop()
    clients = [FakeConnection(loop, name) for name in "abcdefghijk"]
    for client in clients:
        client.receive(b"x")
    assert [name for name, _ in loop.served] == [*"abcd"]
    assert [name for name, _ in loop.run_once()] == [*"efgh"]
    assert [name for name, _ in loop.run_once()] == [*"ijk"]
    assert not any(client.has_queued_input for client in clients)


@pytest.mark.parametrize("stage", [Stage.FIRST_BYTES, Stage.FIRST_REQUEST])
def test_many_new_connections_do_not_delay_established_ones(stage: Stage) -> None:
    loop = FakeLoop()
    new_clients = [FakeConnection(loop, "new") for _ in range(20)]
    for client in new_clients:
        client.stage = stage
        client.receive(b"x")
    other = FakeConnection(loop, "other")
    other.receive(b"x")
    assert loop.served == [("new", 1)] * 4
    assert ("other", 1) in loop.run_once()[:2]
    while loop.ready:
        loop.run_once()
    assert loop.all_served.count(("new", 1)) == 20 and all(client.is_reading for client in new_clients)


def test_new_connections_are_not_starved_by_small_inputs() -> None:
    loop = FakeLoop()
    for _ in range(20):
        FakeConnection(loop, "connected").receive(b"x")
    for _ in range(20):
        client = FakeConnection(loop, "new")
        client.stage = Stage.FIRST_BYTES
        client.receive(b"x")
    assert loop.run_once().count(("new", 1)) >= 2


def test_new_connection_is_not_starved_by_large_inputs() -> None:
    loop = FakeLoop()
    for _ in range(20):
        FakeConnection(loop, "heavy").receive(bytes(10 * SMALL_INPUT_BYTES))
    for name in "abcd":
        FakeConnection(loop, name).receive(b"x")
    new = FakeConnection(loop, "new")
    new.stage = Stage.FIRST_BYTES
    new.receive(b"x")
    assert ("new", 1) in loop.run_once()


def test_new_input_is_appended_to_queued_input() -> None:
    loop = FakeLoop()
    client = FakeConnection(loop, "a")
    client.receive(bytes(SMALL_INPUT_BYTES) + b"1")
    client.is_reading = True  # An event loop may deliver more data before the pause takes effect.
    client.receive(b"2")
    while loop.ready:
        loop.run_once()
    assert client.processed == bytes(SMALL_INPUT_BYTES) + b"12"


def test_removed_or_failing_connection_does_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[Exception] = []
    monkeypatch.setattr(input_scheduler, "report_contained_error", errors.append)
    loop = FakeLoop()
    busy = [FakeConnection(loop, "busy") for _ in range(4)]
    for client in busy:
        client.receive(b"x")
    removed, failing, last = FakeConnection(loop, "gone"), FakeConnection(loop, "failing"), FakeConnection(loop, "last")
    removed.receive(b"x")
    failing.receive(b"fail")
    last.receive(b"x")
    loop.scheduler.remove(removed)
    assert loop.run_once() == [("failing", 4), ("failing", -1), ("last", 1)]
    assert [type(error) for error in errors] == [ValueError]


def test_quantum_adapts_to_processing_cost() -> None:
    loop = FakeLoop()
    quick, costly = FakeConnection(loop, "quick"), FakeConnection(loop, "costly")
    quick.work_s, costly.work_s = 0.0, INLINE_SHARE_S
    for client in (quick, costly):
        client.receive(bytes(20 * INITIAL_QUANTUM_BYTES))
    while loop.ready:
        loop.run_once()
    sizes = {client: [size for name, size in loop.all_served if name == client.name] for client in (quick, costly)}
    assert sizes[quick][:4] == [INITIAL_QUANTUM_BYTES << doublings for doublings in range(4)]
    assert sizes[costly][:4] == [INITIAL_QUANTUM_BYTES, INITIAL_QUANTUM_BYTES // 2, 512, 512]


class FakeTransport:
    """A transport that records whether it was closed."""

    is_closed = False

    def close(self) -> None:
        self.is_closed = True


def test_connections_are_closed_in_batches() -> None:
    loop = FakeLoop()
    transports = [FakeTransport() for _ in range(100)]
    for transport in transports:
        assert loop.scheduler.close_soon(transport)
    closed = []
    while loop.ready:
        loop.run_once()
        closed.append(sum(transport.is_closed for transport in transports))
    assert closed[0] == pytest.approx(SHARES_S[Priority.BULK] / WORK_UNIT_S / CLOSE_WORK, abs=1)
    assert closed[-1] == len(transports)


def test_closing_gets_its_part_of_the_time_beside_bulk_input() -> None:
    """Clients that have left count against `max_connections` until their connections are closed."""
    loop = FakeLoop()
    hog = FakeConnection(loop, "hog")
    hog.work_s = SHARES_S[Priority.BULK]
    hog.receive(bytes(1 << 20))
    transports = [FakeTransport() for _ in range(200)]
    for transport in transports:
        loop.scheduler.close_soon(transport)
    for _ in range(10):
        loop.run_once()
    assert sum(transport.is_closed for transport in transports) == len(transports)


def test_oldest_backlog_is_aborted_when_over_budget() -> None:
    loop = FakeLoop()
    loop.scheduler.backlog_budget.limit_bytes = 5 * SMALL_INPUT_BYTES
    for _ in range(3):
        served, removed = FakeConnection(loop, "served"), FakeConnection(loop, "gone")
        for client in (served, removed):
            client.receive(bytes(2 * SMALL_INPUT_BYTES))
        loop.scheduler.remove(removed)
        while loop.ready:
            loop.run_once()
    assert all(size > 0 for _, size in loop.all_served), "processed or removed input must not count toward the budget"
    loop.run_once()
    for name in "abc":
        FakeConnection(loop, name).receive(bytes(2 * SMALL_INPUT_BYTES))
    assert loop.served == [("a", -1)]
