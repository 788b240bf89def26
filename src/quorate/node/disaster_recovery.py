"""Offline disaster recovery: builds a new one-node cluster from a surviving data directory or a backup.

```python
source = inspect_data_dir(disk)  # read-only
await recover(disk, source, options, reason)

source = inspect_backup(path)  # read-only
await restore_backup(disk, path, source, options)

await restore_store(disk, "etcd", store, options, reason)  # import from another system
```

Clients may have seen writes that the new cluster lacks. The store of each built-in service is therefore loaded,
prepared (`RestorableStore.prepare_restore`) and written as a new snapshot. The snapshot's log index jumps like the
revision (see `node.revision_bump`), because session tokens are log indexes. Every node that joins later receives this
state. A user-defined state machine cannot be loaded here, so its snapshot and log are kept as they are. The new cluster
has no older member, so it uses the newest format.

All entries in the survivor's log are kept, committed or not, because only a quorum could tell which were committed.
Recovery appends to each group's log a configuration in which this node is the only voter. To the cluster group's log it
also appends a command that makes the node the only member, under a new cluster ID. These entries get a term above any
that the node has seen, as if a new leader had written them. The node commits them, along with the rest of the log, as
soon as it becomes leader.

A Paxos log may have gaps where only the lost members held an entry. Recovery fills them with no-op entries, as a new
leader would. This voids the entries that the previous leader wrote after a gap, because their predecessors are lost.

The node keeps every shard, and placement spreads them as members join. A source that lacks a shard is refused, unless
it is a partial backup, whose omitted shards start empty. A survivor whose shards may not fit together is refused too
(see `backup.shard_recovery`). The survivor's local logs (see `sharding.local_log`) are kept as they are.
`cluster_restore` divides a backup among several nodes instead.

The node also gets a new incarnation, so that it cannot be mistaken for a member of the old cluster, and no former
member can be mistaken for a member of the new one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import msgspec

from quorate.common.docs_links import docs_link
from quorate.common.runtime import format_version
from quorate.consensus.api.membership import (
    NO_CONFIGURATION,
    Configuration,
    InvalidConfigurationError,
    decode_configuration,
    is_configuration,
)
from quorate.consensus.api.records import CompactedThrough, Entry, InvalidStateError, RecoveredState
from quorate.consensus.api.replica import ConsensusProtocol, NodeId
from quorate.consensus.registry import PROTOCOLS
from quorate.node.backup.shard_recovery import (
    ShardSummary,
    describe_missing_shards,
    find_slot_problem,
    replace_omitted_shards,
    restored_revision,
    shards_of,
    summarize_shard,
)
from quorate.node.config.config import DEFAULT_REVISION_BUMP
from quorate.node.config.protocols import (
    CLUSTER_GROUP,
    CLUSTER_SERVICE,
    format_protocols,
    parse_protocols,
    parse_stored_protocols,
    strip_quorum_sizes,
)
from quorate.node.config.security import CREDENTIAL_SETTINGS
from quorate.node.groups.metadata import initial_metadata
from quorate.node.replication.decode_check import apply_entries, check_log, decoding, effective_entries, load_snapshot
from quorate.node.replication.messages import Batch, Payload, PayloadCodec
from quorate.node.replication.snapshot_header import SnapshotHeader, decode_header
from quorate.node.revision_bump import RevisionBump, advance
from quorate.node.sharding.local_log import LOCAL_SERVICE, first_group_of, is_local_group, local_group_of
from quorate.services.api import RestorableStore, Store, stored_credentials
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.membership.commands import Member, Recover, RequireCredentials, encode
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.store import ClusterStore
from quorate.services.registry import SERVICES
from quorate.storage.backup import open_local_records, prepare_staging, snapshot_reader, unpack
from quorate.storage.datadir.metadata import Identity
from quorate.storage.disk.api import Disk
from quorate.storage.rebuild import (
    NewIdentity,
    discard_staged,
    finish_interrupted_rebuild,
    rebuild_data_dir,
    stage_snapshot,
)
from quorate.storage.snapshots import SnapshotInfo, SnapshotStore
from quorate.storage.wal.recovery import read_wal_contents

MAX_REPLAYED_BYTES = 4 << 20
"""The size of the local records that are in memory together while a backup is checked."""
PARTIAL_TRANSACTIONS_WARNING = (
    "the logs of the shards may end at different moments, so a recent transaction may be applied on only some of its "
    "shards, which cannot be detected"
)


class RecoveryError(Exception):
    """The data directory or backup cannot be turned into a cluster. Nothing was modified."""


@dataclass(frozen=True, slots=True)
class RecoveryOptions:
    """The identity of the one-node cluster that disaster recovery creates. Fields that are None stay unchanged."""

    cluster_id: str
    """128 random bits as 32 hexadecimal digits. `incarnation` has the same form."""
    incarnation: str
    node: NodeId | None = None
    peer: str | None = None
    """The `host:port` at which other nodes will reach this node."""
    cluster: str | None = None
    """The cluster's name."""
    revision_bump: RevisionBump = DEFAULT_REVISION_BUMP
    """How far revisions, zxids and log indexes are advanced."""
    accepts_partial_transactions: bool = False
    """Whether to recover a survivor for which `RecoverySource.may_have_partial_transactions` is true."""
    required_credentials: tuple[str, ...] = ()
    """What the new cluster requires in addition to `RecoverySource.required_credentials`."""


