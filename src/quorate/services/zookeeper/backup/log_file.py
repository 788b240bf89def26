"""Splits a ZooKeeper transaction log into verified records.

After the file header, each record has an Adler-32 checksum, a length, the transaction and the end marker `B`. The file
is preallocated, so zeros follow the last record.

ZooKeeper takes the first incomplete record as the end of the file, even if intact ones follow. This module accepts an
incomplete record only as the last one, where it is a write that a crash interrupted and that was never acknowledged.

Source: `FileTxnLog` of ZooKeeper 3.8.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from struct import Struct
from typing import Final, NamedTuple
from zlib import adler32

from quorate.services.zookeeper.backup.errors import DataDirError

_MAGIC_AND_VERSION: Final = b"ZKLG\0\0\0\2"
_HEADER_BYTES: Final = 16
_RECORD_HEADER: Final = Struct(">QI")
"""checksum, length."""
_END_MARKER: Final = b"B"
_RECORD_BOUNDARY: Final = re.compile(rb"B\0\0\0\0")
"""An end marker and the upper half of the next record's checksum."""


class LogEnd(NamedTuple):
    """What follows the last complete record of a log."""

    offset: int
    is_torn: bool
    """Whether an incomplete record starts at `offset`."""
    is_truncated: bool
    """Whether the preallocated zeros are missing. A crash rarely causes this, but an incomplete copy does."""


def check_log_header(file: str, start: bytes) -> None:
    """Raise `DataDirError` unless a transaction log, which may be truncated, can begin with `start`."""
    if not _MAGIC_AND_VERSION.startswith(start[: len(_MAGIC_AND_VERSION)]):
        raise DataDirError(f"{file} is not a ZooKeeper transaction log: it starts with {start[:8]!r}")


def read_records(file: str, data: bytes, on_end: Callable[[LogEnd], None]) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and the transaction of each record, and then call `on_end`.

    Raises:
        DataDirError: The file is corrupt or not a transaction log.
    """
    check_log_header(file, data)
    if len(data) < _HEADER_BYTES:
        on_end(LogEnd(0, is_torn=True, is_truncated=True))
        return
    offset = _HEADER_BYTES
    while (transaction := _read_record(data, offset)) is not None:
        yield offset, transaction
        offset += _RECORD_HEADER.size + len(transaction) + len(_END_MARKER)
    written_bytes = len(data.rstrip(b"\0"))
    is_torn = written_bytes > offset
    if is_torn and not _is_torn(data, offset, written_bytes):
        raise DataDirError(f"{file} is corrupt: the record at byte {offset:,} is invalid")
    # The next record, whose length is 0 in the preallocated space, must lie within the file.
    start = offset + _RECORD_HEADER.size
    is_truncated = start >= len(data) or start + _RECORD_HEADER.unpack_from(data, offset)[1] >= len(data)
    on_end(LogEnd(offset, is_torn, is_truncated))


def _read_record(data: bytes, offset: int) -> bytes | None:
    start = offset + _RECORD_HEADER.size
    if start > len(data):
        return None
    checksum, size = _RECORD_HEADER.unpack_from(data, offset)
    if not size or not data.startswith(_END_MARKER, start + size):
        return None
    transaction = data[start : start + size]
    return transaction if adler32(transaction) == checksum else None


def _is_torn(data: bytes, offset: int, written_bytes: int) -> bool:
    """Return whether the invalid record at `offset` is the beginning of a record, with nothing after it."""
    start = offset + _RECORD_HEADER.size
    if written_bytes <= start:
        return True
    checksum, size = _RECORD_HEADER.unpack_from(data, offset)
    if written_bytes > start + size:
        return False
    # A corrupt length also points beyond the written bytes. The record itself, or those after it, are then intact.
    if data.startswith(_END_MARKER, written_bytes - 1) and adler32(data[start : written_bytes - 1]) == checksum:
        return False
    boundaries = _RECORD_BOUNDARY.finditer(data, start, written_bytes)
    return all(_read_record(data, boundary.start() + 1) is None for boundary in boundaries)
