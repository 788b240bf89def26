"""Tests that replicas detect diverged data, and that the data on which a quorum agrees prevails."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations, repeat
from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.node.storage.snapshotter import CorruptDataError
from quorate.services.objects.store.store import ObjectsStore
from quorate.simulation.harness.cluster import node_host
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of
from tests.support.objects_cluster import APPLES, ObjectsCluster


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


@pytest.mark.integration
def test_former_leader_ends_its_pass_when_it_installs_a_snapshot() -> None:
    """An unfinished pass refers to the replaced state, so the node would keep two copies of the store in memory."""
    cluster = ObjectsCluster()
    leader, other = cluster.leader, cluster.follower
    events: list[str] = []

    def checksum_parts() -> Iterator[bytes]:
        events.append("started")
        try:
            yield from repeat(part)
        finally:
            events.append("ended")

    part = next(ObjectsStore().checksum_parts())
    group = cluster.nodes.group(leader)
    assert group is not None
    group.corruption_checker._remaining_parts = checksum_parts()
    cluster.wait_until(lambda: events)
    links = [(node_host(a), node_host(b)) for a, b in permutations(range(3), 2) if leader in (a, b)]
    for link in links:
        cluster.simulation.network.cut(*link)
    for size_bytes in range(50_000, 50_010):
        cluster.run(other, cluster.frontend(other).call(APPLES, "grow", b'{"bytes": %d}' % size_bytes))
        cluster.sleep(0.3)
    for link in links:
        cluster.simulation.network.heal(*link)
    cluster.wait_until(lambda: len(cluster.shard(leader).store.objects))
    assert events == ["started", "ended"]
