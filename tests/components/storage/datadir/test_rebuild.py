"""Tests for atomically rebuilding a data directory as the first member of a new cluster."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState, SaveState
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.storage.backup import BackupEncoder, BackupHeader, unpack
from quorate.storage.datadir.atomic_rename import PLAN_FILE_NAME, RenamePlan, RenamePurpose, save_plan
from quorate.storage.datadir.metadata import CorruptIdentityError, Identity, UnfinishedRecoveryError
from quorate.storage.disk.api import Disk, DiskFullError
from quorate.storage.disk.posix import PosixDisk
from quorate.storage.rebuild import (
    STAGING_DIR,
    MissingSnapshotError,
    NewIdentity,
    finish_interrupted_rebuild,
    rebuild_data_dir,
)
from quorate.storage.snapshots import CorruptSnapshotError, SnapshotInfo, SnapshotStore
from quorate.storage.wal.log import WriteAheadLog
from tests.support.storage.crashed_disks import CrashPointDisk, after_kill, after_power_loss
from tests.support.storage.wal_model import entry

OLD_INCARNATION, NEW_INCARNATION, OLD_CLUSTER, NEW_CLUSTER = "0" * 32, "1" * 32, "a" * 32, "b" * 32
IDENTITY = NewIdentity("paris", NEW_CLUSTER, 3, NEW_INCARNATION, "raft", {3: NEW_INCARNATION}, OLD_CLUSTER)
REASON = "quorate recover"
EXTRA_ENTRIES = {
    0: [Entry(13, 9, b"only this node votes"), Entry(14, 9, b"command")],
    1: [Entry(1, 9, b"only this node votes")],
}
SEGMENT_BYTES = 600
COMPACTED = CompactedThrough(3, 1, b"three voters")


async def write_snapshot(disk: Disk, group: int, index: int) -> SnapshotInfo:
    writer = SnapshotStore(disk).create(group, index, 1, "zookeeper")
    await writer.write(b"x" * 300)
    return await writer.finish()


def populate(disk: Disk) -> dict[int, RecoveredState]:
    """Write a member's data directory to `disk`, and return its groups as an offline command would recover them."""
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    Identity.create(disk, "paris", 3, OLD_INCARNATION, "raft", cluster_id=OLD_CLUSTER)
    for index in range(1, 13):
        log.append(0, [SaveState(b"voted"), entry(index, bytes(60))])
        log.commit()
    asyncio.run(write_snapshot(disk, 0, 3))
    log.append(0, [COMPACTED])
    log.append(2, [SaveState(b"another group")])
    log.close()
    log, recovery = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    log.close()
    return recovery.groups


def expected_groups(old: dict[int, RecoveredState]) -> dict[int, RecoveredState]:
    first_group = old[0]
    return {
        0: RecoveredState(first_group.state, first_group.compacted, (*first_group.entries, *EXTRA_ENTRIES[0])),
        1: RecoveredState(None, CompactedThrough(0, 0), tuple(EXTRA_ENTRIES[1])),
        2: old[2],
    }


def read_files(disk: Disk, directory: str = "") -> dict[str, bytes]:
    prefix = f"{directory}/" if directory else ""
    paths = [f"{part}/{name}" for part in ("log", "snapshots") for name in disk.list(f"{prefix}{part}")]
    paths += [name for name in disk.list(directory) if name == "identity.json"]
    return {path: disk.read(f"{prefix}{path}") for path in paths}


def recover_groups(disk: SimulatedDisk) -> dict[int, RecoveredState]:
    return WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1].groups


def staged_files(disk: Disk) -> list[str]:
    return [
        *(f"{part}/{name}" for part in ("log", "snapshots") for name in disk.list(f"{STAGING_DIR}/{part}")),
        *(name for name in disk.list(STAGING_DIR) if name not in ("log", "snapshots")),
    ]


def rebuild(disk: Disk, groups: dict[int, RecoveredState]) -> str:
    return rebuild_data_dir(disk, groups, EXTRA_ENTRIES, IDENTITY, REASON, metadata={}, segment_bytes=SEGMENT_BYTES)


