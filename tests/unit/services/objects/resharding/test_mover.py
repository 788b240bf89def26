"""Tests resharding in simulated clusters."""

from __future__ import annotations

from quorate.objects.protocol.messages import ObjectName
from tests.support.objects_cluster import sharded_cluster

CELLS = [ObjectName("cell", f"{number:02}") for number in range(40)]


def test_objects_survive_growing_and_shrinking() -> None:
    cluster = sharded_cluster(4, 2)
    for round_number, shard_count in enumerate((4, 1, 3)):
        for cell in CELLS:
            assert cluster.add(0, cell, 1, f"{cell.key}-{round_number}").value == b"%d" % (round_number + 1)
        cluster.reshard(shard_count)
        assert [cluster.add(1, cell, 1, f"{cell.key}-0").value for cell in CELLS] == [b"1"] * len(CELLS)
        stores = [
            cluster.shard(cluster.leader_of(shard), shard).store for shard in cluster.frontend(0).locator.map.groups
        ]
        assert sum(len(store.objects) for store in stores) == len(CELLS)
