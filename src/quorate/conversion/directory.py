"""Converts a data directory of format 22 in place.

The log is converted entry by entry, with its indexes and terms, because its tail may be uncommitted. Every node does so
on its own, and gets the same bytes for the same entry. The new files are written beside the old ones, and replace them
as in `storage.rebuild`. A crash or a full disk therefore leaves the old directory, or a plan that the next call
completes.
"""

from __future__ import annotations

import logging
from contextlib import closing
from typing import Any, Final

from msgspec import json, msgpack
from msgspec.structs import replace

from quorate.common.runtime import format_version
from quorate.consensus.api.membership import is_configuration
from quorate.consensus.api.records import Entry, RecoveredState
from quorate.conversion import membership, services
from quorate.conversion.source import Source, converting
from quorate.storage import rebuild
from quorate.storage.datadir import atomic_rename
from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME, IdentityMismatchError
from quorate.storage.disk.api import Disk
from quorate.storage.snapshots import CorruptSnapshotError, SnapshotInfo, SnapshotStore
from quorate.storage.wal.errors import CorruptWalError
from quorate.storage.wal.recovery import read_wal_contents
from quorate.storage.wal.segments import segment_path

_log = logging.getLogger(__name__)

CONVERTIBLE_FORMAT: Final = 22
_FIRST_LOCAL_GROUP: Final = 1_000_000_000


def old_identity(data: bytes) -> dict[str, Any]:
    """Return the fields of an identity file whose checksum has been verified."""
    return json.decode(atomic_rename.verify_checksum(data, "identity"), type=dict[str, Any])


async def convert_directory(disk: Disk, segment_bytes: int, owner: tuple[str, int] | None = None) -> str:
    """Convert a directory that has raised `OldDirectoryError`, and return the subdirectory with its old files.

    Raises:
        IdentityMismatchError: The directory does not belong to `owner`, a cluster name and a node ID.
        UnknownFormatError: The data cannot be converted.
        CorruptWalError: The WAL is damaged.
        CorruptSnapshotError: A snapshot is damaged or missing.
        WalSyncError: The new WAL could not be written.
        OSError: Another disk operation failed. Only after this error may the directory have changed. Call again.
    """
    if (plan := atomic_rename.load_plan(disk)) is not None:
        atomic_rename.execute_plan(disk, plan)
        return plan.archive_dir
    identity = old_identity(disk.read(IDENTITY_FILE_NAME))
    format_version.check(IDENTITY_FILE_NAME, identity["format"], CONVERTIBLE_FORMAT, *format_version.runnable())
    if owner not in (None, (identity["cluster"], identity["node"])):
        raise IdentityMismatchError(
            f"the data directory belongs to node {identity['node']} of cluster {identity['cluster']!r}"
        )
    notes: dict[str, None] = {}
    source = Source(CONVERTIBLE_FORMAT, notes.setdefault, identity["protocol"])
    _log.info("converting the data directory from format %d", CONVERTIBLE_FORMAT)
    wal = read_wal_contents(disk, "log")
    if wal.active_sequence is None:
        raise CorruptWalError("log", 0, "the WAL is missing")
    metadata = {group: kept.metadata for group, kept in wal.retention.items() if kept.metadata is not None}
    old_snapshots = [_intact_snapshot(disk, group, log) for group, log in wal.groups.items() if log.compacted.index]
    for group, log in wal.groups.items():
        if group < _FIRST_LOCAL_GROUP and log.entries:  # The local logs need no conversion.
            with converting(f"the log of group {group}"):
                service = "cluster" if group == services.CLUSTER_GROUP else msgpack.decode(metadata[group])[1]
                wal.groups[group] = replace(log, entries=tuple(_entry(each, service, source) for each in log.entries))
    if services.CLUSTER_GROUP in metadata:
        with converting("the list of groups in the WAL"):
            metadata[services.CLUSTER_GROUP] = membership.convert_metadata(metadata[services.CLUSTER_GROUP], source)
    rebuild.discard_staged(disk)
    SnapshotStore(disk).resize_reserve(0)
    with rebuild.staging(disk):
        snapshots = [await _stage_snapshot(disk, info, source) for info in old_snapshots]
        rebuild.write_staged_wal(disk, wal.groups, {}, metadata, segment_bytes)
        if wal.torn_tails:
            _tear_staged_wal(disk)
        content = atomic_rename.encode_with_checksum(identity | {"format": format_version.OLDEST}, "identity")
        atomic_rename.replace_file(disk, rebuild.STAGED_IDENTITY_PATH, content)
        for note in notes:
            _log.warning("%s", note)
        reason = "\n".join([f"the data directory was converted from format {CONVERTIBLE_FORMAT}", *notes])
        return rebuild.install_staged(disk, atomic_rename.CONVERSION_ARCHIVE_PREFIX, reason, snapshots)


def _intact_snapshot(disk: Disk, group: int, log: RecoveredState) -> SnapshotInfo:
    """Return the snapshot that a group's log starts from. It is verified here, before anything is written."""
    store = SnapshotStore(disk)
    for info in store.list_snapshots(group):
        if info.index == log.compacted.index:
            for _ in store.open(info):
                pass
            return info
    raise CorruptSnapshotError("snapshots", 0, f"group {group} has no snapshot at index {log.compacted.index}")


def _entry(entry: Entry, service: str, source: Source) -> Entry:
    if not entry.payload or is_configuration(entry.payload):
        return entry
    time_ms, batches, version = msgpack.decode(entry.payload)
    if version != CONVERTIBLE_FORMAT:
        raise ValueError(f"entry {entry.index} has format {version}")
    batches = [[*sender, services.convert_commands(service, commands, source)] for *sender, commands in batches]
    return Entry(entry.index, entry.term, msgpack.encode([time_ms, batches, services.TARGET_FORMAT]))


async def _stage_snapshot(disk: Disk, info: SnapshotInfo, source: Source) -> SnapshotInfo:
    with converting(info.path), closing(SnapshotStore(disk).open(info)) as old:
        chunks = old if info.group >= _FIRST_LOCAL_GROUP else services.convert_snapshot(info.service, old, source)
        return await rebuild.stage_snapshot(disk, info.group, info.index, info.term, info.service, chunks)


def _tear_staged_wal(disk: Disk) -> None:
    """Give the new WAL a torn tail like the old one, from which the node learns that it may have lost a local write."""
    staged = read_wal_contents(disk, rebuild.STAGED_WAL_DIR)
    assert staged.active_sequence is not None
    with closing(disk.open(segment_path(rebuild.STAGED_WAL_DIR, staged.active_sequence))) as file:
        file.write_at(staged.end, b"torn")
        file.sync()
