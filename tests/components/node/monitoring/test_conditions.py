"""Tests when a node is ready, on status documents and on simulated nodes whose packets are dropped."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

import pytest

from quorate.net.wire.admin import HealthCheck, NodeStatus
from quorate.node.config.address import parse_address
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.monitoring import conditions, readiness
from quorate.services.monitoring import ConditionType
from quorate.simulation.harness.cluster import node_host
from tests.support.node.simulated_cluster import ZooKeeperCluster
from tests.support.node.status_documents import group, member, router_status, status

BEHIND = {"has_applied_read_index": False}
LEADERLESS = {"leader": None}
LAGGING = {"lagging": True}
LEARNER = {"role": "learner"}


def obstacles(document: NodeStatus) -> set[str]:
    return {condition.code for condition in document.failing(HealthCheck.READY)}


@pytest.mark.parametrize(
    ("shard", "cluster", "expected"),
    [
        pytest.param(BEHIND, {}, {"catching_up"}, id="voter"),
        pytest.param({}, BEHIND, {"catching_up"}, id="voter of the cluster group"),
        pytest.param(BEHIND | LEARNER, {}, set(), id="moving replica"),
        pytest.param(BEHIND | LEARNER, LEARNER, {"catching_up"}, id="new member"),
        pytest.param({}, BEHIND | LEARNER | LEADERLESS, set(), id="data node without the core"),
        pytest.param(BEHIND | LEADERLESS, {}, set(), id="lost shard"),
        pytest.param(LEADERLESS | {"reported_leader": 2}, {}, {"leader_unreachable"}, id="broken link"),
        pytest.param(LAGGING, {}, {"lagging"}, id="lagging voter"),
        pytest.param(LAGGING | LEARNER, LAGGING, set(), id="lag without clients"),
        pytest.param(LAGGING | LEADERLESS, {}, set(), id="lag in a lost shard"),
        pytest.param(LEADERLESS, LEADERLESS, {"no_leader", "isolated"}, id="minority"),
    ],
)
def test_readiness_of_a_sharded_node(shard: dict[str, Any], cluster: dict[str, Any], expected: set[str]) -> None:
    follower = {"role": "follower", "leader": 1}
    groups = [group("objects", name="objects/0") | follower | shard, group("cluster") | follower | cluster]
    assert obstacles(status(groups=groups, routers=[router_status(map_version=1)])) == expected


@pytest.mark.parametrize(
    ("leader", "voters", "connected", "is_exempt"),
    [
        pytest.param(1, [0, 1, 2], {0, 1}, True, id="majority"),
        pytest.param(1, [0, 1, 2], {0, 2}, False, id="unreachable leader"),
        pytest.param(1, [0, 1, 2, 3], {0, 1}, True, id="half"),
        pytest.param(None, [0, 1, 2, 3], {0, 1}, False, id="even split"),
        pytest.param(1, [0, 1, 2, 3, 4], {0, 1}, False, id="only the leader"),
        pytest.param(1, [1, 2, 3], {0, 1, 4}, False, id="data nodes do not count"),
        pytest.param(1, [1, 2, 3], {0}, False, id="knows the leader before any link works"),
        pytest.param(0, [0, 1, 2], {0, 2}, True, id="leads a follower"),
        pytest.param(0, [0, 1, 2], {0}, False, id="has not stepped down yet"),
        pytest.param(0, [0, 1], {0}, False, id="leader is half of the voters"),
        pytest.param(0, [0], {0}, True, id="only voter"),
    ],
)
def test_shard_counts_as_lost_only_with_links_to_half_of_the_voters(
    leader: int | None, voters: list[int], connected: set[int], is_exempt: bool
) -> None:
    shard = group("objects", name="objects/0", role="candidate") | BEHIND | LEADERLESS
    cluster = group("cluster", role="leader" if leader == 0 else "follower", leader=leader, voters=voters)
    members = [member(node, connected=node in connected) for node in range(5)]
    document = status(groups=[shard, cluster], members=members, routers=[router_status(map_version=1)])
    assert ("catching_up" not in obstacles(document)) == is_exempt


def test_isolated_node_is_not_ready_although_it_leads_its_only_shard() -> None:
    groups = [group("objects", name="objects/0", voters=[0]), group("cluster") | LEARNER | LEADERLESS]
    members = [member(0), member(1, connected=False)]
    assert obstacles(status(groups=groups, members=members, routers=[router_status(map_version=1)])) == {"isolated"}


def test_full_node_stays_ready_although_it_lags() -> None:
    assert not obstacles(status(groups=[group() | LAGGING], disk_full=True))


def test_new_member_waits_for_all_of_its_services() -> None:
    assert obstacles(status(loading_services=["etcd"])) == {"service_starting"}


def test_every_condition_is_listed_for_the_reference_once() -> None:
    listed = conditions.CONDITION_TYPES
    assert {each for each in vars(conditions).values() if isinstance(each, ConditionType)} <= {*listed}
    assert len({each.code for each in listed}) == len(listed)


def start_cluster() -> ZooKeeperCluster:
    cluster = ZooKeeperCluster(3)
    cluster.start_all()
    cluster.pass_time(2)
    assert [node.status().conditions for node in cluster.nodes.values()] == [(), (), ()]
    return cluster


def set_links(cluster: ZooKeeperCluster, node: int, peers: Iterable[int], *, is_cut: bool) -> None:
    """Drop or deliver the packets from `node` to `peers`."""
    network = cluster.simulation.network
    for peer in peers:
        (network.cut if is_cut else network.heal)(node_host(node), node_host(peer))


def send_command(cluster: ZooKeeperCluster, node: int, word: bytes = b"isro") -> bytes:
    async def ask() -> bytes:
        reader, writer = await asyncio.open_connection(*parse_address(cluster.client_addresses()[node]))
        writer.write(word)
        return await reader.read()

    return cluster.run(ask())


@pytest.mark.integration
def test_node_whose_listener_opened_without_a_leader_is_ready_only_after_a_read_index(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(readiness, "LAG_CHECK_MS", 60_000)  # The lag check would request a read index too.
    cluster = start_cluster()
    cluster.kill(2)
    set_links(cluster, 2, [0, 1], is_cut=True)
    cluster.start_and_wait(2)
    node = cluster.nodes[2]
    replica = node.groups()[0]
    cluster.wait_for(lambda: all(each.opened.is_set() for each in node.groups()) or None)
    for peer in (0, 1):  # The node hears from the leader at least one round trip before it gets a read index.
        cluster.simulation.network.link(node_host(2), node_host(peer)).delay_s = (0.1, 0.1)
    set_links(cluster, 2, [0, 1], is_cut=False)
    cluster.wait_for(lambda: replica.leadership.leader)
    assert "catching_up" in obstacles(node.status())
    assert send_command(cluster, 2) == b"null" and b"not currently serving" in send_command(cluster, 2, b"srvr")
    assert b"zk_server_state" in send_command(cluster, 2, b"mntr")
    cluster.pass_time(3)
    assert not obstacles(node.status()) and send_command(cluster, 2) == b"rw"


def test_both_ends_report_a_link_that_drops_packets_in_one_direction() -> None:
    cluster = start_cluster()
    set_links(cluster, 1, [2], is_cut=True)
    cluster.pass_time(1.5)
    assert [cluster.nodes[node].status().has_condition("peer_unreachable") for node in range(3)] == [False, True, True]


def test_node_learns_from_a_peer_that_its_leader_is_only_unreachable() -> None:
    cluster = start_cluster()
    leader = cluster.wait_for(lambda: cluster.leader(CLUSTER_GROUP))
    follower, other = (node for node in range(3) if node != leader)
    set_links(cluster, leader, [follower], is_cut=True)
    cluster.wait_for(lambda: cluster.nodes[follower].status().has_condition("leader_unreachable") or None)
    set_links(cluster, other, [follower], is_cut=True)
    cluster.pass_time(2)
    assert obstacles(cluster.nodes[follower].status()) == {"no_leader"}
