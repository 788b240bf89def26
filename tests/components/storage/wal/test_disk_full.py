"""Tests for the WAL on a full disk: it reports being full early, still stores votes, and loses no data."""

from __future__ import annotations

import asyncio
import errno
import subprocess
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from quorate.consensus.api.records import CompactedThrough, RecoveredState, SaveState
from quorate.simulation.runtime.disk import SimulatedDisk, SimulatedFile
from quorate.simulation.runtime.scheduler import Simulation
from quorate.storage.disk.api import DiskFullError
from quorate.storage.disk.posix import PosixDisk
from quorate.storage.wal.errors import WalSyncError
from quorate.storage.wal.format import BLOCK_HEADER_BYTES, CLOSING_BLOCK
from quorate.storage.wal.log import WriteAheadLog
from quorate.storage.wal.recovery import read_wal_contents
from quorate.storage.wal.segments import segment_path
from tests.support.programs import report_missing
from tests.support.storage.crashed_disks import after_kill
from tests.support.storage.wal_model import entry

SEGMENT_BYTES = 1024


def test_close_on_full_disk_writes_closing_block_for_earlier_records() -> None:
    disk = SimulatedDisk(capacity_bytes=2 * SEGMENT_BYTES)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    last_index = fill_until_full(log)
    log.append(0, [entry(last_index + 1, bytes(2 * SEGMENT_BYTES))])
    with pytest.raises(DiskFullError):
        log.close()
    contents = read_wal_contents(after_kill(disk), "log")
    assert contents.active_sequence is not None
    assert len(contents.groups[0].entries) == last_index
    closing = disk.read(segment_path("log", contents.active_sequence))[contents.end - BLOCK_HEADER_BYTES :]
    assert closing[:6] == b"QBLK" + CLOSING_BLOCK.to_bytes(2, "little")


@pytest.mark.parametrize("entries_per_block", [1, 3, 100])
def test_admitted_backlog_leaves_space_for_a_vote(entries_per_block: int) -> None:
    """No allocation is attempted meanwhile, so the WAL does not know yet that the disk is full."""
    log, _ = WriteAheadLog.open(SimulatedDisk(capacity_bytes=2 * SEGMENT_BYTES), segment_bytes=SEGMENT_BYTES)
    index = 0
    for _ in range(30):
        for _ in range(entries_per_block):
            if log.admit(200):
                log.append(0, [entry(index := index + 1, bytes(100))])
        log.write()
    assert index > 5
    log.append(0, [SaveState(b"vote")])
    log.commit()
    assert log.is_full


def test_oversized_entries_are_admitted_once_the_disk_has_grown() -> None:
    disk = SimulatedDisk(capacity_bytes=3 * SEGMENT_BYTES)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert not log.admit(2 * SEGMENT_BYTES)
    assert not log.can_hold(2 * SEGMENT_BYTES)
    disk.capacity_bytes = 4 * SEGMENT_BYTES
    assert log.admit(2 * SEGMENT_BYTES) and log.allocation_error is None


def test_segment_allocation_on_slow_disk_does_not_block_event_loop() -> None:
    simulation, disk = Simulation(), SimulatedDisk()
    machine = simulation.boot("10.0.0.1")
    disk.attach(machine)

    async def scenario() -> float:
        loop = asyncio.get_running_loop()
        log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
        disk.sync_s = (0.5, 0.5)
        max_gap_s, last_tick_s = 0.0, loop.time()

        async def measure_lag() -> None:
            nonlocal max_gap_s, last_tick_s
            while True:
                await asyncio.sleep(0.01)
                max_gap_s, last_tick_s = max(max_gap_s, loop.time() - last_tick_s), loop.time()

        monitor = asyncio.ensure_future(measure_lag())
        for index in range(1, 30):
            log.append(0, [entry(index, bytes(200))])
            log.write()
            await log.sync_async()
            await log.allocate_async()
        monitor.cancel()
        assert len(log.segments()) > 5 and log.segments()[-1].is_spare
        return max_gap_s

    assert simulation.run(machine, scenario()) < 0.1