@pytest.mark.parametrize("kind", ["real", "simulated"])
def test_member_is_rebuilt_as_founder_of_new_cluster(kind: str, tmp_path: Path) -> None:
    real = PosixDisk(tmp_path / "data") if kind == "real" else None
    disk: Disk = real or SimulatedDisk()
    groups = populate(disk)
    assert groups[0].compacted == COMPACTED and len(groups[0].entries) == 9
    before = read_files(disk)
    assert rebuild(disk, groups) == "before-recovery-1"
    identity = Identity.load(disk)
    assert identity is not None
    assert (identity.cluster, identity.cluster_id, identity.node, identity.incarnation) == (
        "paris",
        NEW_CLUSTER,
        3,
        NEW_INCARNATION,
    )
    assert (identity.founders, identity.recovered_from, identity.discovered_founders) == (
        {3: NEW_INCARNATION},
        OLD_CLUSTER,
        {},
    )
    log, recovery = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert recovery.groups == expected_groups(groups) and recovery.torn_tail is None
    log.close()
    snapshots = {path: data for path, data in before.items() if path.startswith("snapshots/")}
    assert read_files(disk, "before-recovery-1") == {
        path: data for path, data in before.items() if path not in snapshots
    }
    assert disk.read("before-recovery-1/WHY.txt") == b"quorate recover\n"
    assert {path: disk.read(path) for path in snapshots} == snapshots
    assert not staged_files(disk) and not disk.exists(PLAN_FILE_NAME)
    assert finish_interrupted_rebuild(disk) is None
    # A rebuilt data directory can be rebuilt again.
    second_identity = NewIdentity("paris", "d" * 32, 3, "2" * 32, "raft")
    assert (
        rebuild_data_dir(disk, recovery.groups, {}, second_identity, REASON, metadata={}, segment_bytes=SEGMENT_BYTES)
        == "before-recovery-2"
    )
    log, recovery = WriteAheadLog.open(disk)
    assert recovery.groups == expected_groups(groups)
    log.close()
    if real is not None:
        real.close()


@pytest.mark.integration
def test_backup_is_restored_as_founder_of_new_cluster(tmp_path: Path) -> None:
    source = SimulatedDisk()
    info = asyncio.run(write_snapshot(source, 0, 12))
    encoder = BackupEncoder()
    data = encoder.begin(BackupHeader(1, "0.4.0", "paris", OLD_CLUSTER, "raft", b""))
    data += b"".join(encoder.snapshot(info, SnapshotStore(source).open_file(info))) + encoder.finish()
    path = tmp_path / "paris.backup"
    path.write_bytes(data)
    disk = CrashPointDisk()
    unpacked = asyncio.run(unpack(path, disk))
    disk.start_recording()
    groups = {info.group: RecoveredState(compacted=CompactedThrough(info.index, info.term)) for info in unpacked}
    rebuild_data_dir(
        disk, groups, EXTRA_ENTRIES, IDENTITY, REASON, metadata={}, unpacked=unpacked, segment_bytes=SEGMENT_BYTES
    )
    for image in [*disk.crash_images[-20:], after_power_loss(disk, Random(1))]:
        finish_interrupted_rebuild(image)
        assert Identity.load(image) is not None
        assert recover_groups(image)[0] == RecoveredState(None, CompactedThrough(12, 1), tuple(EXTRA_ENTRIES[0]))
        newest = SnapshotStore(image).newest(0)
        assert newest is not None and list(SnapshotStore(image).open(newest)) == [b"x" * 300]
        assert not staged_files(image)


def test_unpacked_snapshots_replace_old_ones() -> None:
    disk = SimulatedDisk()
    populate(disk)
    old = read_files(disk)
    info = asyncio.run(write_snapshot(disk, 0, 12))
    disk.make_directory(f"{STAGING_DIR}/snapshots")
    disk.rename(info.path, f"{STAGING_DIR}/{info.path}")
    moved = SnapshotInfo(0, 12, 1, "zookeeper", info.size_bytes, f"{STAGING_DIR}/{info.path}")
    groups = {0: RecoveredState(compacted=CompactedThrough(12, 1))}
    rebuild_data_dir(
        disk, groups, EXTRA_ENTRIES, IDENTITY, REASON, metadata={}, unpacked=[moved], segment_bytes=SEGMENT_BYTES
    )
    assert [f"snapshots/{name}" for name in disk.list("snapshots")] == [info.path]
    assert read_files(disk, "before-recovery-1") == old


# --- Rejected rebuilds ---------------------------------------------------------------------------


def test_extra_entries_cannot_overwrite_existing_ones() -> None:
    disk = SimulatedDisk()
    groups = populate(disk)
    before = read_files(disk)
    for extra in ({0: [Entry(12, 9, b"")]}, {0: [Entry(13, 9, b""), Entry(13, 9, b"")]}, {1: [Entry(0, 9, b"")]}):
        with pytest.raises(ValueError, match="cannot add an entry at index"):
            rebuild_data_dir(disk, groups, extra, IDENTITY, REASON, metadata={})
    assert (read_files(disk), staged_files(disk)) == (before, [])


def test_missing_or_corrupt_snapshot_is_detected_before_any_change() -> None:
    disk = SimulatedDisk()
    groups = populate(disk)
    (name,) = disk.list("snapshots")
    corrupted, missing = after_kill(disk), after_kill(disk)
    corrupted.flip_bit(f"snapshots/{name}", 8 * 200)
    missing.remove(f"snapshots/{name}")
    for broken, error in ((corrupted, CorruptSnapshotError), (missing, MissingSnapshotError)):
        before = read_files(broken)
        with pytest.raises(error):
            rebuild(broken, groups)
        assert (read_files(broken), staged_files(broken)) == (before, [])


