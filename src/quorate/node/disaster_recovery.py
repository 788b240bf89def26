"""A new cluster out of what is left of an old one, offline: a survivor's data folder, or a backup.

    found = examine(disk, create_store)         # loads a survivor's directory; changes nothing
    await recover(disk, found, new, why)        # makes it the directory of a one-node cluster

    found = examine_backup(path, create_store)  # loads a backup; changes nothing
    await restore_backup(disk, path, found, new)

    await restore_store(disk, "etcd", store, new, why)   # imports the state of another system

Clients may have seen writes that the new cluster lacks. So the store of each built-in service is
loaded, prepared (`RestorableStore.prepare_restore`) and written as a new snapshot. The snapshot's log
position is advanced by the same amount as the revision, because session tokens are log positions.
Every node that joins later receives this state. A user-defined state machine cannot be loaded here,
so its snapshot and log are kept as they are. The new cluster has no older member, so it uses the newest format.

Everything in the survivor's log is kept, committed or not: whether an entry was committed
only a quorum could tell, and there is none any more.  To each group's log an entry is added
with the configuration in which this node alone votes, and to the cluster group's the
command that makes it the only member, under a new cluster id.  The node takes both for
committed as soon as it leads, as it does the rest.  What is added is written as a leader
would that comes after all that the node has heard of: under a generation of its own.

A log of Paxos may have holes, where only the lost members hold something.  They are filled
as such a leader fills them, with entries of nothing; so what the former leader wrote after
one becomes void, because what it wrote before is gone.

The node gets a new incarnation as well, so that neither it nor any other former member can
be taken for a member of the old cluster, or of the new one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from quorate.consensus.api.membership import (
    NO_CONFIGURATION,
    Configuration,
    InvalidConfiguration,
    decode_configuration,
    is_configuration,
)
from quorate.consensus.api.records import CompactedThrough, Entry, InvalidState, Recovered
from quorate.consensus.api.replica import ConsensusProtocol, NodeId
from quorate.consensus.registry import PROTOCOLS
from quorate.node.config.config import DEFAULT_REVISION_BUMP, SERVICE_GROUPS
from quorate.node.config.protocols import (
    CLUSTER_GROUP,
    CLUSTER_SERVICE,
    protocol_text,
    protocols_in,
    protocols_of,
    without_sizes,
)
from quorate.node.replication.decode_check import check_log, decoding, load_snapshot
from quorate.node.replication.messages import Batch, Payload, PayloadCodec
from quorate.node.replication.snapshot_header import GroupSlice, decode_header
from quorate.runtime import format_version
from quorate.services.api import RestorableStore, Store
from quorate.services.membership.commands import Member, Recover, encode
from quorate.services.membership.store import ClusterStore
from quorate.storage.backup import make_ready, open_snapshots, unpack
from quorate.storage.datadir.metadata import Identity
from quorate.storage.disk.api import Disk
from quorate.storage.rebuild import STAGED_SNAPSHOTS, NewIdentity, discard_staged, finish_interrupted, start_over
from quorate.storage.snapshots import SnapshotInfo, Snapshots
from quorate.storage.wal.recovery import read_log

StoreFactory = Callable[[str], RestorableStore]
"""Returns an empty store for the name of a service."""


class CannotRecover(Exception):
    """What is there does not make a cluster; nothing was changed.  The message says why."""


@dataclass(frozen=True, slots=True)
class NewNode:
    """What the new cluster's only node is to be; None stands for what the old one was."""

    cluster_id: str
    """Drawn at random, as is the incarnation: 128 bits as 32 hexadecimal digits each."""
    incarnation: str
    node: NodeId | None = None
    peer: str | None = None
    """host:port where other nodes will reach it."""
    cluster: str | None = None
    """The name."""
    revision_bump: int = DEFAULT_REVISION_BUMP
    """How far revisions, zxids and log positions are advanced. It must exceed the number of lost writes."""


@dataclass(frozen=True, slots=True)
class LoadedStore:
    """The state of one service, loaded offline."""

    service: str
    store: RestorableStore
    time_ms: int
    """The newest timestamp that the store has applied."""


@dataclass(frozen=True, slots=True)
class FoundGroup:
    """How far one group's log goes."""

    protocol: ConsensusProtocol
    snapshot_position: int
    last_position: int
    generation: int
    """The highest of an entry."""
    state_generation: int
    """That the node had promised to follow: where it is higher, somebody may have led after the last entry."""
    holes: tuple[int, ...]
    """Positions before the last one of which the node has nothing."""
    configuration: Configuration
    """The newest in the log; `NO_CONFIGURATION` where there is none."""

    def next_generation(self) -> int:
        """Above all that the node has heard of."""
        return max(self.generation, self.state_generation) + 1


