"""Tests for session expiry and pings in a simulated cluster, with unusual leader changes and timing."""

from __future__ import annotations

import asyncio
import dataclasses
from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.net.wire.zookeeper.protocol import PING_XID, Create, Op
from quorate.node.config.config import NodeConfig, ReplicationConfig, TimingConfig
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from tests.support.marks import soak
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of
from tests.support.zookeeper.raw_client import RawClient

pytestmark = pytest.mark.integration


SMALL_LOG_CACHE = ReplicationConfig(max_log_cache_bytes=64 << 10)
LOADING_S = 6.0


def slow_down_installs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make installing a peer's snapshot take as long as it would for a large store."""
    install = SnapshotTransfers._install

    async def delayed_install(self: SnapshotTransfers, group: ReplicatedGroup) -> None:
        await asyncio.sleep(LOADING_S)
        await install(self, group)

    monkeypatch.setattr(SnapshotTransfers, "_install", delayed_install)


def write_many(cluster: ZooKeeperCluster, node: int) -> None:
    async def work() -> None:
        async with ZooKeeperClient([endpoint_of(node)], Random(1), timeout_ms=4_000) as client:
            await client.create("/big")
            for _ in range(600):
                await client.set("/big", bytes(1_000))

    cluster.run(work())


def test_leader_elected_during_snapshot_install_expires_restored_sessions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = ZooKeeperCluster(3, seed=1, replication=SMALL_LOG_CACHE)
    leader = cluster.start_all()
    loading, lagging = (node for node in cluster.nodes if node != leader)
    cluster.lose_power(loading)

    async def hold_lock() -> RawClient:
        holder = await RawClient.open(endpoint_of(leader), timeout_ms=4_000)
        await holder.call(1, Op.CREATE, Create(b"/lock", b"", flags=1).encode())
        return holder

    holder = cluster.run(hold_lock())
    write_many(cluster, leader)
    slow_down_installs(monkeypatch)
    cluster.start(loading)

    def group_is_installing() -> bool | None:
        return (loading in cluster.nodes and cluster.nodes[loading]._groups[1].is_installing()) or None

    cluster.wait_for(group_is_installing)
    # The snapshot arrived on a separate connection, before the leader noticed that its previous link was dead.
    cluster.pass_time(0.5)
    # The lagging node misses one more write, so the node that is still loading must win the election.
    cluster.lose_power(lagging)

    async def write_one_more() -> None:
        raw = await RawClient.open(endpoint_of(leader))
        assert (await raw.call(1, Op.CREATE, Create(b"/more", b"").encode()))[0] == 0

    cluster.run(write_one_more())
    holder.close()
    cluster.lose_power(leader)
    cluster.start_and_wait(lagging)
    assert cluster.wait_for_leader() == loading
    assert group_is_installing()
    cluster.wait_for(lambda: group_is_installing() is None or None)
    assert cluster.stores[loading].tree.get(b"/lock") is not None
    cluster.pass_time(6)
    assert cluster.leader() == loading
    assert cluster.stores[loading].tree.get(b"/lock") is None
    cluster.close()


@pytest.mark.parametrize(("election_timeout_ms", "heartbeat_interval_ms"), [(6_000, 2_000), *soak((60_000, 20_000))])
def test_ping_latency_does_not_depend_on_the_heartbeat_interval(
    monkeypatch: pytest.MonkeyPatch, election_timeout_ms: int, heartbeat_interval_ms: int
) -> None:
    cluster = ZooKeeperCluster(3, seed=1)
    default_config = cluster.config

    def slow_config(node: int) -> NodeConfig:
        return dataclasses.replace(
            default_config(node), timing=TimingConfig(election_timeout_ms, heartbeat_interval_ms)
        )

    monkeypatch.setattr(cluster, "config", slow_config)
    leader = cluster.start_all(timeout_s=300)

    async def ping_periodically() -> None:
        raw = await RawClient.open(endpoint_of(leader), timeout_ms=4_000)
        for _ in range(6):
            raw.send(PING_XID, Op.PING)
            sent_s = cluster.simulation.now_s
            assert (await raw.reply())[0] == PING_XID
            assert cluster.simulation.now_s - sent_s < 0.1
            await asyncio.sleep(1.3)

    cluster.run(ping_periodically())
    cluster.close()
