"""Runs orders on simulated nodes whose storage quota is small, under faults.

The clients place orders until the quota refuses each client. Then they pay them, which grows each order and starts an
activity, a callback and a call to an object on any shard. They delete each finished order, and place one more.

`pytest tests/simulation/workloads/test_objects_quota.py -m 'soak or not soak'` runs 100 seeds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import msgspec
import pytest

import quorate
from quorate.objects.model.loader import UserCode
from quorate.services.api import FrontendConfig
from quorate.services.objects.execution.quota import row_bytes
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.service import make_service
from quorate.services.sharded import RouterHost, ShardedService
from quorate.simulation.faults import FAULTS
from quorate.simulation.faults.shards import RecoverShards
from quorate.simulation.harness.workload import ClientWorld, Scenario, SimulatedService, Workload
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runner.run import PlanOptions, generate_plan, run
from quorate.simulation.tracing.labels import describe_http
from quorate.simulation.workloads.objects.observed_store import ObservedStore
from quorate.simulation.workloads.objects.transport import SimulatedObjects
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker

pytestmark = pytest.mark.integration

T = TypeVar("T")
CLIENTS = 4
SIZES = ((1, 32_000), (20_000, 2_000_000))
"""Pairs of an order's size and the quota, in bytes."""
PLACE_INTERVAL_S = 0.2
"""Peers report their usage only periodically, so the rate of writes must be scaled down with the quota."""


@quorate.activity(attempts=None)
async def charge() -> str:
    return "receipt"


class Order(quorate.Object, allow_delete=True):
    text: str = ""
    steps: str = ""

    def place(self, size_bytes: int) -> None:
        self.text = "x" * size_bytes

    def pay(self, customer: str) -> None:
        if not self.steps:
            self.steps = "paying"
            self.later().run(charge).then(Order.record)
            self.later().call(Customer.count_order, customer)

    def record(self, receipt: str) -> None:
        self.steps += f",{receipt}"


class Customer(quorate.Object):
    orders: int = 0

    def count_order(self) -> None:
        self.orders += 1


@quorate.transaction
async def pay_order(t: quorate.Transaction, customer: str, key: str) -> None:
    await t.get(Customer, customer)
    (await t.get(Order, key)).pay(customer)


@quorate.transaction
async def archive(t: quorate.Transaction, key: str) -> None:
    t.delete(await t.get(Order, key))


def create_service(quota_bytes: int, node: int, checker: StateHashChecker) -> ShardedService:
    code = UserCode([Order, Customer, charge, pay_order, archive])
    service = make_service(lambda: simulated_worker(code, ProcessBehavior()), HttpListener)

    def create_router(host: RouterHost, config: FrontendConfig) -> Any:
        config.quota.own_limit_bytes = config.quota.limit_bytes = quota_bytes
        return service.create_router(host, config)

    return replace(service, create_router=create_router, create_store=partial(ObservedStore, checker, node))


def duplicate_bytes(router: Any) -> int:
    """Return the size of the objects that a node holds twice, because a slot move's source has not purged them yet."""
    tables = [shard.store.objects for shard in router.shards.values()]
    sizes = [(key, row_bytes(table, key)) for table in tables for key in table.keys(b"", None, len(table))]
    return sum(size for _, size in sizes) - sum(dict(sizes).values())


async def retry(client: ClientWorld, request: Callable[..., Awaitable[T]], *arguments: object) -> T:
    while True:
        with suppress(quorate.Refused, quorate.OutcomeUnknown):
            result = await request(*arguments)
            client.progress()
            return result
        await asyncio.sleep(0.1)