@dataclass(frozen=True, slots=True)
class Found:
    """What a folder or a backup holds."""

    cluster: str
    cluster_id: str
    protocol: str
    """Which one each group runs on (`protocols.protocol_text`)."""
    node: NodeId | None
    """None in a backup."""
    groups: Mapping[int, FoundGroup]
    members: ClusterStore
    """The members as they come out of all that is there, committed or not."""
    torn: bool
    """The log ends in a write that a crash cut off; that was never acknowledged."""
    addresses: Mapping[NodeId, str]
    recovered: Mapping[int, Recovered]
    stores: Mapping[int, LoadedStore]
    """The built-in services, by group. A restore changes these stores, so a `Found` can be used only once."""

    def version(self) -> int:
        """The latest that is known of anywhere."""
        return max([self.members.version, *(group.configuration.version for group in self.groups.values())])

    def others(self) -> list[NodeId]:
        """Who voted beside this node, in any group, as far as is known: what only they had is lost."""
        voters = set(self.members.voters)
        for group in self.groups.values():
            voters |= {*group.configuration.voters, *group.configuration.old_voters}
        return sorted(voters - {self.node})

    def doubts(self) -> list[str]:
        """Why this may not be the best that is left, for people."""
        doubts = []
        for group_id, group in self.groups.items():
            if self.node is not None and not group.configuration.votes(self.node):
                doubts.append(f"group {group_id}: node {self.node} did not vote, so it may lack what was written")
            if group.state_generation > group.generation:
                describe = group.protocol.describe_generation
                doubts.append(
                    f"group {group_id}: the last entry is of {describe(group.generation)}, but the node had heard of "
                    f"{describe(group.state_generation)}: another node may have written after it"
                )
            if group.holes:
                doubts.append(
                    f"group {group_id}: {len(group.holes)} of the entries before the last never came to this node, "
                    f"the first at {group.holes[0]}: they are lost, and what the same leader wrote after them is void"
                )
        return doubts


@dataclass(frozen=True, slots=True)
class Recovery:
    """A new cluster, and where what was there before is kept."""

    cluster: str
    cluster_id: str
    node: NodeId
    peer: str
    protocol: str
    services: tuple[str, ...]
    kept: str
    """Name of the folder, inside the data folder."""


def examine(disk: Disk, create_store: StoreFactory) -> Found:
    """Load a survivor's data directory, with every entry of its log applied. Nothing is written.

    Raises CannotRecover, CorruptLog, CorruptSnapshot, UnknownFormat, UnfinishedRecovery, DamagedIdentity,
    IdentityMismatch, OSError.
    """
    found = _examine_log(disk)
    snapshots = Snapshots(disk)
    stores = {}
    for service, group in SERVICE_GROUPS.items():
        if group not in found.groups and group not in found.members.groups:
            continue
        store, time_ms = create_store(service), 0
        recovered, protocol = found.recovered.get(group, Recovered()), _protocol(found.protocol, group)
        check_log(service, recovered, protocol, store)
        if (info := _snapshot_of(snapshots, group, recovered)) is not None:
            with closing(snapshots.open(info)) as slices:
                time_ms = load_snapshot(info.path, slices, store).time_ms
        time_ms = apply_entries(store, _effective_entries(recovered, protocol), time_ms)
        stores[group] = LoadedStore(service, store, time_ms)
    return replace(found, stores=stores)


def examine_backup(path: Path, create_store: StoreFactory) -> Found:
    """Verify a backup and load its snapshots. Nothing is written.

    Raises CannotRecover, CorruptBackup, UnknownFormat, OSError.
    """
    recovered: dict[int, Recovered] = {}
    groups: dict[int, FoundGroup] = {}
    stores: dict[int, LoadedStore] = {}
    members = ClusterStore()
    with open_snapshots(path) as (info, slices_of):
        header = info.header
        for saved in info.groups:
            group, what = saved.group, f"the snapshot of {saved.service} in {path}"
            if group == CLUSTER_GROUP:
                first = load_snapshot(what, slices_of(group), members)
            elif SERVICE_GROUPS.get(saved.service) == group:
                store = create_store(saved.service)
                first = load_snapshot(what, slices_of(group), store)
                stores[group] = LoadedStore(saved.service, store, first.time_ms)
            else:
                with decoding(what):
                    first = decode_header(next(slices_of(group), b""))
            recovered[group] = Recovered(None, CompactedThrough(saved.position, saved.generation, first.configuration))
            groups[group] = _found(group, recovered[group], NO_CONFIGURATION, _protocol(header.protocol, group))
    _check_has_members(groups)
    return Found(
        header.cluster, header.cluster_id, header.protocol, None, groups, members, False, {}, recovered, stores
    )


