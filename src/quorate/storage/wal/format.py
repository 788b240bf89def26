"""Encodes and decodes the headers, blocks and records of a WAL segment.

This module does no I/O.

A *block* is the data appended by one write. Its records share one checksum, so a write is recovered either completely
or not at all. A block stores its own segment number and offset, so bytes copied from elsewhere are never mistaken for a
block, even if a client stores part of a WAL as a value. A block also records the offset up to which the segment was
known to be durable when the block was written. Recovery uses this to distinguish a torn tail from corruption (see
`recovery`).

Numbers are little-endian, checksums are CRC-32C, and unlisted bytes are zero. Blocks follow the segment header, aligned
to 8 bytes.

```text
Segment header
 0-7    "QUORLOG" and a newline
 8-11   file version, 3
16-23   sequence number
24-31   file size
32-39   end offset of the previous segment
40-47   oldest segment still needed
60-63   checksum of bytes 0-59

Block
 0-3    "QBLK"
 4-5    kind: 1 opening, 2 records, 3 closing
 8-15   sequence number of its segment
16-23   its own offset
24-31   durable offset: how much of the segment was already synced
32-35   number of records
36-39   body length
40-43   checksum of the body
44-47   checksum of bytes 0-43
48-     records

Record
 0      kind: 1 hard state, 2 entry, 3 truncate from, 4 compacted through, 5 oldest needed segment,
        6 group metadata, 7 discard group, 8 applied through
 1-4    group
 5-12   index, or segment number for kind 5
13-20   term
21-24   data length
25-     hard state, entry payload, configuration or metadata
```
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from quorate.consensus.api.records import CompactedThrough, Entry, Record, SaveEntry, SaveState, TruncateFrom
from quorate.storage.checksum import crc32c

FORMAT_VERSION: Final = 3
"""Version 2 has the same layout, but entries of formats up to 9. It is refused even without an identity file."""

SEGMENT_MAGIC: Final = b"QUORLOG\n"
_SEGMENT_HEADER: Final = struct.Struct("<8sIIQQQQ12s")
_CRC: Final = struct.Struct("<I")
SEGMENT_HEADER_BYTES: Final = _SEGMENT_HEADER.size + _CRC.size

BLOCK_MAGIC: Final = b"QBLK"
BLOCK_ALIGNMENT: Final = 8
_BLOCK_HEADER: Final = struct.Struct("<4sHHQQQIII")
BLOCK_HEADER_BYTES: Final = _BLOCK_HEADER.size + _CRC.size
_MAX_BODY_BYTES: Final = (1 << 32) - 1

OPENING_BLOCK: Final = 1
"""The first block of a segment. It holds every group's state at the time the segment was started."""
RECORDS_BLOCK: Final = 2
CLOSING_BLOCK: Final = 3
"""An empty block that is written on a clean shutdown. It confirms that everything before it is durable."""

_RECORD_HEADER: Final = struct.Struct("<BIQQI")
RECORD_HEADER_BYTES: Final = _RECORD_HEADER.size
_STATE_RECORD, _ENTRY_RECORD, _TRUNCATE_RECORD, _COMPACTED_RECORD, _OLDEST_NEEDED_RECORD = 1, 2, 3, 4, 5
_METADATA_RECORD, _DISCARD_RECORD, _APPLIED_RECORD = 6, 7, 8


@dataclass(frozen=True, slots=True)
class OldestNeeded:
    """A WAL record stating that the segments before `sequence` are no longer needed and may be missing.

    The WAL writes this record itself. It does not belong to any group.
    """

    sequence: int


@dataclass(frozen=True, slots=True)
class SaveMetadata:
    """A WAL record with the node's own data about a group, which replaces the previous such record."""

    data: bytes


@dataclass(frozen=True, slots=True)
class DiscardGroup:
    """A WAL record that discards all earlier records of a group. Later ones belong to a new replica."""


@dataclass(frozen=True, slots=True)
class AppliedThrough:
    """A WAL record stating that the node has applied a group's entries up to and including `index`."""

    index: int


WalRecord = Record | OldestNeeded | SaveMetadata | DiscardGroup | AppliedThrough


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a WAL segment file: its number and size, its predecessor's end and the oldest needed segment."""

    sequence: int
    size_bytes: int
    """The size of the whole preallocated file. A shorter file has been truncated."""
    previous_end: int
    """The end offset of the previous segment, all of which is durable. It is 0 in the first segment."""
    oldest_needed: int
    """The oldest segment whose entries were still needed when this segment was started."""


