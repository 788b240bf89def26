"""The layout of pages: all numbers little-endian, as on every machine that etcd supports."""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Final

PAGE_BYTES: Final = 4096
MAGIC: Final = 0xED0CDAED
VERSION: Final = 2

BRANCH: Final = 0x01
LEAF: Final = 0x02
META: Final = 0x04
FREELIST: Final = 0x10
"""Kinds of pages."""
IS_BUCKET: Final = 0x01
"""Flag of a leaf's element whose value is a bucket."""

PAGE: Final = Struct("<QHHI")
"""id, kind, number of elements, number of overflow pages."""
META_BODY: Final = Struct("<IIIIQQQQQ")
"""magic, version, page size, flags, root bucket's page, its sequence, freelist's page, number of pages, transaction."""
CHECKSUM: Final = Struct("<Q")
"""Behind the meta page's body, and of it."""
BUCKET: Final = Struct("<QQ")
"""A bucket as a value: its root page, or 0 where a page follows here; its sequence."""
LEAF_ELEMENT: Final = Struct("<IIII")
"""flags, where its key is, the key's size, the value's size; the value follows the key."""
BRANCH_ELEMENT: Final = Struct("<IIQ")
"""Where its key is, the key's size, the child's page.  Places count from the element's own."""
ELEMENT_BYTES: Final = 16
"""Of either."""

_FNV_START: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3
_SIXTY_FOUR_BITS: Final = (1 << 64) - 1


def checksum(body: bytes) -> int:
    """FNV-1a, 64 bits."""
    total = _FNV_START
    for byte in body:
        total = (total ^ byte) * _FNV_PRIME & _SIXTY_FOUR_BITS
    return total


def pages_for(size_bytes: int) -> int:
    """How many pages a page with so much in it takes."""
    return -(-size_bytes // PAGE_BYTES)


def meta_page(number: int, root: int, freelist: int, page_count: int) -> bytes:
    """Number 0 or 1, which is also its transaction's."""
    body = META_BODY.pack(MAGIC, VERSION, PAGE_BYTES, 0, root, 0, freelist, page_count, number)
    return _padded(PAGE.pack(number, META, 0, 0) + body + CHECKSUM.pack(checksum(body)))


def empty_freelist(number: int) -> bytes:
    return _padded(PAGE.pack(number, FREELIST, 0, 0))


def leaf_page(number: int, entries: Sequence[tuple[bytes, bytes]], flags: int = 0) -> bytes:
    """With its overflow.  `flags` are of all its elements."""
    place = ELEMENT_BYTES * len(entries)
    elements: list[bytes] = []
    contents: list[bytes] = []
    for key, value in entries:
        elements.append(LEAF_ELEMENT.pack(flags, place, len(key), len(value)))
        contents += (key, value)
        place += len(key) + len(value) - ELEMENT_BYTES
    return _page(number, LEAF, elements, contents)


def branch_page(number: int, children: Sequence[tuple[bytes, int]]) -> bytes:
    """With its overflow.  Each child with its first key."""
    place = ELEMENT_BYTES * len(children)
    elements, contents = [], []
    for key, child in children:
        elements.append(BRANCH_ELEMENT.pack(place, len(key), child))
        contents.append(key)
        place += len(key) - ELEMENT_BYTES
    return _page(number, BRANCH, elements, contents)


def _page(number: int, kind: int, elements: list[bytes], contents: list[bytes]) -> bytes:
    body = b"".join([*elements, *contents])
    overflow = pages_for(PAGE.size + len(body)) - 1
    return _padded(PAGE.pack(number, kind, len(elements), overflow) + body)


def _padded(page: bytes) -> bytes:
    return page + bytes(-len(page) % PAGE_BYTES)
