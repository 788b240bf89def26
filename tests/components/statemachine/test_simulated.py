"""Tests for user classes in the simulator: a correct class passes under all faults, and typical bugs are caught."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence

import pytest

import quorate
from quorate.checking.history import Operation
from quorate.simulation import ClientWorld, CommandClient, Simulate
from tests.support.sample_state_machine import SoldOut, Stock
from tests.support.simulation.user_code import Failed
from tests.support.simulation.user_code import simulate as simulate_to_fail

pytestmark = pytest.mark.integration


async def add_and_take(world: ClientWorld) -> None:
    async with CommandClient(Stock, world) as stock:
        while not world.stopping:
            try:
                if world.random.random() < 0.5:
                    with world.history.operation("add", 2) as operation:
                        operation.ok(await stock.submit(Stock.add, "apples", 2))
                else:
                    with world.history.operation("take", 3) as operation:
                        try:
                            operation.ok(await stock.submit(Stock.take, "apples", 3))
                        except SoldOut as error:
                            assert error.args == ("apples", 3)
                            world.coverage["sold out"] += 1
                            operation.fail()
            except quorate.Refused, quorate.OutcomeUnknown:
                pass
            await asyncio.sleep(world.random.uniform(0.0, 0.1))


async def read_final_count(world: ClientWorld) -> None:
    async with CommandClient(Stock, world) as stock:
        with world.history.operation("count") as operation:
            operation.ok(await stock.query(Stock.count, "apples"))


def check_conservation(operations: Sequence[Operation]) -> Iterator[str]:
    change = {"add": 2, "take": -3, "count": 0}
    known = sum(change[operation.f] for operation in operations if operation.returned_at is not None)
    in_doubt = [change[operation.f] for operation in operations if operation.returned_at is None]
    minimum, maximum = (
        known + sum(min(delta, 0) for delta in in_doubt),
        known + sum(max(delta, 0) for delta in in_doubt),
    )
    (counted,) = (operation.result for operation in operations if operation.f == "count")
    if not (isinstance(counted, int) and max(minimum, 0) <= counted <= maximum):
        yield f"counted {counted} apples, expected {minimum} to {maximum}"


@pytest.mark.parametrize("protocol", ["paxos", "raft", "zab"])
def test_correct_class_passes_under_all_faults(simulate: Simulate, protocol: str) -> None:
    coverage = simulate(
        client=add_and_take,
        finish=read_final_count,
        check=check_conservation,
        state_machine=Stock,
        protocol=protocol,
        seeds=1,
        duration_s=4,
    )
    assert coverage["add"] and coverage["take"] and coverage["sold out"]


class Nondeterministic(Stock):
    """Uses randomness in a command, so its replicas diverge."""

    @quorate.command
    def add(self, item: str, count: int = 1) -> int:
        return super().add(item, random.choice([count, count + 1]))


class Breaking(Stock):
    """Raises an unexpected exception in a command."""

    @quorate.command
    def take(self, item: str, count: int) -> int:
        return 1 // 0


@pytest.mark.parametrize(
    ("machine", "check", "message"),
    [
        (Nondeterministic, "state machine agreement", "returned b'"),
        (Breaking, "state machine failed", r"Breaking.take('apples', 3) raised ZeroDivisionError"),
    ],
)
def test_buggy_class_is_caught(machine: type[Stock], check: str, message: str) -> None:
    with pytest.raises(Failed) as failed:
        simulate_to_fail()(add_and_take, state_machine=machine, seeds=1, duration_s=3, faults="none", shrink_tries=0)
    assert f"check    {check}" in str(failed.value)
    assert message in str(failed.value)
