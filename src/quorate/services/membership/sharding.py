"""The part of the cluster store that records the shards of the sharded service, and the state of their placement.

Each shard is a group with an explicit replica set. The store only checks that a command is valid. Choosing nodes
depends on which of them are alive, so the submitter does that with `placement`, and names the versions that it planned
with. A plan for other versions is rejected as stale.

A replica moves in a single change of its replica set. The group adds the new replica as a learner, waits until it has
caught up, and only then replaces the old one by joint consensus. Both keep their data until the group has reported the
result, so a move can be redirected or reverted at any time.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from quorate.services.common.shard_map import FIRST_SHARD, MAX_SHARDS, ShardId, ShardMap, SlotSpans, balanced_ranges
from quorate.services.membership.commands import (
    CancelReshard,
    Drain,
    FinishSlotMove,
    InvalidChangeError,
    MarkBalanced,
    Member,
    NodeLabels,
    PlaceShard,
    Rebalance,
    SetLabels,
    SetLeaderZone,
    StartReshard,
)
from quorate.services.membership.directory import MAX_GROUPS, GroupDirectory, ReplicaSet
from quorate.services.membership.group_registry import GroupRegistry

DEFAULT_REPLICA_COUNT: Final = 3
STALE_PLAN: Final = "the plan is stale, because the shards or their replicas have changed in the meantime; try again"
NOT_SHARDED: Final = "the cluster is not sharded: run `quorate shard reshard` first"
RECOVERY_IN_PROGRESS: Final = "a shard recovery is in progress: follow it with `quorate shard list`, and try again"


class ShardRecovery(msgspec.Struct, frozen=True, array_like=True):
    """The progress or the result of a recovery of shards (see `recovery`)."""

    map_version: int
    """The version that the slot map gets at the end. It increases whenever reconciliation has to start again."""
    nodes: tuple[int, ...] = ()
    """The nodes that were declared lost."""
    revision_bump: int = 0
    shards: tuple[ShardId, ...] = ()
    """The shards that have started a new epoch."""
    lost_slots: SlotSpans = ()
    is_finished: bool = False


class ShardingState(msgspec.Struct, frozen=True, array_like=True):
    """The slot map, the node labels and the placement policy. Every change creates a new instance."""

    version: int = 0
    """Increases with every change."""
    labels: dict[int, NodeLabels] = {}
    shard_map: ShardMap | None = None
    """None until the first reshard."""
    next_shard: ShardId = FIRST_SHARD + 1
    reshard_slot_count: int = 0
    """The number of slots that the last reshard had to move."""
    replica_count: int = DEFAULT_REPLICA_COUNT
    """The number of replicas that each shard should have. Shards of a smaller cluster gain replicas as it grows."""
    leader_zone: str = ""
    """The zone in which leaders are kept, or empty to spread them over all nodes."""
    draining: tuple[int, ...] = ()
    """The nodes that must give up all their replicas."""
    balanced: tuple[int, ...] = ()
    """The nodes that have received their share. Replicas move for the sake of balance only to the other nodes."""
    pinned: tuple[ShardId, ...] = ()
    """The shards that an operator has moved since the last `Rebalance`. They do not move for the sake of balance."""
    recovery: ShardRecovery | None = None
    """The latest shard recovery, if there has been one."""
    lost_incarnations: dict[str, int] = {}
    """The incarnations that recoveries have declared lost, each with the ID of its node."""
    revision_floor: int = 0
    """The highest revision to which a recovery or a restore has advanced any shard. The next one must start above it.

    A slot move passes such revisions to other shards, so they outlive their shard, and no survivor may know of them.
    """

    @property
    def active_recovery(self) -> ShardRecovery | None:
        """The recovery in progress. The slot map does not change while there is one."""
        return None if self.recovery is None or self.recovery.is_finished else self.recovery


class Cluster(Protocol):
    """The parts of `ClusterStore` that the sharding commands use. Its methods document themselves there."""

    members: dict[int, Member]
    group_registry: GroupRegistry
    sharding: ShardingState

    @property
    def directory(self) -> GroupDirectory: ...

    @property
    def voters(self) -> list[int]: ...

    @property
    def shard_voters(self) -> list[int]: ...

    def require_member(self, node: int) -> Member: ...

    def check_formed(self) -> None: ...

    def check_no_pending_change(self) -> None: ...


def replica_sets(cluster: Cluster) -> dict[ShardId, ReplicaSet]:
    """Return the replica set of each shard. An unsharded cluster has none."""
    shard_map, by_group = cluster.sharding.shard_map, cluster.directory.replica_sets()
    groups = {} if shard_map is None else shard_map.groups
    return {shard: by_group[group] for shard, group in groups.items() if group in by_group}


def remaining_slot_count(shard_map: ShardMap) -> int:
    """Return the number of slots that the reshard in progress has yet to move."""
    return sum(move.end - move.start for move in shard_map.pending_moves())


def check_reshard(cluster: Cluster, service: str, shard_count: int) -> ShardMap:
    """Return the map from which a reshard would start. Raises `InvalidChangeError` if none can start now."""
    if not 1 <= shard_count <= MAX_SHARDS:
        raise InvalidChangeError(f"the number of shards must be from 1 to {MAX_SHARDS}, not {shard_count}")
    records, state = cluster.directory.groups_of(service), cluster.sharding
    cluster.check_formed()
    if not records or records[0].group == 0:
        raise InvalidChangeError(f"the service {service[:40]} is not enabled: see `quorate service enable`")
    shard_map = state.shard_map or ShardMap({FIRST_SHARD: records[0].group})
    if shard_map.groups[FIRST_SHARD] != records[0].group:
        raise InvalidChangeError(f"only one service can be sharded, and it is not {service}")
    if state.active_recovery is not None:
        raise InvalidChangeError(RECOVERY_IN_PROGRESS)
    if shard_map.target:
        raise InvalidChangeError(
            f"a reshard to {len({slots.shard for slots in shard_map.target})} shards is already in progress, with "
            f"{remaining_slot_count(shard_map)} of {state.reshard_slot_count} slots left to move: follow it with "
            "`quorate shard list`, and try again when it has finished, or after `quorate shard reshard --cancel`"
        )
    if ":" in records[0].protocol:
        raise InvalidChangeError(f"the protocol {records[0].protocol} has fixed quorum sizes, so it cannot be sharded")
    # A pending change may have promoted a node that never arrives, without which a shard might have no quorum.
    cluster.check_no_pending_change()
    return shard_map


class ShardingCommands:
    """Applies the sharding commands to a cluster store. Each checks everything before it changes anything."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    # --- slots -------------------------------------------------------------------------------

    def start_reshard(self, command: StartReshard) -> None:
        cluster = self._cluster
        shard_map, state = check_reshard(cluster, command.service, command.shard_count), cluster.sharding
        if (command.map_version, command.directory_version) != (shard_map.version, cluster.directory.version):
            raise InvalidChangeError(STALE_PLAN)
        first = cluster.directory.groups[shard_map.groups[FIRST_SHARD]]
        added = range(state.next_shard, state.next_shard + command.shard_count - len(shard_map.groups))
        unplaced = [*([FIRST_SHARD] if first.replica_set is None else []), *added]
        if sorted(command.placements) != unplaced:
            raise InvalidChangeError(f"the plan must place the shards {unplaced}, not {sorted(command.placements)}")
        if command.replica_count < 1:
            raise InvalidChangeError(f"a shard needs at least one replica, not {command.replica_count}")
        if len(cluster.directory.groups) + len(added) > MAX_GROUPS:
            raise InvalidChangeError(f"the cluster would have more than {MAX_GROUPS} groups, which is the maximum")
        placements = {shard: self._check_nodes(command.placements[shard], ()) for shard in unplaced}
        if first.replica_set is None:
            cluster.group_registry.make_replica_set_explicit(first.group)
            cluster.group_registry.change_replica_set(first.group, placements[FIRST_SHARD])
        groups = shard_map.groups | {
            shard: cluster.group_registry.add_group(first.service, first.protocol, placements[shard]) for shard in added
        }
        target = balanced_ranges(shard_map.ranges, [*groups][: command.shard_count])
        shard_map = ShardMap(
            groups, shard_map.version + 1, shard_map.ranges, () if target == shard_map.ranges else target
        )
        self._update(
            shard_map=shard_map,
            next_shard=state.next_shard + len(added),
            reshard_slot_count=remaining_slot_count(shard_map),
            replica_count=command.replica_count,
            balanced=tuple(cluster.voters) if state.shard_map is None else state.balanced,
        )

    def cancel_reshard(self, command: CancelReshard) -> None:
        shard_map, registry = self._cluster.sharding.shard_map, self._cluster.group_registry
        if shard_map is None or not shard_map.target:
            raise InvalidChangeError("no reshard is in progress")
        if self._cluster.sharding.active_recovery is not None:
            raise InvalidChangeError(RECOVERY_IN_PROGRESS)
        self._update(shard_map=replace(shard_map, is_cancelled=True))
        # The map's next version belongs to the current batch, so the directory's version announces this change.
        registry.directory = replace(registry.directory, version=registry.directory.version + 1)

    def finish_slot_move(self, command: FinishSlotMove) -> None:
        shard_map, move = self._require_map(), command.move
        if move.version <= shard_map.version:
            return
        if self._cluster.sharding.active_recovery is not None:
            # The source would purge its rows, although the target may be about to lose them.
            raise InvalidChangeError(RECOVERY_IN_PROGRESS)
        expected = shard_map.next_move()
        min_end = move.start if shard_map.is_cancelled else move.start + 1
        if expected is None or replace(move, end=expected.end) != expected or not min_end <= move.end <= expected.end:
            raise InvalidChangeError(f"{move} does not begin the slot map's next move, which is {expected}")
        shard_map = shard_map.with_move(move)
        needed = {FIRST_SHARD, *(slots.shard for slots in (*shard_map.ranges, *shard_map.target))}
        dropped = [group for shard, group in shard_map.groups.items() if shard not in needed]
        if not dropped:
            self._update(shard_map=shard_map)
            return
        # A shard releases a slot only once it has no locks, so no transaction can still need these groups.
        for group in dropped:
            self._cluster.group_registry.remove_group(group)
        groups = {shard: group for shard, group in shard_map.groups.items() if shard in needed}
        self._update(
            shard_map=replace(shard_map, groups=groups),
            pinned=tuple(shard for shard in self._cluster.sharding.pinned if shard in needed),
            balanced=(),
        )

    # --- replicas ----------------------------------------------------------------------------

    def place_shard(self, command: PlaceShard) -> None:
        cluster, shard_map = self._cluster, self._require_map()
        current = replica_sets(cluster).get(command.shard)
        if current is None or command.directory_version != cluster.directory.version:
            raise InvalidChangeError(STALE_PLAN)
        if current.is_starting_epoch:
            raise InvalidChangeError(RECOVERY_IN_PROGRESS)
        nodes = self._check_nodes(command.nodes, [*current.replica_ids])
        cluster.group_registry.change_replica_set(shard_map.groups[command.shard], nodes)
        if command.is_pinned:
            self._update(pinned=_with(cluster.sharding.pinned, command.shard))

    def drain(self, command: Drain) -> None:
        cluster, state, node = self._cluster, self._cluster.sharding, command.node
        self._require_map()
        cluster.require_member(node)
        if not command.is_draining:
            self._update(draining=_without(state.draining, node))
            return
        # A node without replicas may be the only place left for those of another node that is being drained.
        draining = {node, *state.draining}
        sizes = [len(each.nodes) for each in replica_sets(cluster).values() if draining.intersection(each.nodes)]
        needed = min(state.replica_count, max(sizes, default=0))
        # The submitter has checked the hosts too, but could not see a concurrent request.
        hosts = {state.labels.get(voter, NodeLabels()).host or voter for voter in {*cluster.shard_voters} - draining}
        if len(hosts) < needed:
            raise InvalidChangeError(
                f"too few nodes would remain without node {node}: each shard has {needed} replicas, but only "
                f"{len(hosts)} other voters on different hosts can hold one. Add a node first, use "
                "`quorate member replace`, or lower the number with `quorate shard reshard --replicas N`"
            )
        self._update(draining=_with(state.draining, node), balanced=_without(state.balanced, node))

    def rebalance(self, command: Rebalance) -> None:
        self._require_map()
        self._update(balanced=(), pinned=())

    def mark_balanced(self, command: MarkBalanced) -> None:
        self._require_map()
        if command.sharding_version != self._cluster.sharding.version:
            raise InvalidChangeError(STALE_PLAN)
        self._update(balanced=tuple(sorted(self._cluster.members.keys() & command.nodes)))

    # --- labels and policy -------------------------------------------------------------------

    def set_labels(self, command: SetLabels) -> None:
        if command.incarnation != self._cluster.require_member(command.node).incarnation:
            raise InvalidChangeError(f"node {command.node} is registered with a different data directory")
        labels = self._cluster.sharding.labels
        if labels.get(command.node, NodeLabels()) != command.labels:
            # Replicas may have to move to follow the new labels, which can leave any node short of its share.
            self._update(labels=dict(sorted((labels | {command.node: command.labels}).items())), balanced=())

    def set_leader_zone(self, command: SetLeaderZone) -> None:
        zones = sorted({labels.zone for labels in self._cluster.sharding.labels.values()} - {""})
        if command.zone and command.zone not in zones:
            raise InvalidChangeError(
                f"no node is in the zone {command.zone[:64]!r}; the zones are: {', '.join(zones) or 'none'}. Set "
                "`zone` in the configuration of the nodes"
            )
        if command.zone != self._cluster.sharding.leader_zone:
            # Every shard gets a replica in the zone, which can leave the other nodes short of their share.
            self._update(leader_zone=command.zone, balanced=())

    # --- consequences of other commands ------------------------------------------------------

    def on_member_replaced(self, old: int, new: int) -> None:
        """Move all replicas of a member to the one that takes its place."""
        shard_map = self._cluster.sharding.shard_map
        for shard, replica_set in replica_sets(self._cluster).items():
            if shard_map is not None and old in replica_set.nodes:
                self._cluster.group_registry.change_replica_set(
                    shard_map.groups[shard], {new, *replica_set.nodes} - {old}
                )

    def check_resync(self, node: int) -> None:
        """Reject a new data directory if a shard has no quorum without the old one, which would be retired for good."""
        for shard, replica_set in replica_sets(self._cluster).items():
            voters = [voter for voter in self._cluster.shard_voters if voter in replica_set.reached_nodes]
            if node in voters and len(voters) <= 2:
                raise InvalidChangeError(
                    f"shard {shard} has no quorum without the previous data directory of node {node}, so it cannot "
                    "resync that node: bring the directory back, or restore a backup"
                )

    def on_member_resynced(self, node: int) -> None:
        """Revert the moves to a node that has lost its data. As a learner, it cannot take over from their sources."""
        cluster, shard_map = self._cluster, self._cluster.sharding.shard_map
        for shard, replica_set in replica_sets(cluster).items():
            previous = replica_set.reached_nodes
            is_target = node in replica_set.nodes and node not in previous and not replica_set.is_starting_epoch
            if shard_map is not None and is_target and all(other in cluster.members for other in previous):
                cluster.group_registry.change_replica_set(shard_map.groups[shard], previous)
        if shard_map is not None and cluster.members[node].is_data_node:
            self._release_replicas(node, shard_map)

    def _release_replicas(self, node: int, shard_map: ShardMap) -> None:
        """Take an empty data node out of its shards, so that it receives its share like a new one.

        Otherwise its promotion would wait for it to catch up, and block all membership changes if it failed meanwhile.
        """
        cluster, voters = self._cluster, {*self._cluster.shard_voters}
        for shard, replica_set in replica_sets(cluster).items():
            others = _without(replica_set.nodes, node)
            if not replica_set.is_starting_epoch and voters.intersection(others):
                cluster.group_registry.change_replica_set(shard_map.groups[shard], others)
        self._update(balanced=_without(cluster.sharding.balanced, node))

    def on_members_left(self) -> None:
        """Forget the nodes that are no longer members, because their IDs may be reused."""
        members, state = self._cluster.members, self._cluster.sharding
        self._update(
            labels={node: labels for node, labels in state.labels.items() if node in members},
            draining=tuple(node for node in state.draining if node in members),
            balanced=tuple(node for node in state.balanced if node in members),
        )

    def on_recovered(self, revision_floor: int) -> None:
        """Forget what was decided about the former nodes, so that all shards spread over the nodes that join."""
        labels = {
            node: labels for node, labels in self._cluster.sharding.labels.items() if node in self._cluster.members
        }
        self._update(labels=labels, draining=(), balanced=(), pinned=(), revision_floor=revision_floor)

    def on_service_dropped(self) -> None:
        """Forget the dropped shards. The labels and the leader zone also apply to the other services."""
        state = self._cluster.sharding
        self._cluster.sharding = ShardingState(state.version + 1, state.labels, leader_zone=state.leader_zone)

    # --- helpers -----------------------------------------------------------------------------

    def _update(self, **changes: object) -> None:
        state = self._cluster.sharding
        if (changed := replace(state, **changes)) != state:
            self._cluster.sharding = replace(changed, version=state.version + 1)

    def _require_map(self) -> ShardMap:
        if self._cluster.sharding.shard_map is None:
            raise InvalidChangeError(NOT_SHARDED)
        return self._cluster.sharding.shard_map

    def _check_nodes(self, nodes: Sequence[int], current: Sequence[int]) -> tuple[int, ...]:
        for node in nodes:
            if node in self._cluster.sharding.draining and node not in current:
                raise InvalidChangeError(f"node {node} is being drained, so it cannot take a replica")
        return self._cluster.group_registry.check_replica_nodes(nodes, current)


def _with(items: Iterable[int], item: int) -> tuple[int, ...]:
    return tuple(sorted({*items, item}))


def _without(items: Iterable[int], item: int) -> tuple[int, ...]:
    return tuple(other for other in items if other != item)