def test_rebuild_is_rejected_while_rename_plan_is_pending() -> None:
    disk = SimulatedDisk()
    groups = populate(disk)
    save_plan(disk, RenamePlan(RenamePurpose.QUARANTINE, "damaged-1", REASON, ()))
    assert finish_interrupted_rebuild(disk) is None
    with pytest.raises(CorruptIdentityError):
        rebuild(disk, groups)
    save_plan(disk, RenamePlan(RenamePurpose.REBUILD, "before-recovery-1", REASON, ()))
    with pytest.raises(UnfinishedRecoveryError):
        rebuild(disk, groups)


# --- Crashes and full disks ----------------------------------------------------------------------


def check_state(disk: SimulatedDisk, before: dict[str, bytes], groups: dict[int, RecoveredState]) -> str:
    """Assert that a starting node would find one of three valid states, and return "old", "unfinished" or "new"."""
    try:
        identity = Identity.load(disk)
    except UnfinishedRecoveryError:
        return "unfinished"
    assert identity is not None
    if identity.incarnation == OLD_INCARNATION:
        assert identity.cluster_id == OLD_CLUSTER
        assert read_files(disk) == before
        return "old"
    assert (identity.incarnation, identity.cluster_id) == (NEW_INCARNATION, NEW_CLUSTER)
    assert recover_groups(disk) == expected_groups(groups)
    moved = read_files(disk, "before-recovery-1")
    assert {**before, **moved} == before and len(moved) == len(before) - 1
    assert disk.read("before-recovery-1/WHY.txt") == b"quorate recover\n"
    assert not staged_files(disk)
    return "new"


@pytest.mark.integration
def test_crash_at_any_operation_leaves_old_unfinished_or_new_state() -> None:
    disk = CrashPointDisk(power_losses=1)
    groups = populate(disk)
    disk.lose_power(Random(1))
    before = read_files(disk)
    disk.start_recording()
    rebuild(disk, groups)
    disk.record_crash_point()
    states = []
    for number, image in enumerate(disk.crash_images):
        states.append(check_state(image, before, groups))
        if states[-1] == "old" and number % 16 == 0:
            rebuild(image, groups)
            assert check_state(after_power_loss(image, Random(number)), before, groups) == "new"
        if states[-1] == "unfinished" and number % 4 == 0:
            # The power can fail again at any operation of the second attempt.
            retry_disk = CrashPointDisk(power_losses=1)
            vars(retry_disk).update(vars(image))
            if number % 32 == 0:
                retry_disk.start_recording()
            assert finish_interrupted_rebuild(retry_disk) == "before-recovery-1"
            assert check_state(after_power_loss(retry_disk, Random(number)), before, groups) == "new"
            for second_image in retry_disk.crash_images:
                if check_state(second_image, before, groups) == "unfinished":
                    assert finish_interrupted_rebuild(second_image) == "before-recovery-1"
                    assert check_state(second_image, before, groups) == "new"
    assert (states[0], states[-1]) == ("old", "new")
    assert min(states.count("old"), states.count("unfinished")) > 50


@pytest.mark.integration
def test_segment_with_unsynced_removal_does_not_reappear_in_new_wal() -> None:
    disk = CrashPointDisk()
    groups = populate(disk)
    stale = "log/0000000000000050.segment"
    disk.open(stale, create=True).close()
    disk.lose_power(Random(1))
    disk.open(stale, create=True).close()
    disk.sync_directory("log")
    disk.remove(stale)
    disk.start_recording()
    rebuild(disk, groups)
    finished = [image for image in disk.crash_images if finish_interrupted_rebuild(image) is not None]
    assert finished
    for image in finished:
        assert not image.exists(stale)
        assert recover_groups(image) == expected_groups(groups)


@pytest.mark.integration
def test_rebuild_can_be_completed_after_disk_fills_at_any_point() -> None:
    disk = SimulatedDisk()
    groups = populate(disk)
    before = read_files(disk)
    states = []
    for more_bytes in range(0, 12_000, 150):
        full = after_kill(disk)
        full.capacity_bytes = full.used_bytes() + more_bytes
        with suppress(DiskFullError):
            rebuild(full, groups)
        states.append(check_state(full, before, groups))
        if states[-1] == "old":
            assert staged_files(full) in ([], ["identity.json.partial"])
        full.capacity_bytes = None
        if states[-1] == "unfinished":
            finish_interrupted_rebuild(full)
        elif states[-1] == "old":
            rebuild(full, groups)
        assert check_state(full, before, groups) == "new"
    assert states[0] == "old" and states[-1] == "new"
