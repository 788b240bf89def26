"""Describes the shards and their placement for `quorate shard list`, from the cluster store alone."""

from __future__ import annotations

import msgspec

from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap
from quorate.services.membership.commands import NodeLabels
from quorate.services.membership.directory import ReplicaSet
from quorate.services.membership.sharding import remaining_slot_count, replica_sets
from quorate.services.membership.store import ClusterStore


class ShardDescription(msgspec.Struct, frozen=True):
    """The slots and replicas of one shard."""

    shard: ShardId
    group: int
    slot_count: int
    slots: list[tuple[int, int]]
    """The first and last slot of each range."""
    replicas: list[int]
    """The nodes that hold a replica once the pending change has finished."""
    adding: list[int]
    """Those of `replicas` that are still catching up."""
    removing: list[int]
    """The nodes that keep their replica only until the pending change has finished."""
    is_pinned: bool
    """Whether an operator has moved the shard since the last rebalance."""


class NodeDescription(msgspec.Struct, frozen=True):
    """The labels of one member, and its part in the placement."""

    node: int
    host: str
    zone: str
    replica_count: int
    """Includes incoming and outgoing replicas, so a drain has finished when this is 0."""
    is_draining: bool
    is_balanced: bool
    """False while the node may still receive replicas as its share."""


class ReshardProgress(msgspec.Struct, frozen=True):
    """The progress of a reshard."""

    shard_count: int
    """The number of shards that the reshard leads to."""
    moved_slots: int
    total_slots: int
    """The number of slots that the reshard moves in all."""


class PlacementDescription(msgspec.Struct, frozen=True):
    """The shards, the nodes and the placement policy."""

    map_version: int
    """0 if the service was never resharded."""
    shards: list[ShardDescription]
    nodes: list[NodeDescription]
    reshard: ReshardProgress | None
    replica_count: int
    """The number of replicas that each shard should have."""
    leader_zone: str


def describe_placement(store: ClusterStore, first_group: int) -> PlacementDescription:
    """Describe the placement. An unsharded service is shard 0 on all members, with the group ID `first_group`."""
    state, members = store.sharding, tuple(sorted(store.members))
    shard_map = state.shard_map or ShardMap({FIRST_SHARD: first_group})
    by_shard = replica_sets(store) or {FIRST_SHARD: ReplicaSet(members, dict.fromkeys(members, 0))}
    slots: dict[ShardId, list[tuple[int, int]]] = {shard: [] for shard in shard_map.groups}
    for slot_range in shard_map.ranges:
        slots[slot_range.shard].append((slot_range.start, slot_range.end - 1))
    slot_counts = shard_map.slot_counts()
    shards = [
        ShardDescription(
            shard,
            shard_map.groups[shard],
            slot_counts[shard],
            slots[shard],
            [*replica_set.nodes],
            [node for node in replica_set.nodes if node not in replica_set.reached_nodes],
            [node for node in replica_set.replica_ids if node not in replica_set.nodes],
            shard in state.pinned,
        )
        for shard, replica_set in by_shard.items()
    ]
    nodes = [
        NodeDescription(
            node,
            state.labels.get(node, NodeLabels()).host,
            state.labels.get(node, NodeLabels()).zone,
            sum(node in replica_set.replica_ids for replica_set in by_shard.values()),
            node in state.draining,
            state.shard_map is None or node in state.balanced,
        )
        for node in members
    ]
    reshard = None
    if shard_map.target:
        shard_count, total = len({slot_range.shard for slot_range in shard_map.target}), state.reshard_slot_count
        reshard = ReshardProgress(shard_count, total - remaining_slot_count(shard_map), total)
    replica_count = len(members) if state.shard_map is None else state.replica_count
    return PlacementDescription(shard_map.version, shards, nodes, reshard, replica_count, state.leader_zone)
