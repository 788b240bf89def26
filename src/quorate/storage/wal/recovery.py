"""Replays the WAL at startup to recover each group's state, distinguishing a torn tail from lost acknowledged data.

A write is acknowledged only after it has been synced. Every block records how much of its segment was durable when the
block was written. Every segment header confirms that the whole previous segment was durable, and records where it
ended. Bytes that do not form a valid block therefore fall into two cases:

- They are *corruption* if a later intact block or segment confirms that they had been durable.
- Otherwise they are a *torn tail*: a write that a crash interrupted before its sync returned. It was never
  acknowledged, so it is discarded.

Nothing confirms the newest block. If only that block is corrupted after its sync, it looks like a torn tail. A clean
shutdown closes this gap by writing a closing block.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from quorate.common.runtime import format_version
from quorate.consensus.api.records import CompactedThrough, Entry, Record, RecoveredState, SaveEntry, TruncateFrom
from quorate.storage.disk.api import Disk
from quorate.storage.wal.errors import CorruptWalError
from quorate.storage.wal.format import (
    CLOSING_BLOCK,
    OPENING_BLOCK,
    RECORDS_BLOCK,
    SEGMENT_HEADER_BYTES,
    AppliedThrough,
    Block,
    DecodeFailure,
    DiscardGroup,
    OldestNeeded,
    SaveMetadata,
    SegmentHeader,
    WalRecord,
    decode_records,
)
from quorate.storage.wal.retention import GroupRetention
from quorate.storage.wal.segments import (
    is_confirmed_durable,
    iter_blocks,
    nonzero_bytes_after,
    read_file,
    read_segment_header,
    segment_path,
    segment_sequences,
)


@dataclass(frozen=True, slots=True)
class TornTail:
    """The remains of a WAL write that never became durable.

    The `discarded_bytes` bytes at `offset` contain nothing that was acknowledged.
    """

    file: str
    offset: int
    discarded_bytes: int


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """The consensus state of each group, and any torn tail, that `WriteAheadLog.open` found on disk."""

    groups: dict[int, RecoveredState]
    """The recovered state of each group. Groups without any records are omitted."""
    torn_tail: TornTail | None
    is_new: bool
    """Whether no segment had been started. If an identity file exists, this means that the WAL was lost or that the
    node crashed during its first startup.
    """
    metadata: dict[int, bytes] = field(default_factory=dict)
    """The data of each group's last `SaveMetadata` record."""


@dataclass(slots=True)
class WalContents:
    """The group state and segment layout found by reading a WAL, before any repair is made on disk."""

    groups: dict[int, RecoveredState] = field(default_factory=dict)
    retention: dict[int, GroupRetention] = field(default_factory=dict)
    segment_sizes: dict[int, int] = field(default_factory=dict)
    """The file size in bytes of each segment that was started and is still needed, by sequence number."""
    obsolete_segments: list[int] = field(default_factory=list)
    """The segments that were released before the crash but whose files still exist."""
    active_sequence: int | None = None
    """The sequence number of the newest segment that was started."""
    end: int = 0
    """The offset in the active segment at which the next block will be written."""
    confirmed_end: int = 0
    """The offset up to which the active segment was durable when its newest block was written. Nothing confirms the
    bytes after it.
    """
    unstarted_sequence: int | None = None
    """The segment after the active one, if any. It is either the spare or a segment whose first write was torn."""
    oldest_needed: int = 1
    torn_tails: list[TornTail] = field(default_factory=list)
    """A crash leaves at most one torn tail, but the file after the active segment may also contain stray bytes."""


