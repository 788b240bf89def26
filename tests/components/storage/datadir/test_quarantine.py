"""Tests for quarantining a corrupt data directory. No crash may leave partial data that appears valid."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import TypeVar

import pytest

from quorate.consensus.api.records import SaveState
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.storage.datadir.atomic_rename import PLAN_FILE_NAME, RenamePlan, RenamePurpose, save_plan
from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME, CorruptIdentityError, Identity, UnfinishedRecoveryError
from quorate.storage.datadir.quarantine import has_quarantined_member, quarantine, quarantine_at_next_start
from quorate.storage.disk.api import Disk, DiskFullError
from quorate.storage.disk.posix import LOCK_FILE_NAME, PosixDisk
from quorate.storage.snapshots import SnapshotStore
from quorate.storage.wal.log import WriteAheadLog
from tests.support.storage.crashed_disks import CrashPointDisk
from tests.support.storage.wal_model import entry

AnyDisk = TypeVar("AnyDisk", bound=Disk)
OLD_INCARNATION, NEW_INCARNATION = "0" * 32, "1" * 32
REASON = "log/0000000000000002.segment at offset 64: no block begins here"


@pytest.fixture(params=["real", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    if request.param == "simulated":
        yield SimulatedDisk()
    else:
        real = PosixDisk(tmp_path / "data")
        yield real
        real.close()


def populate(disk: AnyDisk) -> AnyDisk:
    """Fill `disk` with several WAL segments, a snapshot and an identity file, and return it."""

    async def write() -> None:
        log, _ = WriteAheadLog.open(disk, segment_bytes=600)
        Identity.open(disk, "paris", 3, OLD_INCARNATION, "raft").record_join("c" * 32)
        for index in range(1, 12):
            log.append(0, [SaveState(b"voted"), entry(index, bytes(60))])
            log.commit()
        writer = SnapshotStore(disk).create(0, 3, 1, "zookeeper")
        await writer.write(b"x" * 300)
        await writer.finish()
        log.close()

    asyncio.run(write())
    return disk


def read_files(disk: Disk, directory: str) -> dict[str, bytes]:
    """Return the contents of the files in a data directory or quarantine directory, by path."""
    prefix = f"{directory}/" if directory else ""
    paths = [f"{part}/{name}" for part in ("log", "snapshots") for name in disk.list(f"{prefix}{part}")]
    paths += [name for name in disk.list(directory) if name == "identity.json"]
    return {path: disk.read(f"{prefix}{path}") for path in paths}


def test_quarantine_moves_all_files_and_leaves_empty_data_dir(disk: Disk) -> None:
    before = read_files(populate(disk), "")
    assert not has_quarantined_member(disk)
    assert len([path for path in before if path.startswith("log/")]) > 3
    assert quarantine(disk, REASON) == "damaged-1"
    assert read_files(disk, "") == {}
    assert read_files(disk, "damaged-1") == before
    assert disk.read("damaged-1/WHY.txt").decode() == f"{REASON}\n"
    assert not disk.exists(PLAN_FILE_NAME)
    assert Identity.load(disk) is None
    log, recovery = WriteAheadLog.open(disk)
    assert recovery.is_new and not recovery.groups
    log.close()


def test_earlier_quarantine_directories_are_preserved(disk: Disk) -> None:
    disk.make_directory("before-recovery-3")
    for number in (1, 2, 3):
        populate(disk)
        assert quarantine(disk, f"the disk, time {number}") == f"damaged-{number}"
    archive_dirs = [name for name in disk.list("") if name not in (LOCK_FILE_NAME, "log", "snapshots")]
    assert archive_dirs == ["before-recovery-3", "damaged-1", "damaged-2", "damaged-3"]
    assert [disk.read(f"damaged-{number}/WHY.txt") for number in (1, 2, 3)] == [
        f"the disk, time {number}\n".encode() for number in (1, 2, 3)
    ]


def test_data_of_running_node_is_quarantined_at_next_start(disk: Disk) -> None:
    populate(disk)
    quarantine_at_next_start(disk, REASON)
    disk.open("log/0000000000000099.segment", create=True).close()
    before = read_files(disk, "")
    with pytest.raises(CorruptIdentityError):
        Identity.load(disk)
    assert quarantine(disk, "found at start") == "damaged-1"
    assert (read_files(disk, ""), read_files(disk, "damaged-1")) == ({}, before)
    assert disk.read("damaged-1/WHY.txt").decode() == f"{REASON}\n"


def test_empty_data_dir_can_be_quarantined(disk: Disk) -> None:
    assert quarantine(disk, REASON) == "damaged-1"
    assert disk.list("damaged-1") == ["WHY.txt"]


def check_state(disk: Disk, before: dict[str, bytes]) -> str:
    """Assert that a starting node would find one of three valid states, and return "old", "damaged" or "empty"."""
    try:
        identity = Identity.load(disk)
    except CorruptIdentityError:
        return "damaged"
    if identity is not None:
        assert read_files(disk, "") == before
        return "old"
    assert (read_files(disk, ""), read_files(disk, "damaged-1")) == ({}, before)
    assert disk.read("damaged-1/WHY.txt").decode() == f"{REASON}\n"
    assert has_quarantined_member(disk)
    return "empty"


@pytest.mark.integration
def test_crash_at_any_operation_leaves_old_corrupt_or_empty_state() -> None:
    disk = populate(CrashPointDisk())
    before = read_files(disk, "")
    disk.start_recording()
    quarantine(disk, REASON)
    disk.record_crash_point()
    states = []
    for number, image in enumerate(disk.crash_images):
        states.append(check_state(image, before))
        if states[-1] == "damaged" and number % 16 == 0:
            # The power can fail again at any operation of the next start.
            retry_disk = CrashPointDisk(power_losses=1)
            vars(retry_disk).update(vars(image))
            retry_disk.start_recording()
            assert quarantine(retry_disk, "found again") == "damaged-1"
            retry_disk.record_crash_point()
            for second_image in retry_disk.crash_images:
                if check_state(second_image, before) == "damaged":
                    quarantine(second_image, "and again")
                    assert check_state(second_image, before) == "empty"
    # The states occur in order. A power loss has two possible outcomes only around the first and last steps.
    assert states[0] == "old" and states[-1] == "empty" and states.count("damaged") > len(states) / 2


def test_unsynced_removal_does_not_reappear_after_quarantine() -> None:
    disk = populate(CrashPointDisk())
    disk.lose_power(Random(1))
    disk.remove("log/0000000000000001.segment")
    disk.start_recording()
    quarantine(disk, REASON)
    for image in disk.crash_images:
        quarantine(image, REASON)
        assert read_files(image, "") == {}


def test_quarantine_on_full_disk_changes_nothing() -> None:
    disk = populate(SimulatedDisk())
    before = read_files(disk, "")
    disk.capacity_bytes = disk.used_bytes()
    with pytest.raises(DiskFullError):
        quarantine(disk, REASON)
    assert read_files(disk, "") == before
    assert Identity.load(disk) is not None
    disk.capacity_bytes = None
    assert quarantine(disk, REASON) == "damaged-1"


def test_data_dir_with_corrupt_rename_plan_can_be_quarantined() -> None:
    disk = populate(SimulatedDisk())
    before = read_files(disk, "")
    save_plan(disk, RenamePlan(RenamePurpose.QUARANTINE, "damaged-7", REASON, ()))
    file = disk.open(PLAN_FILE_NAME)
    file.write_at(disk.read(PLAN_FILE_NAME).index(b"damaged-7"), b"damaged-8")
    with pytest.raises(CorruptIdentityError, match="checksum"):
        Identity.load(disk)
    quarantine(disk, "the note is damaged")
    assert (read_files(disk, ""), read_files(disk, "damaged-1")) == ({}, before)


def test_interrupted_recovery_is_not_quarantined() -> None:
    disk = populate(SimulatedDisk())
    save_plan(disk, RenamePlan(RenamePurpose.REBUILD, "before-recovery-1", "quorate recover", ()))
    for operation in (
        lambda: Identity.load(disk),
        lambda: Identity.open(disk, "paris", 3, NEW_INCARNATION, "raft"),
        lambda: quarantine(disk, REASON),
    ):
        with pytest.raises(
            UnfinishedRecoveryError, match=r"run the same `quorate recover`.* again.*before-recovery-1/"
        ):
            operation()


def test_quarantined_data_dir_without_cluster_does_not_count_as_member() -> None:
    disk = SimulatedDisk()
    Identity.open(disk, "paris", 3, OLD_INCARNATION, "raft")
    quarantine(disk, REASON)
    assert not has_quarantined_member(disk)
    file = disk.open(f"damaged-1/{IDENTITY_FILE_NAME}")
    file.truncate(10)
    file.close()
    assert has_quarantined_member(disk)
