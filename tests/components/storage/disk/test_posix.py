"""Tests for `PosixDisk`, the implementation of the disk interface on a real file system."""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorate.storage.disk import fsync, posix
from quorate.storage.disk.api import DiskFullError
from quorate.storage.disk.posix import DataDirInUseError, PosixDisk
from quorate.storage.wal.log import WriteAheadLog
from tests.support.storage.wal_model import entry


def test_basic_file_and_directory_operations(tmp_path: Path) -> None:
    disk = PosixDisk(tmp_path / "data")
    disk.make_directory("a/b")
    disk.make_directory("a/b")
    with pytest.raises(FileNotFoundError):
        disk.open("a/b/file")
    assert disk.list("nowhere") == []
    file = disk.open("a/b/file", create=True)
    file.write_at(3, b"abc")
    file.sync()
    assert (file.read_at(0, 100), file.read_at(4, 1), file.size()) == (b"\0\0\0abc", b"b", 6)
    file.allocate(5000)
    assert file.size() == 5000
    file.truncate(4)
    assert disk.read("a/b/file") == b"\0\0\0a"
    asyncio.run(file.sync_async())
    file.close()
    file.close()
    disk.open("a/b/other", create=True).close()
    assert disk.list("a/b") == ["file", "other"]
    disk.rename("a/b/file", "a/b/other")
    disk.sync_directory("a/b")
    disk.sync_directory("")
    assert (disk.list("a/b"), disk.read("a/b/other")) == (["other"], b"\0\0\0a")
    disk.remove("a/b/other")
    assert not disk.exists("a/b/other")
    assert disk.free_bytes() > 0
    disk.close()


def test_data_dir_is_locked_against_other_processes_until_closed(tmp_path: Path) -> None:
    disk = PosixDisk(tmp_path)
    script = "from pathlib import Path; from quorate.storage.disk.posix import PosixDisk; PosixDisk(Path({!r})).close()"
    command = [sys.executable, "-c", script.format(str(tmp_path))]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode
    assert "DataDirInUseError" in result.stderr
    assert str(tmp_path) in result.stderr
    with pytest.raises(DataDirInUseError, match="in use by another process"):
        PosixDisk(tmp_path)
    disk.close()
    assert subprocess.run(command).returncode == 0


@pytest.mark.parametrize("error_number", [errno.ENOSPC, errno.EDQUOT])
def test_enospc_and_edquot_raise_disk_full_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error_number: int
) -> None:
    def fail(*_: object) -> int:
        raise OSError(error_number, os.strerror(error_number))

    disk = PosixDisk(tmp_path)
    file = disk.open("file", create=True)
    monkeypatch.setattr(os, "pwrite", fail)
    monkeypatch.setattr(os, "posix_fallocate", fail, raising=False)
    with pytest.raises(DiskFullError):
        file.write_at(0, b"x")
    with pytest.raises(DiskFullError):
        file.allocate(10)
    monkeypatch.undo()
    file.close()
    disk.close()


def test_short_write_is_completed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: real_pwrite(descriptor, data[:3], offset))
    disk = PosixDisk(tmp_path)
    file = disk.open("file", create=True)
    file.write_at(2, b"0123456789")
    monkeypatch.undo()
    assert disk.read("file") == b"\0\x000123456789"
    file.close()
    disk.close()


def test_closing_file_during_async_sync_affects_no_other_file(tmp_path: Path) -> None:
    async def scenario() -> None:
        disk = PosixDisk(tmp_path)
        for number in range(50):
            file = disk.open(f"file{number}", create=True)
            file.write_at(0, bytes(100_000))
            syncing = asyncio.ensure_future(file.sync_async())
            await asyncio.sleep(0)
            file.close()
            await syncing
        disk.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("is_space_scarce", [False, True])