class Shop:
    """The clients of one run, and the highest usage that they have caused."""

    def __init__(self, order_bytes: int, quota_bytes: int) -> None:
        self.order_bytes = order_bytes
        self.quota_bytes = quota_bytes
        self.refused_clients = 0
        self.recovered_clients = 0
        self.peak_bytes = 0

    def create_scenario(self, workload: Workload) -> Scenario:
        def measure() -> None:
            assert workload.world is not None
            workload.world.shards.synchronize_clocks()  # A postponed task would otherwise wait for minutes.
            cluster = workload.world.cluster
            for node, instance in cluster.nodes.items():
                if not cluster.is_up(node):
                    continue
                for host in instance.routers():
                    router: Any = host.router
                    used_bytes = sum(shard.quota.used_bytes() for shard in router.shards.values())
                    if used_bytes > self.peak_bytes:
                        self.peak_bytes = max(self.peak_bytes, used_bytes - duplicate_bytes(router))
            workload.simulation.after(0.05, measure)

        workload.simulation.after(0, measure)
        return Scenario(self.run_client)

    async def run_client(self, client: ClientWorld) -> None:
        shop = SimulatedObjects(client.servers, client.random, timeout=3, wall_clock=client.wall_clock)
        customer, keys = str(client.number), await self.fill(client, shop)
        self.refused_clients += 1
        while self.refused_clients < CLIENTS:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        paid = 0
        # Commits in flight do not count yet, and the tasks of 16 orders are larger than the whole of the tiny quota.
        concurrency = 4 if self.quota_bytes > 1 << 20 else 1
        while batch := keys[paid : paid + concurrency]:
            paid += len(batch)
            await asyncio.gather(*[self.finish_order(client, shop, key) for key in batch])
        while paid and (orders := (await retry(client, shop.get, Customer, customer)).orders) != paid:
            assert orders < paid
            await asyncio.sleep(0.5)
        await retry(client, shop.call, Order.place, customer, self.order_bytes)
        self.recovered_clients += 1
        while not client.stopping:
            await retry(client, shop.get, Order, customer)
            await asyncio.sleep(1)
        await shop.close()

    async def fill(self, client: ClientWorld, shop: SimulatedObjects) -> list[str]:
        """Place orders until the quota refuses one. Return the keys of the acknowledged ones."""
        keys: list[str] = []
        while True:
            key = f"{client.number}-{len(keys)}"
            try:
                await shop.call(Order.place, key, self.order_bytes)
            except (quorate.Refused, quorate.OutcomeUnknown) as error:
                if isinstance(error, quorate.Refused) and "limits.quota_bytes" in str(error):
                    return keys
            else:
                keys.append(key)
                client.progress()
            await asyncio.sleep(PLACE_INTERVAL_S)

    async def finish_order(self, client: ClientWorld, shop: SimulatedObjects, key: str) -> None:
        customer = str(client.number)
        if client.random.random() < 0.5:
            await retry(client, shop.run, pay_order, customer, key)
        else:
            await retry(client, shop.call, Order.pay, key, customer)
        while (order := await retry(client, shop.get, Order, key)).steps == "paying":  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        assert (order.steps, len(order.text)) == ("paying,receipt", self.order_bytes)
        await retry(client, client.random.choice([partial(shop.delete, Order), partial(shop.run, archive)]), key)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.soak if seed > 1 else ()) for seed in range(100)]
)
def test_admitted_orders_finish_and_usage_stays_bounded(seed: int) -> None:
    order_bytes, quota_bytes = SIZES[seed % 2]
    nodes, shards = ((3, 1), (3, 3), (5, 4))[seed % 3]
    shop, create = Shop(order_bytes, quota_bytes), partial(create_service, quota_bytes)
    service = SimulatedService("objects", create, describe_http, shop.create_scenario, clients_can_restart=False)
    faults = tuple(name for name in FAULTS if name != RecoverShards.name)  # A recovery loses orders.
    protocol = ("raft", "paxos", "zab")[seed // 6 % 3]
    options = PlanOptions(protocol, "objects", nodes, CLIENTS, duration_s=20.0, faults=faults, shards=shards)
    # The deadlines follow the plan's rate. On permanently slow disks, the fixed amount of work takes minutes.
    plan = msgspec.structs.replace(generate_plan(seed, options, service=service), operations_per_s=1.0)
    result = run(plan, service=service)
    print(f"peak usage: {shop.peak_bytes / quota_bytes:.2f} quotas")
    assert result.violation is None, result.violation
    assert shop.recovered_clients == CLIENTS
    # The quota is so small that the commits in flight can add a third of it to the hard limit.
    assert 0.9 * quota_bytes < shop.peak_bytes < 1.5 * quota_bytes
