"""Tests for WAL recovery, which must distinguish a torn tail from corruption and report the exact location."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quorate.common.runtime.format_version import UnknownFormatError
from quorate.consensus.api.records import CompactedThrough, RecoveredState, SaveState
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.storage.wal.errors import CorruptWalError, WalSyncError
from quorate.storage.wal.format import (
    BLOCK_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    Block,
    SegmentHeader,
    encode_segment_header,
)
from quorate.storage.wal.inspection import InspectedRecord, WalCorruption, inspect
from quorate.storage.wal.log import WriteAheadLog
from quorate.storage.wal.recovery import RecoveryResult, TornTail
from quorate.storage.wal.segments import iter_blocks, read_file, segment_path
from tests.support.storage.crashed_disks import CrashPointDisk, after_kill, after_power_loss
from tests.support.storage.wal_model import WalModel, entry, random_records

SEGMENT_BYTES = 800


def build_wal(count: int, *, close: bool = False) -> SimulatedDisk:
    """Return a disk whose WAL has `count` entries of 60 bytes, each in its own synced block, five per segment."""
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    for index in range(1, count + 1):
        log.append(0, [entry(index, bytes([index]) * 60)])
        log.commit()
    if close:
        log.close()
    return after_kill(disk)


def recover(disk: SimulatedDisk) -> RecoveryResult:
    log, recovery = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    # After recovery, opening the WAL again must find no torn tail.
    assert WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1].torn_tail is None
    log.append(0, [SaveState(b"goes on")])
    log.commit()
    after = WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1].groups
    before = recovery.groups.get(0, RecoveredState())
    assert after[0] == RecoveredState(b"goes on", before.compacted, before.entries)
    return recovery


def indexes(recovery: RecoveryResult) -> list[int]:
    return [entry.index for entry in recovery.groups.get(0, RecoveredState()).entries]


def read_blocks(disk: SimulatedDisk, sequence: int) -> list[Block]:
    data = read_file(disk, segment_path("log", sequence))
    return [block for block in iter_blocks(data, sequence) if isinstance(block, Block)]


def overwrite(disk: SimulatedDisk, path: str, offset: int, data: bytes) -> None:
    file = disk.open(path)
    file.write_at(offset, data)
    file.sync()


def active_sequence(disk: SimulatedDisk) -> int:
    return max(sequence for sequence in range(1, 50) if disk.exists(segment_path("log", sequence))) - 1


@pytest.mark.integration
@pytest.mark.parametrize("count", [1, 2, 5])
@pytest.mark.parametrize("rest", ["zeros", "garbage"])
def test_last_block_torn_at_any_byte_is_recovered(count: int, rest: str) -> None:
    disk = build_wal(count)
    path = segment_path("log", active_sequence(disk))
    last = read_blocks(disk, active_sequence(disk))[-1]
    body_end = last.offset + BLOCK_HEADER_BYTES + len(last.body)
    for cut in range(last.offset, last.end + 1):
        torn = after_kill(disk)
        lost_bytes = last.end - cut
        overwrite(torn, path, cut, bytes(lost_bytes) if rest == "zeros" else Random(cut).randbytes(lost_bytes))
        recovery = recover(torn)
        if cut >= body_end:
            # Only padding was lost, and it carries no data.
            assert (indexes(recovery), recovery.torn_tail) == (list(range(1, count + 1)), None)
            continue
        assert indexes(recovery) == list(range(1, count))
        if rest == "zeros" and cut == last.offset:
            assert recovery.torn_tail is None
        else:
            assert recovery.torn_tail is not None
            assert (recovery.torn_tail.file, recovery.torn_tail.offset) == (path, last.offset)


@pytest.mark.integration
def test_torn_segment_rotation_is_truncated() -> None:
    count = next(n for n in range(1, 20) if active_sequence(build_wal(n)) == 2)
    disk = build_wal(count)
    path = segment_path("log", 2)
    end = read_blocks(disk, 2)[-1].end
    # The next spare segment is allocated after a segment's first sync, so an earlier crash leaves no spare.
    disk.remove(segment_path("log", 3))
    for cut in range(end - 8):
        torn = after_kill(disk)
        overwrite(torn, path, cut, bytes(end - cut))
        recovery = recover(torn)
        assert indexes(recovery) == list(range(1, count))
        # If the segment's first block is intact and nothing follows it, the segment is empty rather than torn.
        assert (recovery.torn_tail is None) == (cut in (0, SEGMENT_HEADER_BYTES + BLOCK_HEADER_BYTES))
        if recovery.torn_tail is not None:
            assert recovery.torn_tail.file == path


@pytest.mark.integration
def test_every_bit_flip_is_classified_as_harmless_torn_or_corrupt() -> None:
    disk = build_wal(7)
    active = active_sequence(disk)
    assert active == 2
    random = Random(1)
    for sequence in (1, 2):
        path = segment_path("log", sequence)
        blocks = read_blocks(disk, sequence)
        for offset in range(SEGMENT_BYTES):
            corrupted = after_kill(disk)
            corrupted.flip_bit(path, offset * 8 + random.randrange(8))
            block = next((block for block in blocks if block.offset <= offset < block.end), None)
            if block is not None and offset >= block.offset + BLOCK_HEADER_BYTES + len(block.body):
                assert indexes(recover(corrupted)) == list(range(1, 8))
            elif block is None and offset >= SEGMENT_HEADER_BYTES:
                recovery = recover(corrupted)
                assert indexes(recovery) == list(range(1, 8))
                assert (recovery.torn_tail is not None) == (sequence == active)
            elif sequence == active and block == blocks[-1]:
                recovery = recover(corrupted)
                assert recovery.torn_tail == TornTail(
                    path, blocks[-1].offset, recovery.torn_tail.discarded_bytes if recovery.torn_tail else 0
                )
                assert indexes(recovery) == list(range(1, 7))
            else:
                with pytest.raises(CorruptWalError) as caught:
                    WriteAheadLog.open(corrupted, segment_bytes=SEGMENT_BYTES)
                assert (caught.value.file, caught.value.offset) == (path, block.offset if block else 0)
                assert path in str(caught.value)


def test_corruption_changes_nothing_on_disk() -> None:
    disk = build_wal(7)
    disk.flip_bit(segment_path("log", 1), 8 * 200)
    before = {name: disk.read(f"log/{name}") for name in disk.list("log")}
    with pytest.raises(CorruptWalError):
        WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert {name: disk.read(f"log/{name}") for name in disk.list("log")} == before


def test_bit_flip_in_last_record_after_clean_shutdown_is_corruption() -> None:
    disk = build_wal(7, close=True)
    *_, last, closing = read_blocks(disk, 2)
    assert closing.body == b""
    disk.flip_bit(segment_path("log", 2), 8 * (last.offset + BLOCK_HEADER_BYTES + 3))
    with pytest.raises(CorruptWalError) as caught:
        WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert caught.value.offset == last.offset


def test_unsynced_blocks_after_torn_block_are_discarded() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    for index in (1, 2, 3, 4):
        log.append(0, [entry(index, bytes(60))])
        log.write()
        if index == 1:
            log.sync()
    second = read_blocks(disk, 1)[2]
    torn = after_kill(disk)
    torn.flip_bit(segment_path("log", 1), 8 * (second.offset + 20))
    recovery = recover(torn)
    assert indexes(recovery) == [1]
    assert recovery.torn_tail is not None
    assert recovery.torn_tail.offset == second.offset
    assert recovery.torn_tail.discarded_bytes > 3 * 60


def test_zeroed_acknowledged_block_is_corruption() -> None:
    disk = build_wal(7)
    first = read_blocks(disk, 2)[1]
    overwrite(disk, segment_path("log", 2), first.offset, bytes(first.end - first.offset))
    with pytest.raises(CorruptWalError) as caught:
        WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert (caught.value.file, caught.value.offset) == (segment_path("log", 2), first.offset)


def test_zeroed_end_of_older_segment_is_corruption() -> None:
    disk = build_wal(7)
    last = read_blocks(disk, 1)[-1]
    overwrite(disk, segment_path("log", 1), last.offset, bytes(SEGMENT_BYTES - last.offset))
    with pytest.raises(CorruptWalError) as caught:
        WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert (caught.value.file, caught.value.offset) == (segment_path("log", 1), last.offset)


@pytest.mark.parametrize("seed", range(8))
def test_records_recovered_after_failed_sync_are_made_durable(seed: int) -> None:
    disk = SimulatedDisk(seed)
    log, _ = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    for index in range(1, 6):
        log.append(0, [entry(index, bytes([index]) * 60)])
        log.write()
        disk.failing_syncs = index >= 3
        if disk.failing_syncs:
            with pytest.raises(WalSyncError):
                log.sync()
            break
        log.sync()
    disk.failing_syncs = False
    log.close()
    disk.detach()
    # The page cache still holds the entry, and the next process cannot tell that it never reached the device.
    log, recovery = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    assert indexes(recovery) == [1, 2, 3]
    log.append(0, [entry(4, b"next")])
    log.commit()
    assert indexes(WriteAheadLog.open(after_power_loss(disk, Random(seed)), segment_bytes=1 << 16)[1]) == [1, 2, 3, 4]


@pytest.mark.parametrize("seed", range(6))
def test_released_segments_stay_until_their_release_is_durable_again(seed: int) -> None:
    """The sync of the release failed, so the record that the next process reads may exist only in the page cache."""
    disk = CrashPointDisk(seed=seed)
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    for index in range(1, 18):
        log.append(0, [entry(index, bytes(60))])
        log.commit()
    log.append(0, [CompactedThrough(17, 1)])
    log.commit()
    assert log.release_segments() == 3
    log.write()
    disk.failing_syncs = True
    with pytest.raises(WalSyncError):
        log.sync()
    disk.failing_syncs = False
    disk.detach()
    disk.start_recording()
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert len(disk.list("log")) == len(log.segments())
    assert len(disk.crash_images) > 10
    for image in disk.crash_images:
        _, recovery = WriteAheadLog.open(image, segment_bytes=SEGMENT_BYTES)
        assert recovery.groups[0] == RecoveredState(None, CompactedThrough(17, 1))


@pytest.mark.parametrize("missing", [1, 2, 3, 4])
def test_missing_segment_is_corruption(missing: int) -> None:
    disk = build_wal(17)
    assert active_sequence(disk) == 4
    disk.remove(segment_path("log", missing))
    with pytest.raises(CorruptWalError, match="missing") as caught:
        WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    assert caught.value.file == segment_path("log", missing)
    assert (
        WalCorruption(segment_path("log", missing), 0, "the segment is missing") in list(inspect(disk)) or missing == 1
    )


def test_truncated_segment_is_corruption() -> None:
    disk = build_wal(7)
    for sequence in (1, 2):
        truncated = after_kill(disk)
        size_bytes = SEGMENT_BYTES - 300
        truncated.open(segment_path("log", sequence)).truncate(size_bytes)
        with pytest.raises(CorruptWalError) as caught:
            WriteAheadLog.open(truncated, segment_bytes=SEGMENT_BYTES)
        assert caught.value.file == segment_path("log", sequence)


def test_block_copied_to_another_offset_is_discarded() -> None:
    disk = build_wal(7)
    path = segment_path("log", 2)
    data = disk.read(path)
    _, first, *_, last = read_blocks(disk, 2)
    overwrite(disk, path, last.end, data[first.offset : first.end])
    recovery = recover(disk)
    assert indexes(recovery) == list(range(1, 8))
    assert recovery.torn_tail is not None


def test_wal_segment_embedded_in_payload_is_not_parsed_as_blocks() -> None:
    inner = build_wal(7).read(segment_path("log", 1))
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=8192)
    log.append(0, [entry(1, b"before")])
    log.commit()
    log.append(0, [entry(2, inner)])
    log.commit()
    last = read_blocks(disk, 1)[-1]
    torn = after_kill(disk)
    torn.flip_bit(segment_path("log", 1), 8 * (last.offset + BLOCK_HEADER_BYTES))
    recovery = recover(torn)
    assert indexes(recovery) == [1]
    assert recovery.torn_tail is not None


@pytest.mark.parametrize("version", [2, 4])
def test_unsupported_format_is_not_reported_as_corruption(version: int, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    log.close()
    monkeypatch.setattr("quorate.storage.wal.format.FORMAT_VERSION", version)
    header = encode_segment_header(SegmentHeader(1, SEGMENT_BYTES, 0, 1))
    monkeypatch.undo()
    overwrite(disk, segment_path("log", 1), 0, header)
    with pytest.raises(UnknownFormatError, match=rf"format {version}.*reads format 3"):
        WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)


def test_inspection_reports_configuration_length() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    log.append(1, [CompactedThrough(7, 2, b"who decides")])
    log.commit()
    assert [item for item in inspect(after_kill(disk)) if isinstance(item, InspectedRecord)] == [
        InspectedRecord(
            segment_path("log", 1), read_blocks(disk, 1)[1].offset + BLOCK_HEADER_BYTES, 1, "compacted", 7, 2, 11
        )
    ]


def test_inspection_lists_records_and_continues_after_corruption() -> None:
    disk = build_wal(7)
    records = [found for found in inspect(disk) if isinstance(found, InspectedRecord)]
    assert [(record.kind, record.group, record.index) for record in records] == [
        ("entry", 0, index) for index in range(1, 8)
    ]
    assert all(record.length == 60 and record.term == 1 for record in records)
    corrupted_block = read_blocks(disk, 1)[2]
    disk.flip_bit(segment_path("log", 1), 8 * (corrupted_block.offset + 60))
    found = list(inspect(disk))
    assert [item.index for item in found if isinstance(item, InspectedRecord)] == [1, 3, 4, 5, 6, 7]
    assert [(item.file, item.offset) for item in found if isinstance(item, WalCorruption)] == [
        (segment_path("log", 1), corrupted_block.offset)
    ]


def test_inspection_reports_torn_tail() -> None:
    disk = build_wal(7)
    last = read_blocks(disk, 2)[-1]
    disk.flip_bit(segment_path("log", 2), 8 * (last.offset + 60))
    items = list(inspect(disk))
    assert [item.offset for item in items if isinstance(item, TornTail)] == [last.offset]
    assert not [item for item in items if isinstance(item, WalCorruption)]


# --- Random crashes and corruption --------------------------------------------------------------


@pytest.mark.integration
@settings(deadline=None)
@given(st.integers(0, 1 << 32), st.sampled_from([200, 500, 3000]))
def test_synced_records_survive_crash(seed: int, segment_bytes: int) -> None:
    random = Random(seed)
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=segment_bytes)
    model = WalModel()
    allowed = [model.copy()]
    """The valid states after a crash: the state at the last sync, or at any later write."""
    for _ in range(40):
        group = random.randrange(2)
        records = random_records(random, model.groups.get(group, RecoveredState()))
        model.apply(group, records)
        log.append(group, records)
        if random.random() < 0.8:
            log.write()
            allowed.append(model.copy())
        if random.random() < 0.5:
            log.commit()
            allowed = [model.copy()]
        if random.random() < 0.2:
            log.release_segments()
        if random.random() < 0.15:
            disk = after_power_loss(disk, random) if random.random() < 0.7 else after_kill(disk)
            log, recovery = WriteAheadLog.open(disk, segment_bytes=segment_bytes)
            assert recovery.groups in [candidate.groups for candidate in allowed]
            model.groups = dict(recovery.groups)
            allowed = [model.copy()]


@settings(deadline=None)
@given(st.integers(0, 1 << 32))
def test_synced_records_survive_repeated_crashes_during_recovery(seed: int) -> None:
    random = Random(seed)
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=400)
    for index in range(1, random.randrange(2, 12)):
        log.append(0, [entry(index, random.randbytes(60))])
        log.commit()
    log.append(0, [entry(99, bytes(200))])
    log.write()
    for _ in range(4):
        disk = after_power_loss(disk, random)
        _, recovery = WriteAheadLog.open(disk, segment_bytes=400)
        expected = list(range(1, index + 1))
        assert indexes(recovery) in (expected, [*expected, 99])


@settings(deadline=None)
@given(st.dictionaries(st.integers(0, 4), st.binary(max_size=300), max_size=4))
@example({1: b"", 2: b""})
def test_random_files_yield_empty_wal_or_corruption_error(files: dict[int, bytes]) -> None:
    disk = SimulatedDisk()
    disk.make_directory("log")
    for sequence, data in files.items():
        disk.open(segment_path("log", sequence), create=True).write_at(0, data)
    list(inspect(disk))
    try:
        recovery = recover(disk)
    except CorruptWalError:
        return
    assert indexes(recovery) == []


@settings(deadline=None)
@given(st.integers(0, 1 << 32))
def test_random_corruption_is_detected_or_affects_only_tail(seed: int) -> None:
    random = Random(seed)
    disk = build_wal(random.randrange(1, 12), close=random.random() < 0.5)
    all_indexes = indexes(WriteAheadLog.open(after_kill(disk), segment_bytes=SEGMENT_BYTES)[1])
    path = f"log/{random.choice(disk.list('log'))}"
    overwrite(disk, path, random.randrange(SEGMENT_BYTES), random.randbytes(random.randrange(1, 80)))
    list(inspect(disk))
    try:
        recovery = recover(disk)
    except CorruptWalError:
        return
    recovered_indexes = indexes(recovery)
    # Only the tail can be lost, when no intact block follows it. The overwritten range spans at most two blocks.
    assert recovered_indexes in (all_indexes, all_indexes[:-1], all_indexes[:-2])


def test_fully_compacted_group_recovers_highest_compaction_index() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    log.append(0, [CompactedThrough(10, 3)])
    log.commit()
    log.append(0, [CompactedThrough(8, 2), entry(9)])
    log.commit()
    assert recover(after_kill(disk)).groups == {0: RecoveredState(None, CompactedThrough(10, 3))}
