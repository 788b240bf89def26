"""Rebuilds a data directory offline, from its own WAL or a backup, as the first node of a new cluster.

```python
finish_interrupted_rebuild(disk)  # Every recovery command calls this first.
archive_dir = rebuild_data_dir(disk, groups, extra_entries, identity, reason, metadata=metadata)  # "before-recovery-1"
```

The new WAL and identity file are staged in `recovering/`, and then replace the old ones atomically (see
`datadir.atomic_rename`). Until the rename plan is durable, the directory keeps its old state. From then on,
`Identity.load` rejects the directory until the plan has been completed, after a crash by `finish_interrupted_rebuild`.
The old WAL and identity file are moved to `before-recovery-N/` and are never deleted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import msgspec

from quorate.common.runtime import format_version
from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState, SaveEntry, SaveState
from quorate.consensus.api.replica import NodeId
from quorate.storage.datadir.atomic_rename import (
    CorruptRenamePlanError,
    RenamePlan,
    RenamePurpose,
    execute_plan,
    load_plan,
    next_archive_dir,
    save_plan,
    sync_directories,
)
from quorate.storage.datadir.metadata import (
    IDENTITY_FILE_NAME,
    CorruptIdentityError,
    Identity,
    check_no_pending_renames,
)
from quorate.storage.datadir.quarantine import archive_renames
from quorate.storage.disk.api import Disk
from quorate.storage.snapshots import SnapshotInfo, SnapshotStore
from quorate.storage.wal.format import AppliedThrough, SaveMetadata, WalRecord
from quorate.storage.wal.log import DEFAULT_SEGMENT_BYTES, WriteAheadLog

STAGING_DIR = "recovering"
STAGED_SNAPSHOTS_DIR = f"{STAGING_DIR}/snapshots"
STAGED_WAL_DIR = f"{STAGING_DIR}/log"
STAGED_IDENTITY_PATH = f"{STAGING_DIR}/{IDENTITY_FILE_NAME}"
_WRITE_BATCH_BYTES = 1 << 20
"""The payload bytes to buffer before each write to the new WAL."""


class MissingSnapshotError(Exception):
    """The snapshot that precedes a group's compacted log is missing, so its state cannot be recovered."""


class NewIdentity(msgspec.Struct, frozen=True):
    """The cluster and node identity to give a data directory that is rebuilt offline. See `Identity` for fields."""

    cluster: str
    cluster_id: str
    node: NodeId
    incarnation: str
    protocol: str
    founders: dict[NodeId, str] = {}
    recovered_from: str = ""


def rebuild_data_dir(
    disk: Disk,
    groups: Mapping[int, RecoveredState],
    extra_entries: Mapping[int, Sequence[Entry]],
    identity: NewIdentity,
    reason: str,
    *,
    metadata: Mapping[int, bytes],
    unpacked: Sequence[SnapshotInfo] = (),
    segment_bytes: int = DEFAULT_SEGMENT_BYTES,
) -> str:
    """Durably replace the WAL and identity of a data directory.

    After an error, the directory keeps its old state, unless the rename plan was already saved. In that case
    `finish_interrupted_rebuild` completes the rebuild. An error while staging the new files also discards the unpacked
    snapshots.

    Args:
        disk: The data directory.
        groups: The recovered state and entries of each group.
        extra_entries: Entries to append to each group's recovered entries. Their indexes must continue from those.
        identity: The new identity.
        reason: The explanation to save next to the old files.
        metadata: The data of a `SaveMetadata` record for each group that needs one.
        unpacked: Snapshots staged by `backup.unpack`, which replace all existing snapshots. If there are none, the
            existing snapshots stay in place.
        segment_bytes: The segment size of the new WAL.

    Returns:
        The name of the directory that now holds the old files.

    Raises:
        ValueError: An extra entry would overwrite an existing entry.
        MissingSnapshotError: A group's snapshot is missing.
        CorruptSnapshotError: A group's snapshot is corrupt.
        UnfinishedRecoveryError: An earlier rebuild was interrupted. Call `finish_interrupted_rebuild`.
        CorruptIdentityError: An earlier `quarantine` was interrupted.
        WalSyncError: The new WAL could not be synced.
        OSError: Another disk operation failed, possibly with `DiskFullError`.
    """
    check_no_pending_renames(disk)
    _check_extra_entries(groups, extra_entries)
    _check_snapshots(disk, groups, unpacked)
    discard_staged(disk, [info.path for info in unpacked])
    with staging(disk):
        write_staged_wal(disk, groups, extra_entries, metadata, segment_bytes)
        Identity.create(
            disk,
            identity.cluster,
            identity.node,
            identity.incarnation,
            identity.protocol,
            cluster_id=identity.cluster_id,
            founders=identity.founders,
            recovered_from=identity.recovered_from,
            format=format_version.NEWEST,
            path=STAGED_IDENTITY_PATH,
        )
        return install_staged(disk, "before-recovery", reason, unpacked)


async def stage_snapshot(
    disk: Disk, group: int, index: int, term: int, service: str, chunks: Iterable[bytes]
) -> SnapshotInfo:
    """Write a snapshot to the staging directory. If that fails, everything staged so far is removed."""
    try:
        writer = SnapshotStore(disk, STAGED_SNAPSHOTS_DIR).create(group, index, term, service)
        try:
            for chunk in chunks:
                await writer.write(chunk)
            return await writer.finish()
        finally:
            writer.abort()
    except BaseException:
        discard_staged(disk)
        raise


