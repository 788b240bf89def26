"""Replicas that hold different data find out, and a quorum has its way."""

from __future__ import annotations

from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.node.replication.snapshotter import DamagedData
from tests.support.node.simulated_cluster import WholeNodes, endpoint_of


class Story(WholeNodes):
    """A cluster with one znode, which is another one on some nodes."""

    def __init__(self, count: int) -> None:
        super().__init__(count, seed=1)
        self.on_end = lambda node, error, served: self.ended.update({node: error})
        self.start_all()
        self.run(self._write("/balance"))
        self.pass_time(1)

    async def _write(self, path: str) -> None:
        async with ZooKeeperClient([endpoint_of(node) for node in self.members], Random(1)) as client:
            await client.create(path, b"100")

    def corrupt(self, node: int) -> None:
        """As a bug in `apply`, or a memory that forgets, would; then somebody writes something else."""
        znode = self.stores[node].tree.get(b"/balance")
        assert znode is not None
        znode.data_buffer = znode.data_buffer.replace(b"100", b"900")
        self.run(self._write("/other"))

    def differing(self, node: int) -> list[int]:
        return self.nodes[node].status()["groups"][0]["divergent_voters"]  # type: ignore[no-any-return]


@pytest.mark.parametrize("leads", [True, False])
def test_who_is_outvoted_is_refilled(leads: bool) -> None:
    cluster = Story(3)
    leader = cluster.wait_for_leader()
    wrong = leader if leads else (leader + 1) % 3
    others = [node for node in cluster.members if node != wrong]
    assert cluster.differing(wrong) == []
    cluster.corrupt(wrong)
    cluster.wait_for(lambda: wrong in cluster.ended or None)
    assert isinstance(cluster.ended[wrong], DamagedData)
    cluster.wait_for(lambda: all(cluster.differing(node) == [wrong] for node in others) or None)

    cluster.start(wrong)
    cluster.wait_for(lambda: cluster.settled(2) or None)
    cluster.pass_time(3)
    assert [cluster.differing(node) for node in cluster.members] == [[], [], []]
    assert len(cluster.store_digests()) == 1
    assert b"different data" in cluster.disks[wrong].read("damaged-1/WHY.txt")
    cluster.close()


def test_without_a_quorum_on_one_side_there_is_only_the_alarm() -> None:
    cluster = Story(2)
    cluster.corrupt(1)
    cluster.pass_time(5)
    assert [cluster.differing(node) for node in cluster.members] == [[0, 1], [0, 1]]
    assert not cluster.ended
    cluster.close()
