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
from quorate.errors import CannotStart, Unavailable
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.service import create_service
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, client_host, node_host
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.twophase.database import Database, ModelParticipant
from quorate.twophase import AsyncTransactionManager, TransactionAborted

T = TypeVar("T")
PREFIX = "quorate/twophase/shop/"


class NeverCommits(ModelParticipant):
    async def send(self, step: str, operation: Callable[[], T]) -> T:
        if step.startswith("commit"):
            raise ConnectionError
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