async def recover(disk: Disk, found: Found, new: NewNode, why: str) -> Recovery:
    """Make the directory that was examined the one of a new cluster's only node.

    Raises CannotRecover, and what `rebuild.start_over` raises.
    """
    assert found.node is not None, "a backup is restored"
    if new.node not in (None, found.node):
        raise CannotRecover(f"the folder is that of node {found.node}, not of node {new.node}")
    discard_staged(disk)
    # The staged snapshots replace all old ones, so those that stay the same are copied.
    snapshots, staged = Snapshots(disk), []
    for group, recovered in found.recovered.items():
        if group not in found.stores and (info := _snapshot_of(snapshots, group, recovered)) is not None:
            with closing(snapshots.open(info)) as slices:
                staged.append(await _stage(disk, group, info.position, info.generation, info.service, slices))
    return await _start_over(disk, found, new, why, staged)


async def restore_backup(disk: Disk, path: Path, found: Found, new: NewNode) -> Recovery:
    """Make an empty directory the one of a new cluster's only node. `found` is the result of `examine_backup`.

    Raises CannotRecover, and what `backup.unpack` and `rebuild.start_over` raise.
    """
    assert new.node is not None, "a backup is nobody's"
    staged = await unpack(path, disk, skip=found.stores)
    return await _start_over(disk, found, new, f"restored from {path.name}", staged)


async def restore_store(disk: Disk, service: str, store: RestorableStore, new: NewNode, why: str) -> Recovery:
    """Make an empty folder the one of a new cluster's only node, which serves what this store holds.

    Raises what `backup.make_ready` and `rebuild.start_over` raise.
    """
    assert new.node is not None and new.cluster is not None, "nothing here says what they were"
    make_ready(disk)
    protocol = protocol_text(protocols_of(None, [service]))
    members, recovered = ClusterStore(), Recovered(None, CompactedThrough(1, 1))
    groups = {CLUSTER_GROUP: _found(CLUSTER_GROUP, recovered, NO_CONFIGURATION, _protocol(protocol, CLUSTER_GROUP))}
    stores = {SERVICE_GROUPS[service]: LoadedStore(service, store, 0)}
    found = Found(new.cluster, "", protocol, None, groups, members, False, {}, {CLUSTER_GROUP: recovered}, stores)
    staged = await _stage(disk, CLUSTER_GROUP, 1, 1, CLUSTER_SERVICE, _slices_of(members, 0, b""))
    return await _start_over(disk, found, new, why, [staged])


def finish(disk: Disk) -> Recovery | None:
    """Do the rest of a `recover` or `restore_backup` that was interrupted.  None where there is nothing to finish.

    Raises DamagedIdentity and OSError, and what `examine` raises.
    """
    kept = finish_interrupted(disk)
    if kept is None:
        return None
    found = _examine_log(disk)
    assert found.node is not None, "this is no backup"
    services = tuple(service for service, group in SERVICE_GROUPS.items() if group in found.groups)
    peer = _address_of(found, found.node)
    return Recovery(found.cluster, found.cluster_id, found.node, peer, found.protocol, services, kept)


def apply_entries(store: Store, entries: Iterable[Entry], time_ms: int = 0) -> int:
    """Apply log entries, committed or not. `time_ms` is the log's time before them; return its time after them.

    Raises msgspec.DecodeError, UnknownFormat.
    """
    codec = PayloadCodec()
    for entry in entries:
        if entry.payload and not is_configuration(entry.payload):
            payload = codec.decode(entry.payload)
            store.common_format = max(store.common_format, payload.format)
            time_ms = max(time_ms, payload.time_ms)
            for batch in payload.batches:
                done = 0
                while done < len(batch.commands):
                    done += len(store.apply(batch.commands[done:], time_ms))
    return time_ms


# --- inside ----------------------------------------------------------------------------------


