"""Tests whether a node can be stopped, given the statuses of complete simulated nodes."""

from __future__ import annotations

import msgspec
import pytest

from quorate.cli.common.admin_client import StatusResponse
from quorate.cli.common.cluster_status.view import ClusterView, NodeQueryResult
from quorate.cli.doctor.stop_safety import reasons_not_to_stop
from quorate.cli.doctor.survey import Survey
from quorate.net.wire.admin import NodeStatus
from quorate.simulation.harness.cluster import SimulatedCluster
from tests.support.cli.surveys import FakeCluster
from tests.support.eventual_cluster import EventualCluster
from tests.support.objects_cluster import APPLES, ObjectsCluster


def reasons(cluster: SimulatedCluster, node: int) -> list[str]:
    async def query(node: int) -> NodeQueryResult:
        raw = msgspec.json.encode(cluster.nodes[node].status())
        return NodeQueryResult(node, None, StatusResponse(msgspec.json.decode(raw, type=NodeStatus), {}))

    nodes = [cluster.simulation.run(cluster.machine(up), query(up)) for up in [*cluster.nodes]]
    reports = FakeCluster(max(cluster.nodes) + 1).reports  # Only the statuses are under test.
    return reasons_not_to_stop(Survey(ClusterView(tuple(nodes)), reports), node)


def test_node_that_is_shutting_down_does_not_count() -> None:
    cluster = ObjectsCluster()
    cluster.sleep(2)
    leader, follower = cluster.leader, cluster.follower
    assert reasons(cluster.nodes, follower) == []
    cluster.nodes.stop(leader, lambda: None)
    assert f"node {leader}, is shutting down" in str(reasons(cluster.nodes, follower))
    cluster.wait_until(lambda: not cluster.nodes.is_up(leader))


@pytest.mark.integration
def test_restarted_node_counts_only_when_it_has_caught_up() -> None:
    cluster = ObjectsCluster()
    cluster.sleep(2)
    leader, follower = cluster.leader, cluster.follower
    cluster.nodes.kill(follower)
    cluster.add(leader, APPLES, 1)
    cluster.boot(follower)
    cluster.wait_until(lambda: not reasons(cluster.nodes, leader))
    assert len(cluster.shard(follower).store.objects) == 1


@pytest.mark.integration
def test_node_with_the_only_copy_of_a_write_must_stay() -> None:
    cluster = EventualCluster()
    cluster.sleep(2)
    for node in (1, 2):  # Their repairs are slow.
        cluster.frontend(node).eventual.anti_entropy._start_pulls = lambda: None  # type: ignore[method-assign]
    cluster.isolate(0)
    cluster.sleep(3)
    cluster.write(0, "ann", "add", item="tea")
    cluster.heal()
    cluster.wait_until(lambda: not reasons(cluster.nodes, 1))
    assert not cluster.frontend(1).eventual.table.keys and not cluster.frontend(2).eventual.table.keys
    assert "only copy" in str(reasons(cluster.nodes, 0))
    del cluster.frontend(1).eventual.anti_entropy._start_pulls  # One other copy is enough.
    cluster.wait_until(lambda: not reasons(cluster.nodes, 0))


@pytest.mark.integration
def test_writes_in_flight_and_a_dead_replica_do_not_forbid_stopping() -> None:
    cluster = EventualCluster(5)
    cluster.nodes.kill(4)
    for index in range(40):
        cluster.write(index % 4, "ann", "view")
        cluster.sleep(0.15)
        assert index < 30 or reasons(cluster.nodes, 0) == []
