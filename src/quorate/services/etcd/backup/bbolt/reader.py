"""Reads a bbolt database from an untrusted file, and validates its structure.

Only the meta pages have checksums, so corrupt keys and values cannot be detected here. The reader checks that each page
has the expected ID and type, that nothing extends beyond its page or the file, and that keys are sorted.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from mmap import mmap
from struct import Struct
from typing import Final, TypeAlias

from quorate.services.etcd.backup.bbolt.pages import (
    BRANCH_ELEMENT,
    BRANCH_PAGE_FLAG,
    BUCKET_HEADER,
    BUCKET_LEAF_FLAG,
    CHECKSUM,
    ELEMENT_BYTES,
    LEAF_ELEMENT,
    LEAF_PAGE_FLAG,
    MAGIC,
    META_BODY,
    PAGE_HEADER,
    VERSION,
    checksum,
)

_MAX_DEPTH: Final = 32
"""Even with only two children per page, a deeper tree would be larger than any disk."""
_OVERFLOW_COUNT: Final = Struct("<I")
"""The last field of the page header."""
_META_BYTES: Final = PAGE_HEADER.size + META_BODY.size + CHECKSUM.size

FileData: TypeAlias = bytes | mmap


class NotADatabaseError(Exception):
    """Raised when a file is not a bbolt database."""


class CorruptDatabaseError(Exception):
    """Raised when a bbolt database is truncated or has an invalid structure."""

    def __init__(self, page_id: int, reason: str) -> None:
        super().__init__(f"page {page_id}: {reason}")


@dataclass(frozen=True, slots=True)
class Database:
    """An open bbolt database: the file's contents and the fields of its newest valid meta page."""

    data: FileData
    page_bytes: int
    root: int
    page_count: int


@dataclass(frozen=True, slots=True)
class _Page:
    """A branch or leaf page parsed from a bbolt database file, including its overflow pages."""

    data: FileData
    page_id: int
    is_leaf: bool
    count: int
    start: int
    """The offset of the first element in `data`."""
    end: int


def is_database(prefix: bytes) -> bool:
    """Return whether a file's first bytes contain bbolt's magic number. Pass at least 32 bytes."""
    return (
        len(prefix) >= PAGE_HEADER.size + 4
        and int.from_bytes(prefix[PAGE_HEADER.size : PAGE_HEADER.size + 4], "little") == MAGIC
    )


def open_database(data: FileData) -> Database:
    """Open a database at its newest valid meta page.

    Raises:
        NotADatabaseError: The magic number is missing.
        CorruptDatabaseError: No meta page is valid, or the file is truncated.
    """
    if not is_database(data[:_META_BYTES]):
        raise NotADatabaseError("the file is not a bbolt database")
    page_bytes = META_BODY.unpack_from(data, PAGE_HEADER.size)[2]
    valid_metas: list[tuple[int, int, int]] = []
    """The transaction ID, root page ID and page count of each valid meta page."""
    for start in (0, page_bytes):
        if start + _META_BYTES > len(data):
            continue
        body = data[start + PAGE_HEADER.size : start + PAGE_HEADER.size + META_BODY.size]
        magic, version, size, _, root, _, _, page_count, txid = META_BODY.unpack(body)
        (stored_checksum,) = CHECKSUM.unpack_from(data, start + PAGE_HEADER.size + META_BODY.size)
        if (magic, version, size) == (MAGIC, VERSION, page_bytes) and stored_checksum == checksum(body):
            valid_metas.append((txid, root, page_count))
    if not valid_metas:
        raise CorruptDatabaseError(0, "both meta pages are invalid")
    _, root, page_count = max(valid_metas)
    if page_bytes < 512 or page_count * page_bytes > len(data):
        raise CorruptDatabaseError(0, f"the file is truncated: expected {page_count} pages of {page_bytes} bytes")
    return Database(data, page_bytes, root, page_count)


def read_bucket(database: Database, name: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of a bucket in order, or nothing if it does not exist.

    Raises:
        CorruptDatabaseError: The bucket or the root bucket has an invalid structure.
    """
    for flags, bucket_name, value in _walk_entries(database, _read_page(database, database.root)):
        if bucket_name == name and flags & BUCKET_LEAF_FLAG:
            last_key: bytes | None = None
            page = _bucket_page(database, value)
            for _, key, content in _walk_entries(database, page):
                if last_key is not None and key <= last_key:
                    raise CorruptDatabaseError(page.page_id, f"the keys of bucket {name!r} are not in order")
                last_key = key
                yield key, content


def _bucket_page(database: Database, value: bytes) -> _Page:
    if len(value) < BUCKET_HEADER.size:
        raise CorruptDatabaseError(database.root, "a bucket header is truncated")
    root, _ = BUCKET_HEADER.unpack_from(value)
    # A small bucket stores its only page inline, in the value itself.
    return _read_page(database, root) if root else _parse_page(value, 0, BUCKET_HEADER.size, len(value))


def _read_page(database: Database, page_id: int) -> _Page:
    if not 2 <= page_id < database.page_count:
        raise CorruptDatabaseError(page_id, f"page ID is outside the valid range of 2 to {database.page_count - 1}")
    start = page_id * database.page_bytes
    (overflow,) = _OVERFLOW_COUNT.unpack_from(database.data, start + PAGE_HEADER.size - _OVERFLOW_COUNT.size)
    if page_id + overflow >= database.page_count:
        raise CorruptDatabaseError(page_id, "overflow pages extend past the end of the file")
    return _parse_page(database.data, page_id, start, start + (overflow + 1) * database.page_bytes)


def _parse_page(data: FileData, page_id: int, start: int, end: int) -> _Page:
    if start + PAGE_HEADER.size > end:
        raise CorruptDatabaseError(page_id, "the page header is truncated")
    stored_id, page_flags, count, _ = PAGE_HEADER.unpack_from(data, start)
    elements_start = start + PAGE_HEADER.size
    if (
        stored_id != page_id
        or page_flags not in (BRANCH_PAGE_FLAG, LEAF_PAGE_FLAG)
        or elements_start + count * ELEMENT_BYTES > end
    ):
        raise CorruptDatabaseError(
            page_id, f"invalid page header: ID {stored_id}, flags {page_flags}, {count} elements"
        )
    return _Page(data, page_id, page_flags == LEAF_PAGE_FLAG, count, elements_start, end)


def _walk_entries(database: Database, page: _Page, depth: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the flags, key and value of every leaf element in the subtree of `page`, in order."""
    data, end = page.data, page.end
    elements_end = page.start + page.count * ELEMENT_BYTES
    if not page.is_leaf:
        if depth > _MAX_DEPTH:
            raise CorruptDatabaseError(page.page_id, "the tree is too deep and probably contains a cycle")
        for offset in range(page.start, elements_end, ELEMENT_BYTES):
            yield from _walk_entries(
                database, _read_page(database, BRANCH_ELEMENT.unpack_from(data, offset)[2]), depth + 1
            )
        return
    for offset in range(page.start, elements_end, ELEMENT_BYTES):
        flags, key_offset, key_bytes, value_bytes = LEAF_ELEMENT.unpack_from(data, offset)
        key_start = offset + key_offset
        value_start = key_start + key_bytes
        if key_start < elements_end or value_start + value_bytes > end:
            raise CorruptDatabaseError(page.page_id, "an element points outside the page")
        yield flags, data[key_start:value_start], data[value_start : value_start + value_bytes]