def _examine_log(disk: Disk) -> Found:
    """As `examine`, without loading the stores of the services."""
    identity = Identity.load(disk)
    if identity is None:
        raise CannotRecover("the folder has no identity.json: it is not the data folder of a node")
    if not identity.cluster_id:
        raise CannotRecover("its node did not belong to any cluster yet: there is nothing to recover")
    contents = read_log(disk, "log")
    if contents.active is None:
        raise CannotRecover("the log is gone")
    snapshots = Snapshots(disk)
    initial = Configuration.make(1, identity.formation) if identity.formation else NO_CONFIGURATION
    groups = {}
    for group, recovered in contents.groups.items():
        _snapshot_of(snapshots, group, recovered)
        groups[group] = _found(group, recovered, initial, _protocol(identity.protocol, group))
    _check_has_members(groups)
    return Found(
        identity.cluster,
        identity.cluster_id,
        identity.protocol,
        identity.node,
        groups,
        _members(contents.groups[CLUSTER_GROUP], groups[CLUSTER_GROUP].protocol, snapshots),
        bool(contents.torn),
        identity.addresses,
        contents.groups,
        {},
    )


def _check_has_members(groups: Mapping[int, FoundGroup]) -> None:
    if CLUSTER_GROUP not in groups:
        raise CannotRecover("the list of members is missing: there is nothing of the cluster's own group")


def _effective_entries(recovered: Recovered, protocol: ConsensusProtocol) -> Iterator[Entry]:
    """Yield the entries that a replica would apply once the holes in its log are filled.

    In Paxos, an entry with commands is void unless it directly follows a valid entry of the same ballot.
    """
    position, generation = recovered.compacted.position, recovered.compacted.generation
    for entry in recovered.entries:
        follows = (entry.position, entry.generation) == (position + 1, generation)
        if follows or not protocol.leaves_holes or not entry.payload or is_configuration(entry.payload):
            position, generation = entry.position, entry.generation
            yield entry


def _slices_of(store: Store, time_ms: int, configuration: bytes) -> Iterator[bytes]:
    yield msgspec.msgpack.encode(GroupSlice(time_ms, configuration, store.common_format))
    with closing(store.snapshot()) as slices:
        yield from slices


async def _stage(
    disk: Disk, group: int, position: int, generation: int, service: str, slices: Iterable[bytes]
) -> SnapshotInfo:
    """Write a snapshot to the staging directory. If that fails, everything staged so far is removed."""
    try:
        writer = Snapshots(disk, STAGED_SNAPSHOTS).create(group, position, generation, service)
        try:
            for slice_ in slices:
                await writer.write(slice_)
            return await writer.finish()
        finally:
            writer.abandon()
    except BaseException:
        discard_staged(disk)
        raise


async def _stage_stores(disk: Disk, found: Found, revision_bump: int) -> tuple[Found, list[SnapshotInfo]]:
    """Prepare and stage each loaded store. Return `found` with those logs replaced by the new snapshots."""
    groups, recovered, staged = dict(found.groups), dict(found.recovered), []
    for group_id, loaded in found.stores.items():
        protocol = _protocol(found.protocol, group_id)
        old = groups.get(group_id) or _found(group_id, Recovered(), NO_CONFIGURATION, protocol)
        position, generation = max(old.last_position, 1) + revision_bump, max(old.generation, 1)
        configuration = old.configuration.encode() if old.configuration.voters else b""
        loaded.store.common_format = format_version.NEWEST
        loaded.store.prepare_restore(revision_bump)
        slices = _slices_of(loaded.store, loaded.time_ms, configuration)
        staged.append(await _stage(disk, group_id, position, generation, loaded.service, slices))
        recovered[group_id] = Recovered(None, CompactedThrough(position, generation, configuration))
        groups[group_id] = replace(
            old, snapshot_position=position, last_position=position, generation=generation, holes=()
        )
    return replace(found, groups=groups, recovered=recovered), staged


async def _start_over(disk: Disk, found: Found, new: NewNode, why: str, staged: Sequence[SnapshotInfo]) -> Recovery:
    """`staged` has the snapshots of the groups that are not in `found.stores`."""
    node = new.node if new.node is not None else found.node
    assert node is not None
    peer = new.peer or _address_of(found, node)
    found, prepared = await _stage_stores(disk, found, new.revision_bump)
    recovered = {group: _taken_over(was, found.groups[group]) for group, was in found.recovered.items()}
    cluster = new.cluster or found.cluster
    identity = NewIdentity(
        cluster,
        new.cluster_id,
        node,
        new.incarnation,
        without_sizes(found.protocol),
        recovered_from=found.cluster_id,
    )
    extra = _extra_entries(found, new, node, peer)
    kept = start_over(disk, recovered, extra, identity, why, unpacked=(*staged, *prepared))
    services = tuple(service for service, group in SERVICE_GROUPS.items() if group in extra)
    return Recovery(cluster, new.cluster_id, node, peer, identity.protocol, services, kept)


