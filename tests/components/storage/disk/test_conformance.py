"""Tests that the POSIX, simulated and in-memory disks behave identically from a process's point of view."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.storage.disk.api import Disk
from quorate.storage.disk.memory import MemoryDisk
from quorate.storage.disk.posix import LOCK_FILE_NAME, PosixDisk


@pytest.fixture(params=["real", "simulated", "memory"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    if request.param == "simulated":
        yield SimulatedDisk()
    elif request.param == "memory":
        yield MemoryDisk()
    else:
        real = PosixDisk(tmp_path / "data")
        yield real
        real.close()


def list_names(disk: Disk, directory: str = "") -> list[str]:
    return [name for name in disk.list(directory) if name != LOCK_FILE_NAME]


def test_writes_land_at_their_offsets_and_gaps_read_as_zeros(disk: Disk) -> None:
    file = disk.open("file", create=True)
    assert (file.size(), file.read_at(0, 10)) == (0, b"")
    file.write_at(3, b"abc")
    file.write_at(1, b"x")
    file.write_at(4, b"BCD")
    assert file.read_at(0, 100) == disk.read("file") == b"\0x\0aBCD"
    assert (file.read_at(2, 3), file.read_at(6, 5), file.read_at(7, 5), file.read_at(900, 5)) == (
        b"\0aB",
        b"D",
        b"",
        b"",
    )
    file.write_at(50, b"")
    assert file.size() == 7
    file.close()


def test_truncate_resizes_file_and_allocate_only_grows_it(disk: Disk) -> None:
    file = disk.open("file", create=True)
    file.write_at(0, b"abcdef")
    file.truncate(2)
    file.truncate(4)
    assert disk.read("file") == b"ab\0\0"
    file.allocate(6)
    assert disk.read("file") == b"ab\0\0\0\0"
    file.allocate(3)
    file.allocate(0)
    assert file.size() == 6
    file.close()


def test_two_handles_see_each_others_writes(disk: Disk) -> None:
    writer, other = disk.open("file", create=True), disk.open("file", create=True)
    writer.write_at(0, b"seen")
    assert other.read_at(0, 10) == b"seen"
    writer.close()
    other.write_at(4, b" by both")
    assert disk.read("file") == b"seen by both"
    other.close()


def test_sync_does_not_change_contents(disk: Disk) -> None:
    file = disk.open("file", create=True)
    file.write_at(0, b"abc")
    file.sync()
    file.write_at(3, b"def")
    asyncio.run(file.sync_async())
    disk.sync_directory("")
    asyncio.run(disk.sync_directory_async(""))
    assert disk.read("file") == b"abcdef"
    file.close()


def test_file_can_be_written_and_closed_during_async_sync(disk: Disk) -> None:
    async def scenario() -> None:
        file = disk.open("file", create=True)
        file.write_at(0, b"abc")
        syncing = asyncio.ensure_future(file.sync_async())
        await asyncio.sleep(0)
        file.write_at(0, b"A")
        file.close()
        await syncing
        assert disk.read("file") == b"Abc"

    asyncio.run(scenario())


def test_closed_file_rejects_all_operations(disk: Disk) -> None:
    file = disk.open("file", create=True)
    file.write_at(0, b"abc")
    file.close()
    file.close()
    operations: list[Callable[[], object]] = [
        lambda: file.read_at(0, 1),
        lambda: file.write_at(0, b"x"),
        lambda: file.allocate(10),
        lambda: file.truncate(1),
        file.size,
        file.sync,
        lambda: asyncio.run(file.sync_async()),
    ]
    for operation in operations:
        # Python raises `ValueError` for some calls on an invalid descriptor before they reach the operating system.
        with pytest.raises((OSError, ValueError)):
            operation()
    assert disk.read("file") == b"abc"


def test_missing_paths_raise_file_not_found(disk: Disk) -> None:
    disk.open("file", create=True).close()
    operations: list[Callable[[], object]] = [
        lambda: disk.open("missing"),
        lambda: disk.open("missing/file", create=True),
        lambda: disk.read("missing"),
        lambda: disk.remove("missing"),
        lambda: disk.rename("missing", "target"),
        lambda: disk.rename("file", "missing/file"),
        lambda: disk.sync_directory("missing"),
        lambda: asyncio.run(disk.sync_directory_async("missing")),
    ]
    for operation in operations:
        with pytest.raises(FileNotFoundError):
            operation()
    assert disk.list("missing") == []
    assert not disk.exists("missing") and not disk.exists("target")
    assert list_names(disk) == ["file"]


def test_make_directory_creates_parents_and_is_idempotent(disk: Disk) -> None:
    disk.make_directory("a/b/c")
    disk.make_directory("a/b")
    assert all(map(disk.exists, ("", "a", "a/b", "a/b/c")))
    disk.open("a/b/file", create=True).close()
    disk.open("a/b.txt", create=True).close()
    assert (list_names(disk), list_names(disk, "a"), list_names(disk, "a/b")) == (["a"], ["b", "b.txt"], ["c", "file"])
    disk.sync_directory("a/b")


def test_rename_replaces_target_and_keeps_handles_valid(disk: Disk) -> None:
    disk.make_directory("folder")
    file, old = disk.open("new", create=True), disk.open("folder/name", create=True)
    file.write_at(0, b"new")
    old.write_at(0, b"old")
    disk.rename("new", "folder/name")
    assert (list_names(disk), list_names(disk, "folder"), disk.read("folder/name")) == (["folder"], ["name"], b"new")
    file.write_at(3, b"er")
    assert disk.read("folder/name") == b"newer"
    assert old.read_at(0, 10) == b"old"
    for handle in (file, old):
        handle.close()


def test_removed_file_stays_usable_through_open_handle(disk: Disk) -> None:
    file = disk.open("file", create=True)
    file.write_at(0, b"abc")
    disk.remove("file")
    assert list_names(disk) == [] and not disk.exists("file")
    file.write_at(3, b"def")
    file.sync()
    assert file.read_at(0, 10) == b"abcdef"
    recreated = disk.open("file", create=True)
    assert recreated.size() == 0
    recreated.close()
    file.close()


def test_free_bytes_is_positive(disk: Disk) -> None:
    assert disk.free_bytes() > 0