@contextmanager
def staging(disk: Disk) -> Iterator[None]:
    """Remove the staged files if the block fails before `install_staged` has saved its plan."""
    try:
        yield
    except BaseException:
        if load_plan(disk) is None:
            discard_staged(disk)
        raise


def install_staged(disk: Disk, archive_prefix: str, reason: str, snapshots: Sequence[SnapshotInfo]) -> str:
    """Replace the WAL, the identity and, if any are given, the snapshots with the staged ones, as one operation.

    Returns the name of the directory that holds the old files. Raises `OSError`.
    """
    replaced_dirs = ("log", "snapshots") if snapshots else ("log",)
    sync_directories(disk, ("", *replaced_dirs, STAGING_DIR, STAGED_WAL_DIR, STAGED_SNAPSHOTS_DIR))
    archive_dir = next_archive_dir(disk, archive_prefix)
    installs = [(f"{STAGED_WAL_DIR}/{name}", f"log/{name}") for name in disk.list(STAGED_WAL_DIR)]
    installs += [(info.path, info.path.removeprefix(f"{STAGING_DIR}/")) for info in snapshots]
    installs.append((STAGED_IDENTITY_PATH, IDENTITY_FILE_NAME))
    archived = archive_renames(disk, replaced_dirs, archive_dir)
    plan = RenamePlan(RenamePurpose.REBUILD, archive_dir, reason, archived, tuple(installs))
    save_plan(disk, plan)
    execute_plan(disk, plan)
    return archive_dir


def finish_interrupted_rebuild(disk: Disk) -> str | None:
    """Complete a rebuild that was interrupted, if there is one.

    Returns:
        The name of the directory that holds the old files, or `None` if there was nothing to complete.

    Raises:
        CorruptIdentityError: The saved rename plan is corrupt.
        OSError: A disk operation failed. Call this function again to retry.
    """
    try:
        plan = load_plan(disk)
    except CorruptRenamePlanError as error:
        raise CorruptIdentityError(str(error)) from error
    if plan is None or plan.purpose is not RenamePurpose.REBUILD:
        return None
    execute_plan(disk, plan)
    return plan.archive_dir


def discard_staged(disk: Disk, keep: Sequence[str] = ()) -> None:
    """Remove the files staged in `recovering/`, except the snapshots in `keep`. They are only copies."""
    for directory in (STAGED_WAL_DIR, STAGED_SNAPSHOTS_DIR):
        for name in disk.list(directory):
            if f"{directory}/{name}" not in keep:
                disk.remove(f"{directory}/{name}")
    if disk.exists(STAGED_IDENTITY_PATH):
        disk.remove(STAGED_IDENTITY_PATH)


def _check_extra_entries(groups: Mapping[int, RecoveredState], extra_entries: Mapping[int, Sequence[Entry]]) -> None:
    for group, entries in extra_entries.items():
        recovered = groups.get(group, RecoveredState())
        last_index = max([recovered.compacted.index, *(entry.index for entry in recovered.entries)])
        for entry in entries:
            if entry.index <= last_index:
                raise ValueError(
                    f"cannot add an entry at index {entry.index}: group {group} already has an entry at index "
                    f"{last_index}"
                )
            last_index = entry.index


def _check_snapshots(disk: Disk, groups: Mapping[int, RecoveredState], unpacked: Sequence[SnapshotInfo]) -> None:
    """Verify that each group's snapshot exists and is intact, because after the rebuild no other node has a copy."""
    snapshots = SnapshotStore(disk)
    for group, recovered in groups.items():
        compacted_index = recovered.compacted.index
        candidates = [info for info in unpacked if info.group == group] if unpacked else snapshots.list_snapshots(group)
        info = next((info for info in candidates if info.index == compacted_index), None)
        if info is not None:
            for _ in snapshots.open(info):
                pass
        elif compacted_index:
            raise MissingSnapshotError(
                f"the log of group {group} starts after index {compacted_index}, but there is no snapshot at that index"
            )


def write_staged_wal(
    disk: Disk,
    groups: Mapping[int, RecoveredState],
    extra_entries: Mapping[int, Sequence[Entry]],
    metadata: Mapping[int, bytes],
    segment_bytes: int,
) -> None:
    """Write the metadata, recovered state, recovered entries and extra entries of every group to the staged WAL."""
    wal, _ = WriteAheadLog.open(disk, STAGED_WAL_DIR, segment_bytes=segment_bytes)
    try:
        for group in sorted({*groups, *extra_entries, *metadata}):
            recovered = groups.get(group, RecoveredState())
            records: list[WalRecord] = [SaveMetadata(metadata[group])] if group in metadata else []
            if recovered.compacted != CompactedThrough(0, 0):
                records.append(recovered.compacted)
            if recovered.state is not None:
                records.append(SaveState(recovered.state))
            batch_bytes = 0
            for entry in (*recovered.entries, *extra_entries.get(group, ())):
                records.append(SaveEntry(entry))
                batch_bytes += len(entry.payload)
                if batch_bytes >= _WRITE_BATCH_BYTES:
                    wal.append(group, records)
                    wal.write()
                    records, batch_bytes = [], 0
            if recovered.applied_index:
                records.append(AppliedThrough(recovered.applied_index))
            wal.append(group, records)
            wal.write()
    finally:
        wal.close()