def _protocol(text: str, group: int) -> ConsensusProtocol:
    names = {CLUSTER_GROUP: CLUSTER_SERVICE, **{number: service for service, number in SERVICE_GROUPS.items()}}
    try:
        [protocol] = protocols_in(without_sizes(text), [names.get(group, "")]).values()
        return PROTOCOLS[protocol]
    except ValueError as error:
        raise CannotRecover(f"nothing says which protocol group {group} ran on ({text})") from error


def _address_of(found: Found, node: NodeId) -> str:
    member = found.members.members.get(node) or found.members.leaving.get(node)
    address = member.address if member is not None else found.addresses.get(node)
    if address is None:
        raise CannotRecover(f"nothing here says where other nodes reach node {node}: say it with --peer HOST:PORT")
    return address


def _extra_entries(found: Found, new: NewNode, node: NodeId, peer: str) -> dict[int, list[Entry]]:
    """What goes to the end of each group's log."""
    version = found.version() + 1
    configuration = Configuration.make(version, {node: new.incarnation}).encode()
    groups = sorted({*found.groups, *found.members.groups})
    extra: dict[int, list[Entry]] = {}
    for group_id in groups:
        group = found.groups.get(group_id)
        position, generation = (group.last_position, group.next_generation()) if group is not None else (0, 1)
        extra[group_id] = [Entry(position + 1, generation, configuration)]
    member = Member(node, peer, "", new.incarnation, voter=True)
    command = encode(Recover(new.cluster_id, member, groups, version))
    payload = PayloadCodec().encode(Payload(0, [Batch(node, 0, 0, [command])], format_version.NEWEST))
    last = extra[CLUSTER_GROUP][-1]
    extra[CLUSTER_GROUP].append(Entry(last.position + 1, last.generation, payload))
    return extra


def _taken_over(recovered: Recovered, group: FoundGroup) -> Recovered:
    """The group's records, the node having promised to follow nobody but the leader that adds to them."""
    generation = group.next_generation()
    entries = [*recovered.entries, *(Entry(position, generation, b"") for position in group.holes)]
    entries.sort(key=lambda entry: entry.position)
    return Recovered(group.protocol.state_at(generation), recovered.compacted, tuple(entries))


def _found(group: int, recovered: Recovered, initial: Configuration, protocol: ConsensusProtocol) -> FoundGroup:
    compacted = recovered.compacted
    configuration = _decode_configuration(group, compacted.configuration, initial)
    position, generation = compacted.position, compacted.generation
    holes: list[int] = []
    for entry in recovered.entries:
        holes += range(position + 1, entry.position)
        position, generation = entry.position, max(generation, entry.generation)
        if is_configuration(entry.payload):
            configuration = _decode_configuration(group, entry.payload, initial)
    try:
        state_generation = protocol.generation_of(recovered.state)
    except InvalidState as error:
        raise format_version.undecodable(f"the hard state of group {group}", error) from error
    if holes and not protocol.leaves_holes:
        raise CannotRecover(f"the log of group {group} has no entry at position {holes[0]}")
    return FoundGroup(protocol, compacted.position, position, generation, state_generation, tuple(holes), configuration)


def _decode_configuration(group: int, data: bytes, initial: Configuration) -> Configuration:
    try:
        return decode_configuration(data) if data else initial
    except InvalidConfiguration as error:
        raise format_version.undecodable(f"a configuration of group {group}", error) from error


def _snapshot_of(snapshots: Snapshots, group: int, recovered: Recovered) -> SnapshotInfo | None:
    """The snapshot on which the group's log rests.  None where it rests on none."""
    position = recovered.compacted.position
    if not position:
        return None
    for info in snapshots.all(group):
        if info.position == position:
            return info
    raise CannotRecover(f"the log of group {group} begins after position {position}, whose snapshot is missing")


def _members(recovered: Recovered, protocol: ConsensusProtocol, snapshots: Snapshots) -> ClusterStore:
    """The cluster group's store, with every entry that is there applied.  Raises CorruptSnapshot, UnknownFormat."""
    store = ClusterStore()
    check_log(CLUSTER_SERVICE, recovered, protocol, store)
    if (info := _snapshot_of(snapshots, CLUSTER_GROUP, recovered)) is not None:
        with closing(snapshots.open(info)) as slices:
            load_snapshot(info.path, slices, store)
    apply_entries(store, recovered.entries)
    return store
