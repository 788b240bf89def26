"""Tests for when a starting node begins to accept clients. Time is simulated."""

from __future__ import annotations

import pytest

from quorate.services.membership.commands import Add
from quorate.simulation.harness.cluster import CLIENT_PORT, node_host
from tests.support.node.simulated_cluster import ZooKeeperCluster
from tests.support.node.zookeeper_clients import make_client

pytestmark = pytest.mark.integration


class PopulatedCluster(ZooKeeperCluster):
    """A running three-node cluster that contains 300 znodes."""

    def __init__(self, spares: int = 0) -> None:
        super().__init__(3, spares=spares)
        self.start_all()
        self.run(self._write())

    async def _write(self) -> None:
        async with make_client(self) as client:
            for number in range(300):
                await client.create(f"/{number}", bytes(1_000))

    def accepts_clients(self, node: int) -> bool:
        return (node_host(node), CLIENT_PORT) in self.simulation.network.listeners

    def applied_index_when_ready(self, node: int) -> int:
        """Wait until the node accepts clients, and return its applied index at that moment."""
        return self.wait_for(lambda: self.applied_index(node) if self.accepts_clients(node) else None)


@pytest.mark.parametrize("is_leader", [False, True])
def test_restarted_node_catches_up_before_accepting_clients(is_leader: bool) -> None:
    cluster = PopulatedCluster()
    node = next(node for node in cluster.nodes if (node == cluster.leader()) is is_leader)
    committed = cluster.applied_index(cluster.wait_for_leader())
    cluster.kill(node)
    cluster.start(node)
    assert cluster.applied_index_when_ready(node) >= committed
    cluster.close()


def test_new_member_catches_up_before_accepting_clients() -> None:
    cluster = PopulatedCluster(spares=1)
    committed = cluster.applied_index(cluster.wait_for_leader())
    cluster.start(3)
    cluster.change_membership(Add(0, 3, cluster.peer_address(3)))
    assert cluster.applied_index_when_ready(3) >= committed
    cluster.close()


def test_node_without_a_quorum_eventually_accepts_clients() -> None:
    """Clients can then learn that there is no leader, and can use four-letter commands."""
    cluster = PopulatedCluster()
    for node in [*cluster.nodes]:
        cluster.kill(node)
    cluster.start(0)
    cluster.wait_for(lambda: cluster.accepts_clients(0) or None, timeout_s=5)
    assert cluster.leader() is None
    cluster.close()
