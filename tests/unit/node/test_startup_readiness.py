"""When a node that starts begins to serve clients.  All times are simulated."""

from __future__ import annotations

import pytest

from quorate.services.membership.commands import Add
from quorate.simulation.harness.cluster import CLIENT_PORT, host_of
from tests.support.node.simulated_cluster import WholeNodes
from tests.unit.node.replication.test_failover import client_of


class Opening(WholeNodes):
    """Three nodes that hold some writes."""

    def __init__(self, spares: int = 0) -> None:
        super().__init__(3, spares=spares)
        self.start_all()
        self.run(self._write())

    async def _write(self) -> None:
        async with client_of(self) as client:
            for number in range(300):
                await client.create(f"/{number}", bytes(1_000))

    def takes_clients(self, node: int) -> bool:
        return (host_of(node), CLIENT_PORT) in self.simulation.network.listeners

    def applied_at_opening(self, node: int) -> int:
        """How much the node has applied when the first client can connect."""
        return self.wait_for(lambda: self.applied(node) if self.takes_clients(node) else None)


@pytest.mark.parametrize("leads", [False, True])
def test_a_node_that_comes_back_serves_what_was_committed_before(leads: bool) -> None:
    cluster = Opening()
    node = next(node for node in cluster.nodes if (node == cluster.leader()) is leads)
    committed = cluster.applied(cluster.wait_for_leader())
    cluster.kill(node)
    cluster.start(node)
    assert cluster.applied_at_opening(node) >= committed
    cluster.close()


def test_a_new_member_serves_what_was_committed_before() -> None:
    cluster = Opening(spares=1)
    committed = cluster.applied(cluster.wait_for_leader())
    cluster.start(3)
    cluster.change(Add(0, 3, cluster.peer_address(3)))
    assert cluster.applied_at_opening(3) >= committed
    cluster.close()


def test_a_node_without_a_quorum_takes_clients_in_the_end() -> None:
    """They are told that there is no leader, and four-letter words are answered."""
    cluster = Opening()
    for node in [*cluster.nodes]:
        cluster.kill(node)
    cluster.start(0)
    cluster.wait_for(lambda: cluster.takes_clients(0) or None, limit_s=5)
    assert cluster.leader() is None
    cluster.close()
