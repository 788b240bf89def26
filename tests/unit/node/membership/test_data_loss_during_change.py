"""A voter is back that never heard of the present voters, and one of these has lost its folder: no write is lost."""

from __future__ import annotations

from itertools import count
from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.services.membership.commands import Add, Promote
from tests.support.marks import thorough
from tests.support.node.simulated_cluster import WholeNodes, endpoint_of


@pytest.mark.parametrize("protocol", ["raft", *thorough("zab", "paxos")])
def test_an_acknowledged_write_survives_one_lost_folder(protocol: str) -> None:
    cluster = WholeNodes(3, seed=2, spares=2, protocol=protocol)
    leader = cluster.start_all()
    old, full = (node for node in (0, 1, 2) if node != leader)

    async def write(path: str, size: int) -> None:
        async with ZooKeeperClient([endpoint_of(leader)], Random(1), timeout_ms=10_000) as client:
            await client.create(path, bytes(size))

    def holders(path: bytes) -> set[int]:
        return {node for node in cluster.nodes if cluster.stores[node].tree.get(path) is not None}

    cluster.run(write("/before", 10))
    cluster.pass_time(1)
    # `old` is away while the cluster grows to five voters.
    cluster.lose_power(old)
    for spare in (3, 4):
        cluster.start(spare)
        for change in (Add(0, spare, cluster.peer_address(spare)), Promote(0, spare)):
            version = cluster.wait_for(lambda change=change: cluster._try(change))  # type: ignore[misc]
            cluster.wait_for(lambda version=version: _is_followed(cluster, version) or None)  # type: ignore[misc]
            cluster.pass_time(0.5)
    cluster.pass_time(2)
    leader = cluster.wait_for_leader()
    lost, slow = (node for node in (3, 4) if node != leader)

    # A full disk takes small entries and drops large ones: `full` goes on, and lacks one write.
    disk = cluster.disks[full]
    disk.capacity_bytes = disk.used_bytes()
    fillers = count()
    while not cluster.nodes[full]._log.full:
        cluster.run(write(f"/fill-{next(fillers)}", 700))
    cluster.pass_time(1)
    cluster.run(write("/acknowledged", 12_000))
    cluster.pass_time(0.5)
    assert holders(b"/acknowledged") == {leader, lost, slow}

    cluster.lose_power(lost)
    cluster.wipe(lost)
    cluster.start(lost)
    cluster.wait_for(lambda: cluster.group(lost))
    # It is let in again.  The leader's machine stops, and `old` is back: the first to find that nobody leads.
    cluster.lose_power(leader)
    cluster.machine(slow).pause()
    cluster.machine(full).pause()
    cluster.start(old)
    cluster.pass_time(2)
    cluster.machine(full).resume()
    cluster.pass_time(0.5)
    cluster.machine(slow).resume()
    disk.capacity_bytes = None
    cluster.pass_time(5)
    cluster.start(leader)
    cluster.pass_time(20)
    assert holders(b"/acknowledged") == {0, 1, 2, 3, 4}


def _is_followed(cluster: WholeNodes, version: int) -> bool:
    """By all groups, as far as those nodes know that know of any members."""
    known = [node.members for node in cluster.nodes.values() if node.members.version]
    return all(not members.under_way() and members.version >= version for members in known)
