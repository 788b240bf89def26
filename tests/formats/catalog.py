"""Lists every on-disk format, with functions that write a sample and describe its content."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from pprint import pformat
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
from msgspec import inspect as types

import quorate
from quorate.common.runtime.format_version import FIRST
from quorate.consensus.api.membership import Configuration, decode_configuration
from quorate.consensus.api.records import CompactedThrough, Entry, SaveEntry, SaveState, TruncateFrom
from quorate.consensus.paxos import hard_state as paxos
from quorate.consensus.raft import hard_state as raft
from quorate.consensus.zab import hard_state as zab
from quorate.crdt.context import interval
from quorate.crdt.entries import Element, Entries, Tally
from quorate.net.wire.zookeeper.protocol import Op
from quorate.node.replication.messages import Batch, Payload, PayloadCodec
from quorate.node.replication.snapshot_header import SnapshotHeader, decode_header
from quorate.node.sharding.local_log import decode_records, encode_records, local_group_of
from quorate.objects.model.reflection import object_type_of
from quorate.objects.protocol.eventual import encode_entries
from quorate.objects.protocol.indexes import Index, ValueKind, decode_entries, encoded_entries, with_entries
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.consul.store import store as consul_store
from quorate.services.etcd.store import snapshot as etcd_snapshot
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.membership import commands as cluster_commands
from quorate.services.membership import store as cluster_store
from quorate.services.objects.eventual import records as eventual_records
from quorate.services.objects.eventual.merkle import span_of
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.store import commands as objects_commands
from quorate.services.objects.store import snapshot as objects_snapshot
from quorate.services.zookeeper.store import snapshot as zookeeper_snapshot
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.statemachine import store as machine_store
from quorate.storage import backup
from quorate.storage.datadir import atomic_rename, metadata
from quorate.storage.disk.memory import MemoryDisk
from quorate.storage.snapshots import SnapshotInfo, SnapshotStore, snapshot_path
from quorate.storage.wal.format import AppliedThrough, DiscardGroup, SaveMetadata
from quorate.storage.wal.log import WriteAheadLog
from quorate.storage.wal.recovery import read_wal_contents
from tests.formats.service_samples import NOW_MS, SERVICES, ServiceSample, Values, sample_values

GOLDEN = Path(__file__).parent / "golden"
"""Contains one directory per format version. Each holds only the files that differ from the previous version."""
SCHEMA = "schema.txt"


@dataclass(frozen=True)
class Format:
    """The functions that write and read the sample of one on-disk format."""

    write: Callable[[int], bytes]
    """Returns the sample as written by a cluster with the given format version."""
    read: Callable[[bytes, int], object]
    """Loads a sample of the given format version and returns its content as plain values with fixed labels."""
    since: int = FIRST
    """The format version that introduced it."""

    def describe(self, data: bytes, version: int) -> str:
        return pformat(self.read(data, version), width=120, sort_dicts=False) + "\n"


def golden_file(name: str, version: int) -> Path | None:
    """Return the golden file for a format version, falling back to the most recent earlier version that has one."""
    candidates = (GOLDEN / str(earlier) / name for earlier in range(version, FIRST - 1, -1))
    return next((path for path in candidates if path.exists()), None)


def disk_with(path: str, data: bytes) -> MemoryDisk:
    disk = MemoryDisk()
    if "/" in path:
        disk.make_directory(path.rpartition("/")[0])
    with closing(disk.open(path, create=True)) as file:
        file.write_at(0, data)
    return disk


# --- files -----------------------------------------------------------------------------------

SEGMENT = "log/0000000000000001.segment"
SNAPSHOT = snapshot_path("snapshots", 2, 40, 3, "etcd")


def write_wal(version: int) -> bytes:
    disk = MemoryDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=4096)
    log.append(1, [SaveState(b"state"), *(SaveEntry(Entry(index, 1, b"entry %d" % index)) for index in range(1, 5))])
    log.commit()
    log.append(1, [TruncateFrom(4), CompactedThrough(1, 1, b"configuration")])
    log.append(2, [SaveEntry(Entry(1, 7, b""))])
    log.append(3, [SaveMetadata(b"old"), SaveState(b"old"), DiscardGroup(), SaveMetadata(b"new")])
    log.append(1, [AppliedThrough(2)])
    log.close()
    return disk.read(SEGMENT)


def read_wal(data: bytes, version: int) -> object:
    return {
        group: (
            group_log.state,
            (group_log.compacted.index, group_log.compacted.term, group_log.compacted.configuration),
            [(entry.index, entry.term, entry.payload) for entry in group_log.entries],
        )
        for group, group_log in read_wal_contents(disk_with(SEGMENT, data), "log").groups.items()
    }


async def create_snapshot(disk: MemoryDisk) -> SnapshotInfo:
    writer = SnapshotStore(disk).create(2, 40, 3, "etcd")
    for chunk in (b"first", b"", b"third"):
        await writer.write(chunk)
    return await writer.finish()


def write_snapshot_file(version: int) -> bytes:
    disk = MemoryDisk()
    return disk.read(asyncio.run(create_snapshot(disk)).path)


def read_snapshot_file(data: bytes, version: int) -> object:
    snapshots = SnapshotStore(disk_with(SNAPSHOT, data))
    return [[*snapshots.open(info)] for info in snapshots.list_snapshots(2)]


def write_backup(version: int) -> bytes:
    disk, encoder = MemoryDisk(), backup.BackupEncoder(version)
    info = asyncio.run(create_snapshot(disk))
    start = encoder.begin(backup.BackupHeader(NOW_MS, "0.1.0", "lab", "c" * 32, "raft", b"members"))
    return b"".join([start, *encoder.snapshot(info, disk.open(info.path)), encoder.finish()])


def read_backup(data: bytes, version: int) -> object:
    with TemporaryDirectory() as directory:
        path = Path(directory, "backup")
        path.write_bytes(data)
        info = backup.inspect(path)
    header = info.header
    groups = [(group.group, group.service, group.index, group.term) for group in info.groups]
    return header.created_ms, header.cluster, header.cluster_id, header.protocol, header.members, groups


def write_identity(version: int) -> bytes:
    disk = MemoryDisk()
    identity = metadata.Identity.create(
        disk, "lab", 1, "1" * 32, "zab", cluster_id="c" * 32, founders={1: "1" * 32}, recovered_from="b" * 32
    )
    identity.save_members({1: "10.0.0.1:3181", 2: "10.0.0.2:3181"}, [1])
    identity.upgrade_format(version)
    return disk.read(metadata.IDENTITY_FILE_NAME)


def read_identity(data: bytes, version: int) -> object:
    identity = metadata.Identity.load(disk_with(metadata.IDENTITY_FILE_NAME, data))
    assert identity is not None
    return {
        "cluster": identity.cluster,
        "cluster_id": identity.cluster_id,
        "node": identity.node,
        "incarnation": identity.incarnation,
        "protocol": identity.protocol,
        "founders": identity.founders,
        "addresses": identity.addresses,
        "voters": identity.voters,
        "recovered_from": identity.recovered_from,
    }


def write_rename_plan(version: int) -> bytes:
    disk = MemoryDisk()
    atomic_rename.save_plan(
        disk,
        atomic_rename.RenamePlan(
            atomic_rename.RenamePurpose.REBUILD, "before-recovery-1", "why", (("a", "b"),), (("c", "d"),)
        ),
    )
    return disk.read(atomic_rename.PLAN_FILE_NAME)


def read_rename_plan(data: bytes, version: int) -> object:
    plan = atomic_rename.load_plan(disk_with(atomic_rename.PLAN_FILE_NAME, data))
    assert plan is not None
    return plan.purpose.value, plan.archive_dir, plan.reason, plan.to_archive, plan.to_install


# --- records inside the files ----------------------------------------------------------------


def read_paxos_hard_state(data: bytes, version: int) -> object:
    state = paxos.decode_hard_state(data)
    return {"promised": state.promised, "chosen_index": state.chosen_index, "reaccepted": state.reaccepted}


def read_zab_hard_state(data: bytes, version: int) -> object:
    state = zab.decode_hard_state(data)
    return {
        "accepted_epoch": state.accepted_epoch,
        "promised_to": state.promised_to,
        "current_epoch": state.current_epoch,
    }


def read_configuration(data: bytes, version: int) -> object:
    configuration = decode_configuration(data)
    return {
        "version": configuration.version,
        "voters": configuration.voters,
        "learners": configuration.learners,
        "old_voters": configuration.old_voters,
    }


def read_snapshot_header(data: bytes, version: int) -> object:
    header = decode_header(data)
    return {"time_ms": header.time_ms, "configuration": header.configuration, "format": header.format}


def read_entry(data: bytes, version: int) -> object:
    payload = PayloadCodec().decode(data)
    return payload.time_ms, payload.format, [(b.origin, b.boot_id, b.sequence, b.commands) for b in payload.batches]


class Crate(quorate.Object):
    """A sample replicated object. Its class and field names must stay the same, because they are stored."""

    label: str = "fragile"
    values: Values | None = None


def write_object_state(version: int) -> bytes:
    state = object_type_of(Crate).encode_state(object_type_of(Crate).create("key", {"values": sample_values()}))
    return state


def read_object_state(data: bytes, version: int) -> object:
    crate = object_type_of(Crate).decode_state("key", 1, data)
    return crate.label, repr(crate.values)


def write_index_entries(version: int) -> bytes:
    texts: dict[ValueKind, str] = {"string": "a\0é", "number": "-12.5", "boolean": "true", "date": "2026-01-02"}
    texts |= {"date-time": "2026-01-02T03:04:05+06:00", "uuid": "12345678" * 4}
    entries = {kind: Index(kind, kind).encode_text(text) for kind, text in texts.items()}
    return with_entries(msgspec.msgpack.encode((1, 2, {})), msgspec.msgpack.encode(entries))


def read_index_entries(data: bytes, version: int) -> object:
    return decode_entries(encoded_entries(data))


# --- services --------------------------------------------------------------------------------


def new_store(service: ServiceSample, version: int) -> Any:
    store = service.create_store()
    store.cluster_format = version
    return store


def write_commands(service: ServiceSample, version: int) -> bytes:
    return msgspec.msgpack.encode(service.commands(version))


def read_commands(service: ServiceSample, data: bytes, version: int) -> object:
    store = new_store(service, version)
    return {"results": service.apply(store, msgspec.msgpack.decode(data)), "state": service.describe(store)}


def write_store(service: ServiceSample, version: int) -> bytes:
    store = new_store(service, version)
    service.apply(store, service.commands(version))
    return msgspec.msgpack.encode([*store.snapshot()])


def read_store(service: ServiceSample, data: bytes, version: int) -> object:
    store = new_store(service, version)
    loader = store.restore()
    for chunk in msgspec.msgpack.decode(data):
        loader.feed(chunk)
    loader.finish()
    return service.describe(store)


def write_local_log(version: int) -> bytes:
    """Return a local log's entry that holds a snapshot of eventually consistent objects, and a later record."""

    def update(key: str, entries: Entries) -> eventual_records.Update:
        dots = interval("n1", 0, max(number for _, number in entries))
        delta = eventual_records.ObjectDelta(
            objects_commands.object_key(ObjectName("cart", key)), encode_entries(entries), dots
        )
        return eventual_records.Update((delta,), (SlotContext(0, SLOT_COUNT, dots),))

    table = ObjectTable()
    table.apply(eventual_records.SetIdentity("n1"))
    table.apply(update("ann", {("n1", 1): Element(("items",), "apple")}))
    table.apply(update("large", {("n1", dot): Element(("items",), dot) for dot in range(2, 131)}))
    later = eventual_records.encode_record(update("bob", {("n1", 131): Tally(("views",), 3)}))
    return encode_records([*table.snapshot(), later])


