"""Counts the round trips of a follower's linearizable reads in every API, in simulated time."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from random import Random

import pytest

import quorate
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.consensus.registry import PROTOCOLS
from quorate.lab.comparison.profiles import STEPS, VARIANTS
from quorate.lab.comparison.testbed import (
    BenchmarkConfig,
    ClusterTestbed,
    connect,
    put_request,
    range_request,
    running_testbed,
)
from quorate.net.wire.etcd.etcd_pb2 import RangeRequest, RequestOp, TxnRequest
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.indexes import COUNT_PATH
from quorate.services.api import ReadOptions, Service
from quorate.services.config import ServiceContext
from quorate.services.consul import service as consul
from quorate.services.consul.config import ConsulConfig
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.service import make_service
from quorate.services.zookeeper import service as zookeeper
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.simulation.harness.cluster import CLIENT_PORT, node_host
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker
from quorate.statemachine.frontend import InProcessFrontend
from quorate.statemachine.store import MachineDefinition, StateMachineStore
from tests.support.consul.acl_helpers import ENFORCED, ROOT_SECRET, TOKENS
from tests.support.sample_state_machine import Stock

pytestmark = pytest.mark.integration

LEADER, FOLLOWER = 0, 1
Operation = Callable[[], Awaitable[object]]


@pytest.fixture(params=list(PROTOCOLS))
def config(request: pytest.FixtureRequest) -> BenchmarkConfig:
    return BenchmarkConfig(VARIANTS[request.param], 3, STEPS, "0")


async def http(method: str, target: str, body: object = None) -> bytes:
    """Send a request to the follower, and return the whole response."""
    data = "" if body is None else json.dumps(body)
    reader, writer = await asyncio.open_connection(node_host(FOLLOWER), CLIENT_PORT)
    with closing(writer):
        writer.write(
            f"{method} {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX-Consul-Token: {ROOT_SECRET}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n{data}".encode()
        )
        response = await reader.read()
    assert response.startswith(b"HTTP/1.1 200"), response
    return response


async def assert_one_round_trip(testbed: ClusterTestbed, read: Operation, delay_s: float = 0) -> None:
    await asyncio.sleep(delay_s)
    clock_s = asyncio.get_running_loop().time
    start_s = clock_s()
    await read()
    assert (clock_s() - start_s) / testbed.round_trip_s(LEADER, FOLLOWER) == pytest.approx(1, abs=0.15), read


async def check_reads(testbed: ClusterTestbed, write: Operation, *reads: Operation) -> None:
    """Check reads just after a write, after enough idle time for a group to sleep, and overlapping during a write."""
    await write()
    for idle_s in (0, 3):
        await asyncio.gather(*[assert_one_round_trip(testbed, read, idle_s) for read in reads])
    overlapping = [assert_one_round_trip(testbed, read, 0.03 * step) for read in reads for step in range(7)]
    await asyncio.gather(write(), *overlapping)


def test_etcd(config: BenchmarkConfig) -> None:
    async def work() -> None:
        channel = await connect(FOLLOWER)
        txn = TxnRequest(success=[RequestOp(request_range=RangeRequest(key=b"a"))])
        await check_reads(
            testbed,
            partial(channel.unary, *put_request(b"a"), 10),
            partial(channel.unary, *range_request(b"a"), 10),
            partial(channel.unary, "/etcdserverpb.KV/Txn", txn.SerializeToString(), 10),
            partial(http, "POST", "/v3/kv/range", {"key": "YQ=="}),
            partial(http, "POST", "/v3/kv/txn", {"success": [{"request_range": {"key": "YQ=="}}]}),
        )

    with running_testbed(config) as testbed:
        # The other follower is near the leader, so entries are committed long before this one acknowledges them.
        for link in ((LEADER, 2), (2, LEADER)):
            testbed.simulation.network.link(*map(node_host, link)).delay_s = (0.001, 0.001)
        testbed.run(testbed.boot_client(FOLLOWER), work())


def test_request_does_not_wait_for_an_fsync(config: BenchmarkConfig) -> None:
    async def work() -> None:
        channel = await connect(FOLLOWER)
        write = partial(channel.unary, *put_request(b"a"), 10)
        for _ in range(5):  # The node learns to sync in a thread.
            await write()
        read = partial(channel.unary, *range_request(b"a"), 10)
        await asyncio.gather(write(), assert_one_round_trip(testbed, read, 0.11))

    with running_testbed(config) as testbed:
        testbed.cluster.disks[FOLLOWER].sync_s = (0.06, 0.06)
        testbed.run(testbed.boot_client(FOLLOWER), work())


def test_zookeeper(config: BenchmarkConfig) -> None:
    async def work() -> None:
        clients = [ZooKeeperClient([f"{node_host(FOLLOWER)}:{CLIENT_PORT}"], Random(0), 10_000) for _ in range(6)]
        await asyncio.gather(*[client.start() for client in clients])
        writer = clients.pop()

        async def read() -> None:
            client = clients.pop()
            await client.sync()
            await client.get("/a")
            clients.append(client)

        await writer.create("/a")
        await check_reads(testbed, partial(writer.set, "/a", b"1"), read)
        await asyncio.gather(*[client.close() for client in (writer, *clients)])

    with running_testbed(config, [zookeeper.create_service(ZooKeeperConfig())]) as testbed:
        testbed.run(testbed.boot_client(FOLLOWER), work())


@pytest.mark.parametrize("settings", [ConsulConfig(), ENFORCED], ids=["open", "acl"])
def test_consul(config: BenchmarkConfig, settings: ConsulConfig) -> None:
    paths = ("kv/a", "kv/a?consistent", "kv/?recurse", "kv/a?index=1", "health/service/consul", "catalog/nodes")
    reads = [partial(http, "GET", f"/v1/{path}") for path in paths]
    reads.append(partial(http, "PUT", "/v1/txn", [{"KV": {"Verb": "get", "Key": "a"}}]))
    with running_testbed(config, [consul.create_service(settings, ServiceContext(read_token=TOKENS.get))]) as testbed:
        testbed.run(testbed.boot_client(FOLLOWER), check_reads(testbed, partial(http, "PUT", "/v1/kv/a", 1), *reads))


class Tally(quorate.Object, allow_list=True):
    """An object that changes with every call."""

    total: int = 0

    def add(self) -> None:
        self.total += 1


def test_objects(config: BenchmarkConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    async def count() -> None:
        assert b'"count":3' in await http("GET", f"{COUNT_PATH}/tally")

    async def work() -> None:
        for key in "abc":
            await http("POST", f"/tally/{key}/add", {})
        await check_reads(testbed, partial(http, "POST", "/tally/a/add", {}), partial(http, "GET", "/tally/a"))
        for idle_s in (0, 3):
            lists = (count, partial(http, "GET", "/tally"))  # More would wait because of `MAX_CONCURRENT_LISTS`.
            await asyncio.gather(*[assert_one_round_trip(testbed, read, idle_s) for read in lists])

    monkeypatch.setattr("quorate.services.objects.routing.listing.MAX_PAGE_SIZE", 2)  # The count needs two scans.
    service = make_service(partial(simulated_worker, UserCode([Tally]), ProcessBehavior()), HttpListener)
    with running_testbed(config, [service]) as testbed:
        testbed.run(testbed.boot_client(FOLLOWER), work())


def test_frontend_of_replicated(config: BenchmarkConfig) -> None:
    definition = MachineDefinition(Stock)
    command = definition.command_codec.encode(Stock.add, ["apples"], {})
    service = Service(
        "machine",
        partial(StateMachineStore, definition),
        lambda _, group, __: InProcessFrontend(group, lambda: None, lambda _: None),
    )
    with running_testbed(config, [service]) as testbed:
        group = testbed.cluster.group(FOLLOWER)
        assert group is not None and isinstance(group.frontend, InProcessFrontend)
        write, read = partial(group.frontend.submit, command), partial(group.frontend.read, ReadOptions())
        testbed.run(testbed.cluster.machine(FOLLOWER), check_reads(testbed, write, read))
