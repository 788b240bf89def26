"""Tests `AdmissionController` against a sequential model: one FIFO list of commands for each flow."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from quorate.common.runtime.memory import WRITES, MemoryBudget
from quorate.node.replication.admission import (
    BACKLOG_BYTES,
    LARGE_COMMAND_BYTES,
    OPERATION_COST,
    WINDOW,
    AdmissionController,
    Charge,
)
from quorate.services.api import Cost, Flows, RejectReason

pytestmark = pytest.mark.integration


COSTS = {100: Cost(3), 101: Cost(400), 102: Cost(250, 20_000), 40_001: Cost(5_000), 40_002: Cost(250, 200)}
"""The cost of a command, by its size."""
SIZES = [1, 30_000, 40_000, 1 << 20, 100 << 20, *COSTS]
command_of = cache(bytes)


@dataclass(eq=False)
class Write:
    flow: int
    size_bytes: int
    is_cancelled: bool = False


class Model:
    """Plays the frontend and the log, and checks each call that the controller makes."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.followers_lag = False
        self.controller = AdmissionController(
            self._admit,
            self._reject,
            lambda: not self.followers_lag,
            lambda: self.now_ms,
            MemoryBudget().for_use(WRITES),
        )
        self.waiting: defaultdict[int, list[Write]] = defaultdict(list)
        """The writes that the controller has not returned yet. Returning a write twice fails to remove it."""
        self.in_flight: deque[Charge] = deque()
        self.admitted: list[Write] = []
        self.paused: set[int] = set()
        self._flows = Flows(lambda write: write.flow, self._recheck)
        self._is_submitting = False

    def submit(self, writes: Sequence[Write]) -> None:
        for write in writes:
            self.waiting[write.flow].append(write)
        commands, before = [command_of(write.size_bytes) for write in writes], len(self.admitted)
        cost = (lambda data: COSTS.get(len(data))) if any(write.size_bytes in COSTS for write in writes) else None
        self._is_submitting = True
        all_admitted = self.controller.submit(commands, writes, None, self._flows, cost)
        self._is_submitting = False
        assert all_admitted == (len(self.admitted) - before == len(writes))
        flow = writes[0].flow
        if flow not in self.paused and self.controller.defer_if_backlogged(flow, lambda: self.paused.remove(flow)):
            self.paused.add(flow)

    def apply_oldest(self) -> None:
        if self.in_flight:
            self.controller.release([self.in_flight.popleft()])

    def _admit(self, commands: Sequence[bytes], writes: Sequence[Write], term: int | None, charge: Charge) -> None:
        for command, write in zip(commands, writes, strict=True):
            assert len(command) == write.size_bytes
            assert self.waiting[write.flow].pop(0) is write, "a write overtook an earlier one of its flow"
            assert not write.is_cancelled
            assert not (self.followers_lag and write.size_bytes >= LARGE_COMMAND_BYTES)
        operations = sum(COSTS[write.size_bytes].operations for write in writes if write.size_bytes in COSTS)
        assert charge.cost >= min(WINDOW, sum(map(len, commands)) + operations * OPERATION_COST)
        self.admitted += writes
        self.in_flight.append(charge)
        is_plain = not operations and max(map(len, commands)) < LARGE_COMMAND_BYTES
        lane_cost = sum(other.cost for other in self.in_flight if other.lane is charge.lane)
        assert lane_cost <= (BACKLOG_BYTES if is_plain else WINDOW)

    def _reject(self, writes: Sequence[Write], reason: RejectReason) -> None:
        assert not self._is_submitting
        for flow in {write.flow for write in writes}:
            rejected = [write for write in writes if write.flow == flow]
            assert self.waiting[flow][-len(rejected) :] == rejected, "a later write outlived a rejected one"
            del self.waiting[flow][-len(rejected) :]

    def _recheck(self, command: bytes, write: Write) -> bool:
        assert not self._is_submitting
        if write.is_cancelled:
            self.waiting[write.flow].remove(write)
        return not write.is_cancelled


batches = st.lists(st.tuples(st.integers(0, 3), st.sampled_from(SIZES), st.sampled_from([1, 1, 3, 150])), min_size=1)
events = st.sampled_from(["apply", "apply", "flush", "flush", "tick", "lag", "cancel", "fail"])


@settings(deadline=None, phases=[Phase.generate])  # Shrinking these long runs takes minutes.
@given(st.lists(batches | events, min_size=10, max_size=30))
def test_flows_keep_their_order_and_every_waiter_is_returned_once(
    steps: list[list[tuple[int, int, int]] | str],
) -> None:
    model = Model()
    controller = model.controller
    for step in steps:
        if isinstance(step, list):
            model.submit(
                [Write(flow, size) for flow, size, count in step for _ in range(count if size == 30_000 else 1)]
            )
        elif step == "apply":
            model.apply_oldest()
        elif step == "flush":
            controller.flush()
        elif step == "tick":
            model.now_ms += 50
            controller.drop_withdrawn()
        elif step == "lag":
            model.followers_lag = not model.followers_lag
        elif step == "cancel":
            for write in model.waiting[0][::2]:
                write.is_cancelled = True
        else:
            controller.reject_queued(RejectReason.NO_LEADER)
            assert not any(model.waiting.values())
        assert controller.queued_bytes == controller.budget.used_bytes <= controller.budget.limit_bytes
        assert controller.in_flight_cost() == sum(charge.cost for charge in model.in_flight)
    model.followers_lag = False
    while model.in_flight or controller.needs_flush():
        while model.in_flight:
            model.apply_oldest()
        model.now_ms += 1_000
        controller.flush()
        assert model.in_flight or not controller.needs_flush(), "the controller is idle although commands are queued"
    assert not any(model.waiting.values()) and not model.paused
    assert controller.queued_bytes == controller.queued_cost == controller.in_flight_cost() == 0


@settings(max_examples=20, deadline=None)
@given(st.lists(st.integers(LARGE_COMMAND_BYTES, WINDOW // 2).map(lambda size: size & ~0xFFF), min_size=2, max_size=5))
def test_waiting_flows_get_equal_shares_whatever_the_size_of_their_commands(sizes: list[int]) -> None:
    model = Model()
    model.followers_lag = True
    for flow, size_bytes in enumerate(sizes):
        model.submit([Write(flow, size_bytes) for _ in range((4 << 20) // size_bytes)])
    model.followers_lag = False
    while all(model.waiting.values()):
        shares = Counter[int]()
        for write in model.admitted:
            shares[write.flow] += write.size_bytes
        assert max(shares.values(), default=0) - min(shares[flow] for flow in range(len(sizes))) <= (
            max(sizes) + 2 * LARGE_COMMAND_BYTES
        )
        model.apply_oldest()
        model.controller.flush()


def test_small_commands_of_many_flows_are_admitted_as_one_batch_without_callbacks() -> None:
    def unexpected(*_: object) -> bool:
        raise AssertionError("the fast path must not look at individual commands")

    admitted: list[Sequence[bytes]] = []
    controller = AdmissionController(
        lambda batch, *_: admitted.append(batch), print, unexpected, lambda: 0, MemoryBudget().for_use(WRITES)
    )
    commands = [bytes(100)] * 1_000
    assert controller.submit(commands, range(1_000), None, Flows(unexpected, unexpected), None)
    assert len(admitted) == 1 and admitted[0] is commands
