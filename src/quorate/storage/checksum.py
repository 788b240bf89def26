"""CRC-32C (Castagnoli), the checksum of the WAL, snapshots and backups, and of etcd's hashes."""

from __future__ import annotations

from typing import Final, Protocol

import anycrc


class _Checksum(Protocol):
    def __call__(self, data: bytes, previous: int = 0, /) -> int: ...


crc32c: Final[_Checksum] = anycrc.Model("CRC32C").calc
"""Returns the checksum of `data`. As with `zlib.crc32`, `previous` is the checksum of the bytes before it."""
