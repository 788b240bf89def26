"""Tests that no write is lost when a voter with an outdated membership returns after another has lost its data."""

from __future__ import annotations

from itertools import count
from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.services.membership.commands import Add, Promote
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "zab", "paxos"])
def test_acknowledged_write_survives_the_loss_of_one_data_dir(protocol: str) -> None:
    cluster = ZooKeeperCluster(3, seed=2, spares=2, protocol=protocol)
    leader = cluster.start_all()
    stale, full = (node for node in (0, 1, 2) if node != leader)

    async def write(path: str, size: int) -> None:
        async with ZooKeeperClient([endpoint_of(leader)], Random(1), timeout_ms=10_000) as client:
            await client.create(path, bytes(size))

    def holders(path: bytes) -> set[int]:
        return {node for node in cluster.nodes if cluster.stores[node].tree.get(path) is not None}

    cluster.run(write("/before", 10))
    cluster.pass_time(1)
    # `stale` is down while the cluster grows to five voters.
    cluster.lose_power(stale)
    for spare in (3, 4):
        cluster.start(spare)
        for change in (Add(0, spare, cluster.peer_address(spare)), Promote(0, spare)):
            version = cluster.wait_for(lambda change=change: cluster._try_change(change))  # type: ignore[misc]
            cluster.wait_for(lambda version=version: _is_applied_by_all_groups(cluster, version) or None)  # type: ignore[misc]
            cluster.pass_time(0.5)
    cluster.pass_time(2)
    leader = cluster.wait_for_leader()
    wiped, slow = (node for node in (3, 4) if node != leader)

    # A full disk still accepts small entries but drops large ones, so `full` keeps running and misses one write.
    disk = cluster.disks[full]
    disk.capacity_bytes = disk.used_bytes()
    fillers = count()
    while not cluster.nodes[full]._wal.is_full:
        cluster.run(write(f"/fill-{next(fillers)}", 700))
    cluster.pass_time(1)
    cluster.run(write("/acknowledged", cluster.settings.storage.segment_bytes))
    cluster.pass_time(0.5)
    assert holders(b"/acknowledged") == {leader, wiped, slow}

    cluster.lose_power(wiped)
    cluster.wipe(wiped)
    cluster.start(wiped)
    cluster.wait_for(lambda: cluster.group(wiped))
    # The wiped node has been readmitted. The leader now loses power, and `stale` restarts and is the first to notice
    # that there is no leader.
    cluster.lose_power(leader)
    cluster.machine(slow).pause()
    cluster.machine(full).pause()
    cluster.start(stale)
    cluster.pass_time(2)
    cluster.machine(full).resume()
    cluster.pass_time(0.5)
    cluster.machine(slow).resume()
    disk.capacity_bytes = None
    cluster.pass_time(5)
    cluster.start(leader)
    cluster.pass_time(20)
    assert holders(b"/acknowledged") == {0, 1, 2, 3, 4}


def _is_applied_by_all_groups(cluster: ZooKeeperCluster, version: int) -> bool:
    """Return whether all groups have reached `version`, according to every node that has a membership."""
    memberships = [node.members for node in cluster.nodes.values() if node.members.version]
    return all(not members.pending_groups() and members.version >= version for members in memberships)
