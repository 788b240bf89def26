"""Tests that converting a data directory of format 22 survives crashes and a full disk, and refuses damaged data."""

from __future__ import annotations

import asyncio
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import TypeVar

import pytest

from quorate.common.runtime.format_version import UnknownFormatError
from quorate.conversion.directory import convert_directory, old_identity
from quorate.node.disaster_recovery import load_data_dir
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.storage.datadir.atomic_rename import PLAN_FILE_NAME, encode_with_checksum, replace_file
from quorate.storage.datadir.metadata import Identity, IdentityMismatchError, OldDirectoryError, is_old_directory
from quorate.storage.disk.api import Disk, DiskFullError
from quorate.storage.snapshots import CorruptSnapshotError
from quorate.storage.wal.errors import CorruptWalError, WalSyncError
from quorate.storage.wal.recovery import read_wal_contents
from quorate.storage.wal.segments import segment_path
from tests.formats.frozen.archive import archive_path
from tests.support.storage.crashed_disks import CrashPointDisk, after_kill

DiskT = TypeVar("DiskT", bound=SimulatedDisk)
SEGMENT_BYTES = 16 << 10
ARCHIVE_DIR = "before-upgrade-1"


def load(disk: DiskT, node: int = 0) -> DiskT:
    prefix = f"node-{node}/data/"
    disk.make_directory("log")
    disk.make_directory("snapshots")
    with tarfile.open(archive_path(22)) as archive:
        for member in archive:
            if member.name.startswith(prefix) and (file := archive.extractfile(member)) is not None:
                replace_file(disk, member.name.removeprefix(prefix), file.read())
    return disk


def convert(disk: Disk) -> None:
    if is_old_directory(disk):
        assert asyncio.run(convert_directory(disk, SEGMENT_BYTES)) == ARCHIVE_DIR


def files_of(disk: Disk, prefix: str = "") -> dict[str, bytes]:
    paths = [f"{directory}/{name}" for directory in ("log", "snapshots") for name in disk.list(prefix + directory)]
    return {path: disk.read(prefix + path) for path in [*paths, "identity.json"] if disk.exists(prefix + path)}


def all_files(disk: Disk) -> Iterator[tuple[str, bytes | bool]]:
    for prefix in ("", "recovering/", f"{ARCHIVE_DIR}/"):
        for directory in (prefix.rstrip("/"), f"{prefix}log", f"{prefix}snapshots"):
            for path in (f"{directory}/{name}".lstrip("/") for name in disk.list(directory)):
                yield path, "." in path and disk.read(path)


@pytest.fixture(scope="module")
def old() -> SimulatedDisk:
    return load(SimulatedDisk())


@pytest.fixture(scope="module")
def new(old: SimulatedDisk) -> SimulatedDisk:
    disk = after_kill(old)
    convert(disk)
    return disk


def test_conversion_keeps_identity_votes_indexes_and_terms(old: SimulatedDisk, new: SimulatedDisk) -> None:
    def outline(disk: Disk) -> object:
        return {
            group: (log.state, log.compacted, log.applied_index, [(each.index, each.term) for each in log.entries])
            for group, log in read_wal_contents(disk, "log").groups.items()
        }

    assert outline(new) == outline(old)
    assert old_identity(new.read("identity.json")) == old_identity(old.read("identity.json")) | {"format": 26}
    assert files_of(new, f"{ARCHIVE_DIR}/") == files_of(old)
    assert load_data_dir(after_kill(new)).services() == ("zookeeper", "etcd", "objects", "consul")
    assert not read_wal_contents(new, "log").torn_tails


def test_all_nodes_get_the_same_entries(new: SimulatedDisk) -> None:
    other = load(SimulatedDisk(), 1)
    convert(other)
    ours, theirs = (read_wal_contents(disk, "log").groups for disk in (new, other))
    for group in (1, 2, 3, 4, 100, 101):
        pairs = [*zip(ours[group].entries, theirs[group].entries, strict=False)]
        assert pairs and all(first == second for first, second in pairs)