def test_removal_waits_for_the_blocks_to_be_freed_only_if_space_is_scarce(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_space_scarce: bool
) -> None:
    monkeypatch.setattr(posix, "MIN_FREE_BYTES_TO_DEFER", 1 << 62 if is_space_scarce else 0)
    closing_threads = []
    close = os.close

    def recording_close(descriptor: int) -> None:
        closing_threads.append(threading.get_ident())
        close(descriptor)

    async def scenario() -> None:
        disk = PosixDisk(tmp_path)
        file = disk.open("large", create=True)
        file.write_at(0, bytes(1 << 20))
        file.close()
        monkeypatch.setattr(os, "close", recording_close)
        disk.remove("large")
        assert not disk.exists("large")
        disk._removal_executor.shutdown()
        monkeypatch.undo()
        assert len(closing_threads) == 1
        assert (closing_threads == [threading.get_ident()]) == is_space_scarce
        disk.close()

    asyncio.run(scenario())


@contextmanager
def no_free_descriptor() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            os.dup(0)
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize("other_reference", ["none", "descriptor", "link"])
def test_removed_file_is_freed_in_steps_only_if_nothing_else_refers_to_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, other_reference: str
) -> None:
    monkeypatch.setattr(posix, "FREE_STEP_BYTES", 1_000)
    monkeypatch.setattr(posix, "MIN_FREE_BYTES_TO_DEFER", 0)
    sizes: list[int] = []
    monkeypatch.setattr(os, "ftruncate", lambda _, size: sizes.append(size))
    (tmp_path / "large").write_bytes(bytes(2_500))
    disk = PosixDisk(tmp_path)
    file = disk.open("large")
    can_detect_descriptors = posix._has_no_other_descriptor(file._fd)
    if other_reference != "descriptor":
        file.close()
    if other_reference == "link":
        os.link(tmp_path / "large", tmp_path / "link")

    async def remove() -> None:
        disk.remove("large")

    asyncio.run(remove())
    disk._removal_executor.shutdown()
    file.close()
    disk.close()
    assert sizes == ([1_500, 500] if other_reference == "none" and can_detect_descriptors else [])


def test_sync_and_remove_work_without_free_descriptors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = []
    sync = fsync.sync_data

    def recording_sync(descriptor: int) -> None:
        synced.append(descriptor)
        sync(descriptor)

    async def scenario() -> None:
        disk = PosixDisk(tmp_path)
        file = disk.open("file", create=True)
        file.write_at(0, b"abc")
        monkeypatch.setattr(fsync, "sync_data", recording_sync)
        with no_free_descriptor():
            await file.sync_async()
            disk.remove("file")
        assert len(synced) == 1
        assert disk.list("") == ["lock"]
        file.close()
        disk.close()

    asyncio.run(scenario())


def test_wal_resumes_when_descriptors_become_available(tmp_path: Path) -> None:
    disk = PosixDisk(tmp_path)
    log, _ = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    index = 0
    with no_free_descriptor():
        while not log.is_full:
            index += 1
            log.append(0, [entry(index, bytes(2000))])
            log.commit()
        assert not log.try_allocate()
    assert log.try_allocate()
    log.close()
    log, recovery = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    assert len(recovery.groups[0].entries) == index
    log.close()
    disk.close()


def test_files_and_directories_are_accessible_only_to_owner(tmp_path: Path) -> None:
    """The permissions are restrictive even if the data directory already exists and the umask allows everything."""
    old_umask = os.umask(0)
    try:
        disk = PosixDisk(tmp_path)
        disk.make_directory("log")
        disk.open("log/file", create=True).close()
        disk.close()
    finally:
        os.umask(old_umask)
    assert [(tmp_path / name).stat().st_mode & 0o777 for name in ("log", "log/file")] == [0o700, 0o600]


def test_wal_round_trip_on_real_disk(tmp_path: Path) -> None:
    disk = PosixDisk(tmp_path)
    log, _ = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    for index in range(1, 101):
        log.append(0, [entry(index, os.urandom(2000))])
        log.commit()
    asyncio.run(log.sync_async())
    log.close()
    log, recovery = WriteAheadLog.open(disk)
    assert len(recovery.groups[0].entries) == 100
    assert log.size_bytes() == sum(path.stat().st_size for path in (tmp_path / "log").iterdir())
    log.close()
    disk.close()