@dataclass(frozen=True, slots=True)
class Block:
    """A decoded WAL block whose header and body checksums are valid."""

    offset: int
    kind: int
    durable_offset: int
    record_count: int
    body: bytes
    end: int
    """The offset of the next block."""


@dataclass(frozen=True, slots=True)
class DecodeFailure:
    """The reason why the bytes at `offset` are not a valid WAL block or segment header."""

    offset: int
    reason: str


def encode_segment_header(header: SegmentHeader) -> bytes:
    fields = _SEGMENT_HEADER.pack(
        SEGMENT_MAGIC,
        FORMAT_VERSION,
        0,
        header.sequence,
        header.size_bytes,
        header.previous_end,
        header.oldest_needed,
        b"",
    )
    return fields + _CRC.pack(crc32c(fields))


def decode_segment_header(data: bytes) -> tuple[int, SegmentHeader] | None:
    """Return the format version and the header, or `None` if the length, checksum or magic number is wrong.

    All format versions share this header layout.
    """
    if len(data) < SEGMENT_HEADER_BYTES:
        return None
    fields = data[: _SEGMENT_HEADER.size]
    if _CRC.unpack_from(data, _SEGMENT_HEADER.size)[0] != crc32c(fields):
        return None
    magic, version, _, sequence, size_bytes, previous_end, oldest_needed, _ = _SEGMENT_HEADER.unpack(fields)
    if magic != SEGMENT_MAGIC:
        return None
    return version, SegmentHeader(sequence, size_bytes, previous_end, oldest_needed)


class BlockBuilder:
    """Builds one WAL block from records, without copying their payloads until `finish`."""

    __slots__ = ("_body_bytes", "_crc", "_parts", "_record_count")

    def __init__(self) -> None:
        self._parts: list[bytes] = [b""]
        self._crc = 0
        self._body_bytes = 0
        self._record_count = 0

    def add(self, group: int, records: Sequence[WalRecord]) -> None:
        """Append records of one group."""
        for record in records:
            data = b""
            if isinstance(record, SaveEntry):
                entry = record.entry
                data = entry.payload
                record_header = _RECORD_HEADER.pack(_ENTRY_RECORD, group, entry.index, entry.term, len(data))
            elif isinstance(record, AppliedThrough):
                record_header = _RECORD_HEADER.pack(_APPLIED_RECORD, group, record.index, 0, 0)
            elif isinstance(record, SaveState):
                data = record.data
                record_header = _RECORD_HEADER.pack(_STATE_RECORD, group, 0, 0, len(data))
            elif isinstance(record, TruncateFrom):
                record_header = _RECORD_HEADER.pack(_TRUNCATE_RECORD, group, record.index, 0, 0)
            elif isinstance(record, CompactedThrough):
                data = record.configuration
                record_header = _RECORD_HEADER.pack(_COMPACTED_RECORD, group, record.index, record.term, len(data))
            elif isinstance(record, SaveMetadata):
                data = record.data
                record_header = _RECORD_HEADER.pack(_METADATA_RECORD, group, 0, 0, len(data))
            elif isinstance(record, DiscardGroup):
                record_header = _RECORD_HEADER.pack(_DISCARD_RECORD, group, 0, 0, 0)
            else:
                record_header = _RECORD_HEADER.pack(_OLDEST_NEEDED_RECORD, group, record.sequence, 0, 0)
            self._parts.append(record_header)
            self._crc = crc32c(record_header, self._crc)
            if data:
                self._parts.append(data)
                self._crc = crc32c(data, self._crc)
            self._body_bytes += len(record_header) + len(data)
            self._record_count += 1

    def size_bytes(self) -> int:
        """Return the size of the whole block, including its header and padding."""
        return _align_up(BLOCK_HEADER_BYTES + self._body_bytes)

    def finish(self, kind: int, sequence: int, offset: int, durable_offset: int) -> bytes:
        """Return the encoded block. Raises `ValueError` if its records exceed 4 GiB."""
        if self._body_bytes > _MAX_BODY_BYTES:
            raise ValueError(f"a WAL write of {self._body_bytes} bytes exceeds the limit of {_MAX_BODY_BYTES} bytes")
        fields = _BLOCK_HEADER.pack(
            BLOCK_MAGIC, kind, 0, sequence, offset, durable_offset, self._record_count, self._body_bytes, self._crc
        )
        self._parts[0] = fields + _CRC.pack(crc32c(fields))
        self._parts.append(bytes(-(BLOCK_HEADER_BYTES + self._body_bytes) % BLOCK_ALIGNMENT))
        return b"".join(self._parts)


