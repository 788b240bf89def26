"""The binary layout of bbolt pages, and functions that encode them.

bbolt uses the machine's byte order. This module assumes little-endian.
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Final

PAGE_BYTES: Final = 4096
MAGIC: Final = 0xED0CDAED
VERSION: Final = 2

BRANCH_PAGE_FLAG: Final = 0x01
LEAF_PAGE_FLAG: Final = 0x02
META_PAGE_FLAG: Final = 0x04
FREELIST_PAGE_FLAG: Final = 0x10
"""The page types, as stored in the flags of the page header."""
BUCKET_LEAF_FLAG: Final = 0x01
"""Marks a leaf element whose value is a bucket."""

PAGE_HEADER: Final = Struct("<QHHI")
"""The page ID, flags, element count and overflow page count."""
META_BODY: Final = Struct("<IIIIQQQQQ")
"""The magic number, version, page size, flags, root bucket's page ID and sequence, freelist page ID, page count and
transaction ID.
"""
CHECKSUM: Final = Struct("<Q")
"""The checksum of a meta page's body, stored right after it."""
BUCKET_HEADER: Final = Struct("<QQ")
"""A bucket's root page ID and sequence. A root of 0 means that an inline page follows this header."""
LEAF_ELEMENT: Final = Struct("<IIII")
"""The flags, key offset, key size and value size. The value directly follows the key."""
BRANCH_ELEMENT: Final = Struct("<IIQ")
"""The key offset, key size and child page ID. In both element types, offsets are relative to the element itself."""
ELEMENT_BYTES: Final = 16
"""The size of a leaf or branch element."""

_FNV_OFFSET_BASIS: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3
_UINT64_MASK: Final = (1 << 64) - 1


def checksum(body: bytes) -> int:
    """Return the 64-bit FNV-1a hash of `body`."""
    digest = _FNV_OFFSET_BASIS
    for byte in body:
        digest = (digest ^ byte) * _FNV_PRIME & _UINT64_MASK
    return digest


def pages_for(size_bytes: int) -> int:
    """Return the number of pages needed to hold `size_bytes`."""
    return -(-size_bytes // PAGE_BYTES)


def meta_page(page_id: int, root: int, freelist: int, page_count: int) -> bytes:
    """Encode meta page 0 or 1. The page ID is also used as its transaction ID."""
    body = META_BODY.pack(MAGIC, VERSION, PAGE_BYTES, 0, root, 0, freelist, page_count, page_id)
    return _padded(PAGE_HEADER.pack(page_id, META_PAGE_FLAG, 0, 0) + body + CHECKSUM.pack(checksum(body)))


def empty_freelist(page_id: int) -> bytes:
    return _padded(PAGE_HEADER.pack(page_id, FREELIST_PAGE_FLAG, 0, 0))


def leaf_page(page_id: int, entries: Sequence[tuple[bytes, bytes]], flags: int = 0) -> bytes:
    """Encode a leaf page and its overflow pages. `flags` applies to every element."""
    key_offset = ELEMENT_BYTES * len(entries)
    elements: list[bytes] = []
    contents: list[bytes] = []
    for key, value in entries:
        elements.append(LEAF_ELEMENT.pack(flags, key_offset, len(key), len(value)))
        contents += (key, value)
        key_offset += len(key) + len(value) - ELEMENT_BYTES
    return _encode_page(page_id, LEAF_PAGE_FLAG, elements, contents)


def branch_page(page_id: int, children: Sequence[tuple[bytes, int]]) -> bytes:
    """Encode a branch page and its overflow pages. Each child is given as its first key and its page ID."""
    key_offset = ELEMENT_BYTES * len(children)
    elements, contents = [], []
    for key, child in children:
        elements.append(BRANCH_ELEMENT.pack(key_offset, len(key), child))
        contents.append(key)
        key_offset += len(key) - ELEMENT_BYTES
    return _encode_page(page_id, BRANCH_PAGE_FLAG, elements, contents)


def _encode_page(page_id: int, page_flags: int, elements: list[bytes], contents: list[bytes]) -> bytes:
    body = b"".join([*elements, *contents])
    overflow = pages_for(PAGE_HEADER.size + len(body)) - 1
    return _padded(PAGE_HEADER.pack(page_id, page_flags, len(elements), overflow) + body)


def _padded(page: bytes) -> bytes:
    return page + bytes(-len(page) % PAGE_BYTES)
