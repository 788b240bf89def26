"""Runs scenarios from the public bug reports of other systems with many groups, which sleep, move and are deleted."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from quorate.consensus.api.replica import Role
from quorate.node.admin.health import health, readyz
from quorate.node.config.config import TimingConfig
from quorate.services.membership.commands import Remove, SetReplicas
from quorate.services.membership.safety_check import assess_change
from quorate.storage.snapshots import SnapshotStore
from tests.support.node.multi_group_cluster import MultiGroupCluster

TIMEOUT_S = TimingConfig().election_timeout_ms / 1000

pytestmark = pytest.mark.parametrize(
    "protocol", ["raft", *(pytest.param(name, marks=pytest.mark.integration) for name in ("paxos", "zab"))]
)


def wait_until_asleep(cluster: MultiGroupCluster) -> None:
    cluster.wait_for(lambda: all(g.is_asleep for node in cluster.nodes.values() for g in node.groups()) or None)


def sleeping_group(protocol: str) -> tuple[MultiGroupCluster, int, list[int]]:
    """Return a cluster, the ID of a group that has data and sleeps, and the nodes, with that group's leader first."""
    cluster = MultiGroupCluster()
    group = cluster.create(protocol=protocol)
    cluster.append(group, b"one")
    wait_until_asleep(cluster)
    leader = cluster.leader(group)
    return cluster, group, sorted(cluster.nodes, key=lambda node: node != leader)


def wait_for_leader_among(cluster: MultiGroupCluster, group: int, nodes: Iterable[int], timeout_s: float) -> int:
    replicas = [cluster.replica(node, group) for node in nodes]
    return cluster.wait_for(lambda: next((r.node_id for r in replicas if r.is_ready_leader()), None), timeout_s)


@pytest.mark.integration
def test_leader_is_cut_off_from_one_follower_after_the_other(protocol: str) -> None:
    """tikv/tikv#16429: the stale follower could not win, and the current one slept on, so no leader was elected."""
    cluster, group, (leader, stale, current) = sleeping_group(protocol)
    cluster.partition(leader, stale)
    cluster.append(group, b"two")
    cluster.partition(current, stale)  # Otherwise the leadership would move to the node that reaches both.
    cluster.pass_time(3)
    cluster.heal(current, stale)
    cluster.pass_time(3)
    assert cluster.leader(group) == leader
    cluster.partition(leader, current)
    wait_for_leader_among(cluster, group, [stale, current], 4 * TIMEOUT_S)
    cluster.wait_for_data(group, [stale, current], b".onetwo")


@pytest.mark.integration
def test_disk_of_a_sleeping_leader_hangs(protocol: str) -> None:
    """tikv/tikv#18916: the node still sent heartbeats, so its sleeping groups failed over only after ten minutes."""
    cluster, group, (leader, *followers) = sleeping_group(protocol)
    cluster.pass_time(10)  # A new leader does not give up its leadership.
    cluster.disks[leader].sync_s = (600, 600)
    replica = cluster.replica(followers[0], group)

    async def submit() -> None:
        replica.submit([b"two"], [None])

    cluster.simulation.run(cluster.machine(followers[0]), submit())
    for other in cluster.nodes[leader].groups():
        wait_for_leader_among(cluster, other.group_id, followers, 5 * TIMEOUT_S)
    cluster.wait_for_data(group, followers, b".onetwo")


@pytest.mark.integration
def test_sleeping_peers_are_not_reported_as_down(protocol: str) -> None:
    """tikv/tikv#10017: time asleep counted as time without a response, which misled the placement of replicas."""
    cluster, _, nodes = sleeping_group(protocol)
    cluster.pass_time(15)
    for node in cluster.nodes.values():
        status, peers = node.status(), node.peer_status
        assert health(status)[0] and readyz(status)[0] and all(member.connected for member in status.members)
        assert peers.lags() == dict.fromkeys(nodes, 0)
        assert not assess_change(node.members, Remove(0, 2), peers.connected_nodes(), peers.lags()).before.unreachable


@pytest.mark.integration
def test_leadership_moves_to_a_follower_that_was_unreachable_during_sleep(protocol: str) -> None:
    """cockroachdb/cockroach#103828: the follower stayed marked as behind, so that transfers to it were refused."""
    cluster, group, (leader, follower, other) = sleeping_group(protocol)
    for change in (cluster.partition, cluster.heal):
        change(leader, follower)
        change(other, follower)
        cluster.pass_time(3)
    wait_until_asleep(cluster)
    transfer = cluster.nodes[leader].leader_transfer.transfer(cluster.replica(leader, group), "request", "", follower)
    assert cluster.simulation.run(cluster.machine(leader), transfer) is None
    wait_for_leader_among(cluster, group, [follower], TIMEOUT_S)


@pytest.mark.integration
def test_restarted_node_needs_a_snapshot_of_a_sleeping_group(protocol: str) -> None:
    """cockroachdb/cockroach#37906: the snapshot was sent only once a request woke the group, and that request hung."""
    cluster, group, (*others, returning) = sleeping_group(protocol)
    cluster.kill(returning)
    cluster.append(group, b"two")
    cluster.wait_for_data(group, others, b"two")
    for node in others:
        cluster.take_snapshots(node)
        cluster.pass_time(0.5)
        cluster.kill(node)  # This drops the compacted entries that the node still has in memory.
        cluster.start_and_wait(node)
    wait_until_asleep(cluster)
    start_s, leader = cluster.simulation.now_s, cluster.leader(group)
    cluster.start(returning)
    cluster.wait_for_data(group, [returning], b".onetwo")
    assert cluster.simulation.now_s - start_s < 2 and cluster.leader(group) == leader
    assert SnapshotStore(cluster.disks[returning]).newest(group) is not None
    cluster.close()


@pytest.mark.integration
def test_removed_replicas_cannot_elect_a_leader_among_themselves(protocol: str) -> None:
    """cockroachdb/cockroach#1865: nodes that missed their removal are a quorum of the configuration that they know."""
    cluster = MultiGroupCluster(5)
    group = cluster.create((0, 1, 2), protocol)
    cluster.append(group, b"one")
    cluster.wait_for_data(group, range(3), b"one")
    for removed, nodes in ((0, (1, 2, 3)), (1, (2, 3, 4))):
        cluster.kill(removed)
        cluster.pass_time(1)
        cluster.move(group, nodes)
    cluster.append(group, b"two")
    for removed in (0, 1):
        for member in (2, 3, 4):
            cluster.partition(removed, member)
        cluster.start(removed)
    stale = [cluster.replica(removed, group) for removed in (0, 1)]
    for _ in range(30):
        cluster.pass_time(0.1)
        assert all(replica.leadership.role is not Role.LEADER for replica in stale)
    # Node 0 is added again before it has learned of its removal.
    cluster.execute(SetReplicas(group, (0, 2, 3)))
    for removed in (0, 1):
        for member in (2, 3, 4):
            cluster.heal(removed, member)
    cluster.move(group, (0, 2, 3))
    cluster.wait_for_data(group, [0, 2, 3], b".onetwo")
    cluster.wait_for(lambda: group not in cluster.stored_groups(1) or None)
