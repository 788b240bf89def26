"""Scripted simulations of the transaction manager, for situations that the twophase workload does not reach."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, suppress
from random import Random
from typing import Any, TypeVar
from unittest.mock import patch

import pytest

from quorate.client.async_client import AsyncClient
from quorate.client.etcd.client import EtcdClient
from quorate.client.twophase.manager import ASYNC_MARGIN_S
from quorate.errors import CannotStart, OutcomeUnknown, Unavailable
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.service import create_service
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, client_host, node_host
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.twophase.database import Database, ModelParticipant
from quorate.twophase import AsyncGlobalTransaction, AsyncTransactionManager, Outcome, TransactionAborted

pytestmark = pytest.mark.integration

T = TypeVar("T")
PREFIX = "quorate/twophase/shop/"


class NeverCommits(ModelParticipant):
    async def send(self, step: str, operation: Callable[[], T]) -> T:
        if step.startswith("commit"):
            raise ConnectionError
        return operation()


class Hangs(ModelParticipant):
    """Gives no response from the first request for `step` on."""

    def __init__(self, database: Database, step: str) -> None:
        super().__init__(database)
        self._step, self._is_hung = step, False

    async def send(self, step: str, operation: Callable[[], T]) -> T:
        self._is_hung |= step == self._step
        if self._is_hung:
            await asyncio.Future()
        return operation()


class Shop:
    """Three nodes, two databases and two managers. The owner cannot commit in payments.

    The survivor uses a follower, and is never opened, so that it recovers only on request.
    """

    def __init__(self) -> None:
        self.simulation = Simulation(0)
        self.nodes = SimulatedCluster(self.simulation, ClusterSettings(3, [create_service(EtcdConfig())]))
        for node in range(3):
            self.nodes.start(node)
        self.simulation.run_until(3)
        leader = self.nodes.leader()
        assert leader is not None
        self.leader, self.follower = leader, (leader + 1) % 3
        self.machine = self.simulation.boot(client_host(0))
        self.stock, self.payments = Database("a", lambda: 0), Database("b", lambda: 0)
        self.resources = AsyncExitStack()
        self.run(self._start())

    async def _start(self) -> None:
        self.client, other = [
            await self.resources.enter_async_context(
                AsyncClient([self.nodes.client_addresses()[node]], random=Random(node))
            )
            for node in (self.leader, self.follower)
        ]
        self.owner = await self.create_manager(self.client, NeverCommits(self.payments))
        self.survivor = await self.create_manager(other, ModelParticipant(self.payments))
        await self.survivor.recover()

    async def create_manager(self, client: AsyncClient, payments: ModelParticipant) -> AsyncTransactionManager:
        manager = AsyncTransactionManager(client, "shop", stock=ModelParticipant(self.stock), payments=payments)
        self.resources.push_async_callback(manager.close)
        return manager

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self.simulation.run(self.machine, asyncio.wait_for(coroutine, 20))

    async def order(self) -> None:
        async with self.owner.begin() as tx:
            for name in ("stock", "payments"):
                (await tx[name]).append("order")

    async def time_order(self, manager: AsyncTransactionManager) -> tuple[Outcome | None, float]:
        """Return the outcome and the simulated duration of an order that spends 3 of its 4 seconds in its block."""
        await manager.open()
        start_s = self.simulation.now_s
        with suppress(TransactionAborted, OutcomeUnknown):
            async with manager.begin(timeout=4) as tx:
                await asyncio.sleep(3)
                for name in ("stock", "payments"):
                    (await tx[name]).append("order")
        return tx.outcome, self.simulation.now_s - start_s

    async def order_and_exit(self) -> None:
        await self.order()
        await self.owner.close()

    def recover(self) -> None:
        """Run two rounds, because the first may only notice that the log was replaced."""
        for _ in range(2):
            with suppress(Unavailable):
                self.run(self.survivor.recover())

    def check_left_to_operator(self) -> None:
        found = [(each.reason, each.prepared, each.committed) for each in self.run(self.survivor.in_doubt())]
        assert found == [("other_log", ("payments",), ("stock",))]


@pytest.fixture
def shop() -> Iterator[Shop]:
    shop = Shop()
    yield shop
    shop.run(shop.resources.aclose())
    for machine in shop.simulation.machines.values():
        machine.loop.close_unstarted_tasks()


def intercept(monkeypatch: pytest.MonkeyPatch, handle: Callable[[Any, Callable[[], Any]], Awaitable[Any]]) -> None:
    """Pass each etcd request to `handle`, with a function that sends it."""
    call = EtcdClient.call
    monkeypatch.setattr(EtcdClient, "call", lambda *arguments: handle(arguments[2], lambda: call(*arguments)))


def test_branch_remains_if_a_restore_loses_its_record(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    async def change_cluster_id(request: Any, send: Callable[[], Any]) -> Any:
        response = await send()
        response.header.cluster_id ^= 1
        return response

    shop.run(shop.order_and_exit())
    assert shop.run(shop.client.delete_prefix(PREFIX + "commits/"))
    intercept(monkeypatch, change_cluster_id)
    shop.recover()
    shop.check_left_to_operator()


def test_branch_remains_if_its_log_is_deleted(shop: Shop) -> None:
    shop.run(shop.order_and_exit())
    shop.run(shop.client.delete_prefix(PREFIX))
    shop.recover()
    shop.check_left_to_operator()


def test_transaction_aborts_if_its_log_is_replaced(shop: Shop) -> None:
    shop.run(shop.owner.open())
    shop.run(asyncio.sleep(0.1))  # Its first cleanup would notice the replacement.
    shop.run(shop.client.delete_prefix(PREFIX + "logs/"))
    with pytest.raises(TransactionAborted):
        shop.run(shop.order())
    assert not shop.stock.rows and not shop.payments.prepared


def test_records_and_markers_of_an_earlier_log_remain(shop: Shop) -> None:
    shop.run(shop.order_and_exit())
    shop.payments.finish(*shop.payments.prepared, commit=True)
    shop.run(shop.client.delete_prefix(PREFIX + "logs/"))
    shop.recover()
    assert shop.run(shop.client.delete_prefix(PREFIX + "commits/")) == 1
    assert shop.stock.markers and shop.payments.markers


def test_wrong_database_is_refused(shop: Shop) -> None:
    manager = shop.run(shop.create_manager(shop.client, ModelParticipant(Database("c", lambda: 0))))
    with pytest.raises(CannotStart, match="'payments' is the wrong database: its id is c, not b"):
        shop.run(manager.open())


def test_recovery_through_a_lagging_follower_sees_the_commit(shop: Shop) -> None:
    link = node_host(shop.leader), node_host(shop.follower)
    shop.simulation.network.cut(*link)
    shop.run(shop.order())
    shop.simulation.after(0.05, shop.simulation.network.heal, *link)
    shop.recover()
    assert shop.stock.rows == shop.payments.rows == {"order"}


def test_owner_commits_and_exits_during_a_read_of_its_decision(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    async def delay(request: Any, send: Callable[[], Any]) -> Any:
        operations = getattr(request, "success", ())
        if any(b"/commits/" in each.request_put.key for each in operations):
            await asyncio.sleep(0.1)
        response = await send()
        if not shop.stock.rows and any(b"/commits/" in each.request_range.key for each in operations):
            await asyncio.sleep(0.5)
        return response

    intercept(monkeypatch, delay)
    owner = shop.simulation.start(shop.machine, shop.order_and_exit())
    shop.simulation.step_while(lambda: not shop.payments.prepared)
    shop.recover()
    owner.result()
    assert shop.stock.rows == shop.payments.rows == {"order"}


def test_age_is_zero_if_the_clock_is_behind_the_owners(shop: Shop) -> None:
    async def ages() -> list[float]:
        await shop.order()
        client = AsyncClient(shop.nodes.client_addresses(), random=Random(9), wall_clock=lambda: 0)
        manager = await shop.create_manager(
            await shop.resources.enter_async_context(client), ModelParticipant(shop.payments)
        )
        return [each.age for each in await manager.in_doubt()]

    assert shop.run(ages()) == [0]


def test_each_branch_gets_the_rest_of_the_timeout(shop: Shop) -> None:
    async def order_slowly() -> None:
        async with shop.survivor.begin(timeout=10) as tx:
            for name in ("stock", "payments"):
                await asyncio.sleep(3)
                (await tx[name]).append("order")

    with patch.object(ModelParticipant, "begin", autospec=True, side_effect=ModelParticipant.begin) as begin:
        shop.run(order_slowly())
    assert [call.args[-1] for call in begin.call_args_list] == pytest.approx([7, 4], abs=0.1)


@pytest.mark.parametrize(
    ("step", "outcome", "late_calls"),
    [("begin", Outcome.ABORTED, 0), ("prepare", Outcome.ABORTED, 2), ("commit", Outcome.COMMITTED, 1)],
)
def test_deadline_bounds_the_waits_for_a_participant(shop: Shop, step: str, outcome: Outcome, late_calls: int) -> None:
    manager = shop.run(shop.create_manager(shop.client, Hangs(shop.payments, step)))
    reported, elapsed_s = shop.run(shop.time_order(manager))
    assert reported is outcome
    assert elapsed_s == pytest.approx(4 + late_calls * ASYNC_MARGIN_S, abs=0.1)
    shop.run(manager.close())
    shop.recover()
    assert shop.stock.rows == shop.payments.rows == ({"order"} if outcome is Outcome.COMMITTED else set())
    assert not shop.stock.prepared and not shop.payments.prepared


def test_deadline_bounds_the_waits_for_the_decision_log(shop: Shop) -> None:
    network, link = shop.simulation.network, (node_host(shop.leader), client_host(0))
    shop.simulation.after(2.9, network.cut, *link)
    reported, elapsed_s = shop.run(shop.time_order(shop.owner))
    assert reported is Outcome.UNKNOWN
    assert elapsed_s == pytest.approx(6, abs=0.1)
    network.heal(*link)
    shop.recover()
    assert shop.stock.rows == shop.payments.rows == {"order"}


def test_unfinished_task_aborts_the_transaction(shop: Shop) -> None:
    async def order_slowly(tx: AsyncGlobalTransaction) -> None:
        for name in ("stock", "payments"):
            (await tx[name]).append("order")
            await asyncio.sleep(1)

    async def leave_early() -> None:
        async with shop.survivor.begin() as tx:
            task = asyncio.create_task(order_slowly(tx))
            shop.resources.callback(task.cancel)
            await asyncio.sleep(0.5)

    with pytest.raises(TransactionAborted, match="task"):
        shop.run(leave_early())
    assert not shop.stock.rows


def test_single_branch_in_mariadb_is_rolled_back_if_its_commit_is_lost(shop: Shop) -> None:
    async def pay() -> None:
        async with shop.owner.begin() as tx:
            (await tx["payments"]).append("order")

    shop.payments.is_mariadb = True
    with pytest.raises(OutcomeUnknown):
        shop.run(pay())
    shop.payments.restart()
    assert shop.payments.prepared
    shop.run(shop.owner.recover())
    assert not shop.payments.prepared and not shop.payments.rows


@pytest.mark.parametrize("written", [[], ["stock"]])
def test_commit_record_names_only_the_branches_that_wrote(shop: Shop, written: list[str]) -> None:
    async def list_records() -> list[bytes]:
        return [entry.value async for entry in shop.client.scan(PREFIX + "commits/")]

    async def order() -> None:
        async with shop.survivor.begin() as tx:
            for name in ("stock", "payments"):
                (await tx[name]).extend(["order"] if name in written else [])

    shop.run(order())
    assert shop.run(list_records()) == [name.encode() for name in written]
    shop.recover()
    assert not shop.run(list_records()) and not shop.stock.markers and not shop.payments.markers