def decode_block(data: bytes, sequence: int, offset: int) -> Block | DecodeFailure:
    """Decode and verify the block at `offset`. `data` is the content of the whole segment."""
    header = _decode_block_header(data, sequence, offset)
    if isinstance(header, DecodeFailure):
        return header
    kind, durable_offset, record_count, body_bytes, body_crc = header
    start = offset + BLOCK_HEADER_BYTES
    if start + body_bytes > len(data):
        return DecodeFailure(offset, f"a block of {body_bytes} bytes extends past the end of the file")
    body = data[start : start + body_bytes]
    if crc32c(body) != body_crc:
        return DecodeFailure(offset, "block checksum mismatch")
    return Block(offset, kind, durable_offset, record_count, body, _align_up(start + body_bytes))


def scan_block_headers(data: bytes, sequence: int, offset: int) -> Iterator[tuple[int, int]]:
    """Yield `(offset, durable_offset)` for every intact block header at or after `offset`.

    The scan continues past corrupt bytes, to find how much of the segment later writes confirm as durable.
    """
    candidate_offset = data.find(BLOCK_MAGIC, offset)
    while candidate_offset >= 0:
        if candidate_offset % BLOCK_ALIGNMENT == 0:
            header = _decode_block_header(data, sequence, candidate_offset)
            if not isinstance(header, DecodeFailure):
                yield candidate_offset, header[1]
        candidate_offset = data.find(BLOCK_MAGIC, candidate_offset + 1)


def decode_records(block: Block) -> Iterator[tuple[int, int, WalRecord]]:
    """Yield `(file offset, group, record)` for each record in a block.

    Raises `ValueError` if the body has a valid checksum but does not consist of valid records.
    """
    body = block.body
    body_offset = 0
    count = 0
    while body_offset < len(body):
        if body_offset + RECORD_HEADER_BYTES > len(body):
            raise ValueError(f"a record header is truncated: only {len(body) - body_offset} bytes remain in the block")
        kind, group, index, term, size = _RECORD_HEADER.unpack_from(body, body_offset)
        start = body_offset + RECORD_HEADER_BYTES
        if start + size > len(body):
            raise ValueError(f"a record of {size} bytes extends past the end of its block")
        record: WalRecord
        if kind == _ENTRY_RECORD:
            record = SaveEntry(Entry(index, term, body[start : start + size]))
        elif kind == _APPLIED_RECORD:
            record = AppliedThrough(index)
        elif kind == _STATE_RECORD:
            record = SaveState(body[start : start + size])
        elif kind == _TRUNCATE_RECORD:
            record = TruncateFrom(index)
        elif kind == _COMPACTED_RECORD:
            record = CompactedThrough(index, term, body[start : start + size])
        elif kind == _OLDEST_NEEDED_RECORD:
            record = OldestNeeded(index)
        elif kind == _METADATA_RECORD:
            record = SaveMetadata(body[start : start + size])
        elif kind == _DISCARD_RECORD:
            record = DiscardGroup()
        else:
            raise ValueError(f"record of unknown kind {kind}")
        yield block.offset + BLOCK_HEADER_BYTES + body_offset, group, record
        body_offset = start + size
        count += 1
    if count != block.record_count:
        raise ValueError(f"the block contains {count} records, but its header states {block.record_count}")


def _decode_block_header(data: bytes, sequence: int, offset: int) -> tuple[int, int, int, int, int] | DecodeFailure:
    """Verify a block header and return its kind, durable offset, record count, body size and body CRC."""
    if offset + BLOCK_HEADER_BYTES > len(data):
        return DecodeFailure(offset, "a block header extends past the end of the file")
    fields = data[offset : offset + _BLOCK_HEADER.size]
    magic, kind, _, stored_sequence, stored_offset, durable_offset, record_count, body_bytes, body_crc = (
        _BLOCK_HEADER.unpack(fields)
    )
    if magic != BLOCK_MAGIC:
        return DecodeFailure(offset, "no block starts at this offset")
    if _CRC.unpack_from(data, offset + _BLOCK_HEADER.size)[0] != crc32c(fields):
        return DecodeFailure(offset, "block header checksum mismatch")
    if (stored_sequence, stored_offset) != (sequence, offset):
        return DecodeFailure(
            offset, f"misplaced block: it belongs to segment {stored_sequence}, offset {stored_offset}"
        )
    return kind, durable_offset, record_count, body_bytes, body_crc


def _align_up(size: int) -> int:
    return -(-size // BLOCK_ALIGNMENT) * BLOCK_ALIGNMENT