@dataclass(frozen=True, slots=True)
class LoadedStore:
    """One service's store, loaded offline from a data directory or backup for disaster recovery."""

    service: str
    load: Callable[[], RestorableStore]
    """Returns the store. A backup's shard is read again by each call, so that only one is in memory at a time."""
    time_ms: int
    """The newest timestamp that the store has applied."""
    revision: int
    shard: ShardSummary | None
    """None unless the service has shards."""

    @classmethod
    def of(cls, service: str, store: RestorableStore, time_ms: int) -> LoadedStore:
        """Return an instance that keeps the store in memory."""
        return cls(service, lambda: store, time_ms, store.current_revision(), summarize_shard(store))

    @property
    def store(self) -> RestorableStore:
        return self.load()

    def prepare(self, revision_bump: int) -> RestorableStore:
        """Return the store with which the new cluster starts."""
        store = self.load()
        store.cluster_format = format_version.NEWEST
        store.prepare_restore(revision_bump)
        return store


@dataclass(frozen=True, slots=True)
class SurvivingLogSummary:
    """The extent, terms and latest configuration of one consensus group's log, as disaster recovery finds it."""

    protocol: ConsensusProtocol
    snapshot_index: int
    last_index: int
    term: int
    """The highest term of any entry."""
    hard_state_term: int
    """The term in the hard state. If it exceeds `term`, another leader may have written after the last entry."""
    gaps: tuple[int, ...]
    """The indexes below `last_index` for which the node has no entry."""
    configuration: Configuration
    """The latest configuration in the log, or `NO_CONFIGURATION` if there is none."""

    def next_term(self) -> int:
        """Return a term above any that the node has seen."""
        return max(self.term, self.hard_state_term) + 1


