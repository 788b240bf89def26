"""The commands with which the cluster store recovers shards that have permanently lost their quorum.

1. `FenceNodes` retires the data directories of the lost nodes, and stops slot moves from being recorded.
2. `StartEpoch` makes one surviving replica the only voter of a shard, once for each shard that has no quorum.
3. `FinishRecovery` records the slot map with which the shards were reconciled.

An operator submits the first. `node.sharding.recovery` submits the others, and describes the whole protocol.

A lost node stays a member, as a learner without an incarnation. It therefore rejoins like a new node once it starts
with an empty data directory, and can be removed like any learner if it never does.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from msgspec.structs import replace

from quorate.services.common.schema_registry import SchemaRegistry
from quorate.services.common.shard_map import ShardMap
from quorate.services.membership.commands import (
    NO_NODE,
    FenceNodes,
    FinishRecovery,
    FinishSlotMove,
    InvalidChangeError,
    Member,
    StartEpoch,
)
from quorate.services.membership.directory import Epoch
from quorate.services.membership.group_registry import format_ids
from quorate.services.membership.sharding import STALE_PLAN, Cluster, ShardRecovery, replica_sets


class RecoveringCluster(Cluster, Protocol):
    """The parts of `ClusterStore` that the recovery commands use."""

    version: int
    leaving: dict[int, Member]
    removed: dict[str, int]
    schemas: SchemaRegistry


def check_fence(cluster: RecoveringCluster, incarnations: Mapping[int, str]) -> ShardMap:
    """Return the slot map, or raise `InvalidChangeError` unless the cluster can declare these nodes lost."""
    shard_map = cluster.sharding.shard_map
    if shard_map is None:
        raise InvalidChangeError("the cluster is not sharded: if it has lost its quorum, use `quorate recover`")
    for node, incarnation in incarnations.items():
        member = cluster.members.get(node) or cluster.leaving.get(node)
        if member is None or not incarnation or member.incarnation != incarnation:
            raise InvalidChangeError(STALE_PLAN)
    if not {*cluster.voters} - incarnations.keys():
        raise InvalidChangeError("no voter would remain: recover a survivor with `quorate recover` instead")
    for record in cluster.directory.groups.values():
        if ":" in record.protocol:
            raise InvalidChangeError(f"the protocol {record.protocol} has fixed voters: restore a backup instead")
        if record.replica_set is not None and record.group not in shard_map.groups.values():
            voters = {*cluster.shard_voters}.intersection(record.replica_set.nodes)
            if 2 * len(voters - incarnations.keys()) <= len(voters):
                raise InvalidChangeError(
                    f"group {record.group} ({record.service}) has no quorum without nodes "
                    f"{format_ids(sorted(incarnations))}, and it is not a shard: disable that service first"
                )
    return shard_map


class RecoveryCommands:
    """Applies the recovery commands to a cluster store. Each checks everything before it changes anything."""

    def __init__(self, cluster: RecoveringCluster, finish_slot_move: Callable[[FinishSlotMove], None]) -> None:
        self._cluster = cluster
        self._finish_slot_move = finish_slot_move

    def fence_nodes(self, command: FenceNodes) -> None:
        """Retire the nodes even if another change is pending, because that change may be waiting for them."""
        cluster, lost = self._cluster, command.incarnations
        shard_map = check_fence(cluster, lost)
        if command.revision_bump < 1:
            raise InvalidChangeError(f"revisions must advance by at least 1, not {command.revision_bump}")
        for node, incarnation in sorted(lost.items()):
            cluster.removed[incarnation] = node
            if cluster.leaving.pop(node, None) is None:
                member = replace(cluster.members[node], incarnation="")
                if member.voter:
                    member = replace(member, voter=False, auto_promote=True, replaces=NO_NODE)
                cluster.members[node] = member
        cluster.schemas = cluster.schemas.with_only_members(cluster.schemas.members.keys() - lost.keys())
        cluster.version += 1
        voters, registry = cluster.shard_voters, cluster.group_registry
        for shard, replica_set in replica_sets(cluster).items():
            nodes = [node for node in replica_set.nodes if node not in lost]
            if len(nodes) < len(replica_set.nodes) and not replica_set.is_starting_epoch:
                # The replicas that a move was about to remove make up for the lost ones.
                nodes += [node for node in replica_set.reached_nodes if node in voters and node not in nodes]
            if not any(node in voters for node in nodes):
                # A survivor of an earlier epoch would delete its replica, which may be the last one now.
                ids, first_id = replica_set.replica_ids, replica_set.first_replica_id
                candidates = [node for node in voters if ids.get(node, first_id) >= first_id]
                nodes += sorted(candidates, key=lambda node: node not in ids)[:1]
            registry.change_replica_set(shard_map.groups[shard], nodes or replica_set.nodes)
        # Nodes save the lost incarnations with each new version of the directory.
        registry.directory = replace(registry.directory, version=registry.directory.version + 1)
        state = cluster.sharding
        # The next slot move, which may be in progress, has the version after the map's.
        recovery = state.active_recovery or ShardRecovery(shard_map.version + 1)
        cluster.sharding = replace(
            state,
            version=state.version + 1,
            balanced=tuple(node for node in state.balanced if node not in lost),
            lost_incarnations=state.lost_incarnations | {lost[node]: node for node in sorted(lost)},
            recovery=replace(
                recovery,
                map_version=recovery.map_version + 1,
                nodes=tuple(sorted({*recovery.nodes, *lost})),
                revision_bump=command.revision_bump,
            ),
        )

    def start_epoch(self, command: StartEpoch) -> None:
        cluster, shard_map = self._cluster, self._cluster.sharding.shard_map
        recovery, current = cluster.sharding.active_recovery, replica_sets(cluster).get(command.shard)
        source = cluster.members.get(command.source) or cluster.leaving.get(command.source)
        if shard_map is None or recovery is None or current is None or source is None or not source.incarnation:
            raise InvalidChangeError(STALE_PLAN)
        if (command.membership_version, command.replica_set_version) != (cluster.version, current.version):
            raise InvalidChangeError(STALE_PLAN)
        # A new version invalidates any reconciliation that has been started with the shard's previous state.
        shards = tuple(sorted({*recovery.shards, command.shard}))
        recovery = replace(recovery, map_version=recovery.map_version + 1, shards=shards)
        epoch = Epoch(current.version + 1, source.node, command.first_index, command.term, recovery.map_version)
        nodes = [source.node] if source.node in cluster.members else []
        if source.node not in cluster.shard_voters:
            nodes.append(min(cluster.shard_voters, key=lambda node: node in current.replica_ids))
        cluster.group_registry.start_epoch(shard_map.groups[command.shard], epoch, source.incarnation, nodes)
        cluster.schemas = cluster.schemas.after_recovery()
        revision_floor = max(cluster.sharding.revision_floor, command.first_index)
        cluster.sharding = replace(cluster.sharding, revision_floor=revision_floor)
        self._set(recovery)

    def finish_recovery(self, command: FinishRecovery) -> None:
        cluster, state = self._cluster, self._cluster.sharding
        recovery = state.active_recovery
        if recovery is None or recovery.map_version != command.map_version:
            raise InvalidChangeError(STALE_PLAN)
        self._set(replace(recovery, lost_slots=command.lost_slots, is_finished=True))
        try:
            if command.move is not None:
                self._finish_slot_move(FinishSlotMove(command.move))
        except InvalidChangeError:
            cluster.sharding = state
            raise
        shard_map = cluster.sharding.shard_map
        assert shard_map is not None
        if recovery.shards:
            cluster.sharding = replace(cluster.sharding, shard_map=replace(shard_map, version=recovery.map_version))

    def _set(self, recovery: ShardRecovery) -> None:
        state = self._cluster.sharding
        self._cluster.sharding = replace(state, version=state.version + 1, recovery=recovery)
