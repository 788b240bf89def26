"""Tests that replicas detect diverged data, and that the data on which a quorum agrees prevails."""

from __future__ import annotations

from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.node.storage.snapshotter import CorruptDataError
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of


class CorruptibleCluster(ZooKeeperCluster):
    """A cluster with one znode whose value can be corrupted on individual nodes."""

    def __init__(self, count: int) -> None:
        super().__init__(count, seed=1)
        self.on_exit = lambda node, error, served: self.exit_errors.update({node: error})
        self.start_all()
        self.run(self._write("/balance"))
        self.pass_time(1)

    async def _write(self, path: str) -> None:
        async with ZooKeeperClient([endpoint_of(node) for node in self.initial_members], Random(1)) as client:
            await client.create(path, b"100")

    def corrupt(self, node: int) -> None:
        """Change the znode on one node, as a bug in `apply` or faulty memory would, then make an unrelated write."""
        znode = self.stores[node].tree.get(b"/balance")
        assert znode is not None
        znode.data_buffer = znode.data_buffer.replace(b"100", b"900")
        self.run(self._write("/other"))

    def divergent_voters(self, node: int) -> list[int]:
        return list(self.nodes[node].status().groups[0].divergent_voters)


@pytest.mark.integration
@pytest.mark.parametrize("is_leader", [True, False])
def test_node_that_differs_from_the_quorum_is_quarantined_and_resynced(is_leader: bool) -> None:
    cluster = CorruptibleCluster(3)
    leader = cluster.wait_for_leader()
    corrupted = leader if is_leader else (leader + 1) % 3
    others = [node for node in cluster.initial_members if node != corrupted]
    assert cluster.divergent_voters(corrupted) == []
    cluster.corrupt(corrupted)
    cluster.wait_for(lambda: corrupted in cluster.exit_errors or None)
    assert isinstance(cluster.exit_errors[corrupted], CorruptDataError)
    cluster.wait_for(lambda: all(cluster.divergent_voters(node) == [corrupted] for node in others) or None)

    cluster.start(corrupted)
    cluster.wait_for(lambda: cluster.is_settled(2) or None)
    cluster.pass_time(3)
    assert [cluster.divergent_voters(node) for node in cluster.initial_members] == [[], [], []]
    assert len(cluster.store_digests()) == 1
    assert b"different data" in cluster.disks[corrupted].read("damaged-1/WHY.txt")
    cluster.close()


def test_divergence_without_a_quorum_is_only_reported() -> None:
    cluster = CorruptibleCluster(2)
    cluster.corrupt(1)
    cluster.pass_time(5)
    assert [cluster.divergent_voters(node) for node in cluster.initial_members] == [[0, 1], [0, 1]]
    assert not cluster.exit_errors
    cluster.close()
