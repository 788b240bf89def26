"""Tests for the WAL records with which a node describes and discards a replica."""

from __future__ import annotations

import pytest

from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState, SaveEntry, SaveState
from quorate.storage.disk.memory import MemoryDisk
from quorate.storage.wal.format import AppliedThrough, DiscardGroup, SaveMetadata
from quorate.storage.wal.log import WriteAheadLog


@pytest.mark.parametrize("later_blocks", [0, 20])
def test_records_after_a_discard_belong_to_a_new_replica(later_blocks: int) -> None:
    disk = MemoryDisk()
    wal, _ = WriteAheadLog.open(disk, segment_bytes=1024)
    wal.append(1, [SaveMetadata(b"old"), SaveState(b"vote"), SaveEntry(Entry(6, 1, b"old")), CompactedThrough(5, 1)])
    wal.append(1, [AppliedThrough(6), DiscardGroup(), SaveMetadata(b"new"), SaveEntry(Entry(1, 1, b"new"))])
    for _ in range(later_blocks):
        wal.append(2, [SaveState(bytes(200))])
        wal.commit()
    wal.close()
    _, recovery = WriteAheadLog.read(disk)
    assert recovery.groups[1] == RecoveredState(entries=(Entry(1, 1, b"new"),))
    assert recovery.metadata == {1: b"new"}


def test_discarded_group_releases_its_segments_but_other_metadata_stays() -> None:
    disk = MemoryDisk()
    wal, _ = WriteAheadLog.open(disk, segment_bytes=1024)
    wal.append(2, [SaveMetadata(b"kept")])
    for index in range(1, 20):
        wal.append(1, [SaveEntry(Entry(index, 1, bytes(200)))])
        wal.commit()
    assert not wal.release_segments()
    wal.append(1, [DiscardGroup()])
    wal.commit()
    assert wal.release_segments() > 3
    wal.close()
    _, recovery = WriteAheadLog.read(disk)
    assert (recovery.groups, recovery.metadata) == ({}, {2: b"kept"})


def test_highest_applied_index_outlives_the_segment_that_recorded_it() -> None:
    disk = MemoryDisk()
    wal, _ = WriteAheadLog.open(disk, segment_bytes=1024)
    wal.append(1, [CompactedThrough(5, 1), AppliedThrough(5), AppliedThrough(3)])
    for _ in range(20):
        wal.append(2, [SaveState(bytes(200))])
        wal.commit()
    assert wal.release_segments()
    wal.close()
    assert WriteAheadLog.read(disk)[1].groups[1].applied_index == 5