@dataclass(frozen=True, slots=True)
class RecoverySource:
    """The contents of a surviving data directory or a backup, from which disaster recovery builds a new cluster."""

    cluster: str
    cluster_id: str
    protocol: str
    """The protocol of each group, in the format of `format_protocols`."""
    node: NodeId | None
    """The surviving node's ID, or None for a backup."""
    groups: Mapping[int, SurvivingLogSummary]
    members: ClusterStore
    """The membership after applying all entries, committed or not."""
    has_torn_tail: bool
    """Whether the WAL ends in a write that a crash interrupted. Such a write was never acknowledged."""
    addresses: Mapping[NodeId, str]
    recovered: Mapping[int, RecoveredState]
    stores: Mapping[int, LoadedStore]
    """The built-in services, by group ID. A restore modifies these stores, so a `RecoverySource` can be used only
    once.
    """
    local_logs: Mapping[int, RecoveredState] = field(default_factory=dict)
    """A survivor's local logs, by their own group IDs. The other fields do not include them."""
    local_groups: tuple[int, ...] = ()
    """The first group of each service that has local records in a backup."""
    saved_ms: int = 0
    """The time at which a backup was saved."""

    def records(self) -> dict[int, GroupRecord]:
        """Return the service and protocol of each group, by group ID."""
        return group_records(self.members, self.protocol)

    def services(self) -> tuple[str, ...]:
        """Return the registered services of the cluster."""
        groups = {*self.groups, *self.members.groups}
        names = {record.service for group, record in self.records().items() if group in groups}
        return tuple(name for name in SERVICES if name in names)

    def required_credentials(self) -> tuple[str, ...]:
        """Return the credentials that the old cluster required. Before format 27, only the stores recorded any."""
        stored = {
            name for each in self.stores.values() if each.shard is None for name in stored_credentials(each.store)
        }
        return self.members.credentials.after_recovery().with_required(stored & CREDENTIAL_SETTINGS.keys()).required

    def membership_version(self) -> int:
        """Return the highest version that any group has reached, or that the membership store tells it to reach."""
        targets = map(self.members.group_configuration_version, self.members.groups)
        return max([self.members.version, *targets, *(group.configuration.version for group in self.groups.values())])

    def check_clock(self, revision_bump: RevisionBump) -> None:
        """Raise `RecoveryError` if revisions are to jump to a clock that is behind this data."""
        if isinstance(revision_bump, int):
            return
        stores = self.stores.values()
        indexes = [group.last_index for group in self.groups.values()]
        highest = max(self.members.sharding.revision_floor, *indexes, *(each.revision for each in stores))
        written_ms = self.saved_ms or max((each.time_ms for each in stores), default=0)
        if revision_bump.now_ms < written_ms:
            problem = f"is before the time of the data, {_format_time(written_ms)}"
        elif revision_bump.revision <= highest:
            problem = f"gives the revision {revision_bump.revision}, but the data has reached {highest}"
        elif not revision_bump.is_after(highest):
            problem = "cannot be right"
        else:
            return
        raise RecoveryError(
            f"fencing tokens could repeat, because this machine's clock, {_format_time(revision_bump.now_ms)}, "
            f"{problem}. Correct the clock or, if it is right, choose an amount with --bump-revision: see "
            f"{docs_link('operations/backup.md#revisions-after-a-restore')}"
        )

    def restored_revision(self, revision_bump: RevisionBump) -> int:
        """Return the revision to which every shard advances, or 0 if none does."""
        return restored_revision(self.members, (each.shard for each in self.stores.values()), revision_bump)

    def revision_bumps(self, revision_bump: RevisionBump) -> dict[int, int]:
        """Return the amount by which to advance the revision of each store."""
        revision = self.restored_revision(revision_bump)
        return {
            group: (revision if revision and each.shard else advance(each.revision, revision_bump)) - each.revision
            for group, each in self.stores.items()
        }

    def other_voters(self) -> list[NodeId]:
        """Return the other known voters of all groups. Writes that only they stored are lost."""
        voters = set(self.members.voters)
        for group in self.groups.values():
            voters |= {*group.configuration.voters, *group.configuration.old_voters}
        return sorted(voters - {self.node})

    def may_have_partial_transactions(self) -> bool:
        """Return whether the logs of several shards may end at different moments."""
        return self.node is not None and len(shards_of(self.members)) > 1 and bool(self.other_voters())

    def data_loss_warnings(self) -> list[str]:
        """Return human-readable reasons why another survivor may have more recent data."""
        warnings = [
            f"group {group}: this node has no data of {record.service}, which will be empty"
            for group, record in self.members.directory.groups.items()
            if group not in self.groups
        ]
        if self.may_have_partial_transactions():
            warnings.append(PARTIAL_TRANSACTIONS_WARNING)
        for group_id, group in self.groups.items():
            if self.node is not None and not group.configuration.is_voter(self.node):
                warnings.append(
                    f"group {group_id}: node {self.node} was not a voter, so it may be missing committed writes"
                )
            if group.hard_state_term > group.term:
                describe = group.protocol.describe_term
                warnings.append(
                    f"group {group_id}: the last entry is from {describe(group.term)}, but the node has seen "
                    f"{describe(group.hard_state_term)}: another node may have newer entries"
                )
            if group.gaps:
                warnings.append(
                    f"group {group_id}: this node never received {len(group.gaps)} of the entries before its last "
                    f"one, starting at index {group.gaps[0]}: they are lost, and later entries from the same leader "
                    "are void"
                )
        return warnings


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """The one-node cluster that disaster recovery created, and the directory to which it moved the old data."""

    cluster: str
    cluster_id: str
    node: NodeId
    peer: str
    protocol: str
    services: tuple[str, ...]
    archive_dir: str
    """The name of the subdirectory of the data directory that holds the previous data."""


