"""Tests for the detection of broken links, and for where the leaders go, on simulated nodes."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Iterable
from itertools import permutations, product

import pytest

from quorate.node.config.config import NodeConfig, PlacementConfig
from quorate.node.leaders import policy
from quorate.node.replication.group import ReplicatedGroup
from quorate.services.membership.commands import Remove, SetLeaderZone
from quorate.simulation.harness.cluster import node_host
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of
from tests.support.zookeeper.raw_client import RawClient

pytestmark = pytest.mark.integration

PROTOCOLS = ["raft", "paxos", "zab"]


class ZonedCluster(ZooKeeperCluster):
    """A started cluster in which each node is in a zone that is named after its ID."""

    def __init__(self, count: int = 3, protocol: str = "raft", round_trip_s: float = 0.001) -> None:
        super().__init__(count, protocol=protocol)
        for source, target in permutations(map(node_host, range(count)), 2):
            self.simulation.network.link(source, target).delay_s = (round_trip_s / 2, round_trip_s / 2 + 0.001)
        self.start_all()
        self.wait_for(lambda: all(group.is_asleep for group in self.replicas()) or None)

    def config(self, node: int) -> NodeConfig:
        return dataclasses.replace(super().config(node), placement=PlacementConfig(zone=self.zone(node)))

    def zone(self, node: int) -> str:
        return str(node)

    def replicas(self) -> list[ReplicatedGroup]:
        return [group for node in self.nodes.values() for group in node.groups()]

    def leader_first(self) -> list[int]:
        return sorted(self.nodes, key=lambda node: node != self.leader())

    def terms(self) -> list[int]:
        return [group.leadership.term for group in self.replicas()]

    def wait_for_leaders(self, nodes: set[int], timeout_s: float) -> None:
        """Wait until the nodes lead both groups."""
        groups = [group for group in self.replicas() if group.node_id in nodes]
        self.wait_for(lambda: sum(group.is_ready_leader() for group in groups) == 2 or None, timeout_s)

    def prefer(self, node: int) -> None:
        self.simulation.run(self.machine(node), self.nodes[node].shard_operations.set_leader_zone(str(node)))
        self.wait_for_leaders({node}, 10)

    def cut(self, source: int, target: int) -> None:
        self.simulation.network.cut(node_host(source), node_host(target))

    def assert_stable(self, duration_s: float) -> None:
        self.pass_time(0.5)
        terms = self.terms()
        self.pass_time(duration_s)
        assert self.terms() == terms


def test_all_nodes_notice_a_one_way_link_within_a_second() -> None:
    cluster = ZonedCluster()
    views = [cluster.nodes[node].connectivity for node in range(3)]
    cluster.cut(0, 1)
    cluster.pass_time(1)
    assert [view.reachable for view in views] == [{2}, {2}, {0, 1}]
    assert (views[2].unreachable_from(0), views[1].unreachable_from(0)) == ((1,), None)
    cluster.pass_time(1)
    assert views[0].one_way == {1}
    cluster.simulation.network.heal(node_host(0), node_host(1))
    cluster.wait_for(lambda: all(len(view.reachable) == 2 and not view.one_way for view in views) or None, 2)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_follower_forgets_a_leader_that_cannot_hear_it(protocol: str) -> None:
    cluster = ZonedCluster(protocol=protocol)
    leader, follower, other = cluster.leader_first()
    cluster.cut(follower, leader)
    cluster.cut(follower, other)
    for duration_s in (1.3, 0.5, 0.5):
        cluster.pass_time(duration_s)
        assert cluster.nodes[follower].groups()[0].leadership.leader is None


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_silent_leader_is_replaced_quickly_over_slow_links(protocol: str) -> None:
    cluster = ZonedCluster(protocol=protocol, round_trip_s=0.15)
    leader, *others = cluster.leader_first()
    cluster.lose_power(leader)
    cluster.wait_for_leaders({*others}, 2.2)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_connectivity_outranks_the_preferred_zone(protocol: str) -> None:
    cluster = ZonedCluster(protocol=protocol)
    leader, preferred, other = cluster.leader_first()
    cluster.prefer(preferred)
    cluster.partition(preferred, leader)
    cluster.wait_for_leaders({other}, 1.8)
    cluster.assert_stable(8)
    cluster.heal(preferred, leader)
    cluster.wait_for_leaders({preferred}, 15)


def test_move_to_a_distant_zone_fails_no_forwarded_write() -> None:
    cluster = ZonedCluster(round_trip_s=0.15)
    frontends = {node: each.cluster_frontend for node, each in cluster.nodes.items() if each.cluster_frontend}
    writer, preferred = (node for node, frontend in frontends.items() if frontend.leadership.leader != node)

    async def write() -> None:
        writes = []
        for _ in range(300):
            writes.append(frontends[writer].submit(SetLeaderZone(str(preferred))))
            await asyncio.sleep(0.025)
        await asyncio.gather(*writes)

    cluster.simulation.run(cluster.machine(writer), write())
    cluster.wait_for_leaders({preferred}, 1)


def test_leaders_gather_in_one_core_if_no_node_reaches_more_members() -> None:
    cluster = ZonedCluster(5)
    cluster.prefer(4)
    for link in [(0, 4), (1, 3), (2, 3)]:
        cluster.partition(*link)
    cluster.wait_for_leaders({0, 1, 2}, 1.8)
    cluster.assert_stable(5)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_voters_that_have_lost_the_leader_help_its_successor_to_take_over(protocol: str) -> None:
    """Node 4 would win a ZAB election again, and node 1 has no quorum without node 0 or node 2."""
    cluster = ZonedCluster(5, protocol)
    cluster.prefer(4)
    cluster.pass_time(7)  # Just after the start, an unreachable node may still be connecting.
    for link in [(0, 4), (2, 4), (0, 3), (1, 3), (2, 3)]:
        cluster.partition(*link)
    cluster.wait_for_leaders({0, 1, 2}, 1.6)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_voters_that_have_missed_a_term_help_the_successor_too(protocol: str) -> None:
    cluster = ZonedCluster(5, protocol)
    cluster.prefer(3)
    for link in product((0, 2), (1, 3, 4)):
        cluster.partition(*link)
    cluster.prefer(4)
    cluster.partition(1, 3)
    cluster.heal(0, 1)
    cluster.heal(2, 1)
    cluster.wait_for_leaders({0, 1, 2}, 10)


def test_flapping_link_soon_stops_moving_the_leaders() -> None:
    cluster = ZonedCluster()
    cluster.prefer(0)
    terms = []
    for _ in range(4):
        cluster.partition(0, 1)
        cluster.pass_time(2)
        terms.append(cluster.terms())
        cluster.heal(0, 1)
        cluster.pass_time(10)
    assert terms[0] != terms[2] == cluster.terms()


def test_successful_transfer_of_the_cluster_group_does_not_count_as_a_lost_election_later() -> None:
    cluster = ZonedCluster()
    cluster.prefer(0)
    for _ in range(2):
        cluster.pass_time(5)
        cluster.partition(0, 1)
        cluster.wait_for_leaders({2}, 10)
        cluster.heal(0, 1)
        cluster.wait_for_leaders({0}, 20)


def test_links_that_fail_in_turn_stop_moving_the_leaders_until_one_stays_broken() -> None:
    cluster = ZonedCluster()
    terms = []
    for peer in [0, 1] * 5:
        cluster.partition(2, peer)
        cluster.pass_time(2)
        cluster.heal(2, peer)
        cluster.pass_time(2)
        terms.append(cluster.terms())
    assert terms[-3] == terms[-1]
    leader = cluster.wait_for_leader()
    cluster.partition(2, leader)
    cluster.wait_for_leaders({1 - leader}, 12)


def test_node_that_keeps_giving_up_the_leadership_gets_it_back_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "LONG_PAUSE_MS", 10_000)
    cluster = ZonedCluster()
    cluster.prefer(0)
    node = cluster.nodes[0]
    group = node.groups()[0]
    for trigger, pause_s in ("stalls", 10), ("stalls", 20), ("request", 10):
        cluster.pass_time(10)  # A new leader ignores its stalls.
        if trigger == "stalls":
            stall(cluster, [0], 2)
            cluster.wait_for(lambda: node._monitor.stall_detector.stall is None or None)
        else:
            cluster.simulation.run(cluster.machine(0), node.leader_transfer.transfer(group, trigger, "a test"))
        cluster.pass_time(pause_s - 1)
        assert not group.is_ready_leader()
        cluster.wait_for_leaders({0}, 5)


def test_node_that_fails_and_reconnects_link_by_link_moves_no_leader() -> None:
    cluster = ZonedCluster()
    leader, follower, other = cluster.leader_first()
    cluster.partition(follower, leader)
    cluster.partition(follower, other)
    cluster.pass_time(2)
    cluster.heal(follower, other)
    cluster.pass_time(4)
    assert cluster.leader() == leader
    cluster.wait_for_leaders({other}, 5)


def test_next_node_of_the_preferred_zone_leads_if_the_first_never_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ZonedCluster, "zone", lambda _, node: "ab"[node >= 2])
    cluster = ZonedCluster(4)
    cluster.simulation.run(cluster.machine(0), cluster.nodes[0].shard_operations.set_leader_zone("a"))
    cluster.wait_for_leaders({0, 1}, 10)
    accepts = policy.accepts_request
    monkeypatch.setattr(policy, "accepts_request", lambda view, group, node: node != 2 and accepts(view, group, node))
    cluster.simulation.run(cluster.machine(0), cluster.nodes[0].shard_operations.set_leader_zone("b"))
    cluster.wait_for_leaders({3}, 15)


def break_link_beside_failing_node(count: int) -> ZonedCluster:
    """Let the service fail on node 2, and break the link between node 0 and the leader, node 1."""
    cluster = ZonedCluster(count)
    cluster.prefer(1)
    cluster.simulation.run(cluster.machine(1), cluster.nodes[1].shard_operations.set_leader_zone(""))
    cluster.nodes[2]._catalog.report_problem(1, "zookeeper", "its port is in use")
    cluster.pass_time(5)
    cluster.partition(0, 1)
    return cluster


def test_leader_with_a_broken_link_tries_another_node_if_the_service_fails_on_the_first() -> None:
    cluster = break_link_beside_failing_node(4)
    cluster.wait_for(lambda: cluster.leader() == 3 or None, 6)
    cluster.assert_stable(3)


def test_leader_with_a_broken_link_tries_another_node_if_the_first_hands_the_leadership_back() -> None:
    cluster = ZonedCluster(4)
    cluster.prefer(1)
    cluster.simulation.run(cluster.machine(1), cluster.nodes[1].shard_operations.set_leader_zone(""))
    cluster.pass_time(5)
    cluster.partition(0, 1)
    cluster.wait_for_leaders({2}, 3)
    node = cluster.nodes[2]
    cluster.simulation.run(cluster.machine(2), node.leader_transfer.transfer(node.groups()[0], "fsync", "a test", 1))
    cluster.wait_for(lambda: cluster.leader() == 3 or None, 3)


def test_leadership_does_not_bounce_off_a_better_connected_node_whose_service_fails() -> None:
    cluster = break_link_beside_failing_node(3)
    cluster.pass_time(3)
    cluster.assert_stable(8)
    assert cluster.leader() != 2


def test_leadership_enters_the_core_through_a_node_whose_service_fails() -> None:
    cluster = ZonedCluster(5)
    cluster.prefer(0)
    cluster.nodes[2]._catalog.report_problem(1, "zookeeper", "its port is in use")
    cluster.pass_time(7)
    for link in [(1, 2), *product((0, 1), (3, 4))]:
        cluster.partition(*link)
    cluster.wait_for(lambda: cluster.leader() in (3, 4) or None, 6)
    cluster.pass_time(2)  # The nodes outside the core learn the new term late.
    cluster.assert_stable(3)


@pytest.mark.parametrize("failing", [(), (0,), (1,), (2,), (0, 1), (0, 2), (1, 2), (0, 1, 2)], ids=str)
def test_leadership_comes_to_rest_beside_a_broken_link(failing: tuple[int, ...]) -> None:
    """If the service fails on the whole core, nodes 0 and 2, the leadership must not try to enter it."""
    cluster = ZonedCluster()
    cluster.prefer(1)
    cluster.pass_time(5)
    for node in failing:
        cluster.nodes[node]._catalog.report_problem(1, "zookeeper", "its port is in use")
    cluster.partition(0, 1)
    cluster.pass_time(4)
    cluster.assert_stable(8)
    assert cluster.leader() == next((node for node in (2, 0, 1) if node not in failing), 2)


def stall(cluster: ZonedCluster, nodes: Iterable[int], duration_s: int) -> None:
    for _ in range(duration_s):
        for node in nodes:
            cluster.nodes[node]._monitor._on_loop_stall(200)
        cluster.pass_time(1)


def test_stalling_leader_yields_once_it_is_not_new_and_another_node_does_not_stall() -> None:
    cluster = ZonedCluster()
    leader, stalling, other = cluster.leader_first()
    stall(cluster, [leader], 2)
    stall(cluster, [leader, stalling, other], 10)
    assert cluster.leader() == leader
    stall(cluster, [leader, stalling], 14)
    assert cluster.leader() == other


@pytest.mark.parametrize("unfit_index", [0, 1])
@pytest.mark.parametrize("cause", ["stop", "removal", "pause", "operator"])
def test_transfer_that_bypasses_the_plan_avoids_an_unfit_voter(cause: str, unfit_index: int) -> None:
    cluster = ZonedCluster()
    leader, *others = cluster.leader_first()
    node, unfit = cluster.nodes[leader], others.pop(unfit_index)
    stall(cluster, [unfit], 2)  # A new leader ignores its stalls, so the plan does not correct a wrong choice.
    if cause == "stop":
        cluster.stop(leader, lambda: None)
    elif cause == "removal":
        cluster.change_membership(Remove(0, leader))
    elif cause == "pause":
        cluster.simulation.run(cluster.machine(leader), node.prepare_for_pause(1))
    else:
        cluster.simulation.run(cluster.machine(leader), node.operations._handle_transfer({}))
    cluster.pass_time(0.5)
    assert [cluster.leader()] == others


@pytest.mark.parametrize("fault", ["link", "service"])
def test_session_of_a_dead_client_expires_while_a_fault_follows_the_leader(fault: str) -> None:
    """Each fault is shorter than the session's timeout, which restarts with each new leader."""
    cluster = ZonedCluster()
    cluster.run(RawClient.open(endpoint_of(0), timeout_ms=10_000))
    assert cluster.stores[0].sessions
    for _ in range(20):
        leader, other, _ = cluster.leader_first()
        if fault == "link":
            cluster.partition(leader, other)
        else:
            cluster.nodes[leader]._catalog.report_problem(1, "zookeeper", "its worker has crashed")
        cluster.pass_time(2)
        if fault == "link":
            cluster.heal(leader, other)
        cluster.nodes[leader]._catalog.clear_problem(1)
        cluster.pass_time(2)
        if not cluster.stores[leader].sessions:
            return
    pytest.fail("the session has not expired")


def test_listing_of_shards_names_the_leader_zone_of_a_cluster_without_objects() -> None:
    cluster = ZonedCluster()
    cluster.prefer(1)
    node = cluster.nodes[1]
    response = cluster.simulation.run(cluster.machine(1), node._admin.shard_routes._list(None))
    assert b"leaders of all services are kept in the zone 1" in response.body
