"""Tests for the write-ahead log: round trips, segment rotation and deletion, and syncing."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.consensus.api.records import (
    CompactedThrough,
    Entry,
    Record,
    RecoveredState,
    SaveState,
    TruncateFrom,
)
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.storage.wal.errors import WalSyncError
from quorate.storage.wal.log import WriteAheadLog
from tests.support.storage.crashed_disks import after_kill, after_power_loss
from tests.support.storage.wal_model import WalModel, entry, random_records


def recover_groups(disk: SimulatedDisk, *, segment_bytes: int) -> dict[int, RecoveredState]:
    log, recovery = WriteAheadLog.open(disk, segment_bytes=segment_bytes)
    assert recovery.torn_tail is None
    log.close()
    return recovery.groups


def indexes(recovered: RecoveredState) -> list[int]:
    return [entry.index for entry in recovered.entries]


def test_wal_lists_no_segments_until_resumed() -> None:
    log, _ = WriteAheadLog.read(SimulatedDisk(), segment_bytes=4096)
    assert (log.segments(), log.size_bytes()) == ([], 0)


def test_new_wal_is_empty_and_has_spare_segment() -> None:
    disk = SimulatedDisk()
    log, recovery = WriteAheadLog.open(disk, segment_bytes=4096)
    assert (recovery.groups, recovery.torn_tail, recovery.is_new) == ({}, None, True)
    assert [(segment.sequence, segment.is_spare, segment.size_bytes) for segment in log.segments()] == [
        (1, False, 4096),
        (2, True, 4096),
    ]
    assert not log.is_full
    log.close()
    assert recover_groups(disk, segment_bytes=512) == {}


def test_all_record_types_round_trip() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=4096)
    records: list[Record] = [SaveState(b"term 7"), entry(4, b"four"), entry(5, b"five", term=1 << 50)]
    log.append(3, records)
    log.append(9, [SaveState(b"")])
    log.append(3, [CompactedThrough(3, 6, b"three voters")])
    log.commit()
    log.close()
    assert recover_groups(disk, segment_bytes=512) == {
        3: RecoveredState(
            b"term 7", CompactedThrough(3, 6, b"three voters"), (Entry(4, 1, b"four"), Entry(5, 1 << 50, b"five"))
        ),
        9: RecoveredState(b""),
    }


def test_entries_may_be_out_of_order_and_last_write_per_index_wins() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=4096)
    log.append(0, [entry(3, b"three"), entry(1, b"old"), entry(1, b"new", term=2)])
    log.commit()
    assert recover_groups(after_kill(disk), segment_bytes=512)[0].entries == (
        Entry(1, 2, b"new"),
        Entry(3, 1, b"three"),
    )


def test_truncation_discards_entries_but_keeps_later_appends() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=4096)
    log.append(0, [entry(1), entry(2), entry(3), TruncateFrom(2), entry(2, b"again")])
    log.commit()
    assert recover_groups(after_kill(disk), segment_bytes=512)[0].entries == (Entry(1, 1, b""), Entry(2, 1, b"again"))


def test_buffered_records_are_lost_on_kill_but_flushed_on_close() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=4096)
    log.append(0, [entry(1)])
    assert recover_groups(after_kill(disk), segment_bytes=512) == {}
    log.close()
    assert indexes(recover_groups(disk, segment_bytes=512)[0]) == [1]


def test_commit_syncs_once_and_only_if_records_were_written() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=4096)
    log.append(0, [entry(1)])
    log.commit()
    before = disk.sync_count
    log.append(0, [entry(2), entry(3)])
    log.append(1, [entry(1)])
    log.commit()
    assert disk.sync_count == before + 1
    log.commit()
    assert disk.sync_count == before + 1, "nothing was written, so there is nothing to sync"


def test_segments_rotate_across_restarts() -> None:
    disk = SimulatedDisk()
    for first in range(1, 100, 10):
        log, _ = WriteAheadLog.open(disk, segment_bytes=512)
        for index in range(first, first + 10):
            log.append(0, [entry(index, bytes(60))])
            log.commit()
        log.close()
    log, recovery = WriteAheadLog.open(disk, segment_bytes=512)
    assert indexes(recovery.groups[0]) == list(range(1, 101))
    assert len(log.segments()) > 10


def test_oversized_block_gets_larger_segment() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=1024)
    log.append(0, [entry(1, bytes(10_000))])
    log.commit()
    log.append(0, [entry(2, bytes(100))])
    log.commit()
    assert [segment.size_bytes > 1024 for segment in log.segments()] == [False, True, False, False]
    assert indexes(recover_groups(after_kill(disk), segment_bytes=1024)[0]) == [1, 2]


def test_released_segments_are_deleted_and_live_records_are_kept() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=512)
    log.append(1, [SaveState(b"state of group 1"), entry(1, b"pinned")])
    for index in range(1, 41):
        log.append(0, [entry(index, bytes(60))])
        log.commit()
    log.append(0, [CompactedThrough(35, 1)])
    log.commit()
    assert log.pinning_group() == 1
    assert log.release_segments() == 0
    log.append(1, [CompactedThrough(1, 1, b"three voters")])
    log.commit()
    assert log.pinning_group() == 0
    before = len(log.segments())
    released = log.release_segments()
    assert released > 3
    assert len(log.segments()) == before, "segments must not be deleted before their release is durable"
    log.commit()
    assert len(log.segments()) == before - released
    assert len(disk.list("log")) == before - released
    assert log.release_segments() == 0
    assert recover_groups(after_kill(disk), segment_bytes=512) == {
        0: RecoveredState(None, CompactedThrough(35, 1), tuple(Entry(p, 1, bytes(60)) for p in range(36, 41))),
        1: RecoveredState(b"state of group 1", CompactedThrough(1, 1, b"three voters")),
    }


def test_released_segments_that_reappear_after_crash_are_removed() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=512)
    for index in range(1, 40):
        log.append(0, [entry(index, bytes(60))])
        log.commit()
    log.append(0, [CompactedThrough(39, 1)])
    log.commit()
    assert log.release_segments() > 0
    log.commit()
    reappeared = 0
    for seed in range(10):
        image = after_power_loss(disk, Random(seed))
        reappeared += len(image.list("log")) - len(disk.list("log"))
        reopened_log, recovery = WriteAheadLog.open(image, segment_bytes=512)
        assert recovery.groups[0] == RecoveredState(None, CompactedThrough(39, 1))
        assert [segment.sequence for segment in reopened_log.segments()] == [
            segment.sequence for segment in log.segments()
        ]
        assert len(image.list("log")) == len(log.segments())
    assert reappeared > 10


def test_released_segments_wait_for_the_sync_that_covers_their_release() -> None:
    async def scenario() -> None:
        disk = SimulatedDisk()
        log, _ = WriteAheadLog.open(disk, segment_bytes=512)
        for index in range(1, 40):
            log.append(0, [entry(index, bytes(60))])
            log.commit()
        log.append(0, [CompactedThrough(39, 1)])
        log.write()
        syncing = asyncio.ensure_future(log.sync_async())
        await asyncio.sleep(0)
        assert log.release_segments() > 0
        log.write()
        before = disk.list("log")
        await syncing
        assert disk.list("log") == before
        await log.sync_async()
        assert len(disk.list("log")) < len(before)

    asyncio.run(scenario())


def test_entries_below_compaction_index_pin_no_segments() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=512)
    log.append(0, [CompactedThrough(100, 1)])
    for index in range(1, 25):
        log.append(0, [entry(index, bytes(60))])
        log.commit()
    assert log.pinning_group() is None


def test_truncated_entries_pin_no_segments() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=512)
    log.append(0, [CompactedThrough(4, 1)])
    for index in range(5, 25):
        log.append(0, [entry(index, bytes(60))])
        log.commit()
    assert log.pinning_group() == 0
    log.append(0, [TruncateFrom(5)])
    log.commit()
    assert log.pinning_group() is None
    assert log.release_segments() > 0
    log.commit()
    assert recover_groups(after_kill(disk), segment_bytes=512) == {0: RecoveredState(None, CompactedThrough(4, 1))}


@pytest.mark.integration
@settings(deadline=None)
@given(st.integers(0, 1 << 32), st.sampled_from([300, 700, 5000]))
def test_random_records_are_recovered_as_model_predicts(seed: int, segment_bytes: int) -> None:
    random = Random(seed)
    disk = SimulatedDisk()
    model = WalModel()
    log, _ = WriteAheadLog.open(disk, segment_bytes=segment_bytes)
    for _ in range(60):
        group = random.randrange(3)
        records = random_records(random, model.groups.get(group, RecoveredState()))
        model.apply(group, records)
        log.append(group, records)
        if random.random() < 0.7:
            log.commit()
        if random.random() < 0.2:
            log.release_segments()
        if random.random() < 0.1:
            log.close()
            log, recovery = WriteAheadLog.open(disk, segment_bytes=segment_bytes)
            assert recovery.groups == model.groups
    log.close()
    assert recover_groups(disk, segment_bytes=512) == model.groups


def test_async_sync_covers_earlier_writes_and_allows_concurrent_ones() -> None:
    async def scenario() -> None:
        disk = SimulatedDisk()
        log, _ = WriteAheadLog.open(disk, segment_bytes=512)
        log.append(0, [entry(1)])
        log.write()
        syncing = asyncio.ensure_future(log.sync_async())
        await asyncio.sleep(0)
        for index in range(2, 12):
            log.append(0, [entry(index, bytes(60))])
            log.write()
        await syncing
        recovered = WriteAheadLog.open(after_power_loss(disk, Random(3)), segment_bytes=512)[1].groups[0]
        assert 1 in indexes(recovered)
        await log.sync_async()
        for seed in range(10):
            assert indexes(
                WriteAheadLog.open(after_power_loss(disk, Random(seed)), segment_bytes=512)[1].groups[0]
            ) == list(range(1, 12))

    asyncio.run(scenario())


def test_write_during_async_sync_needs_another_sync() -> None:
    async def scenario() -> None:
        disk = SimulatedDisk()
        log, _ = WriteAheadLog.open(disk, segment_bytes=4096)
        log.append(0, [entry(1)])
        log.write()
        syncing = asyncio.ensure_future(log.sync_async())
        await asyncio.sleep(0)
        log.append(0, [entry(2)])
        log.write()
        await syncing
        log.sync()
        for seed in range(10):
            _, recovery = WriteAheadLog.open(after_power_loss(disk, Random(seed)), segment_bytes=4096)
            assert indexes(recovery.groups[0]) == [1, 2]

    asyncio.run(scenario())


def test_failed_sync_makes_wal_unusable() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=4096)
    log.append(0, [entry(1)])
    log.write()
    disk.failing_syncs = True
    with pytest.raises(WalSyncError, match="input/output error"):
        log.sync()
    disk.failing_syncs = False
    with pytest.raises(WalSyncError, match="unusable after an earlier failure"):
        log.sync()
    with pytest.raises(WalSyncError, match="unusable after an earlier failure"):
        asyncio.run(log.sync_async())
    log.append(0, [entry(2)])
    with pytest.raises(WalSyncError, match="unusable after an earlier failure"):
        log.write()
    log.close()


def test_failed_async_sync_makes_wal_unusable() -> None:
    disk = SimulatedDisk()
    log, _ = WriteAheadLog.open(disk, segment_bytes=4096)
    log.append(0, [entry(1)])
    log.write()
    disk.failing_syncs = True
    with pytest.raises(WalSyncError, match="input/output error"):
        asyncio.run(log.sync_async())
    disk.failing_syncs = False
    with pytest.raises(WalSyncError, match="unusable after an earlier failure"):
        log.commit()
