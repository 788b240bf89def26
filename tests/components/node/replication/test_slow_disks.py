"""Tests that a cluster with slow disks keeps a leader and accepts writes."""

from __future__ import annotations

import asyncio
from random import Random
from unittest.mock import patch

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.monitoring.stall_detector import WINDOW_MS
from quorate.services.membership.commands import Remove
from quorate.simulation.harness.cluster import SERVICE_GROUP
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("protocol", ["zab", "raft", "paxos"])
def test_cluster_with_slow_disks_has_a_leader_most_of_the_time(protocol: str) -> None:
    """An election needs two sequential syncs, so it takes longer than the timeout that detects a silent leader."""
    cluster = ZooKeeperCluster(3, seed=1, protocol=protocol)
    cluster.start_all()
    for disk in cluster.disks.values():
        disk.sync_s = (0.2, 0.5)
    samples_with_leader = 0
    for _ in range(600):
        cluster.pass_time(0.1)
        samples_with_leader += cluster.leader() is not None
    assert samples_with_leader > 450, "there must be a leader for most of the minute"


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_candidate_with_a_fast_disk_waits_for_a_voter_with_a_slow_disk(protocol: str) -> None:
    """Without election backoff the candidate gives up before each vote is durable, and no leader is ever elected."""
    cluster = ZooKeeperCluster(3, seed=0, protocol=protocol)
    leader = cluster.start_all()
    slow = min(node for node in cluster.nodes if node != leader)
    cluster.disks[slow].sync_s = (0.9, 1.0)
    cluster.kill(leader)
    cluster.wait_for_leader(timeout_s=20.0)


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_leader_is_elected_when_a_sync_takes_longer_than_the_maximum_election_timeout(protocol: str) -> None:
    cluster = ZooKeeperCluster(3, seed=0, protocol=protocol)
    leader = cluster.start_all()
    for disk in cluster.disks.values():
        disk.sync_s = (3.4, 3.6)
    cluster.kill(leader)
    cluster.wait_for_leader(timeout_s=180.0)


def test_zab_follower_with_a_fast_disk_waits_for_an_elected_server_with_a_slow_disk() -> None:
    """The follower writes nothing before NEWEPOCH arrives, so only its backoff can extend its wait."""
    cluster = ZooKeeperCluster(3, seed=0, protocol="zab")
    leader = cluster.start_all()
    slow = max(node for node in cluster.nodes if node != leader)
    cluster.disks[slow].sync_s = (1.9, 2.0)
    cluster.kill(leader)
    cluster.wait_for_leader(timeout_s=60.0)


def test_membership_change_on_slow_disks_causes_no_election() -> None:
    """Each node saves the new member list in its identity file. That must not delay its heartbeats."""
    cluster = ZooKeeperCluster(3, seed=1)
    cluster.start_all()
    for disk in cluster.disks.values():
        disk.sync_s = (0.5, 0.6)
    # The first slow sync still runs on the event loop, and may cause elections while the cluster finishes forming.
    cluster.pass_time(15.0)
    leaders = {cluster.leader(group) for group in (CLUSTER_GROUP, SERVICE_GROUP)}
    observer = cluster.nodes[cluster.wait_for_leader()]
    before = [group.leadership for group in observer.groups()]
    version = observer.members.version
    removal = Remove(version, min(node for node in cluster.nodes if node not in leaders))

    async def remove() -> None:
        assert observer.cluster_frontend is not None
        await observer.cluster_frontend.submit(removal)

    cluster.simulation.start(cluster.machine(observer.config.node), remove())
    cluster.wait_for(lambda: cluster.is_settled(version + 1) or None)
    assert [group.leadership for group in observer.groups()] == before


def test_zookeeper_client_connects_when_a_commit_takes_longer_than_its_first_attempt() -> None:
    cluster = ZooKeeperCluster(3, seed=1)
    cluster.start_all()
    for disk in cluster.disks.values():
        disk.sync_s = (1.4, 1.5)

    async def connect() -> None:
        client = ZooKeeperClient([endpoint_of(node) for node in cluster.nodes], Random(1), timeout_ms=4_000)
        async with asyncio.timeout(30), client:
            assert client.session_id

    cluster.run(connect())


def test_only_the_first_slow_sync_of_a_burst_blocks_the_event_loop() -> None:
    """The fast syncs between the slow ones bring the average back down, which alone would end threaded syncing."""
    cluster = ZooKeeperCluster(1, seed=1)
    node = cluster.start_all()
    disk, fast_s = cluster.disks[node], cluster.disks[node].sync_s
    blocking_s: list[float] = []

    def sample_blocking_sync_s() -> float:
        blocking_s.append(disk.sample_sync_s())
        return blocking_s[-1]

    async def write(latencies_s: list[tuple[float, float]]) -> None:
        async with ZooKeeperClient([endpoint_of(node)], Random(1)) as client:
            for disk.sync_s in latencies_s:
                await client.set("/", b"")

    with patch.object(disk, "sample_blocking_sync_s", sample_blocking_sync_s):
        cluster.run(write([(0.2, 0.2), *[fast_s] * 100] * 3))
        assert blocking_s.count(0.2) == 1
        blocking_s.clear()
        cluster.pass_time(WINDOW_MS / 1000)
        cluster.run(write([fast_s] * 100))
        assert blocking_s
