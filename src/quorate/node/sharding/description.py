"""Describes the shards and their placement for `quorate shard list`, from the cluster store alone."""

from __future__ import annotations

from quorate.net.wire.admin import RecoveryStatus, ReshardStatus, ShardList, ShardNodeStatus, ShardStatus
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap
from quorate.services.membership.commands import NodeLabels
from quorate.services.membership.directory import ReplicaSet
from quorate.services.membership.sharding import remaining_slot_count, replica_sets
from quorate.services.membership.store import ClusterStore


def describe_placement(store: ClusterStore, first_group: int) -> ShardList:
    """Describe the placement. An unsharded service is shard 0 on all core nodes, with the group ID `first_group`.

    The fields that only the members can report, such as the leaders, keep their defaults.
    """
    state, members = store.sharding, tuple(sorted(store.core_members))
    shard_map = state.shard_map or ShardMap({FIRST_SHARD: first_group})
    by_shard = replica_sets(store) or {FIRST_SHARD: ReplicaSet(members, dict.fromkeys(members, 0))}
    slots: dict[ShardId, list[tuple[int, int]]] = {shard: [] for shard in shard_map.groups}
    for slot_range in shard_map.ranges:
        slots[slot_range.shard].append((slot_range.start, slot_range.end - 1))
    slot_counts = shard_map.slot_counts()
    shards = [
        ShardStatus(
            shard,
            shard_map.groups[shard],
            slot_counts[shard],
            tuple(slots[shard]),
            replica_set.nodes,
            tuple(node for node in replica_set.nodes if node not in replica_set.reached_nodes),
            tuple(node for node in replica_set.replica_ids if node not in replica_set.nodes),
            shard in state.pinned,
        )
        for shard, replica_set in by_shard.items()
    ]
    nodes = [
        ShardNodeStatus(
            node,
            state.labels.get(node, NodeLabels()).host,
            state.labels.get(node, NodeLabels()).zone,
            sum(node in replica_set.replica_ids for replica_set in by_shard.values()),
            node in state.draining,
            state.shard_map is None or node in state.balanced,
        )
        for node in sorted(store.members)
    ]
    reshard = None
    if shard_map.target:
        shard_count, total = len({slot_range.shard for slot_range in shard_map.target}), state.reshard_slot_count
        reshard = ReshardStatus(shard_count, total - remaining_slot_count(shard_map), total, shard_map.is_cancelled)
    replica_count = len(members) if state.shard_map is None else state.replica_count
    recovery = None
    if (latest := state.recovery) is not None:
        lost_slots = tuple((start, end - 1) for start, end in latest.lost_slots)
        recovery = RecoveryStatus(latest.nodes, latest.shards, lost_slots, latest.is_finished, state.revision_floor)
    return ShardList(
        shard_map.version, tuple(shards), tuple(nodes), reshard, replica_count, state.leader_zone, recovery=recovery
    )
