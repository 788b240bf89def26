"""Tests for backup files, which must either restore exactly the saved data or be rejected."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from random import Random

import msgspec
import pytest

from quorate.common.runtime import format_version
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.storage.backup import (
    CHUNK_BYTES,
    BackupEncoder,
    BackupGroup,
    BackupHeader,
    BackupReceiver,
    CorruptBackupError,
    DataDirNotEmptyError,
    inspect,
    open_local_records,
    unpack,
)
from quorate.storage.datadir.metadata import Identity
from quorate.storage.disk.api import DiskFullError
from quorate.storage.rebuild import STAGING_DIR
from quorate.storage.snapshots import SnapshotInfo, SnapshotStore
from quorate.storage.wal.log import WriteAheadLog
from tests.support.storage.crashed_disks import CrashPointDisk

HEADER = BackupHeader(1_700_000_000_123, "0.4.0", "paris", "c" * 32, "raft", b"\x93 the members")
SMALL = {0: [b"members"], 1: [b"first", b"", b"x" * 130]}
LARGE = {0: [], 1: [bytes([number]) * 200_000 for number in range(9)], 7: [b"z" * (CHUNK_BYTES - 92)]}


async def save_snapshots(disk: SimulatedDisk, groups: dict[int, list[bytes]]) -> list[SnapshotInfo]:
    infos = []
    for group, chunks in groups.items():
        writer = SnapshotStore(disk).create(group, 40 + group, 3, "zookeeper" if group else "cluster")
        for chunk in chunks:
            await writer.write(chunk)
        infos.append(await writer.finish())
    return infos


def encode_backup(groups: dict[int, list[bytes]], corrupt: Callable[[SimulatedDisk], None] | None = None) -> bytes:
    disk = SimulatedDisk()
    infos = asyncio.run(save_snapshots(disk, groups))
    if corrupt is not None:
        corrupt(disk)
    encoder = BackupEncoder()
    parts = [encoder.begin(HEADER)]
    for info in infos:
        frames = list(encoder.snapshot(info, SnapshotStore(disk).open_file(info)))
        assert all(len(frame) <= CHUNK_BYTES + 12 for frame in frames)
        parts += frames
    parts.append(encoder.finish())
    return b"".join(parts)


def write_backup(directory: Path, data: bytes) -> Path:
    path = directory / "paris.backup"
    path.write_bytes(data)
    return path


def list_files(disk: SimulatedDisk) -> list[str]:
    """Return the paths of all files in the data directory."""
    return [name for name in disk.list("") if name != STAGING_DIR] + [
        f"{directory}/{name}"
        for directory in (f"{STAGING_DIR}/snapshots", "log", "snapshots")
        for name in disk.list(directory)
    ]


@pytest.mark.parametrize("groups", [{}, SMALL, LARGE], ids=["empty", "small", "large"])
def test_backup_round_trip(groups: dict[int, list[bytes]], tmp_path: Path) -> None:
    path = write_backup(tmp_path, encode_backup(groups))
    info = inspect(path)
    assert info.header == HEADER
    assert info.size_bytes == path.stat().st_size
    assert [(group.group, group.service, group.index, group.term) for group in info.groups] == [
        (group, "zookeeper" if group else "cluster", 40 + group, 3) for group in groups
    ]
    disk = SimulatedDisk()
    infos = asyncio.run(unpack(path, disk))
    disk.lose_power(Random(1))
    assert {info.group: list(SnapshotStore(disk, f"{STAGING_DIR}/snapshots").open(info)) for info in infos} == groups
    assert Identity.load(disk) is None


@pytest.mark.soak
def test_every_bit_flip_and_truncation_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.storage.backup.CHUNK_BYTES", 100)
    data = encode_backup(SMALL)
    random = Random(1)
    path = write_backup(tmp_path, data)
    assert inspect(path).size_bytes == len(data)
    for offset in range(len(data)):
        flipped = bytearray(data)
        flipped[offset] ^= 1 << random.randrange(8)
        for corrupted in (bytes(flipped), data[:offset]):
            path.write_bytes(corrupted)
            disk = SimulatedDisk()
            with pytest.raises(CorruptBackupError) as caught:
                inspect(path)
            assert caught.value.file == str(path)
            assert 0 <= caught.value.offset <= len(data)
            with pytest.raises(CorruptBackupError):
                asyncio.run(unpack(path, disk))
            assert disk.sync_count == disk.written_bytes == 0 and disk.list("") == []
    for corrupted in (data + b"\0", data + data, data[: len(data) // 2] + data):
        path.write_bytes(corrupted)
        with pytest.raises(CorruptBackupError):
            inspect(path)


def test_corruption_in_large_backup_is_located_within_one_chunk(tmp_path: Path) -> None:
    data = encode_backup(LARGE)
    random = Random(2)
    path = write_backup(tmp_path, data)
    for _ in range(10):
        offset = random.randrange(200, len(data) - 100)
        flipped = bytearray(data)
        flipped[offset] ^= 0x10
        path.write_bytes(flipped)
        with pytest.raises(CorruptBackupError, match="checksum mismatch") as caught:
            inspect(path)
        assert offset - CHUNK_BYTES - 12 < caught.value.offset <= offset


def test_snapshot_corrupted_before_backup_is_detected(tmp_path: Path) -> None:
    def corrupt(disk: SimulatedDisk) -> None:
        path = next(path for path in disk.list("snapshots") if path.startswith("1-"))
        disk.flip_bit(f"snapshots/{path}", 8 * 1_000_000)

    path = write_backup(tmp_path, encode_backup(LARGE, corrupt))
    with pytest.raises(
        CorruptBackupError, match=r"group 1 was already corrupt when the backup was made.*checksum"
    ) as caught:
        inspect(path)
    data = path.read_bytes()
    assert data[caught.value.offset : caught.value.offset + 4] == (200_000).to_bytes(4, "little")
    disk = SimulatedDisk()
    with pytest.raises(CorruptBackupError):
        asyncio.run(unpack(path, disk))
    assert disk.list("") == []


class FrameForger(BackupEncoder):
    """Encodes an arbitrary sequence of frames with valid checksums."""

    def build(self, *frames: tuple[int, object]) -> bytes:
        parts = [self.begin(HEADER)]
        for kind, body in frames:
            parts.append(self._encode_frame(kind, body if isinstance(body, bytes) else msgspec.msgpack.encode(body)))
        return b"".join(parts)


GROUP = BackupGroup(1, "zookeeper", 41, 3, 5)


@pytest.mark.parametrize(
    ("frames", "reason"),
    [
        ([(4, [1, 0, 60])], "totals in the end frame do not match"),
        ([(1, HEADER)], "expected a snapshot or the end frame"),
        ([(3, b"12345")], "expected a snapshot or the end frame"),
        ([(2, GROUP), (4, [1, 5, 99])], "group 1 is incomplete"),
        ([(2, GROUP), (3, b"1234")], "group 1 is incomplete"),
        ([(2, GROUP), (3, b"12345"), (2, GROUP)], "duplicate snapshot of group 1"),
    ],
)
def test_invalid_frame_sequence_is_rejected(frames: list[tuple[int, object]], reason: str, tmp_path: Path) -> None:
    with pytest.raises(CorruptBackupError, match=reason):
        inspect(write_backup(tmp_path, FrameForger().build(*frames)))


@pytest.mark.parametrize("frame", [(4, []), (9, b""), (2, ["1", "zookeeper", 41, 3, 5])])
def test_intact_frame_that_does_not_decode_is_not_corruption(frame: tuple[int, object], tmp_path: Path) -> None:
    with pytest.raises(UnknownFormatError, match="has valid checksums"):
        inspect(write_backup(tmp_path, FrameForger().build(frame)))


def test_path_traversal_in_service_name_is_rejected(tmp_path: Path) -> None:
    group = BackupGroup(1, "../../x", 41, 3, 0)
    end = [1, 0, len(FrameForger().build((2, group), (3, b"")))]
    data = FrameForger().build((2, group), (3, b""), (4, end))
    with pytest.raises(CorruptBackupError, match="invalid snapshot file name"):
        inspect(write_backup(tmp_path, data))


def test_foreign_file_unknown_format_and_missing_file_raise_distinct_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(CorruptBackupError, match="not a backup"):
        inspect(write_backup(tmp_path, b"#!/bin/sh\nexit 0\n"))
    old_backup = encode_backup(SMALL)
    monkeypatch.setattr(format_version, "readable", lambda: [99])
    with pytest.raises(UnknownFormatError, match=rf"has format {format_version.NEWEST}, but .* reads format 99\."):
        inspect(write_backup(tmp_path, old_backup))
    with pytest.raises(FileNotFoundError):
        inspect(tmp_path / "missing")


def test_truncated_snapshot_aborts_backup() -> None:
    disk = SimulatedDisk()
    (info,) = asyncio.run(save_snapshots(disk, {1: [b"x" * 100]}))
    disk.open(info.path).truncate(50)
    encoder = BackupEncoder()
    encoder.begin(HEADER)
    with pytest.raises(ValueError, match=r"is truncated: expected \d+ bytes, found 50"):
        list(encoder.snapshot(info, SnapshotStore(disk).open_file(info)))


# --- Receiving -----------------------------------------------------------------------------------


def test_received_backup_gets_final_name_only_when_complete(tmp_path: Path) -> None:
    data = encode_backup(LARGE)
    path = tmp_path / "paris.backup"
    receiver = BackupReceiver(path)
    for offset in range(0, len(data), 65_000):
        receiver.write(data[offset : offset + 65_000])
        assert not path.exists()
    assert receiver.finish() == inspect(path)
    receiver.abort()
    assert [file.name for file in tmp_path.iterdir()] == ["paris.backup"]
    assert path.stat().st_mode & 0o077 == 0
    with pytest.raises(FileExistsError):
        BackupReceiver(path)


def test_receiver_does_not_follow_symlink_at_temporary_path(tmp_path: Path) -> None:
    receiver = BackupReceiver(tmp_path / "paris.backup")
    [partial] = tmp_path.iterdir()
    receiver.abort()
    (tmp_path / "diary").write_text("years of work")
    partial.symlink_to(tmp_path / "diary")
    receiver = BackupReceiver(tmp_path / "paris.backup")
    receiver.write(encode_backup(SMALL))
    receiver.finish()
    assert (tmp_path / "diary").read_text() == "years of work"
    assert not (tmp_path / "paris.backup").is_symlink()


def test_truncated_or_aborted_transfer_leaves_no_files(tmp_path: Path) -> None:
    data = encode_backup(SMALL)
    receiver = BackupReceiver(tmp_path / "paris.backup")
    receiver.write(data[:-1])
    with pytest.raises(CorruptBackupError, match="the file is truncated"):
        receiver.finish()
    receiver = BackupReceiver(tmp_path / "paris.backup")
    receiver.write(data)
    receiver.abort()
    assert list(tmp_path.iterdir()) == []


# --- Unpacking -----------------------------------------------------------------------------------


def test_unpack_rejects_non_empty_data_dir(tmp_path: Path) -> None:
    path = write_backup(tmp_path, encode_backup(SMALL))
    disks = [SimulatedDisk(), SimulatedDisk(), SimulatedDisk()]
    Identity.create(disks[0], "paris", 3, "0" * 32, "raft")
    WriteAheadLog.open(disks[1])[0].close()
    asyncio.run(save_snapshots(disks[2], SMALL))
    for disk in disks:
        before = list_files(disk)
        with pytest.raises(DataDirNotEmptyError):
            asyncio.run(unpack(path, disk))
        assert list_files(disk) == before


def test_unpack_removes_leftovers_of_earlier_attempt(tmp_path: Path) -> None:
    disk = SimulatedDisk()
    asyncio.run(unpack(write_backup(tmp_path, encode_backup({**SMALL, 9: [b"of another backup"]})), disk))
    infos = asyncio.run(unpack(write_backup(tmp_path, encode_backup(SMALL)), disk))
    assert [f"{STAGING_DIR}/snapshots/{name}" for name in disk.list(f"{STAGING_DIR}/snapshots")] == [
        info.path for info in infos
    ]


def test_unpack_on_full_disk_leaves_no_files(tmp_path: Path) -> None:
    path = write_backup(tmp_path, encode_backup(LARGE))
    disk = SimulatedDisk(capacity_bytes=1_900_000)
    with pytest.raises(DiskFullError):
        asyncio.run(unpack(path, disk))
    assert list_files(disk) == []


@pytest.mark.integration
def test_unpack_can_be_retried_after_crash_at_any_operation(tmp_path: Path) -> None:
    path = write_backup(tmp_path, encode_backup(SMALL))
    disk = CrashPointDisk()
    disk.start_recording()
    asyncio.run(unpack(path, disk))
    assert len(disk.crash_images) > 20
    for image in disk.crash_images:
        assert Identity.load(image) is None
        infos = asyncio.run(unpack(path, image))
        snapshots = SnapshotStore(image, f"{STAGING_DIR}/snapshots")
        assert {info.group: list(snapshots.open(info)) for info in infos} == SMALL
        assert len(image.list(f"{STAGING_DIR}/snapshots")) == len(SMALL)


def test_local_records_of_any_size_are_read_back_and_verified(tmp_path: Path) -> None:
    records = [b"first", b"", b"x" * CHUNK_BYTES, bytes(range(256)) * 3000]
    encoder = BackupEncoder()
    frames = [encoder.begin(HEADER), *encoder.local_record(9, b"other")]
    frames += [frame for record in records for frame in encoder.local_record(3, record)]
    frames.append(encoder.finish())
    assert max(map(len, frames)) < CHUNK_BYTES + 100
    with open_local_records(write_backup(tmp_path, b"".join(frames))) as (info, read_records):
        assert info.local_bytes == {9: 5, 3: sum(map(len, records))}
        assert [*read_records(3)] == records
    for missing in range(1, len(frames)):
        with pytest.raises(CorruptBackupError):
            inspect(write_backup(tmp_path, b"".join(frames[:missing] + frames[missing + 1 :])))
