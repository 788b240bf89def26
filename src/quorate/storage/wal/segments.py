"""Helpers for naming, listing and reading the segment files of the WAL."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from quorate.common.runtime import format_version
from quorate.storage.disk.api import Disk
from quorate.storage.wal.format import (
    FORMAT_VERSION,
    SEGMENT_HEADER_BYTES,
    Block,
    DecodeFailure,
    SegmentHeader,
    decode_block,
    decode_segment_header,
    scan_block_headers,
)

_FILE_NAME_PATTERN = re.compile(r"(\d{16})\.segment")


@dataclass(frozen=True, slots=True)
class SegmentInfo:
    """Describes one WAL segment file. `is_spare` marks the preallocated segment that follows the active one."""

    sequence: int
    path: str
    size_bytes: int
    is_spare: bool = False


def segment_path(directory: str, sequence: int) -> str:
    return f"{directory}/{sequence:016d}.segment"


def segment_sequences(disk: Disk, directory: str) -> list[int]:
    """Return the sequence numbers of the segment files in `directory`, in ascending order."""
    return sorted(int(match[1]) for name in disk.list(directory) if (match := _FILE_NAME_PATTERN.fullmatch(name)))


def read_file(disk: Disk, path: str) -> bytes:
    file = disk.open(path)
    try:
        return file.read_at(0, file.size())
    finally:
        file.close()


def read_segment_header(path: str, data: bytes, sequence: int) -> SegmentHeader | DecodeFailure:
    """Decode and validate the header at the start of `data`. Raises `UnknownFormatError`."""
    decoded = decode_segment_header(data)
    if decoded is None:
        return DecodeFailure(0, "the segment header is corrupt")
    version, header = decoded
    format_version.check(path, version, FORMAT_VERSION)
    if header.sequence != sequence:
        return DecodeFailure(0, f"the header says segment {header.sequence}, but the file name says {sequence}")
    return header


def iter_blocks(data: bytes, sequence: int) -> Iterator[Block | DecodeFailure]:
    """Yield a segment's consecutive valid blocks, followed by one `DecodeFailure` for the offset at which they end."""
    offset = SEGMENT_HEADER_BYTES
    while isinstance(block := decode_block(data, sequence, offset), Block):
        yield block
        offset = block.end
    yield block


def nonzero_bytes_after(data: bytes, offset: int) -> int:
    """Return the number of bytes from `offset` through the last nonzero byte."""
    rest = data[offset:]
    # Most of a segment may be blank. Comparing is many times faster than `rstrip`.
    return 0 if rest == bytes(len(rest)) else len(rest.rstrip(b"\0"))


def is_confirmed_durable(data: bytes, sequence: int, offset: int) -> bool:
    """Return whether a later intact block confirms that the segment was durable beyond `offset` when it was written."""
    return any(durable_offset > offset for _, durable_offset in scan_block_headers(data, sequence, offset))
