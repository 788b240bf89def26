"""Lists every record and every defect in a WAL for an operator, without modifying the files."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import zip_longest
from typing import TypeAlias

from quorate.common.runtime import format_version
from quorate.consensus.api.records import CompactedThrough, SaveEntry, SaveState, TruncateFrom
from quorate.storage.disk.api import Disk
from quorate.storage.wal.format import (
    CLOSING_BLOCK,
    SEGMENT_HEADER_BYTES,
    AppliedThrough,
    Block,
    DecodeFailure,
    DiscardGroup,
    SaveMetadata,
    WalRecord,
    decode_block,
    decode_records,
    scan_block_headers,
)
from quorate.storage.wal.recovery import TornTail
from quorate.storage.wal.segments import (
    is_confirmed_durable,
    nonzero_bytes_after,
    read_file,
    read_segment_header,
    segment_path,
    segment_sequences,
)


@dataclass(frozen=True, slots=True)
class InspectedSegment:
    """Marks the start of a WAL segment file in the output of `inspect`. `is_started` is false for the spare one."""

    file: str
    sequence: int
    size_bytes: int
    is_started: bool


@dataclass(frozen=True, slots=True)
class InspectedRecord:
    """Summarizes a WAL record from a block with a valid checksum.

    `kind` is "state", "entry", "truncate", "compacted", "applied", "metadata" or "discard" for a group's records. The
    WAL's own kinds are "oldest" (the segments before `index` may be missing) and "closed" (a clean shutdown). Fields
    that do not apply to a kind are 0. `length` is the size in bytes of the state, payload, configuration or
    metadata.
    """

    file: str
    offset: int
    group: int
    kind: str
    index: int
    term: int
    length: int


@dataclass(frozen=True, slots=True)
class WalCorruption:
    """A finding of WAL inspection: possibly acknowledged data is missing or corrupt, starting at `offset`."""

    file: str
    offset: int
    reason: str


InspectionItem: TypeAlias = InspectedSegment | InspectedRecord | WalCorruption | TornTail


def inspect(disk: Disk, directory: str = "log") -> Iterator[InspectionItem]:
    """Yield all segments, records and defects of a WAL in order, continuing past any corruption.

    Raises `UnknownFormatError` or `OSError`.
    """
    sequences = segment_sequences(disk, directory)
    for sequence, next_sequence in zip_longest(sequences, sequences[1:]):
        path = segment_path(directory, sequence)
        data = read_file(disk, path)
        yield from _inspect_segment(path, data, sequence, _read_segment_end(disk, directory, next_sequence))
        if next_sequence is not None:
            for missing_sequence in range(sequence + 1, next_sequence):
                yield WalCorruption(segment_path(directory, missing_sequence), 0, "the segment is missing")


def _read_segment_end(disk: Disk, directory: str, next_sequence: int | None) -> int | None:
    """Return a segment's end offset from the header of the next segment, or `None` if there is no such header."""
    if next_sequence is None:
        return None
    path = segment_path(directory, next_sequence)
    file = disk.open(path)
    try:
        header = read_segment_header(path, file.read_at(0, SEGMENT_HEADER_BYTES), next_sequence)
    finally:
        file.close()
    return None if isinstance(header, DecodeFailure) else header.previous_end


def _inspect_segment(path: str, data: bytes, sequence: int, end: int | None) -> Iterator[InspectionItem]:
    """Yield the records and defects of one segment. `end` is its end offset, if the next segment states it."""
    header = read_segment_header(path, data, sequence)
    yield InspectedSegment(path, sequence, len(data), not isinstance(header, DecodeFailure))
    offset: int | None = SEGMENT_HEADER_BYTES
    if isinstance(header, DecodeFailure):
        if not nonzero_bytes_after(data, 0):
            return
        if end is None and not is_confirmed_durable(data, sequence, 0):
            yield TornTail(path, 0, nonzero_bytes_after(data, 0))
            return
        yield WalCorruption(path, 0, header.reason)
    elif len(data) < header.size_bytes:
        yield WalCorruption(path, len(data), f"the file is truncated: expected {header.size_bytes} bytes")
    while offset is not None and (end is None or offset < end):
        block = decode_block(data, sequence, offset)
        if isinstance(block, Block):
            yield from _inspect_block(path, block)
            offset = block.end
            continue
        if end is None and not is_confirmed_durable(data, sequence, offset):
            remaining_bytes = nonzero_bytes_after(data, offset)
            if remaining_bytes:
                yield TornTail(path, offset, remaining_bytes)
            return
        yield WalCorruption(path, offset, block.reason)
        offset = next((start for start, _ in scan_block_headers(data, sequence, offset + 1)), None)


def _inspect_block(path: str, block: Block) -> Iterator[InspectionItem]:
    if block.kind == CLOSING_BLOCK:
        yield InspectedRecord(path, block.offset, 0, "closed", 0, 0, 0)
    try:
        for offset, group, record in decode_records(block):
            yield InspectedRecord(path, offset, group, *_describe(record))
    except ValueError as error:
        raise format_version.undecodable_error(f"the block at offset {block.offset} of {path}", error) from error


def _describe(record: WalRecord) -> tuple[str, int, int, int]:
    """Return the kind, index, term and length of a record."""
    if isinstance(record, SaveEntry):
        return "entry", record.entry.index, record.entry.term, len(record.entry.payload)
    if isinstance(record, SaveState):
        return "state", 0, 0, len(record.data)
    if isinstance(record, TruncateFrom):
        return "truncate", record.index, 0, 0
    if isinstance(record, CompactedThrough):
        return "compacted", record.index, record.term, len(record.configuration)
    if isinstance(record, SaveMetadata):
        return "metadata", 0, 0, len(record.data)
    if isinstance(record, AppliedThrough):
        return "applied", record.index, 0, 0
    if isinstance(record, DiscardGroup):
        return "discard", 0, 0, 0
    return "oldest", record.sequence, 0, 0
