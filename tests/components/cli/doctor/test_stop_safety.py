"""Tests which states of a cluster allow stopping a node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from quorate.cli.doctor.stop_safety import reasons_not_to_stop
from quorate.cli.doctor.survey import NodeReport
from tests.support.cli.surveys import FakeCluster


def stoppable(cluster: FakeCluster) -> list[int]:
    return [node for node in cluster.nodes if not reasons_not_to_stop(cluster.survey(), node)]


@pytest.mark.parametrize(("nodes", "expected"), [(1, []), (2, []), (3, [0, 1, 2])])
def test_healthy_cluster_needs_three_voters(nodes: int, expected: list[int]) -> None:
    assert stoppable(FakeCluster(nodes)) == expected


FAULTS: dict[str, Callable[[FakeCluster], object]] = {
    "is not responding": lambda c: c.statuses.pop(2),
    "has failed": lambda c: c.statuses[2].update(failure="a bug"),
    "is joining": lambda c: c.statuses[2].update(state="joining"),
    "is resyncing": lambda c: c.set_member(2, resyncing=True),
    "is rejecting writes: its disk is full": lambda c: c.statuses[2].update(disk_full=True),
    "cannot write to its disk": lambda c: c.set_diagnostics(2, fsync_ms=None, disk_error="hung"),
    "did not report on its disk": lambda c: c.reports.update({2: NodeReport(None, "timeout")}),
    "has no replica yet": lambda c: c.statuses[2]["groups"].pop(0),
    "does not follow the leader": lambda c: c.group(2).update(term=2),
    "has diverged": lambda c: c.group(0).update(divergent_voters=[2]),
    "cannot serve zookeeper": lambda c: c.statuses[2].update(service_problems={"zookeeper": "port in use"}),
    "has not caught up": lambda c: c.group(0, group=0).update(caught_up=[1]),
    "lags behind its peers": lambda c: c.group(2).update(commit_index=50_000, lagging=True),
    "has not caught up with zookeeper": lambda c: c.group(2).update(has_applied_read_index=False),
    "is still starting": lambda c: c.group(2).update(serving=False),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_faulty_voter_does_not_count(fault: str) -> None:
    three, five = FakeCluster(3), FakeCluster(5)
    FAULTS[fault](three)
    assert stoppable(three) == [2]
    assert f"node 2 {fault}" in reasons_not_to_stop(three.survey(), 1)[0]
    FAULTS[fault](five)
    five.group(0, group=0).update(caught_up=[1, 3, 4])
    assert stoppable(five) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("is_silent", [False, True])
def test_leader_must_stay_if_the_followers_cannot_reach_each_other(is_silent: bool) -> None:
    cluster = FakeCluster()
    if is_silent:
        cluster.set_diagnostics(1, live_peers=(0,))
    else:
        cluster.statuses[1]["members"][2]["connected"] = False
    assert stoppable(cluster) == [1, 2]


def test_faulty_leader_is_the_only_node_that_can_stop() -> None:
    cluster = FakeCluster(5)
    cluster.statuses[0]["disk_full"] = True
    assert stoppable(cluster) == [0]


def test_learner_does_not_count_but_can_stop() -> None:
    assert stoppable(FakeCluster(3, voters=[0, 1])) == [2]


def test_resyncing_learner_is_about_to_vote() -> None:
    cluster = FakeCluster(2, voters=[0])
    assert stoppable(cluster) == [1]
    cluster.set_member(1, resyncing=True)
    assert stoppable(cluster) == []


def test_replacement_needs_a_quorum_of_the_future_voters() -> None:
    cluster = FakeCluster(4, voters=[0, 1, 2])
    cluster.set_member(3, replaces=2)
    assert stoppable(cluster) == [0, 1, 2, 3]
    cluster.group(0)["caught_up"] = [1, 2]
    assert stoppable(cluster) == [2, 3]


def test_joint_consensus_needs_both_majorities() -> None:
    cluster = FakeCluster(3)
    cluster.group(0)["old_voters"] = [0, 1]
    assert stoppable(cluster) == [2]


def test_flexible_paxos_needs_the_election_quorum() -> None:
    cluster = FakeCluster(5)
    cluster.group(0)["protocol"] = "paxos:4+2"
    assert stoppable(cluster) == [0, 1, 2, 3, 4]
    del cluster.statuses[4]
    assert stoppable(cluster) == [4]


def test_each_shard_needs_its_own_quorum() -> None:
    cluster = FakeCluster(5)
    cluster.add_shard([2, 3, 4])
    del cluster.statuses[4]
    assert stoppable(cluster) == [0, 1, 4]


def test_moving_shard_needs_a_quorum_of_its_future_replicas() -> None:
    cluster = FakeCluster(5)
    cluster.add_shard([0, 1, 2], moving_to=[0, 1, 3])
    assert stoppable(cluster) == [2, 3, 4]
    assert reasons_not_to_stop(replace(cluster.survey(), shards=None, error="timeout"), 4) == [
        "it is unknown whether replicas are moving: timeout"
    ]


DOUBTS: dict[str, Callable[[FakeCluster], object]] = {
    "membership change": lambda c: c.statuses[1]["membership"].update(version=2, pending_groups={"1": 1}),
    "election": lambda c: c.group(0).update(role="candidate"),
    "leader not ready": lambda c: c.group(0).update(ready=False),
    "group without a responding replica": lambda c: c.statuses[0].update(directory={"groups": [1, 7], "next_group": 8}),
}


@pytest.mark.parametrize("doubt", DOUBTS)
def test_doubt_means_no(doubt: str) -> None:
    cluster = FakeCluster(5)
    DOUBTS[doubt](cluster)
    assert stoppable(cluster) == []


def test_unknown_node_is_refused() -> None:
    assert reasons_not_to_stop(FakeCluster().survey(), 7) == ["there is no node 7: the cluster has nodes 0, 1, 2"]