@pytest.mark.integration
def test_second_start_finishes_after_a_crash_at_any_operation(old: SimulatedDisk, new: SimulatedDisk) -> None:
    disk = load(CrashPointDisk(power_losses=1))
    disk.start_recording()
    convert(disk)
    images = {(*all_files(image),): image for image in disk.crash_images}.values()  # Reads repeat a state.
    expected, original = files_of(new), files_of(old)
    assert len(images) > 100
    assert {image.exists(PLAN_FILE_NAME) for image in images} == {False, True}
    for image in images:
        if image.exists(PLAN_FILE_NAME):
            with pytest.raises(OldDirectoryError):
                Identity.load(image)
        convert(image)
        assert files_of(image) == expected and files_of(image, f"{ARCHIVE_DIR}/") == original


class FillingDisk(SimulatedDisk):
    """A disk that is full from the moment when a number of writes have succeeded."""

    writes_left = 1 << 30

    def check_capacity(self, extra_bytes: int) -> None:
        self.writes_left -= 1
        if self.writes_left < 0 and extra_bytes > 0:
            raise DiskFullError(28, "No space left on device")


@pytest.mark.integration
def test_second_start_finishes_after_the_disk_fills_at_any_write(old: SimulatedDisk, new: SimulatedDisk) -> None:
    template, expected, original = load(FillingDisk()), files_of(new), files_of(old)
    failures = 0
    while True:
        disk = after_kill(template)
        disk.writes_left = failures
        with suppress(DiskFullError, WalSyncError):
            convert(disk)
            break
        failures += 1
        if not disk.exists(PLAN_FILE_NAME):
            assert files_of(disk) == original and not files_of(disk, "recovering/")
        disk.writes_left = 1 << 30
        convert(disk)
        assert files_of(disk) == expected and files_of(disk, f"{ARCHIVE_DIR}/") == original
    assert failures > 20


def assert_refused(disk: SimulatedDisk, error: type[Exception], owner: tuple[str, int] | None = None) -> None:
    before, written_bytes = files_of(disk), disk.written_bytes
    with pytest.raises(error):
        asyncio.run(convert_directory(disk, SEGMENT_BYTES, owner))
    assert (files_of(disk), disk.written_bytes) == (before, written_bytes)


def test_damaged_or_missing_snapshot_is_refused(old: SimulatedDisk) -> None:
    for name in old.list("snapshots"):
        path, flipped, missing = f"snapshots/{name}", after_kill(old), after_kill(old)
        flipped.flip_bit(path, Random(name).randrange(8 * len(old.read(path))))
        missing.remove(path)
        assert_refused(flipped, CorruptSnapshotError)
        assert_refused(missing, CorruptSnapshotError)


def test_damaged_or_missing_wal_is_refused(old: SimulatedDisk) -> None:
    flipped, missing = after_kill(old), after_kill(old)
    flipped.flip_bit(segment_path("log", read_wal_contents(old, "log").oldest_needed), 8 * 1000)
    for name in old.list("log"):
        missing.remove(f"log/{name}")
    assert_refused(flipped, CorruptWalError)
    assert_refused(missing, CorruptWalError)


def test_directory_of_another_node_or_of_an_unreleased_format_is_refused(old: SimulatedDisk) -> None:
    disk = after_kill(old)
    assert_refused(disk, IdentityMismatchError, ("frozen", 1))
    identity = old_identity(disk.read("identity.json")) | {"format": 24}
    replace_file(disk, "identity.json", encode_with_checksum(identity, "identity"))
    assert_refused(disk, UnknownFormatError)


def test_torn_tail_stays_visible_to_the_node(old: SimulatedDisk, new: SimulatedDisk) -> None:
    disk, wal = after_kill(old), read_wal_contents(old, "log")
    assert wal.active_sequence is not None
    disk.open(segment_path("log", wal.active_sequence)).write_at(wal.end, b"QBLK")
    convert(disk)
    converted = read_wal_contents(disk, "log")
    assert converted.torn_tails and converted.groups == read_wal_contents(new, "log").groups