def inspect_data_dir(disk: Disk) -> RecoverySource:
    """Load a survivor's data directory, and check that it holds all shards and that they fit together.

    Raises the errors of `load_data_dir`.
    """
    source = load_data_dir(disk)
    if source.node in source.members.data_nodes:
        raise RecoveryError(f"node {source.node} is a data node: recover a core node instead, or restore a backup")
    if missing := describe_missing_shards(source.members, source.groups):
        raise RecoveryError(f"recovery needs a node with all shards, but node {source.node} has no data of {missing}")
    # The logs of a sole voter fit together, as after any crash.
    if source.other_voters() and (problem := find_slot_problem(source.members, _stores_of(source.stores))):
        raise RecoveryError(problem)
    return source


def load_data_dir(disk: Disk) -> RecoverySource:
    """Load a stopped node's data directory, with every entry of its log applied. Nothing is written.

    Raises `RecoveryError`, `CorruptWalError`, `CorruptSnapshotError`, `UnknownFormatError`, `UnfinishedRecoveryError`,
    `CorruptIdentityError`, `IdentityMismatchError`, `OSError`.
    """
    source = inspect_wal(disk)
    snapshots, shards = SnapshotStore(disk), shards_of(source.members)
    stores = {}
    for group, record in source.records().items():
        service = record.service
        if service not in SERVICES or group not in (*source.groups, *source.members.groups):
            continue
        store, time_ms = SERVICES[service].create_store(shards.get(group, FIRST_SHARD)), 0
        recovered, protocol = source.recovered.get(group, RecoveredState()), protocol_of(source.records(), group)
        check_log(service, recovered, protocol, store)
        if (info := _base_snapshot(snapshots, group, recovered)) is not None:
            with closing(snapshots.open(info)) as chunks:
                time_ms = load_snapshot(info.path, chunks, store).time_ms
        time_ms = apply_entries(store, effective_entries(recovered, protocol), time_ms)
        stores[group] = LoadedStore.of(service, store, time_ms)
    return replace(source, stores=stores)


def _create_store(service: str, shard: ShardId) -> RestorableStore:
    return SERVICES[service].create_store(shard)


def inspect_backup(
    path: Path, create_store: Callable[[str, ShardId], RestorableStore] = _create_store
) -> RecoverySource:
    """Verify a backup and check that it loads. Nothing is written. The simulator passes its own `create_store`.

    Raises `RecoveryError`, `CorruptBackupError`, `UnknownFormatError`, `OSError`.
    """
    recovered: dict[int, RecoveredState] = {}
    groups: dict[int, SurvivingLogSummary] = {}
    stores: dict[int, LoadedStore] = {}
    members = ClusterStore()
    info, read_chunks = snapshot_reader(path)
    header = info.header
    _require_cluster_group([backup_group.group for backup_group in info.groups])
    members_header = load_snapshot(f"the snapshot of cluster in {path}", read_chunks(CLUSTER_GROUP), members)
    included = [backup_group.group for backup_group in info.groups]
    if missing := describe_missing_shards(members, [*included, *header.omitted_groups]):
        raise RecoveryError(f"the backup lacks {missing}")
    records, shards = group_records(members, header.protocol), shards_of(members)

    def load_shard(group: int, description: str) -> RestorableStore:
        store = create_store(records[group].service, shards[group])
        load_snapshot(description, read_chunks(group), store)
        return store

    for backup_group in info.groups:
        group, description = backup_group.group, f"the snapshot of {backup_group.service} in {path}"
        if members.directory.is_dropped(group):
            continue  # The service was disabled while the backup was taken.
        protocol = protocol_of(records, group)
        if group == CLUSTER_GROUP:
            snapshot_header = members_header
        elif backup_group.service in SERVICES:
            store = create_store(backup_group.service, shards.get(group, FIRST_SHARD))
            snapshot_header = load_snapshot(description, read_chunks(group), store)
            stores[group] = LoadedStore.of(backup_group.service, store, snapshot_header.time_ms)
            if group in shards:
                stores[group] = replace(stores[group], load=partial(load_shard, group, description))
        else:
            with decoding(description):
                snapshot_header = decode_header(next(read_chunks(group), b""))
        recovered[group] = RecoveredState(
            None, CompactedThrough(backup_group.index, backup_group.term, snapshot_header.configuration)
        )
        groups[group] = _summarize_group(group, recovered[group], NO_CONFIGURATION, protocol)
    for group, record in members.directory.groups.items():
        # The shard was omitted, or the service was enabled while the backup was taken.
        if group not in groups and record.service in SERVICES:
            stores[group] = LoadedStore.of(
                record.service, create_store(record.service, shards.get(group, FIRST_SHARD)), 0
            )
    replace_omitted_shards(members, lambda group: stores[group].store, header.omitted_groups)
    local_groups = tuple(group for group in info.local_bytes if not members.directory.is_dropped(group))
    _check_local_records(path, local_groups, records)
    source = RecoverySource(
        header.cluster, header.cluster_id, header.protocol, None, groups, members, False, {}, recovered, stores
    )
    return replace(source, local_groups=local_groups, saved_ms=header.created_ms)


