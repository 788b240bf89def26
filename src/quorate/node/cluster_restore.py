"""Restores a sharded backup as a cluster of several nodes, each of which receives only its own replicas.

`plan_cluster` chooses the members and the placement. `restore_cluster` then writes all data directories, with one shard
in memory at a time. The replicas of a group get the same snapshot, which lists them as the voters, and an empty log.
The nodes therefore start as they would after a power failure, and need no special mode.

etcd instead restores on each machine, and derives the identities from the arguments. Repeating that after the loss of a
disk creates a voter that has forgotten its votes. Here the identities are random, so two restores can never mix.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from msgspec.structs import replace

from quorate.consensus.api.records import CompactedThrough, RecoveredState
from quorate.consensus.api.replica import NodeId
from quorate.node.backup.shard_recovery import shards_of
from quorate.node.config.protocols import CLUSTER_GROUP, strip_quorum_sizes
from quorate.node.disaster_recovery import (
    RecoveryError,
    RecoverySource,
    apply_recovery,
    protocol_of,
    snapshot_chunks,
)
from quorate.node.groups.metadata import initial_metadata
from quorate.node.revision_bump import RevisionBump, advance
from quorate.node.sharding.local_log import LOCAL_SERVICE, local_group_of
from quorate.services.common.shard_map import ShardId
from quorate.services.membership.commands import Member, NodeLabels, Recover, RequireCredentials
from quorate.services.membership.directory import ReplicaSet
from quorate.services.membership.placement import Layout, PlacementError, place_new_shards
from quorate.services.membership.sharding import replica_sets
from quorate.services.membership.store import MAX_CORE_NODES, MAX_MEMBERS, ClusterStore
from quorate.services.registry import SERVICES
from quorate.storage.backup import open_local_records, prepare_staging
from quorate.storage.disk.api import Disk
from quorate.storage.rebuild import STAGED_SNAPSHOTS_DIR, NewIdentity, rebuild_data_dir, stage_snapshot
from quorate.storage.snapshots import SnapshotInfo, SnapshotStore


def plan_cluster(
    path: Path, source: RecoverySource, cluster_id: str, members: Sequence[Member], labels: Mapping[NodeId, NodeLabels]
) -> tuple[ClusterStore, dict[NodeId, int]]:
    """Return the new cluster group's state, and the bytes of objects that each node gets. Raises `RecoveryError`."""
    core, shards = [member for member in members if not member.is_data_node], shards_of(source.members)
    if not shards or source.groups.keys() - {CLUSTER_GROUP, *source.stores}:
        raise RecoveryError("only a backup of a sharded cluster with built-in services can be divided among nodes")
    if not 1 <= len(core) <= MAX_CORE_NODES or len(members) > MAX_MEMBERS:
        raise RecoveryError(
            f"a cluster has 1 to {MAX_CORE_NODES} core nodes and at most {MAX_MEMBERS} members, not {len(core)} and "
            f"{len(members)}: mark the nodes that hold only shards with role=data"
        )
    if not len(members) == len({member.node for member in members}) == len({member.address for member in members}):
        raise RecoveryError("two members have the same ID or address")
    store = apply_recovery(source, Recover(cluster_id, core[0], [], source.membership_version() + 1))
    store.execute(RequireCredentials(source.required_credentials()))
    store.members = {member.node: member for member in sorted(members, key=lambda member: member.node)}
    labels = {node: labels[node] for node in store.members}
    state = store.sharding = replace(store.sharding, labels=labels, balanced=tuple(labels))

    sizes = Counter({shards[group]: each.shard.memory_bytes for group, each in source.stores.items() if each.shard})
    for group in source.local_groups:
        for shard, _, size_bytes in _local_parts(path, source, group):
            sizes[shard] += size_bytes
    layout = Layout(labels, [*labels], state.leader_zone, store.data_nodes)
    largest_first = [shard for shard, _ in sizes.most_common()]
    try:
        placement = place_new_shards(layout, {}, largest_first, min(state.replica_count, len(members)))
    except PlacementError as error:
        raise RecoveryError(str(error)) from error
    for group in store.directory.replica_sets():
        nodes = tuple(sorted(placement[shards[group]] if group in shards else store.voters))
        record = replace(store.directory.groups[group], replica_set=ReplicaSet(nodes, dict.fromkeys(nodes, 0)))
        store.group_registry.directory = store.directory.with_record(record)
    return store, {node: sum(sizes[shard] for shard in sizes if node in placement[shard]) for node in labels}


