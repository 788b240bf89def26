"""Builders for the data directories and backups of a three-node cluster, using the real WAL, snapshots and stores."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import msgspec

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import CompactedThrough, Entry, Record, SaveEntry, SaveState
from quorate.consensus.registry import PROTOCOLS
from quorate.node.config.protocols import parse_stored_protocols, strip_quorum_sizes
from quorate.node.replication.decode_check import load_snapshot
from quorate.node.replication.messages import Batch, Payload, PayloadCodec
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.services.membership.commands import Add, AnyCommand, FormCluster, Member, VersionReached, encode
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.store import ClusterStore
from quorate.services.zookeeper.store.commands import create_session
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.storage.backup import BackupEncoder, BackupHeader
from quorate.storage.datadir.metadata import Identity
from quorate.storage.disk.api import Disk
from quorate.storage.disk.posix import PosixDisk
from quorate.storage.snapshots import SnapshotInfo, SnapshotStore
from quorate.storage.wal.log import WriteAheadLog
from tests.support.zookeeper.store_helpers import Writer

CLUSTER_ID = "c" * 32
INCARNATIONS = {node: f"{node}" * 32 for node in range(3)}
MEMBERS = [
    Member(node, f"10.0.0.{node + 1}:3181", f"10.0.0.{node + 1}:4181", INCARNATIONS[node], voter=True)
    for node in range(3)
]
ADD_LEARNER = Add(0, 3, "10.0.0.4:3181")


def payload(*commands: bytes) -> bytes:
    return PayloadCodec().encode(Payload(1_000, [Batch(0, 7, 1, list(commands))]))


def cluster_entry(index: int, term: int, command: AnyCommand) -> Entry:
    return Entry(index, term, payload(encode(command)))


def form_cluster(protocol: str) -> FormCluster:
    services = ["cluster", "zookeeper"]
    # A single name is not validated, so that a test can use an unknown protocol.
    protocols = parse_stored_protocols(protocol, services) if "=" in protocol else dict.fromkeys(services, protocol)
    records = [GroupRecord(group, service, protocols[service]) for group, service in enumerate(services)]
    return FormCluster(CLUSTER_ID, MEMBERS, records)


def configuration(version: int) -> Configuration:
    return Configuration.make(version, INCARNATIONS)


def open_session(session_id: int) -> bytes:
    """Return a payload with one ZooKeeper command that does not depend on any other command."""
    return payload(create_session(session_id, 4000, bytes(16), 1))


SERVICE_LOG = (
    Entry(1, 1, b""),
    Entry(2, 1, open_session(1)),
    Entry(3, 2, configuration(4).encode()),
    Entry(4, 2, open_session(2)),
)
"""The log of group 1. It contains membership version 4, which this node's group 0 has not received yet."""


def write_log(
    disk: Disk,
    group: int,
    entries: Sequence[Entry],
    term: int,
    compacted: CompactedThrough | None = None,
    protocol: str = "raft",
) -> None:
    log, _ = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    records: list[Record] = [SaveState(PROTOCOLS[protocol].hard_state_for_term(term))]
    records += [SaveEntry(entry) for entry in entries]
    if compacted is not None:
        records.append(compacted)
    log.append(group, records)
    log.close()


def write_data_dir(
    disk: Disk,
    node: int = 1,
    *,
    snapshot_at: int = 0,
    protocol: str = "raft",
    service_log: Sequence[Entry] = SERVICE_LOG,
) -> None:
    """Write the data directory of a stopped node. With `snapshot_at`, group 0 is compacted through that index."""
    Identity.create(disk, "lab", node, INCARNATIONS[node], protocol, cluster_id=CLUSTER_ID, founders=INCARNATIONS)
    # The cluster is formed and a learner is added, which brings the membership to version 2.
    cluster_log = (Entry(1, 1, b""), cluster_entry(2, 1, form_cluster(protocol)), cluster_entry(3, 2, ADD_LEARNER))
    compacted = None
    if snapshot_at:
        store = ClusterStore()
        for entry in cluster_log[:snapshot_at]:
            if entry.payload:
                for batch in PayloadCodec().decode(entry.payload).batches:
                    store.apply(batch.commands, 0)
        last_entry = cluster_log[snapshot_at - 1]
        asyncio.run(take_snapshot(disk, 0, last_entry.index, last_entry.term, "cluster", store.serialize()))
        compacted = CompactedThrough(last_entry.index, last_entry.term)
    protocols = parse_stored_protocols(strip_quorum_sizes(protocol), ["cluster", "zookeeper"])
    write_log(disk, 0, cluster_log, 2, compacted, protocols["cluster"])
    write_log(disk, 1, service_log, 3, protocol=protocols["zookeeper"])


async def take_snapshot(disk: Disk, group: int, index: int, term: int, service: str, *chunks: bytes) -> SnapshotInfo:
    writer = SnapshotStore(disk).create(group, index, term, service)
    for chunk in (msgspec.msgpack.encode(SnapshotHeader(1_000, configuration(1).encode())), *chunks):
        await writer.write(chunk)
    return await writer.finish()


def make_backup(
    disk: Disk,
    *,
    protocol: str = "raft",
    groups: Sequence[int] = (1, 0),
    term: int = 6,
    znodes: Sequence[bytes] = (),
) -> bytes:
    """Return a backup of a cluster at membership version 3, built from snapshots that are written to `disk`.

    `znodes` replaces the chunks of the ZooKeeper snapshot, which by default contains the znode /precious.
    """
    writer = Writer()
    writer.create(b"/precious")
    znodes = znodes or [*writer.store.snapshot()]
    store = ClusterStore()
    for command in (form_cluster(protocol), ADD_LEARNER, VersionReached(0, 2), VersionReached(1, 2)):
        assert store.execute(command).problem is None
    infos = {
        0: asyncio.run(take_snapshot(disk, 0, 30, 5, "cluster", store.serialize())),
        1: asyncio.run(take_snapshot(disk, 1, 400, term, "zookeeper", *znodes)),
    }
    encoder = BackupEncoder()
    chunks = [encoder.begin(BackupHeader(1_700_000_000_000, "0.1.0", "lab", CLUSTER_ID, protocol, store.serialize()))]
    for group in groups:
        file = SnapshotStore(disk).open_file(infos[group])
        with closing(file):
            chunks += encoder.snapshot(infos[group], file)
    return b"".join([*chunks, encoder.finish()])


def read_files(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def zookeeper_state(disk: PosixDisk) -> ZooKeeperStore:
    store, snapshots = ZooKeeperStore(), SnapshotStore(disk)
    (info,) = snapshots.list_snapshots(1)
    load_snapshot(info.path, snapshots.open(info), store)
    return store
