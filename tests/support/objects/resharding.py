"""A simulated cluster and sample objects for tests that move slots between shards."""

from __future__ import annotations

import msgspec

from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import SLOT_COUNT, key_slot
from quorate.services.objects.store.commands import Command
from quorate.services.objects.store.store import ObjectsStore
from tests.support.objects_cluster import ObjectsCluster

CELLS = [ObjectName("cell", f"{number:02}") for number in range(24)]
MOVING = [cell for cell in CELLS if key_slot(cell.key) >= SLOT_COUNT // 2]
"""The cells that move to the second shard."""
STAYING = [cell for cell in CELLS if cell not in MOVING]


def new_cluster(node_count: int = 3, seed: int = 0) -> ObjectsCluster:
    cluster = ObjectsCluster(seed, node_count=node_count)
    cluster.sleep(1.5)
    return cluster


def stores(cluster: ObjectsCluster) -> list[ObjectsStore]:
    shards = next(iter(cluster.routers().values())).locator.map.groups
    return [cluster.shard(cluster.leader_of(shard), shard).store for shard in shards]


def submit(cluster: ObjectsCluster, command: Command, shard: int = 0) -> None:
    node = cluster.leader_of(shard)
    cluster.run(node, cluster.shard(node, shard).submit(msgspec.msgpack.encode(command)))


def counts(cluster: ObjectsCluster, cells: list[ObjectName]) -> list[int]:
    node = min(cluster.routers())
    return [int(cluster.run(node, cluster.frontend(node).call(cell, "count", b"{}")).value) for cell in cells]