def _check_local_records(path: Path, first_groups: Sequence[int], records: Mapping[int, GroupRecord]) -> None:
    """Replay a backup's local records, as the restored node will. Raises `RecoveryError` or `UnknownFormatError`."""
    for group in first_groups:
        spec = SERVICES.get(records[group].service) if group in records else None
        if spec is None or not spec.is_sharded:
            raise RecoveryError(f"the backup has local records of group {group}, which is not a sharded service")
        state, size_bytes = spec.create_local_state(), 0
        with open_local_records(path) as (_, read_records), decoding(f"the local records of {spec.name} in {path}"):
            for record in read_records(group):
                state.replay(record)
                size_bytes += len(record)
                if size_bytes > MAX_REPLAYED_BYTES:
                    state, size_bytes = spec.create_local_state(), 0


async def recover(disk: Disk, source: RecoverySource, options: RecoveryOptions, reason: str) -> RecoveryResult:
    """Convert an inspected data directory into that of a new one-node cluster.

    Raises `RecoveryError` and the errors of `rebuild.rebuild_data_dir`.
    """
    assert source.node is not None, "use restore_backup for a backup"
    if options.node not in (None, source.node):
        raise RecoveryError(f"the data directory belongs to node {source.node}, not to node {options.node}")
    if source.may_have_partial_transactions() and not options.accepts_partial_transactions:
        raise RecoveryError(f"{PARTIAL_TRANSACTIONS_WARNING}; pass --accept-partial-transactions to recover anyway")
    source.check_clock(options.revision_bump)
    discard_staged(disk)
    # The staged snapshots replace all old ones, so unchanged snapshots must be copied.
    snapshots, staged = SnapshotStore(disk), []
    for group, recovered in (*source.recovered.items(), *source.local_logs.items()):
        if group not in source.stores and (info := _base_snapshot(snapshots, group, recovered)) is not None:
            with closing(snapshots.open(info)) as chunks:
                staged.append(await stage_snapshot(disk, group, info.index, info.term, info.service, chunks))
    return await _rebuild_data_dir(disk, source, options, reason, staged)


async def restore_backup(disk: Disk, path: Path, source: RecoverySource, options: RecoveryOptions) -> RecoveryResult:
    """Restore a backup into an empty directory as a new one-node cluster. `source` is the result of `inspect_backup`.

    Raises `RecoveryError` and the errors of `backup.unpack` and `rebuild.rebuild_data_dir`.
    """
    assert options.node is not None, "a backup has no node ID, so the caller must provide one"
    source.check_clock(options.revision_bump)
    dropped = filter(source.members.directory.is_dropped, range(source.members.directory.next_group))
    staged = await unpack(path, disk, skip={*source.stores, *dropped})
    if source.local_groups:
        with open_local_records(path) as (_, read_records):
            staged += [await stage_local_records(disk, group, read_records(group)) for group in source.local_groups]
    return await _rebuild_data_dir(disk, source, options, f"restored from {path.name}", staged)


async def restore_store(
    disk: Disk, service: str, store: RestorableStore, options: RecoveryOptions, reason: str
) -> RecoveryResult:
    """Initialize an empty directory as a new one-node cluster that serves the contents of `store`.

    Raises `RecoveryError` and the errors of `backup.prepare_staging` and `rebuild.rebuild_data_dir`.
    """
    assert options.node is not None and options.cluster is not None, "an import needs a node ID and a cluster name"
    protocol = format_protocols(parse_protocols(None, [service]))
    members, recovered = ClusterStore(), RecoveredState(None, CompactedThrough(1, 1))
    cluster_protocol = protocol_of(group_records(members, protocol), CLUSTER_GROUP)
    groups = {CLUSTER_GROUP: _summarize_group(CLUSTER_GROUP, recovered, NO_CONFIGURATION, cluster_protocol)}
    stores = {SERVICES[service].group_id: LoadedStore.of(service, store, 0)}
    source = RecoverySource(
        options.cluster, "", protocol, None, groups, members, False, {}, {CLUSTER_GROUP: recovered}, stores
    )
    source.check_clock(options.revision_bump)
    prepare_staging(disk)
    staged = await stage_snapshot(disk, CLUSTER_GROUP, 1, 1, CLUSTER_SERVICE, snapshot_chunks(members, 0, b""))
    return await _rebuild_data_dir(disk, source, options, reason, [staged])


