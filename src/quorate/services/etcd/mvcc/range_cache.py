"""Caches the current versions of recently listed keys, encoded as fields of a RangeResponse.

A version is spread over six objects, and most of the time of listing it goes into CPU cache misses. Clients list the
same ranges again and again while few of the keys change, so entries are invalidated one key at a time.
"""

from __future__ import annotations

from typing import Final

from quorate.services.etcd.mvcc.encoding import encode_field
from quorate.services.etcd.mvcc.key_value import KeyVersion

MAX_CACHE_BYTES: Final = 16 << 20
ENTRY_OVERHEAD_BYTES: Final = 512
"""This is more than an entry needs. It limits their number, because a full cache is cleared in one step."""


class RangeCache:
    """The encoded form of some keys of a `Keyspace`, which calls `invalidate` for every put.

    A deleted key keeps its entry, so the caller must look up only keys that exist.
    """

    __slots__ = ("_size_bytes", "fields")

    def __init__(self) -> None:
        self.fields: Final[dict[bytes, bytes]] = {}
        self._size_bytes = 0

    def add(self, version: KeyVersion) -> bytes:
        """Encode, store and return the current version of a key that has no entry."""
        if self._size_bytes > MAX_CACHE_BYTES:
            self.fields.clear()
            self._size_bytes = 0
        field = self.fields[version.key] = encode_field(b"\x12", version)
        self._size_bytes += ENTRY_OVERHEAD_BYTES + len(version.key) + len(field)
        return field

    def invalidate(self, key: bytes) -> None:
        if self._size_bytes and key in self.fields:
            self._size_bytes -= ENTRY_OVERHEAD_BYTES + len(key) + len(self.fields.pop(key))
