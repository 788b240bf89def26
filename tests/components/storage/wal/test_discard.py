"""Tests for the WAL records with which a node describes, rewrites and discards a replica."""

from __future__ import annotations

from random import Random

import pytest

from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState, SaveEntry, SaveState, TruncateFrom
from quorate.simulation.runtime.disk import SimulatedDisk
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


def test_metadata_larger_than_a_segment_does_not_make_every_write_rotate() -> None:
    disk = MemoryDisk()
    wal, _ = WriteAheadLog.open(disk, segment_bytes=1024)
    wal.append(1, [SaveMetadata(bytes(4000))])
    for _ in range(20):
        wal.append(1, [SaveState(b"vote")])
        wal.commit()
    assert len(wal.segments()) <= 4
    wal.close()
    assert WriteAheadLog.read(disk)[1].metadata == {1: bytes(4000)}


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


@pytest.mark.parametrize("seed", range(10))
def test_rewriting_entries_releases_segments_and_keeps_the_log(seed: int) -> None:
    random, disk = Random(seed), MemoryDisk()
    wal, _ = WriteAheadLog.open(disk, segment_bytes=1024)
    wal.append(1, [SaveState(b"vote")])
    entries: dict[int, Entry] = {}
    applied = compacted = rewrites = 0
    for term in range(1, 200):
        index = applied + random.randint(1, 4)
        match random.randrange(7):
            case 0 | 1:  # Paxos writes indexes in any order, and overwrites them.
                entries[index] = Entry(index, term, bytes(20))
                wal.append(1, [SaveEntry(entries[index])])
            case 2:
                entries = {kept: entry for kept, entry in entries.items() if kept < index}
                wal.append(1, [TruncateFrom(index)])
            case 3 if applied + 1 in entries:
                applied += 1
                wal.append(1, [AppliedThrough(applied)])
            case 4 if applied:
                compacted = applied
                wal.append(1, [CompactedThrough(compacted, 1)])
            case 5:
                wal.close()
                wal, recovery = WriteAheadLog.open(disk, segment_bytes=1024)
                assert [*recovery.groups[1].entries] == [entries[kept] for kept in sorted(entries) if kept > compacted]
        if wal.pinning_group() == 1 and wal.rewrite_entries(1):
            wal.commit()
            assert wal.pinning_group() is None
            rewrites += 1
        wal.release_segments()
        wal.append(2, [SaveState(bytes(300))])
        wal.commit()
    assert rewrites


def test_entries_are_rewritten_only_if_that_frees_space_and_the_copy_fits() -> None:
    disk = SimulatedDisk()
    wal, _ = WriteAheadLog.open(disk, segment_bytes=1024)
    wal.append(1, [SaveEntry(Entry(1, 1, bytes(5000)))])
    for _ in range(20):
        wal.commit()
        assert wal.size_bytes() > 10_000 or not wal.rewrite_entries(1)
        wal.append(2, [SaveState(bytes(300))])
        if wal.size_bytes() > 15_000:
            break
    disk.capacity_bytes = disk.used_bytes() + 2000
    assert not wal.rewrite_entries(1)
    disk.capacity_bytes = None
    assert wal.rewrite_entries(1)
