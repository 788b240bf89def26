"""A node's knowledge of where the shards are: the slot map and the replica set of each shard.

The cluster store has this information, but after a restart it is behind until the cluster group has a leader again.
Shards must keep serving without that group, so each node saves the newest topology that it has seen in its own WAL (see
`groups.metadata`), and ignores older ones while the store catches up.
"""

from __future__ import annotations

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap
from quorate.services.membership.store import ClusterStore


class Topology(msgspec.Struct, frozen=True, array_like=True):
    """The slot map and the replica sets of a service that has been resharded."""

    directory_version: int
    service: str
    shard_map: ShardMap
    replicas: dict[ShardId, tuple[NodeId, ...]]
    """The nodes that hold each shard, including outgoing ones. A shard that runs on all members is left out."""
    next_shard: ShardId
    """The ID of the next new shard. A lower ID that the map lacks belongs to a dropped shard."""
    lost_incarnations: dict[str, NodeId]
    """The data directories that a shard recovery has fenced, which must be rejected right after a restart too."""
    incoming: dict[ShardId, tuple[NodeId, ...]] = {}
    """The replicas that are being added to each shard, and do not vote yet."""

    @property
    def version(self) -> tuple[int, int]:
        """Orders topologies. The map's own version starts again if the service is disabled and enabled."""
        return self.directory_version, self.shard_map.version

    @property
    def first_group(self) -> int:
        """The ID of the first shard's group, which identifies the service until it is disabled."""
        return self.shard_map.groups[FIRST_SHARD]

    def count_replicas(self, node: NodeId) -> int:
        return sum(node in nodes for nodes in self.replicas.values())


def topology_of(store: ClusterStore) -> Topology | None:
    """Return the topology in the cluster store, or None if no service has been resharded."""
    shard_map, directory, state = store.shard_map, store.directory, store.sharding
    if shard_map is None:
        return None
    replicas, incoming = {}, {}
    for shard, group in shard_map.groups.items():
        if (replica_set := store.replica_set(group)) is not None:
            replicas[shard] = tuple(replica_set.replica_ids)
            if added := tuple(node for node in replica_set.replica_ids if node not in replica_set.reached_nodes):
                incoming[shard] = added
    service = directory.groups[shard_map.groups[FIRST_SHARD]].service
    return Topology(
        directory.version, service, shard_map, replicas, state.next_shard, state.lost_incarnations, incoming
    )


def shards_by_group(store: ClusterStore) -> dict[int, ShardId]:
    """Return the shard of each group in the slot map."""
    shard_map = store.shard_map
    return {} if shard_map is None else {group: shard for shard, group in shard_map.groups.items()}
