"""Reads a database that somebody else wrote, and believes none of it.

Pages have no checksums but for the meta pages.  What is read here has a sound structure: pages are what they are taken
for, nothing lies beyond its page or the file, and keys come in order.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from mmap import mmap
from struct import Struct
from typing import Final, TypeAlias

from quorate.services.etcd.backup.bbolt.pages import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    CHECKSUM,
    ELEMENT_BYTES,
    IS_BUCKET,
    LEAF,
    LEAF_ELEMENT,
    MAGIC,
    META_BODY,
    PAGE,
    VERSION,
    checksum,
)

_MAX_DEPTH: Final = 32
"""Of a tree with two children to a page, which would be larger than any disk."""
_OVERFLOW: Final = Struct("<I")
"""The last number of a page's head."""
_META_BYTES: Final = PAGE.size + META_BODY.size + CHECKSUM.size

Data: TypeAlias = bytes | mmap


class NotADatabase(Exception):
    """The file is no bbolt database."""


class DamagedDatabase(Exception):
    """Something in the file cannot be."""

    def __init__(self, page: int, reason: str) -> None:
        super().__init__(f"page {page}: {reason}")


@dataclass(frozen=True, slots=True)
class Database:
    """A file that begins as one should."""

    data: Data
    page_bytes: int
    root: int
    page_count: int


@dataclass(frozen=True, slots=True)
class _Page:
    """A branch or a leaf, with its overflow."""

    data: Data
    number: int
    is_leaf: bool
    count: int
    start: int
    """Of its elements in the data."""
    end: int


def is_database(start: bytes) -> bool:
    """Whether a file that begins with these bytes, 32 or more, is meant to be one."""
    return len(start) >= PAGE.size + 4 and int.from_bytes(start[PAGE.size : PAGE.size + 4], "little") == MAGIC


def open_database(data: Data) -> Database:
    """Raises NotADatabase, DamagedDatabase."""
    if not is_database(data[:_META_BYTES]):
        raise NotADatabase("the file is no bbolt database")
    page_bytes = META_BODY.unpack_from(data, PAGE.size)[2]
    found: list[tuple[int, int, int]] = []
    """(transaction, root's page, number of pages) of each sound meta page."""
    for start in (0, page_bytes):
        if start + _META_BYTES > len(data):
            continue
        body = data[start + PAGE.size : start + PAGE.size + META_BODY.size]
        magic, version, size, _, root, _, _, page_count, transaction = META_BODY.unpack(body)
        (stated,) = CHECKSUM.unpack_from(data, start + PAGE.size + META_BODY.size)
        if (magic, version, size) == (MAGIC, VERSION, page_bytes) and stated == checksum(body):
            found.append((transaction, root, page_count))
    if not found:
        raise DamagedDatabase(0, "neither of the meta pages is sound")
    _, root, page_count = max(found)
    if page_bytes < 512 or page_count * page_bytes > len(data):
        raise DamagedDatabase(0, f"{page_count} pages of {page_bytes} bytes are more than the file has: it is cut off")
    return Database(data, page_bytes, root, page_count)


def read_bucket(database: Database, name: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Keys and values in order; nothing where there is no such bucket.  Raises DamagedDatabase."""
    for flags, found, value in _entries(database, _page(database, database.root)):
        if found == name and flags & IS_BUCKET:
            last: bytes | None = None
            page = _bucket_page(database, value)
            for _, key, content in _entries(database, page):
                if last is not None and key <= last:
                    raise DamagedDatabase(page.number, f"the keys of bucket {name!r} are not in order")
                last = key
                yield key, content


def _bucket_page(database: Database, value: bytes) -> _Page:
    if len(value) < BUCKET.size:
        raise DamagedDatabase(database.root, "a bucket is not where it should be")
    root, _ = BUCKET.unpack_from(value)
    # A small bucket has its only page in the value itself.
    return _page(database, root) if root else _page_in(value, 0, BUCKET.size, len(value))


def _page(database: Database, number: int) -> _Page:
    if not 2 <= number < database.page_count:
        raise DamagedDatabase(number, f"there are pages from 2 to {database.page_count - 1}")
    start = number * database.page_bytes
    (overflow,) = _OVERFLOW.unpack_from(database.data, start + PAGE.size - _OVERFLOW.size)
    if number + overflow >= database.page_count:
        raise DamagedDatabase(number, "it goes on behind the end of the file")
    return _page_in(database.data, number, start, start + (overflow + 1) * database.page_bytes)


def _page_in(data: Data, number: int, start: int, end: int) -> _Page:
    if start + PAGE.size > end:
        raise DamagedDatabase(number, "it has no head")
    stated, kind, count, _ = PAGE.unpack_from(data, start)
    elements = start + PAGE.size
    if stated != number or kind not in (BRANCH, LEAF) or elements + count * ELEMENT_BYTES > end:
        raise DamagedDatabase(number, f"it says that it is page {stated}, of kind {kind}, with {count} elements")
    return _Page(data, number, kind == LEAF, count, elements, end)


def _entries(database: Database, page: _Page, depth: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
    """(flags, key, value) of all leaves below a page."""
    data, end = page.data, page.end
    contents = page.start + page.count * ELEMENT_BYTES
    if not page.is_leaf:
        if depth > _MAX_DEPTH:
            raise DamagedDatabase(page.number, "it is its own child")
        for place in range(page.start, contents, ELEMENT_BYTES):
            yield from _entries(database, _page(database, BRANCH_ELEMENT.unpack_from(data, place)[2]), depth + 1)
        return
    for place in range(page.start, contents, ELEMENT_BYTES):
        flags, key_place, key_bytes, value_bytes = LEAF_ELEMENT.unpack_from(data, place)
        key = place + key_place
        value = key + key_bytes
        if key < contents or value + value_bytes > end:
            raise DamagedDatabase(page.number, "one of its elements lies outside of it")
        yield flags, data[key:value], data[value : value + value_bytes]