def read_wal_contents(disk: Disk, directory: str) -> WalContents:
    """Read and replay the whole WAL, one segment at a time, without modifying it.

    Raises `CorruptWalError`, `UnknownFormatError` or `OSError`.
    """
    contents = WalContents()
    sequences = segment_sequences(disk, directory)
    if not sequences:
        return contents
    active_segment = _read_if_started(disk, directory, sequences[-1], contents)
    if active_segment is None:
        contents.unstarted_sequence = sequences.pop()
        if not sequences:
            if contents.unstarted_sequence != 1:
                raise CorruptWalError(
                    segment_path(directory, contents.unstarted_sequence - 1), 0, "the segment is missing"
                )
            return contents
        if sequences[-1] != contents.unstarted_sequence - 1:
            raise CorruptWalError(segment_path(directory, contents.unstarted_sequence - 1), 0, "the segment is missing")
        active_segment = _read_if_started(disk, directory, sequences[-1], contents)
        if active_segment is None:
            # The next file is created only after this one has been synced, so this segment must have been started.
            raise CorruptWalError(segment_path(directory, sequences[-1]), 0, "the start of the segment is corrupt")
    contents.active_sequence = sequences[-1]
    _replay_all(disk, directory, sequences, active_segment, contents)
    return contents


@dataclass(frozen=True, slots=True)
class _ActiveSegment:
    """The newest WAL segment, which recovery decodes first because it says which older segments are needed."""

    header: SegmentHeader
    blocks: list[Block]
    size_bytes: int


def _read_if_started(disk: Disk, directory: str, sequence: int, contents: WalContents) -> _ActiveSegment | None:
    """Read a segment at the end of the WAL, and record its end offset and any torn tail in `contents`.

    Return `None` if the segment was never started, meaning that it is blank or that its first write was torn.
    """
    path = segment_path(directory, sequence)
    data = read_file(disk, path)
    header = read_segment_header(path, data, sequence)
    if isinstance(header, DecodeFailure):
        failure = header
        blocks: list[Block] = []
    else:
        if header.size_bytes > len(data):
            raise CorruptWalError(path, len(data), f"the file is truncated: expected {header.size_bytes} bytes")
        *decoded, last = iter_blocks(data, sequence)
        assert isinstance(last, DecodeFailure)
        failure = last
        blocks = [block for block in decoded if isinstance(block, Block)]
    if is_confirmed_durable(data, sequence, failure.offset):
        raise CorruptWalError(path, failure.offset, failure.reason)
    discard_offset = failure.offset if blocks else 0
    discarded_bytes = nonzero_bytes_after(data, discard_offset)
    if discarded_bytes:
        contents.torn_tails.append(TornTail(path, discard_offset, discarded_bytes))
    if isinstance(header, DecodeFailure) or not blocks:
        return None
    contents.end = failure.offset
    contents.confirmed_end = blocks[-1].durable_offset
    return _ActiveSegment(header, blocks, len(data))


def _replay_all(
    disk: Disk, directory: str, sequences: list[int], active_segment: _ActiveSegment, contents: WalContents
) -> None:
    """Check that all needed segments exist, and replay them into `contents`, oldest first."""
    active_sequence = sequences[-1]
    active_path = segment_path(directory, active_sequence)
    oldest_needed = active_segment.header.oldest_needed
    compacted_indexes: dict[int, int] = {}
    for block in active_segment.blocks:
        for _, group, record in _decode_block_records(active_path, block):
            if isinstance(record, OldestNeeded):
                oldest_needed = max(oldest_needed, record.sequence)
            elif isinstance(record, CompactedThrough):
                compacted_indexes[group] = max(compacted_indexes.get(group, 0), record.index)
            elif isinstance(record, DiscardGroup):
                compacted_indexes.pop(group, None)
    contents.oldest_needed = oldest_needed
    contents.obsolete_segments = [sequence for sequence in sequences if sequence < oldest_needed]
    present = set(sequences)
    for sequence in range(oldest_needed, active_sequence):
        if sequence not in present:
            raise CorruptWalError(segment_path(directory, sequence), 0, "the segment is missing")
    replayer = _WalReplayer(contents.retention, compacted_indexes)
    for sequence in range(oldest_needed, active_sequence):
        end = _read_segment_end(
            disk, directory, sequence, active_segment.header if sequence + 1 == active_sequence else None
        )
        contents.segment_sizes[sequence] = _replay_sealed(disk, directory, sequence, end, replayer)
    for block in active_segment.blocks:
        _replay_block(active_path, block, active_sequence, replayer)
    contents.segment_sizes[active_sequence] = active_segment.size_bytes
    contents.groups = replayer.recovered()


