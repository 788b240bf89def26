"""Tests that a link which is busy with a catch-up counts as working at both of its ends."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.node.config.config import ReplicationConfig, StorageConfig
from quorate.simulation.harness.cluster import node_host
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("protocol", "outage"),
    [("zab", "restart"), ("zab", "partition"), ("paxos", "partition"), ("raft", "short partition")],
)
def test_follower_stays_reachable_while_it_catches_up(protocol: str, outage: str) -> None:
    """A short partition leaves the connections open, with an outdated heartbeat ahead of the backlog."""
    cluster = ZooKeeperCluster(3, seed=1, protocol=protocol, replication=ReplicationConfig())
    cluster.settings = replace(cluster.settings, storage=StorageConfig())
    leader = cluster.start_all()
    late = (leader + 1) % 3
    others = cluster.nodes.keys() - {late}

    async def write() -> None:
        async with ZooKeeperClient([endpoint_of(leader)], Random(1)) as client:
            for number in range(6):
                await client.create(f"/{number}", bytes(30_000))

    cluster.pass_time(1)
    if outage == "restart":
        cluster.kill(late)
    else:
        for other in others:
            cluster.partition(late, other)
    cluster.pass_time(2 if outage == "short partition" else 8)
    cluster.simulation.network.link(node_host(leader), node_host(late)).bytes_per_s = 20_000
    cluster.run(write())
    if outage == "restart":
        cluster.start_and_wait(late)
    else:
        for other in others:
            cluster.heal(late, other)
    cluster.wait_for(lambda: cluster.nodes[leader].connectivity.reaches(late) or None)
    cluster.pass_time(2)
    assert cluster.applied_index(late) < cluster.applied_index(leader)

    def has_caught_up() -> bool | None:
        assert cluster.nodes[leader].connectivity.reaches(late) and cluster.nodes[late].connectivity.reaches(leader)
        assert cluster.leader() == leader
        return cluster.applied_index(late) == cluster.applied_index(leader) or None

    cluster.wait_for(has_caught_up)


def start_catch_up_of_only_follower(protocol: str, outage_s: int) -> tuple[ZooKeeperCluster, int, int]:
    """Return the cluster, the leader and the follower. A message takes 2 s at 1 Mbit/s, and the backlog 4.8 s."""
    cluster = ZooKeeperCluster(3, seed=1, protocol=protocol, replication=ReplicationConfig(max_message_bytes=1 << 18))
    cluster.settings = replace(cluster.settings, storage=StorageConfig())
    leader = cluster.start_all()
    late, down = (leader + 1) % 3, (leader + 2) % 3

    async def write() -> None:
        async with ZooKeeperClient([endpoint_of(leader)], Random(1)) as client:
            for number in range(20):
                await client.create(f"/{number}", bytes(30_000))

    cluster.pass_time(1)
    cluster.kill(late)
    cluster.run(write())
    cluster.kill(down)
    cluster.simulation.network.link(node_host(leader), node_host(late)).bytes_per_s = 125_000
    cluster.pass_time(outage_s)
    cluster.start_and_wait(late)
    cluster.pass_time(1)
    return cluster, leader, late


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
@pytest.mark.parametrize("outage_s", [0, 2], ids=["old leader", "new leader"])
def test_leader_keeps_its_role_while_its_only_follower_catches_up(protocol: str, outage_s: int) -> None:
    cluster, leader, late = start_catch_up_of_only_follower(protocol, outage_s)
    group = cluster.nodes[leader].groups()[0]
    term = group.leadership.term
    assert cluster.applied_index(late) < cluster.applied_index(leader)

    cluster.pass_time(6)

    assert (group.leadership.leader, group.leadership.term) == (leader, term)
    assert cluster.applied_index(late) == cluster.applied_index(leader)


def test_leader_steps_down_if_its_backlog_stops_arriving() -> None:
    cluster, leader, late = start_catch_up_of_only_follower("raft", 0)
    group = cluster.nodes[leader].groups()[0]
    assert group.leadership.leader == leader

    cluster.simulation.network.cut(node_host(leader), node_host(late))
    cluster.pass_time(2)

    assert group.leadership.leader is None


def test_leader_with_slow_links_is_replaced_if_the_others_form_a_quorum() -> None:
    cluster = ZooKeeperCluster(5, seed=1, replication=ReplicationConfig())
    cluster.settings = replace(cluster.settings, storage=StorageConfig())
    leader = cluster.start_all()
    fast, down, *slow = sorted(cluster.nodes.keys() - {leader})
    cluster.kill(down)
    cluster.pass_time(2)

    async def write() -> None:
        async with ZooKeeperClient([endpoint_of(leader)], Random(1)) as client:
            for node in slow:
                cluster.simulation.network.link(node_host(leader), node_host(node)).bytes_per_s = 20_000
            await client.create("/large", bytes(900_000))

    with suppress(Exception):  # The outcome of the write is unknown.
        cluster.run(asyncio.wait_for(write(), 0.5))
    cluster.pass_time(8)

    successor = cluster.nodes[fast].groups()[0].leadership.leader
    assert successor is not None and successor != leader
    assert cluster.nodes[successor].groups()[0].leadership.ready


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_elections_end_if_two_followers_are_slow_under_every_leader(protocol: str) -> None:
    cluster = ZooKeeperCluster(5, seed=1, protocol=protocol, replication=ReplicationConfig())
    cluster.settings = replace(cluster.settings, storage=StorageConfig())
    leader = cluster.start_all()
    fast, down, *slow = sorted(cluster.nodes.keys() - {leader})

    async def write(count: int) -> None:
        async with ZooKeeperClient([endpoint_of(leader)], Random(1)) as client:
            for number in range(count):
                await client.create(f"/{count}-{number}", bytes(30_000))

    cluster.pass_time(1)
    for node in slow:
        cluster.kill(node)
    cluster.run(write(40))
    for node in slow:
        for other in {leader, fast, *slow} - {node}:
            cluster.simulation.network.link(node_host(other), node_host(node)).bytes_per_s = 125_000
        cluster.start_and_wait(node)
    cluster.kill(down)
    cluster.pass_time(25)

    cluster.run(asyncio.wait_for(write(1), 5))