async def stage_local_records(disk: Disk, first_group: int, records: Iterable[bytes]) -> SnapshotInfo:
    """Stage records as the local log of the service whose first shard is `first_group`.

    A rebuild that is given the result creates a directory whose router replays these records. Raises `OSError`.
    """
    return await stage_snapshot(disk, local_group_of(first_group), 1, 0, LOCAL_SERVICE, records)


def resume_recovery(disk: Disk) -> RecoveryResult | None:
    """Complete an interrupted `recover` or `restore_backup`. Return None if none was interrupted.

    Raises `CorruptIdentityError`, `OSError` and the errors of `inspect_data_dir`.
    """
    archive_dir = finish_interrupted_rebuild(disk)
    if archive_dir is None:
        return None
    source = inspect_wal(disk)
    assert source.node is not None, "a data directory always has a node ID"
    services = source.services()
    peer = _peer_address(source, source.node)
    return RecoveryResult(source.cluster, source.cluster_id, source.node, peer, source.protocol, services, archive_dir)


def group_records(members: ClusterStore, protocol_spec: str) -> dict[int, GroupRecord]:
    """Return the group directory's records. Raises `RecoveryError` if `protocol_spec` names an unknown protocol.

    If `members` has not applied `FormCluster`, the result describes every founding group that the cluster could have.
    """
    if members.version:
        return members.directory.groups
    names = {CLUSTER_GROUP: CLUSTER_SERVICE, **{spec.group_id: spec.name for spec in SERVICES.values()}}
    try:
        protocols = parse_stored_protocols(protocol_spec, names.values())
    except ValueError as error:
        raise RecoveryError(f"cannot determine the protocols from {protocol_spec!r}") from error
    return {group: GroupRecord(group, name, protocols[name]) for group, name in names.items() if name in protocols}


# --- helpers ---------------------------------------------------------------------------------


def inspect_wal(disk: Disk) -> RecoverySource:
    """Like `load_data_dir`, but without loading the stores of the services."""
    identity = Identity.load(disk)
    if identity is None:
        raise RecoveryError("the directory has no identity.json, so it is not a node's data directory")
    if not identity.cluster_id:
        raise RecoveryError("the node never joined a cluster, so there is nothing to recover")
    contents = read_wal_contents(disk, "log")
    if contents.active_sequence is None:
        raise RecoveryError("the WAL is missing")
    snapshots = SnapshotStore(disk)
    initial = Configuration.make(1, identity.founders) if identity.founders else NO_CONFIGURATION
    members = _load_members(contents.groups, identity.protocol, snapshots)
    records = group_records(members, identity.protocol)
    # The WAL may still hold records of a dropped group, whose snapshots are already deleted.
    is_dropped = members.directory.is_dropped
    logs = {group: log for group, log in contents.groups.items() if not (is_local_group(group) or is_dropped(group))}
    if not members.version:
        # Without `FormCluster`, only the metadata lists a founding group in which this node has received nothing.
        logs = {group: RecoveredState() for group, kept in contents.retention.items() if kept.metadata} | logs
    local_logs = {
        group: log
        for group, log in contents.groups.items()
        if is_local_group(group) and not is_dropped(first_group_of(group))
    }
    for group, recovered in local_logs.items():
        _base_snapshot(snapshots, group, recovered)
    groups = {}
    for group, recovered in logs.items():
        _base_snapshot(snapshots, group, recovered)
        protocol, created_with = protocol_of(records, group), records[group].initial_configuration
        groups[group] = _summarize_group(group, recovered, created_with if created_with.voters else initial, protocol)
    return RecoverySource(
        identity.cluster,
        identity.cluster_id,
        identity.protocol,
        identity.node,
        groups,
        members,
        bool(contents.torn_tails),
        identity.addresses,
        logs,
        {},
        local_logs,
    )


