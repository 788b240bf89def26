"""Tests that leader placement avoids a node that cannot run the code of objects."""

from __future__ import annotations

import pytest

import quorate
from quorate.node.config.config import PlacementConfig
from quorate.objects.model.loader import UserCode
from quorate.simulation.harness.cluster import SimulatedCluster, node_host
from quorate.simulation.runtime.gc_control import isolated_run
from tests.support.objects_cluster import APPLES, ObjectsCluster

pytestmark = pytest.mark.integration


def stock_class(field: str) -> type:
    """Return a class with one field. Code that renames the field is refused."""
    return type("Stock", (quorate.Object,), {"__module__": __name__, "__annotations__": {field: int}, field: 0})


@pytest.mark.parametrize("fault", ["refused", "not loaded"])
def test_node_of_the_preferred_zone_leads_only_with_usable_code(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedCluster, "_placement", lambda _, node: PlacementConfig(zone=str(node)))
    with isolated_run():
        cluster = ObjectsCluster(served=[stock_class("items")])
        cluster.sleep(2)
        leader, node = cluster.leader, cluster.follower

        def deploy(field: str) -> None:
            cluster.nodes.kill(node)
            cluster.code = UserCode([stock_class(field)])
            cluster.boot(node)
            cluster.sleep(2)

        if fault == "refused":
            deploy("pieces")
            assert cluster.frontend(node).schemas.is_refused
        else:
            cluster.frontend(node)._worker.catalogue = None
        cluster.run(leader, cluster.nodes.nodes[leader].shard_operations.set_leader_zone(str(node)))
        cluster.sleep(6)
        assert cluster.leader == leader
        deploy("items")
        cluster.wait_until(lambda: cluster.leader == node, 10)


def test_leadership_does_not_bounce_off_a_better_connected_node_without_code() -> None:
    with isolated_run():
        cluster = ObjectsCluster()
        cluster.sleep(7)  # Just after the start, an unreachable node may still be connecting.
        leader = cluster.leader
        other, without_code = sorted({0, 1, 2} - {leader})
        cluster.frontend(without_code)._worker.catalogue = None
        for source, target in (leader, other), (other, leader):
            cluster.simulation.network.cut(node_host(source), node_host(target))

        def call_for_a_while() -> int:
            for _ in range(20):
                cluster.run(without_code, cluster.frontend(without_code).call(APPLES, "add", b'{"n": 1}'))
                cluster.sleep(0.2)
            return cluster.shard(without_code).group.leadership.term

        assert call_for_a_while() == call_for_a_while()