def read_local_log(data: bytes, version: int) -> object:
    table = ObjectTable()
    for record in decode_records(data):
        table.replay(record)
    return {
        "group": local_group_of(3),
        "identity": (table.replica_id, table.last_dot),
        "rows": [(key, state, table.context_of(key).bounds) for key, state in table.rows()],
        "merkle hash": table.tree.summarize(span_of(0, SLOT_COUNT))[0],  # Peers compare it.
    }


FORMATS = {
    "wal_segment": Format(write_wal, read_wal),
    "snapshot_file": Format(write_snapshot_file, read_snapshot_file),
    "backup": Format(write_backup, read_backup),
    "identity": Format(write_identity, read_identity),
    "rename_plan": Format(write_rename_plan, read_rename_plan),
    "raft_hard_state": Format(lambda _: raft.encode_hard_state(5, 2), lambda data, _: raft.decode_hard_state(data)),
    "paxos_hard_state": Format(
        lambda _: paxos.encode_hard_state(9, 4, {(5, 3): 9, (6, 3): 9}),
        read_paxos_hard_state,
    ),
    "zab_hard_state": Format(
        lambda _: zab.encode_hard_state(zab.HardState(5, 2, 4)),
        read_zab_hard_state,
    ),
    "configuration": Format(
        lambda _: Configuration.make(4, {1: "a", 2: "b"}, {3: "c"}, {1: "a"}).encode(),
        read_configuration,
    ),
    "log_entry": Format(
        lambda version: PayloadCodec().encode(Payload(NOW_MS, [Batch(1, 2, 3, [b"one", b"two"])], version)), read_entry
    ),
    "snapshot_header": Format(
        lambda version: msgspec.msgpack.encode(SnapshotHeader(NOW_MS, b"configuration", version)),
        read_snapshot_header,
    ),
    "object_state": Format(write_object_state, read_object_state),
    "index_entries": Format(write_index_entries, read_index_entries),
    "local_log": Format(write_local_log, read_local_log),
    **{
        f"{name}_{kind}": Format(partial(write, service), partial(read, service), service.since)
        for name, service in SERVICES.items()
        for kind, write, read in (("commands", write_commands, read_commands), ("snapshot", write_store, read_store))
    },
}