def _format_time(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _stores_of(loaded: Mapping[int, LoadedStore]) -> dict[int, RestorableStore]:
    return {group: loaded_store.store for group, loaded_store in loaded.items()}


def _require_cluster_group(groups: Collection[int]) -> None:
    if CLUSTER_GROUP not in groups:
        raise RecoveryError("the membership is missing: there is no data for the cluster group")


def snapshot_chunks(store: Store, time_ms: int, configuration: bytes) -> Iterator[bytes]:
    yield msgspec.msgpack.encode(SnapshotHeader(time_ms, configuration, store.cluster_format))
    with closing(store.snapshot()) as chunks:
        yield from chunks


async def _stage_stores(
    disk: Disk, source: RecoverySource, revision_bump: RevisionBump
) -> tuple[RecoverySource, list[SnapshotInfo]]:
    """Prepare and stage each loaded store. Return `source` with those logs replaced, and the new snapshots."""
    groups, recovered, staged = dict(source.groups), dict(source.recovered), []
    bumps = source.revision_bumps(revision_bump)
    for group_id, loaded in source.stores.items():
        protocol = protocol_of(source.records(), group_id)
        old = groups.get(group_id) or _summarize_group(group_id, RecoveredState(), NO_CONFIGURATION, protocol)
        index, term = advance(max(old.last_index, 1), revision_bump), max(old.term, 1)
        configuration = old.configuration.encode() if old.configuration.voters else b""
        chunks = snapshot_chunks(loaded.prepare(bumps[group_id]), loaded.time_ms, configuration)
        staged.append(await stage_snapshot(disk, group_id, index, term, loaded.service, chunks))
        recovered[group_id] = RecoveredState(None, CompactedThrough(index, term, configuration))
        groups[group_id] = replace(old, snapshot_index=index, last_index=index, term=term, gaps=())
    return replace(source, groups=groups, recovered=recovered), staged


async def _rebuild_data_dir(
    disk: Disk, source: RecoverySource, options: RecoveryOptions, reason: str, staged: Sequence[SnapshotInfo]
) -> RecoveryResult:
    """Write the new cluster's data directory.

    `staged` has the snapshots of the groups that are not in `source.stores`. Each snapshot of a local log among them
    becomes the start of that log.
    """
    node = options.node if options.node is not None else source.node
    assert node is not None
    peer = options.peer or _peer_address(source, node)
    source, prepared = await _stage_stores(disk, source, options.revision_bump)
    recovered = {group: _advance_term(old_state, source.groups[group]) for group, old_state in source.recovered.items()}
    for info in staged:
        if is_local_group(info.group):
            recovered[info.group] = RecoveredState(None, CompactedThrough(info.index, info.term))
    recovered |= source.local_logs
    cluster = options.cluster or source.cluster
    identity = NewIdentity(
        cluster,
        options.cluster_id,
        node,
        options.incarnation,
        strip_quorum_sizes(source.protocol),
        recovered_from=source.cluster_id or "0" * 32,
    )
    records = [record for group, record in source.records().items() if group in source.groups]
    survivor = Member(node, peer, "", options.incarnation, voter=True)
    revision = source.restored_revision(options.revision_bump)
    command = Recover(options.cluster_id, survivor, records, source.membership_version() + 1, revision)
    members = apply_recovery(source, command)
    required = RequireCredentials((*source.required_credentials(), *options.required_credentials))
    new_entries = _recovery_entries(source, command, required, members.groups)
    metadata = initial_metadata(members, members.groups)
    archive_dir = rebuild_data_dir(
        disk, recovered, new_entries, identity, reason, metadata=metadata, unpacked=(*staged, *prepared)
    )
    services = source.services()
    return RecoveryResult(cluster, options.cluster_id, node, peer, identity.protocol, services, archive_dir)


def apply_recovery(source: RecoverySource, command: Recover) -> ClusterStore:
    """Return a copy of the source's cluster store that has applied `command`. Raises `RecoveryError`."""
    members = ClusterStore.deserialize(source.members.serialize(), format_version.NEWEST)
    if problem := members.execute(command).problem:
        raise RecoveryError(problem)
    return members


def protocol_of(records: Mapping[int, GroupRecord], group: int) -> ConsensusProtocol:
    if group not in records:
        raise RecoveryError(f"cannot determine the protocol of group {group}")
    protocol = PROTOCOLS.get(strip_quorum_sizes(records[group].protocol))
    if protocol is None:
        raise RecoveryError(f"group {group} uses the unknown protocol {records[group].protocol!r}")
    return protocol


def _peer_address(source: RecoverySource, node: NodeId) -> str:
    member = source.members.members.get(node) or source.members.leaving.get(node)
    address = member.address if member is not None else source.addresses.get(node)
    if address is None:
        raise RecoveryError(f"the peer address of node {node} is unknown: specify it with --peer HOST:PORT")
    return address


def _recovery_entries(
    source: RecoverySource, command: Recover, required: RequireCredentials, groups: Iterable[int]
) -> dict[int, list[Entry]]:
    """Return the entries to append to each group's log to make the survivor the only member."""
    node = command.member.node
    configuration = Configuration.make(command.version, {node: command.member.incarnation}).encode()
    new_entries: dict[int, list[Entry]] = {}
    for group_id in groups:
        group = source.groups.get(group_id)
        index, term = (group.last_index, group.next_term()) if group is not None else (0, 1)
        new_entries[group_id] = [Entry(index + 1, term, configuration)]
    payload = PayloadCodec().encode(
        Payload(0, [Batch(node, 0, 0, [encode(command), encode(required)])], format_version.NEWEST)
    )
    last = new_entries[CLUSTER_GROUP][-1]
    new_entries[CLUSTER_GROUP].append(Entry(last.index + 1, last.term, payload))
    return new_entries


def _advance_term(recovered: RecoveredState, group: SurvivingLogSummary) -> RecoveredState:
    """Return the group's state with its gaps filled and its hard state moved to the term of the recovery entries."""
    term = group.next_term()
    entries = [*recovered.entries, *(Entry(index, term, b"") for index in group.gaps)]
    entries.sort(key=lambda entry: entry.index)
    return RecoveredState(group.protocol.hard_state_for_term(term), recovered.compacted, tuple(entries))


def _summarize_group(
    group: int, recovered: RecoveredState, initial: Configuration, protocol: ConsensusProtocol
) -> SurvivingLogSummary:
    compacted = recovered.compacted
    configuration = _decode_configuration(group, compacted.configuration, initial)
    index, term = compacted.index, compacted.term
    gaps: list[int] = []
    for entry in recovered.entries:
        gaps += range(index + 1, entry.index)
        index, term = entry.index, max(term, entry.term)
        if is_configuration(entry.payload):
            configuration = _decode_configuration(group, entry.payload, initial)
    try:
        hard_state_term = protocol.term_of(recovered.state)
    except InvalidStateError as error:
        raise format_version.undecodable_error(f"the hard state of group {group}", error) from error
    if gaps and not protocol.allows_gaps:
        raise RecoveryError(f"the log of group {group} has no entry at index {gaps[0]}")
    return SurvivingLogSummary(protocol, compacted.index, index, term, hard_state_term, tuple(gaps), configuration)


def _decode_configuration(group: int, data: bytes, initial: Configuration) -> Configuration:
    try:
        return decode_configuration(data) if data else initial
    except InvalidConfigurationError as error:
        raise format_version.undecodable_error(f"a configuration of group {group}", error) from error


def _base_snapshot(snapshots: SnapshotStore, group: int, recovered: RecoveredState) -> SnapshotInfo | None:
    """Return the snapshot that the group's log starts from, or None if the log was never compacted."""
    index = recovered.compacted.index
    if not index:
        return None
    for info in snapshots.list_snapshots(group):
        if info.index == index:
            return info
    raise RecoveryError(
        f"the log of group {group} starts after index {index}, but the snapshot at that index is missing"
    )


def _load_members(logs: Mapping[int, RecoveredState], protocol_spec: str, snapshots: SnapshotStore) -> ClusterStore:
    """Return the cluster group's store with all entries applied.

    Raises `CorruptSnapshotError` or `UnknownFormatError`.
    """
    _require_cluster_group(logs)
    store, recovered = ClusterStore(), logs[CLUSTER_GROUP]
    protocol = protocol_of(group_records(store, protocol_spec), CLUSTER_GROUP)
    check_log(CLUSTER_SERVICE, recovered, protocol, store)
    if (info := _base_snapshot(snapshots, CLUSTER_GROUP, recovered)) is not None:
        with closing(snapshots.open(info)) as chunks:
            load_snapshot(info.path, chunks, store)
    apply_entries(store, effective_entries(recovered, protocol))
    return store