@pytest.mark.parametrize("is_space_freed", [False, True])
def test_async_allocation_gives_up_the_file_that_a_failed_inline_one_deleted(
    is_space_freed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SimulatedDisk(capacity_bytes=2 * SEGMENT_BYTES)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    for index in (1, 2):
        log.append(0, [entry(index, bytes(SEGMENT_BYTES // 2))])
        log.write()
    log.sync()

    async def allocate_late(file: SimulatedFile, size: int) -> None:
        log.append(0, [entry(3, bytes(SEGMENT_BYTES // 2))])
        with pytest.raises(DiskFullError):
            log.write()
        if is_space_freed:
            disk.capacity_bytes = None
        file.allocate(size)

    monkeypatch.setattr(SimulatedFile, "allocate_async", allocate_late)
    asyncio.run(log.allocate_async())
    disk.capacity_bytes = None
    log.commit()
    assert len(read_wal_contents(after_kill(disk), "log").groups[0].entries) == 3


@pytest.mark.parametrize("is_async", [False, True])
def test_power_loss_between_a_rotation_and_its_sync_is_not_mistaken_for_corruption(is_async: bool) -> None:
    for seed in range(10):
        disk = SimulatedDisk()
        log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
        log.append(0, [entry(1, bytes(SEGMENT_BYTES // 2))])
        log.commit()
        log.append(0, [entry(2, bytes(SEGMENT_BYTES // 2))])
        log.write()
        if is_async:
            asyncio.run(log.allocate_async())
        else:
            log.try_allocate()
        disk.lose_power(Random(seed))
        assert read_wal_contents(disk, "log").groups[0].entries[0].index == 1


def test_write_allocates_segment_inline_if_async_allocation_is_pending() -> None:
    async def scenario() -> None:
        disk = SimulatedDisk()
        log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
        index = 0
        while log.segments()[-1].is_spare:
            index += 1
            log.append(0, [entry(index, bytes(SEGMENT_BYTES // 2))])
            log.write()
            log.sync()
        allocating = asyncio.ensure_future(log.allocate_async())
        await asyncio.sleep(0)
        for _ in range(3):
            index += 1
            log.append(0, [entry(index, bytes(SEGMENT_BYTES // 2))])
            log.commit()
        await allocating
        log.append(0, [entry(index + 1)])
        log.commit()
        recovered = WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1].groups[0]
        assert [entry.index for entry in recovered.entries] == list(range(1, index + 2))

    asyncio.run(scenario())


class FailingOpenDisk(SimulatedDisk):
    """A simulated disk whose `open` fails with the given errno while `exhausted` is set."""

    def __init__(self, error_number: int) -> None:
        super().__init__()
        self.exhausted = False
        self._error_number = error_number

    def open(self, path: str, *, create: bool = False) -> SimulatedFile:
        if self.exhausted:
            raise OSError(self._error_number, "too many open files", path)
        return super().open(path, create=create)


def fill_until_full(log: WriteAheadLog) -> int:
    """Write entries until the WAL reports that it is full, and return the last index."""
    index = 0
    while not log.is_full:
        index += 1
        log.append(0, [entry(index, bytes(60))])
        log.commit()
    return index


def test_wal_without_spare_segment_is_full_but_accepts_small_records() -> None:
    disk = SimulatedDisk(capacity_bytes=3 * SEGMENT_BYTES)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    last_index = fill_until_full(log)
    assert not log.try_allocate()
    log.append(0, [SaveState(b"voted")])
    log.commit()
    recovered = WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1].groups[0]
    assert (recovered.state, len(recovered.entries)) == (b"voted", last_index)
    disk.capacity_bytes = 4 * SEGMENT_BYTES
    assert log.try_allocate()
    assert not log.is_full


def test_write_on_full_disk_writes_nothing_and_keeps_records_buffered() -> None:
    disk = SimulatedDisk(capacity_bytes=2 * SEGMENT_BYTES)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    index = fill_until_full(log)
    before = disk.written_bytes
    with pytest.raises(DiskFullError):
        for _ in range(20):
            index += 1
            before = disk.written_bytes
            log.append(0, [entry(index, bytes(60))])
            log.commit()
    assert disk.written_bytes == before
    with pytest.raises(DiskFullError):
        log.write()
    disk.capacity_bytes = None
    log.commit()
    recovered = WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1].groups[0]
    assert [entry.index for entry in recovered.entries] == list(range(1, index + 1))


def test_releasing_segments_frees_disk_space() -> None:
    disk = SimulatedDisk(capacity_bytes=4 * SEGMENT_BYTES)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    last_index = fill_until_full(log)
    log.append(0, [CompactedThrough(last_index, 1)])
    log.commit()
    assert log.release_segments() == 3
    log.commit()
    assert log.try_allocate()
    assert WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1].groups[0] == RecoveredState(
        None, CompactedThrough(last_index, 1)
    )


def test_block_larger_than_free_space_is_rejected_atomically() -> None:
    disk = SimulatedDisk(capacity_bytes=3 * SEGMENT_BYTES)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    log.append(0, [entry(1, bytes(5 * SEGMENT_BYTES))])
    with pytest.raises(DiskFullError):
        log.write()
    disk.capacity_bytes = None
    log.commit()
    assert len(WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1].groups[0].entries) == 1


def test_open_without_space_for_first_segment_leaves_no_files() -> None:
    disk = SimulatedDisk(capacity_bytes=SEGMENT_BYTES - 1)
    with pytest.raises(DiskFullError):
        WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert disk.list("log") == []
    disk.capacity_bytes = SEGMENT_BYTES
    log, recovery = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert recovery.is_new
    assert log.is_full


def test_wal_reopens_on_full_disk_and_keeps_spare_segment() -> None:
    disk = SimulatedDisk(capacity_bytes=2 * SEGMENT_BYTES)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    log.append(0, [entry(1)])
    log.commit()
    reopened, _ = WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)
    assert not reopened.is_full
    fill_until_full(reopened)


@pytest.mark.parametrize("error_number", [errno.EMFILE, errno.ENFILE])
def test_wal_is_full_while_descriptors_are_exhausted(error_number: int) -> None:
    disk = FailingOpenDisk(error_number)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    disk.exhausted = True
    last_index = fill_until_full(log)
    assert not log.try_allocate()
    log.append(0, [SaveState(b"voted")])
    log.commit()
    index = last_index
    with pytest.raises(DiskFullError, match=r"cannot allocate WAL segment 3: .*too many open files"):
        for _ in range(20):
            index += 1
            log.append(0, [entry(index, bytes(60))])
            log.commit()
    disk.exhausted = False
    assert log.try_allocate()
    assert not log.is_full
    log.commit()
    recovered = WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1].groups[0]
    assert (recovered.state, len(recovered.entries)) == (b"voted", index)


def test_io_error_during_allocation_is_not_treated_as_disk_full() -> None:
    disk = FailingOpenDisk(errno.EIO)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    disk.exhausted = True
    with pytest.raises(WalSyncError):
        fill_until_full(log)


@pytest.fixture
def small_file_system(tmp_path: Path) -> Iterator[Path]:
    mount_point = tmp_path / "small"
    mount_point.mkdir()
    try:
        mounted = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", str(mount_point)], capture_output=True, text=True
        )
    except FileNotFoundError:
        report_missing("mount")
    if mounted.returncode:
        pytest.skip("only root can mount a small file system")
    yield mount_point
    # Unmount lazily, because a failed test leaves its files open.
    subprocess.run(["umount", "--lazy", str(mount_point)], check=True)


def test_wal_recovers_from_real_full_file_system(small_file_system: Path) -> None:
    disk = PosixDisk(small_file_system)
    segment_bytes = 32 << 10
    log, _ = WriteAheadLog.open(disk, segment_bytes=segment_bytes)
    index = 0
    while not log.is_full:
        index += 1
        log.append(0, [entry(index, bytes(1000))])
        log.commit()
    assert disk.free_bytes() < segment_bytes
    log.append(0, [SaveState(b"voted")])
    log.commit()
    log.append(0, [CompactedThrough(index, 1)])
    log.commit()
    assert log.release_segments() > 0
    log.commit()
    assert log.try_allocate()
    log.close()
    log, recovery = WriteAheadLog.open(disk, segment_bytes=segment_bytes)
    assert recovery.groups == {0: RecoveredState(b"voted", CompactedThrough(index, 1))}
    log.close()
    disk.close()
