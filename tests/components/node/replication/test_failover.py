"""Tests that no acknowledged write is lost when the leaders of a simulated cluster lose power.

They also show that a node depends only on the event loop, the disk and its injected environment. The full simulator
relies on the same interfaces.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ConnectionLoss, NoNode
from tests.support.marks import soak
from tests.support.node.simulated_cluster import ZooKeeperCluster, retry
from tests.support.node.zookeeper_clients import make_client

pytestmark = pytest.mark.integration


@pytest.fixture(params=[1, *soak(2, 3)])
def cluster(request: pytest.FixtureRequest) -> Iterator[ZooKeeperCluster]:
    cluster = ZooKeeperCluster(3, seed=request.param)
    cluster.start_all()
    yield cluster
    cluster.close()


def test_write_through_one_node_is_readable_through_the_others(cluster: ZooKeeperCluster) -> None:
    async def work() -> None:
        for node in range(3):
            async with make_client(cluster, node) as writer:
                await writer.create(f"/from-{node}", b"hello")
        for node in range(3):
            async with make_client(cluster, node) as reader:
                await reader.sync()
                assert (await reader.get(f"/from-{(node + 1) % 3}"))[0] == b"hello"

    cluster.run(work())


def test_acknowledged_writes_survive_repeated_leader_power_loss(cluster: ZooKeeperCluster) -> None:
    acknowledged: list[int] = []
    in_doubt: list[int] = []

    async def write_continuously(client: ZooKeeperClient, numbers: Iterator[int]) -> None:
        for number in numbers:
            try:
                await client.create(f"/n-{number}", str(number).encode())
                acknowledged.append(number)
            except ConnectionLoss:
                in_doubt.append(number)

    async def begin() -> tuple[ZooKeeperClient, asyncio.Task[None]]:
        client = make_client(cluster)
        await client.start()
        return client, asyncio.get_running_loop().create_task(write_continuously(client, iter(range(100_000))))

    client, writing = cluster.run(begin())
    for _ in range(3):
        cluster.pass_time(1)
        before = len(acknowledged)
        leader = cluster.wait_for_leader()
        cluster.lose_power(leader)
        cluster.wait_for_leader()
        cluster.wait_for(lambda before=before: len(acknowledged) > before + 50 or None)  # type: ignore[misc]
        cluster.start_and_wait(leader)

    async def end() -> set[int]:
        writing.cancel()
        await client.sync()
        stored = {int(name.removeprefix("n-")) for name in await client.get_children("/") if name.startswith("n-")}
        await client.close()
        return stored

    stored = cluster.run(end())
    assert len(acknowledged) > 150
    assert set(acknowledged) <= stored
    assert stored <= {*acknowledged, *in_doubt, max(acknowledged) + 1}
    cluster.wait_for(lambda: len({cluster.applied_index(node) for node in cluster.nodes}) == 1 or None)
    assert len(cluster.store_digests()) == 1


def test_session_and_its_ephemeral_znodes_survive_failover(cluster: ZooKeeperCluster) -> None:
    async def begin() -> ZooKeeperClient:
        client = make_client(cluster)
        await client.start()
        await client.create("/mine", b"", ephemeral=True)
        return client

    client = cluster.run(begin())
    leader = cluster.wait_for_leader()
    cluster.lose_power(leader)
    cluster.wait_for_leader()
    cluster.pass_time(6)

    async def check() -> None:
        await retry(client.sync, ConnectionLoss)
        stat = await client.exists("/mine")
        assert stat is not None and stat.ephemeral_owner == client.session_id
        client.abandon()

    cluster.run(check())
    cluster.pass_time(10)

    async def check_expired() -> None:
        async with make_client(cluster, *(node for node in cluster.nodes)) as other:
            await other.sync()
            with pytest.raises(NoNode):
                await other.get("/mine")

    cluster.run(check_expired())


def test_lagging_node_catches_up_from_a_snapshot(cluster: ZooKeeperCluster) -> None:
    lagging = next(node for node in cluster.nodes if node != cluster.leader())
    cluster.lose_power(lagging)

    async def write_many() -> None:
        client = make_client(cluster, *cluster.nodes)
        await client.start()
        await client.create("/big", b"")
        for number in range(3_000):
            await client.set("/big", bytes(1_000) + str(number).encode())
        await client.close()

    cluster.run(write_many())
    leader = cluster.wait_for_leader()
    assert cluster.nodes[leader].status().groups[0].snapshot_index > 1
    leader_status = cluster.nodes[leader].status().groups[0]
    cluster.start_and_wait(lagging)
    cluster.wait_for(lambda: cluster.applied_index(lagging) >= leader_status.applied_index or None, timeout_s=60)
    assert len(cluster.store_digests()) == 1


def test_writes_survive_power_loss_on_all_nodes(cluster: ZooKeeperCluster) -> None:
    async def write() -> None:
        async with make_client(cluster) as client:
            for number in range(50):
                await client.create(f"/n-{number}", b"")

    cluster.run(write())
    for node in list(cluster.nodes):
        cluster.lose_power(node)
    cluster.start_all()

    async def read() -> None:
        async with make_client(cluster) as client:
            await client.sync()
            assert len([name for name in await client.get_children("/") if name.startswith("n-")]) == 50

    cluster.run(read())


def test_partitioned_leader_does_not_acknowledge_writes(cluster: ZooKeeperCluster) -> None:
    old_leader = cluster.wait_for_leader()
    others = [node for node in cluster.nodes if node != old_leader]
    for other in others:
        cluster.partition(old_leader, other)

    async def write_to_old_leader() -> str:
        client = make_client(cluster, old_leader)
        try:
            async with asyncio.timeout(5):
                await client.start()
                await client.create("/lost", b"")
                return "acknowledged"
        except TimeoutError, ConnectionLoss:
            return "not acknowledged"
        finally:
            client.abandon()

    assert cluster.run(write_to_old_leader()) == "not acknowledged"
    new_leader = cluster.wait_for_leader()
    assert new_leader != old_leader

    async def write_to_new_leader() -> None:
        async with make_client(cluster, *others) as client:
            await client.create("/kept", b"")

    cluster.run(write_to_new_leader())
    for other in others:
        cluster.heal(old_leader, other)
    cluster.wait_for(lambda: cluster.applied_index(old_leader) >= cluster.applied_index(new_leader) or None)

    async def check() -> None:
        async with make_client(cluster, old_leader) as client:
            await client.sync()
            assert await client.exists("/kept") is not None
            assert await client.exists("/lost") is None

    cluster.run(check())


def test_same_seed_produces_the_same_run() -> None:
    def trace(seed: int) -> list[object]:
        cluster = ZooKeeperCluster(3, seed)
        observations: list[object] = [cluster.start_all(), cluster.simulation.now_s]

        async def write() -> None:
            async with make_client(cluster) as client:
                for number in range(20):
                    await client.create(f"/n-{number}", b"")
                observations.append((await client.get_children2("/"), client.session_id))

        cluster.run(write())
        cluster.lose_power(cluster.wait_for_leader())
        observations += [cluster.wait_for_leader(), cluster.simulation.now_s, cluster.describe()]
        cluster.close()
        return observations

    assert trace(7) == trace(7)
    assert trace(7) != trace(8)
