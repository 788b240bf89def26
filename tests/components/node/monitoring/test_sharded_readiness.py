"""Tests the readiness of simulated nodes during a reshard, a shard's election and a restart."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import permutations, product

import pytest

from quorate.net.wire.admin import HealthCheck
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.liveness.readiness import is_partitioned_away
from quorate.simulation.runtime.gc_control import isolated_run
from tests.support.objects_cluster import ObjectsCluster, sharded_cluster

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _isolate() -> Iterator[None]:
    with isolated_run():
        yield


def sample_readiness(cluster: ObjectsCluster, nodes: list[int], duration_s: float) -> Iterator[bool]:
    for _ in range(int(duration_s / 0.04)):
        cluster.sleep(0.04)
        yield from (not cluster.nodes.nodes[node].status().failing(HealthCheck.READY) for node in nodes)


def test_nodes_stay_ready_during_a_reshard_and_a_leadership_transfer() -> None:
    cluster = ObjectsCluster()
    for source, target in permutations(map(node_host, range(3)), 2):
        cluster.simulation.network.link(source, target).delay_s = 0.04, 0.041
    cluster.sleep(3)
    cluster.start_reshard(2, 3)
    assert all(sample_readiness(cluster, [0, 1, 2], 3))

    leader = cluster.leader_of(0)
    node = cluster.nodes.nodes[leader]
    [group] = (group for group in node.groups() if group.name == "objects/0")
    cluster.simulation.start(cluster.nodes.machine(leader), node.leader_transfer.transfer(group, "request", "a test"))
    assert all(sample_readiness(cluster, [0, 1, 2], 1))
    assert cluster.leader_of(0) != leader


def restart_without_shard_peers() -> tuple[ObjectsCluster, int, list[int]]:
    """Restart a node that cannot hear the other replicas of its shard. Return the cluster, that node and the others."""
    cluster = sharded_cluster(6, 2, 3)
    cluster.wait_until(lambda: all(len(cluster.replicas(shard)) == 3 for shard in range(2)))
    shard = int(cluster.nodes.leader(CLUSTER_GROUP) in cluster.replicas(0))
    node, *others = cluster.replicas(shard)
    cluster.nodes.kill(node)
    for other in others:
        cluster.simulation.network.cut(node_host(other), node_host(node))
    cluster.sleep(1)
    cluster.boot(node)
    cluster.wait_until(lambda: node in cluster.routers())
    return cluster, node, others


def test_restarted_node_waits_for_the_replicas_that_only_its_peers_reach() -> None:
    cluster, node, others = restart_without_shard_peers()
    assert not any(sample_readiness(cluster, [node], 3))

    for other in others:  # Now the shard is lost.
        cluster.nodes.kill(other)
    cluster.sleep(1)
    assert all(sample_readiness(cluster, [node], 0.2))


def test_node_that_is_behind_does_not_become_ready_by_losing_its_peers() -> None:
    cluster, node, _ = restart_without_shard_peers()
    cluster.sleep(3)
    for peer in cluster.nodes.nodes.keys() - {node}:  # The node still hears the cluster group's leader.
        cluster.simulation.network.cut(node_host(node), node_host(peer))
    assert not any(sample_readiness(cluster, [node], 3))


def partition(cluster: ObjectsCluster, side: Iterable[int], other_side: Iterable[int]) -> None:
    for first, second in product(map(node_host, side), map(node_host, other_side)):
        cluster.simulation.network.cut(first, second)
        cluster.simulation.network.cut(second, first)


def is_exempt_in_simulator(cluster: ObjectsCluster, node: int) -> bool:
    [shard] = (group for group in cluster.nodes.nodes[node].status().groups if not group.has_applied_read_index)
    assert cluster.nodes.leader(shard.group) is not None
    return is_partitioned_away(cluster.nodes, node, shard.group)


def test_cluster_leader_alone_does_not_show_that_a_shard_is_lost() -> None:
    cluster, node, others = restart_without_shard_peers()
    cluster.sleep(3)
    leader = cluster.nodes.leader(CLUSTER_GROUP)
    assert leader is not None
    partition(cluster, [leader], others)
    partition(cluster, [node], cluster.nodes.nodes.keys() - {node, leader})
    assert not any(sample_readiness(cluster, [node], 3))
    assert not is_exempt_in_simulator(cluster, node)


def test_shard_that_is_partitioned_away_counts_as_lost() -> None:
    cluster, node, others = restart_without_shard_peers()
    cluster.sleep(3)
    assert not is_exempt_in_simulator(cluster, node)
    partition(cluster, others, cluster.nodes.nodes.keys() - {*others})
    cluster.sleep(2)
    assert all(sample_readiness(cluster, [node], 1))
    assert is_exempt_in_simulator(cluster, node)


def test_half_of_the_voters_without_the_cluster_leader_do_not_show_that_a_shard_is_lost() -> None:
    cluster, node, others = restart_without_shard_peers()
    cluster.sleep(3)
    leader = cluster.nodes.leader(CLUSTER_GROUP)
    assert leader is not None
    partition(cluster, [leader, *others], cluster.nodes.nodes.keys() - {leader, *others})
    assert not any(sample_readiness(cluster, [node], 3))
    assert not is_exempt_in_simulator(cluster, node)
