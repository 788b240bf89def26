"""Tests that leader placement avoids a node that cannot run the code of objects."""

from __future__ import annotations

import pytest

import quorate
from quorate.lab.simulation.harness.cluster import SimulatedCluster
from quorate.lab.simulation.runtime.gc_control import isolated_run
from quorate.node.config.config import PlacementConfig
from quorate.objects.model.loader import UserCode
from tests.support.objects_cluster import Cluster

pytestmark = pytest.mark.integration


def stock_class(field: str) -> type:
    """Return a class with one field. Code that renames the field is refused."""
    return type("Stock", (quorate.Object,), {"__module__": __name__, "__annotations__": {field: int}, field: 0})


@pytest.mark.parametrize("fault", ["refused", "not loaded"])
def test_node_of_the_preferred_zone_leads_only_with_usable_code(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedCluster, "_placement", lambda _, node: PlacementConfig(zone=str(node)))
    with isolated_run():
        cluster = Cluster(served=[stock_class("items")])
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