# --- schema ----------------------------------------------------------------------------------

STORED_TYPES: dict[str, Any] = {
    "identity": metadata._IdentityRecord,
    "rename plan": atomic_rename.RenamePlan,
    "backup": tuple[backup.BackupHeader, backup.BackupGroup],
    "configuration": Configuration,
    "log entry": Payload,
    "snapshot header": SnapshotHeader,
    "cluster command": cluster_commands.AnyCommand,
    "cluster snapshot": cluster_store._StateWithCredentials,
    "etcd snapshot": etcd_snapshot.SnapshotHeader | etcd_snapshot._Chunk,
    "zookeeper snapshot": zookeeper_snapshot.HeaderChunk | zookeeper_snapshot._Chunk,
    "objects command": objects_commands.Command,
    "objects response": objects_commands.CachedResult,
    "objects snapshot": objects_snapshot.SnapshotHeader | objects_snapshot.RowChunk,
    "consul command": consul_store.AnyCommand,
    "consul snapshot": consul_store.SnapshotHeader | consul_store.RowChunk,
    "eventual record": eventual_records.Record,
    "statemachine snapshot": machine_store._SnapshotHeader,
}


def schema() -> str:
    """Describe the stored types, in order to detect a new command or optional field that no sample uses."""
    lines = [f"{name}: {describe_type(types.type_info(stored_type))}" for name, stored_type in STORED_TYPES.items()]
    zookeeper = ZooKeeperStore()
    lines.append(f"etcd command kinds: {sorted(EtcdStore()._handlers)}")
    lines.append(f"etcd auth command kinds: {sorted(EtcdStore().auth_store._handlers)}")
    operations = {*zookeeper._handlers, *zookeeper._incremental_handlers, Op.CREATE_SESSION, Op.DELETE_CONTAINER}
    lines.append(f"zookeeper operations: {sorted(map(int, operations))}")
    return "\n".join(lines) + "\n"


def describe_type(info: types.Type) -> str:
    """Describe a type's serialized layout, omitting Python names that are not stored."""
    match info:
        case types.StructType():
            fields = [("" if info.array_like else f"{f.encode_name}: ") + describe_type(f.type) for f in info.fields]
            return f"{'' if info.tag is None else f'#{info.tag}'}({', '.join(fields)})"
        case types.UnionType():
            return " | ".join(map(describe_type, info.types))
        case types.TupleType():
            return f"({', '.join(map(describe_type, info.item_types))})"
        case types.CollectionType():
            return f"[{describe_type(info.item_type)}]"
        case types.DictType():
            return f"{{{describe_type(info.key_type)}: {describe_type(info.value_type)}}}"
        case types.EnumType():
            return " | ".join(repr(member.value) for member in info.cls)
    return type(info).__name__.removesuffix("Type").lower()
