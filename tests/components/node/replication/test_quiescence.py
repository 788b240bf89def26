"""Tests that idle groups sleep, and that sleep is invisible to clients and does not delay failover."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.node.config.config import TimingConfig
from quorate.node.replication.group import ReplicatedGroup
from quorate.services.membership.commands import Remove
from quorate.simulation.harness.cluster import node_host
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of

pytestmark = pytest.mark.integration


TIMEOUT_S = TimingConfig().election_timeout_ms / 1000


@pytest.fixture(params=["raft", "paxos", "zab"])
def cluster(request: pytest.FixtureRequest) -> ZooKeeperCluster:
    cluster = ZooKeeperCluster(protocol=request.param)
    cluster.start_all()
    wait_until_asleep(cluster)
    return cluster


def all_groups(cluster: ZooKeeperCluster) -> list[ReplicatedGroup]:
    return [group for node in cluster.nodes.values() for group in node.groups()]


def group_of(cluster: ZooKeeperCluster, node: int) -> ReplicatedGroup:
    group = cluster.group(node)
    assert group is not None
    return group


def wait_until_asleep(cluster: ZooKeeperCluster) -> None:
    cluster.wait_for(lambda: all(group.is_asleep for group in all_groups(cluster)) or None)


async def write(cluster: ZooKeeperCluster, node: int) -> None:
    async with ZooKeeperClient([endpoint_of(node)], cluster.random, timeout_ms=4_000) as client:
        await client.create("/n-", sequential=True)


def test_sleeping_leader_keeps_its_term_but_claims_no_quorum_contact(cluster: ZooKeeperCluster) -> None:
    leader = group_of(cluster, cluster.wait_for_leader())
    before, contact_ms = cluster.describe(), leader.quorum_contact_ms()
    cluster.pass_time(5)
    assert all(group.is_asleep for group in all_groups(cluster))
    assert (cluster.describe(), leader.quorum_contact_ms()) == (before, contact_ms)


def test_first_request_on_any_node_is_fast_and_causes_no_election(cluster: ZooKeeperCluster) -> None:
    leaderships = [group.leadership for group in all_groups(cluster)]
    for node in cluster.nodes:
        cluster.pass_time(3 * TIMEOUT_S)
        start_s = cluster.simulation.now_s
        cluster.run(write(cluster, node))
        assert cluster.simulation.now_s - start_s < TIMEOUT_S / 4
        wait_until_asleep(cluster)
    # A pre-vote would have replaced these objects, even if it had failed.
    assert all(group.leadership is old for group, old in zip(all_groups(cluster), leaderships, strict=True))


def test_group_with_a_session_stays_awake(cluster: ZooKeeperCluster) -> None:
    client = ZooKeeperClient([endpoint_of(0)], cluster.random, timeout_ms=4_000)
    cluster.run(client.start())
    for _ in range(10):
        cluster.pass_time(0.5)
        assert not any(group_of(cluster, node).is_asleep for node in cluster.nodes)
    cluster.run(client.close())


def cut_outgoing(cluster: ZooKeeperCluster, node: int) -> None:
    for peer in cluster.nodes.keys() - {node}:
        cluster.simulation.network.cut(node_host(node), node_host(peer))


def cut_incoming(cluster: ZooKeeperCluster, node: int) -> None:
    for peer in cluster.nodes.keys() - {node}:
        cluster.simulation.network.cut(node_host(peer), node_host(node))


@pytest.mark.parametrize(
    ("fault", "max_timeouts"),
    [
        pytest.param(ZooKeeperCluster.kill, 0.75, id="kill"),
        pytest.param(lambda cluster, node: cluster.machine(node).pause(), 2.25, id="pause"),
        pytest.param(cut_outgoing, 2.25, id="cut_outgoing"),
        # The followers' timers start only when the leader has stepped down.
        pytest.param(cut_incoming, 3.5, id="cut_incoming"),
    ],
)
def test_failover_takes_no_longer_than_when_awake(
    cluster: ZooKeeperCluster, fault: Callable[[ZooKeeperCluster, int], object], max_timeouts: float
) -> None:
    old_leader = cluster.wait_for_leader()
    cluster.pass_time(2)
    fault(cluster, old_leader)
    others = [group_of(cluster, node) for node in cluster.nodes if node != old_leader]
    cluster.wait_for(lambda: any(group.is_ready_leader() for group in others) or None, max_timeouts * TIMEOUT_S)


def test_isolated_leader_steps_down(cluster: ZooKeeperCluster) -> None:
    leader = cluster.wait_for_leader()
    cut_incoming(cluster, leader)
    cut_outgoing(cluster, leader)
    cluster.pass_time(1.25 * TIMEOUT_S)
    assert not group_of(cluster, leader).is_ready_leader()


def test_groups_sleep_without_a_dead_follower_and_wake_for_its_return(cluster: ZooKeeperCluster) -> None:
    leader = cluster.wait_for_leader()
    follower = (leader + 1) % 3
    cluster.lose_power(follower)
    cluster.run(write(cluster, leader))
    wait_until_asleep(cluster)
    cluster.start_and_wait(follower)
    cluster.wait_for(lambda: len(cluster.store_digests()) == 1 or None, 2)
    wait_until_asleep(cluster)
    assert set(cluster.nodes[follower].peer_status.lags().items()) == {(node, 0) for node in cluster.nodes}


def test_membership_change_reaches_sleeping_groups(cluster: ZooKeeperCluster) -> None:
    cluster.change_membership(Remove(0, (cluster.wait_for_leader() + 1) % 3), timeout_s=5)
    assert len(cluster.voters()) == 2