async def restore_cluster(
    disks: Mapping[NodeId, Disk],
    path: Path,
    source: RecoverySource,
    plan: ClusterStore,
    name: str,
    revision_bump: RevisionBump,
) -> None:
    """Write the data directory of every member of a plan. Raises the errors of `restore_backup`."""
    source.check_clock(revision_bump)
    for disk in disks.values():
        prepare_staging(disk)
    staged: dict[NodeId, list[SnapshotInfo]] = {node: [] for node in disks}
    logs: dict[int, RecoveredState] = {}
    bumps = source.revision_bumps(revision_bump)
    if revision := source.restored_revision(revision_bump):
        plan.sharding = replace(plan.sharding, revision_floor=revision)
    for group, record in plan.directory.groups.items():
        old, loaded, target = source.groups.get(group), source.stores.get(group), plan.group_configuration(group)
        index, term = (1, 1) if old is None else (max(old.last_index, 1), old.next_term())
        index = index if loaded is None else advance(index, revision_bump)
        hard_state = protocol_of(plan.directory.groups, group).hard_state_for_term(term)
        logs[group] = RecoveredState(hard_state, CompactedThrough(index, term, target.encode()))
        store = plan if loaded is None else loaded.prepare(bumps[group])
        for node in (*target.voters, *target.learners):
            chunks = snapshot_chunks(store, 0 if loaded is None else loaded.time_ms, target.encode())
            staged[node].append(await stage_snapshot(disks[node], group, index, term, record.service, chunks))
        del store  # Free it before the next one is loaded.
    for group in source.local_groups:
        for node, info in (await _stage_local_logs(disks, path, source, plan, group)).items():
            staged[node].append(info)
            logs[info.group] = RecoveredState(None, CompactedThrough(info.index, info.term))
    protocol = strip_quorum_sizes(source.protocol)
    for node, disk in disks.items():
        incarnation = plan.members[node].incarnation
        identity = NewIdentity(name, plan.cluster_id, node, incarnation, protocol, recovered_from=source.cluster_id)
        own_logs = {info.group: logs[info.group] for info in staged[node]}
        metadata = initial_metadata(plan, own_logs.keys() & plan.directory.groups.keys())
        rebuild_data_dir(
            disk, own_logs, {}, identity, f"restored from {path.name}", metadata=metadata, unpacked=staged[node]
        )


async def _stage_local_logs(
    disks: Mapping[NodeId, Disk], path: Path, source: RecoverySource, plan: ClusterStore, group: int
) -> dict[NodeId, SnapshotInfo]:
    """Give each node the eventually consistent objects of its shards, in one pass over the backup."""
    by_shard, writers = replica_sets(plan), {}
    with ExitStack() as stack:
        for shard, record, _ in _local_parts(path, source, group):
            for node in by_shard[shard].nodes:
                if node not in writers:
                    snapshots = SnapshotStore(disks[node], STAGED_SNAPSHOTS_DIR)
                    writers[node] = snapshots.create(local_group_of(group), 1, 0, LOCAL_SERVICE)
                    stack.callback(writers[node].abort)
                await writers[node].write(record)
        return {node: await writer.finish() for node, writer in writers.items()}


def _local_parts(path: Path, source: RecoverySource, group: int) -> Iterator[tuple[ShardId, bytes, int]]:
    spec, shard_map = SERVICES[source.records()[group].service], source.members.shard_map
    assert shard_map is not None
    with open_local_records(path) as (_, read_records):
        for record in read_records(group):
            yield from spec.split_local_record(record, shard_map)
