"""Tests for snapshot files: atomic creation, transfer between nodes and corruption detection."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.simulation.runtime.disk import SimulatedDisk, SimulatedFile
from quorate.storage import snapshots as snapshots_module
from quorate.storage.disk.api import DiskFullError
from quorate.storage.snapshots import CorruptSnapshotError, SnapshotInfo, SnapshotStore
from tests.support.storage.crashed_disks import after_kill, after_power_loss

CHUNKS = [b"first", b"", b"x" * 1000, bytes(range(256)) * 20]


async def write_snapshot(snapshots: SnapshotStore, chunks: list[bytes], index: int = 7, group: int = 1) -> SnapshotInfo:
    writer = snapshots.create(group, index, 3, "zookeeper")
    for chunk in chunks:
        await writer.write(chunk)
    return await writer.finish()


async def transfer_snapshot(
    source: SnapshotStore, info: SnapshotInfo, target: SnapshotStore, chunk_bytes: int
) -> SnapshotInfo:
    receiver = target.receive(info.group, info.index, info.term, info.size_bytes, info.service)
    file = source.open_file(info)
    for offset in range(0, info.size_bytes, chunk_bytes):
        receiver.write(offset, file.read_at(offset, chunk_bytes))
    file.close()
    return await receiver.finish()


def read_snapshot_file(source: SnapshotStore, info: SnapshotInfo) -> bytes:
    return source.open_file(info).read_at(0, info.size_bytes)


@settings(deadline=None)
@given(st.lists(st.binary(max_size=3000), max_size=10))
def test_round_trip_preserves_chunk_boundaries(chunks: list[bytes]) -> None:
    disk = SimulatedDisk()
    snapshots = SnapshotStore(disk)
    info = asyncio.run(write_snapshot(snapshots, chunks))
    assert list(snapshots.open(info)) == chunks
    assert snapshots.newest(1) == info
    assert info.size_bytes == disk.open(info.path).size()


def test_chunks_larger_than_read_buffer_round_trip() -> None:
    snapshots = SnapshotStore(SimulatedDisk())
    chunks = [bytes([number]) * (700_000 * number) for number in range(5)]
    assert list(snapshots.open(asyncio.run(write_snapshot(snapshots, chunks)))) == chunks


def test_snapshots_are_listed_newest_first_and_pruned_per_group() -> None:
    snapshots = SnapshotStore(SimulatedDisk())
    for group, index in ((1, 7), (1, 100), (1, 20), (11, 900)):
        asyncio.run(write_snapshot(snapshots, CHUNKS, index, group))
    assert [info.index for info in snapshots.list_snapshots(1)] == [100, 20, 7]
    assert snapshots.newest(2) is None
    snapshots.remove_older(1, 20)
    assert [info.index for info in snapshots.list_snapshots(1)] == [100, 20]
    assert [info.index for info in snapshots.list_snapshots(11)] == [900]


def test_finished_snapshot_survives_crash_and_partial_one_is_removed() -> None:
    async def scenario() -> None:
        disk = SimulatedDisk()
        snapshots = SnapshotStore(disk)
        await write_snapshot(snapshots, CHUNKS)
        unfinished = snapshots.create(1, 8, 3, "zookeeper")
        await unfinished.write(b"some")
        for seed in range(20):
            after = SnapshotStore(image := after_power_loss(disk, Random(seed)))
            newest = after.newest(1)
            assert newest is not None
            assert newest.index == 7
            assert list(after.open(newest)) == CHUNKS
            after.remove_partial_files()
            assert len(image.list("snapshots")) == 1

    asyncio.run(scenario())


def test_aborted_snapshot_leaves_no_files() -> None:
    async def scenario() -> None:
        disk = SimulatedDisk()
        snapshots = SnapshotStore(disk)
        writer = snapshots.create(1, 8, 3, "zookeeper")
        await writer.write(b"some")
        writer.abort()
        receiver = snapshots.receive(1, 9, 3, 100, "zookeeper")
        receiver.write(0, b"some")
        receiver.abort()
        assert disk.list("snapshots") == []
        writer = snapshots.create(1, 8, 3, "zookeeper")
        await writer.finish()
        writer.abort()
        assert snapshots.newest(1) is not None

    asyncio.run(scenario())


@pytest.mark.integration
def test_every_bit_flip_is_detected() -> None:
    disk = SimulatedDisk()
    snapshots = SnapshotStore(disk)
    info = asyncio.run(write_snapshot(snapshots, [b"first", b"", b"x" * 200]))
    random = Random(1)
    for offset in range(info.size_bytes):
        corrupted = after_kill(disk)
        corrupted.flip_bit(info.path, offset * 8 + random.randrange(8))
        with pytest.raises(CorruptSnapshotError) as caught:
            list(SnapshotStore(corrupted).open(info))
        assert caught.value.file == info.path
        assert caught.value.offset <= offset


def test_swapped_chunks_are_detected() -> None:
    disk = SimulatedDisk()
    snapshots = SnapshotStore(disk)
    info = asyncio.run(write_snapshot(snapshots, [b"first", b"other"]))
    data = disk.read(info.path)
    start, frame_bytes = 68, 12 + 5
    first, second = data[start : start + frame_bytes], data[start + frame_bytes : start + 2 * frame_bytes]
    disk.open(info.path).write_at(start, second + first)
    with pytest.raises(CorruptSnapshotError, match="checksum") as caught:
        list(snapshots.open(info))
    assert caught.value.offset == start


@pytest.mark.integration
def test_truncation_and_trailing_data_are_detected() -> None:
    disk = SimulatedDisk()
    snapshots = SnapshotStore(disk)
    info = asyncio.run(write_snapshot(snapshots, [b"first", b"x" * 200]))
    for size_bytes in range(info.size_bytes):
        truncated = after_kill(disk)
        truncated.open(info.path).truncate(size_bytes)
        newest = SnapshotStore(truncated).newest(1)
        assert newest is not None
        with pytest.raises(CorruptSnapshotError):
            list(SnapshotStore(truncated).open(newest))
    longer = after_kill(disk)
    longer.open(info.path).write_at(info.size_bytes, b"\0")
    newest = SnapshotStore(longer).newest(1)
    assert newest is not None
    with pytest.raises(CorruptSnapshotError, match="unexpected data after the end frame"):
        list(SnapshotStore(longer).open(newest))


@settings(deadline=None)
@given(st.binary(max_size=400))
def test_random_bytes_are_rejected(data: bytes) -> None:
    disk = SimulatedDisk()
    snapshots = SnapshotStore(disk)
    info = asyncio.run(write_snapshot(snapshots, CHUNKS))
    file = disk.open(info.path)
    file.truncate(68)
    file.write_at(68, data)
    newest = snapshots.newest(1)
    assert newest is not None
    with pytest.raises(CorruptSnapshotError):
        list(snapshots.open(newest))


@pytest.mark.parametrize("chunk_bytes", [1, 37, 1000, 1 << 20])
def test_snapshot_transfers_with_any_chunk_size(chunk_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots_module, "WRITE_BACK_BYTES", 512)
    source = SnapshotStore(SimulatedDisk())
    target = SnapshotStore(SimulatedDisk())

    async def scenario() -> None:
        info = await write_snapshot(source, CHUNKS)
        assert await transfer_snapshot(source, info, target, chunk_bytes) == info
        assert list(target.open(info)) == CHUNKS

    asyncio.run(scenario())


def test_received_snapshot_survives_crash() -> None:
    disk = SimulatedDisk()
    source, target = SnapshotStore(SimulatedDisk()), SnapshotStore(disk)

    async def scenario() -> None:
        info = await write_snapshot(source, CHUNKS)
        await transfer_snapshot(source, info, target, 1000)
        for seed in range(10):
            assert list(SnapshotStore(after_power_loss(disk, Random(seed))).open(info)) == CHUNKS

    asyncio.run(scenario())


def test_snapshot_corrupted_in_transit_is_rejected_and_removed() -> None:
    source_disk, target_disk = SimulatedDisk(), SimulatedDisk()
    source, target = SnapshotStore(source_disk), SnapshotStore(target_disk)

    async def scenario() -> None:
        info = await write_snapshot(source, CHUNKS)
        source_disk.flip_bit(info.path, 8 * 200)
        with pytest.raises(CorruptSnapshotError):
            await transfer_snapshot(source, info, target, 100)
        assert target_disk.list("snapshots") == []

    asyncio.run(scenario())


@pytest.mark.parametrize("missing", ["middle", "end", "too much"])
def test_transfer_with_missing_or_extra_bytes_is_rejected(missing: str) -> None:
    source, target = SnapshotStore(SimulatedDisk()), SnapshotStore(SimulatedDisk())

    async def scenario() -> None:
        info = await write_snapshot(source, CHUNKS)
        receiver = target.receive(info.group, info.index, info.term, info.size_bytes, info.service)
        data = read_snapshot_file(source, info)
        if missing == "middle":
            receiver.write(0, data[:100])
            receiver.write(200, data[200:])
        elif missing == "end":
            receiver.write(0, data[:-10])
        else:
            receiver.write(0, data + b"more")
        with pytest.raises(CorruptSnapshotError):
            await receiver.finish()
        assert target.newest(1) is None

    asyncio.run(scenario())


def test_snapshot_that_differs_from_announced_one_is_rejected() -> None:
    source, target = SnapshotStore(SimulatedDisk()), SnapshotStore(SimulatedDisk())

    async def scenario() -> None:
        info = await write_snapshot(source, CHUNKS)
        receiver = target.receive(info.group, info.index + 1, info.term, info.size_bytes, info.service)
        receiver.write(0, read_snapshot_file(source, info))
        with pytest.raises(CorruptSnapshotError, match="header describes a different snapshot"):
            await receiver.finish()

    asyncio.run(scenario())


def test_snapshot_too_large_for_disk_is_rejected_before_transfer() -> None:
    disk = SimulatedDisk(capacity_bytes=10_000)
    snapshots = SnapshotStore(disk)
    with pytest.raises(DiskFullError):
        snapshots.receive(1, 5, 5, 20_000, "zookeeper")
    assert disk.list("snapshots") == []
    writer = snapshots.create(1, 5, 5, "zookeeper")
    with pytest.raises(DiskFullError):
        asyncio.run(writer.write(bytes(20_000)))
    writer.abort()
    assert disk.list("snapshots") == []


def test_disk_full_during_header_write_closes_and_removes_file(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = SimulatedDisk(capacity_bytes=50)
    opened: list[SimulatedFile] = []

    def recording_open(path: str, *, create: bool = False) -> SimulatedFile:
        opened.append(SimulatedDisk.open(disk, path, create=create))
        return opened[-1]

    monkeypatch.setattr(disk, "open", recording_open)
    with pytest.raises(DiskFullError):
        SnapshotStore(disk).create(1, 5, 5, "zookeeper")
    assert disk.list("snapshots") == []
    with pytest.raises(OSError, match="the file is closed"):
        opened[0].read_at(0, 1)


def test_concurrent_transfers_of_same_snapshot_do_not_interfere() -> None:
    source, target_disk = SnapshotStore(SimulatedDisk()), SimulatedDisk()
    target = SnapshotStore(target_disk)

    async def scenario() -> None:
        info = await write_snapshot(source, CHUNKS)
        data = read_snapshot_file(source, info)
        first = target.receive(info.group, info.index, info.term, info.size_bytes, info.service)
        first.write(0, data[:500])
        second = target.receive(info.group, info.index, info.term, info.size_bytes, info.service)
        first.write(500, data[500:])
        assert await first.finish() == info
        assert list(target.open(info)) == CHUNKS
        second.write(0, data)
        assert await second.finish() == info
        assert list(target.open(info)) == CHUNKS
        assert len(target_disk.list("snapshots")) == 1

    asyncio.run(scenario())


def test_snapshot_being_sent_stays_readable_after_removal() -> None:
    source, target = SnapshotStore(SimulatedDisk()), SnapshotStore(SimulatedDisk())

    async def scenario() -> None:
        info = await write_snapshot(source, CHUNKS)
        file = source.open_file(info)
        source.remove_older(info.group, info.index + 1)
        assert source.newest(info.group) is None
        receiver = target.receive(info.group, info.index, info.term, info.size_bytes, info.service)
        receiver.write(0, file.read_at(0, info.size_bytes))
        assert list(target.open(await receiver.finish())) == CHUNKS

    asyncio.run(scenario())