def _read_segment_end(disk: Disk, directory: str, sequence: int, next_header: SegmentHeader | None) -> int:
    """Return the end offset of segment `sequence`, as recorded in the header of the next segment."""
    if next_header is None:
        path = segment_path(directory, sequence + 1)
        file = disk.open(path)
        try:
            header = read_segment_header(path, file.read_at(0, SEGMENT_HEADER_BYTES), sequence + 1)
        finally:
            file.close()
        if isinstance(header, DecodeFailure):
            raise CorruptWalError(path, header.offset, header.reason)
        next_header = header
    return next_header.previous_end


def _replay_sealed(disk: Disk, directory: str, sequence: int, end: int, replayer: _WalReplayer) -> int:
    """Replay a segment that has a successor, and return its file size.

    Every byte before `end` had been durable, so any invalid block there is corruption.
    """
    path = segment_path(directory, sequence)
    data = read_file(disk, path)
    header = read_segment_header(path, data, sequence)
    if isinstance(header, DecodeFailure):
        raise CorruptWalError(path, header.offset, header.reason)
    for block in iter_blocks(data, sequence):
        if block.offset == end:
            return len(data)
        if isinstance(block, DecodeFailure):
            raise CorruptWalError(path, block.offset, block.reason)
        _replay_block(path, block, sequence, replayer)
    raise AssertionError("unreachable: iter_blocks() always ends with a DecodeFailure")


def _replay_block(path: str, block: Block, sequence: int, replayer: _WalReplayer) -> None:
    for _, group, record in _decode_block_records(path, block):
        if not isinstance(record, OldestNeeded):
            replayer.add(group, record, sequence)


def _decode_block_records(path: str, block: Block) -> Iterator[tuple[int, int, WalRecord]]:
    try:
        if block.kind not in (OPENING_BLOCK, RECORDS_BLOCK, CLOSING_BLOCK):
            raise ValueError(f"block of unknown kind {block.kind}")
        yield from decode_records(block)
    except ValueError as error:
        raise format_version.undecodable_error(f"the block at offset {block.offset} of {path}", error) from error


class _WalReplayer:
    """Rebuilds each consensus group's hard state and log entries by applying WAL records in order.

    To save memory, it skips the entries that the newest segment marks as compacted.
    """

    def __init__(self, retention: dict[int, GroupRetention], compacted_indexes: dict[int, int]) -> None:
        self._retention = retention
        self._compacted_indexes = compacted_indexes
        self._entries: dict[int, dict[int, Entry]] = {}

    def add(self, group: int, record: Record | SaveMetadata | DiscardGroup | AppliedThrough, sequence: int) -> None:
        if isinstance(record, DiscardGroup):
            self._retention.pop(group, None)
            self._entries.pop(group, None)
            return
        retention = self._retention.get(group)
        if retention is None:
            retention = self._retention[group] = GroupRetention()
            self._entries[group] = {}
        retention.observe(record, sequence)
        entries = self._entries[group]
        if isinstance(record, SaveEntry):
            if record.entry.index > self._compacted_indexes.get(group, 0):
                entries[record.entry.index] = record.entry
        elif isinstance(record, TruncateFrom):
            for index in [index for index in entries if index >= record.index]:
                del entries[index]

    def recovered(self) -> dict[int, RecoveredState]:
        """Return the state of every group that is not empty.

        A group that has only truncated entries is omitted, because any segment rotation may drop all trace of it.
        """
        groups = {}
        for group, retention in self._retention.items():
            sorted_entries = sorted(self._entries[group].items())
            entries = tuple(entry for index, entry in sorted_entries if index > retention.compacted.index)
            if entries or retention.state is not None or retention.compacted != CompactedThrough(0, 0):
                groups[group] = RecoveredState(retention.state, retention.compacted, entries, retention.applied_index)
        return groups
