"""Rows in the order of their keys, and exact snapshots of them while they change.

A snapshot is of the moment at which it was begun.  It walks through the table, a piece at a time.  From that moment on
the table keeps the first pre-image of each row behind the walk that is changed, made or deleted; the walk leaves those
out, and they are written in the end.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, TypeAlias
from zlib import crc32

from quorate.services.common.sorted_keys import SortedKeys

Row: TypeAlias = tuple[int, bytes]
"""(revision of the commit that wrote it, data)"""
Rows: TypeAlias = list[tuple[bytes, int, bytes]]
"""Key, revision and data of each."""

ROWS_AT_ONCE: Final = 1000
"""In a slice of a snapshot, and in a part that replicas compare; about a millisecond's work."""
BYTES_AT_ONCE: Final = 128 << 10
"""A slice or part ends with the row that passes this."""
SHARDS: Final = 64
"""Dicts by `crc32(key)`: the longest stop that one of them makes when it grows is short at a million rows too."""


class Table:
    """See the module's head."""

    __slots__ = ("_keys", "_preimages", "_shards", "_walked", "key_bytes", "rows_at_once", "size_bytes")

    def __init__(self) -> None:
        self._shards: list[dict[bytes, Row]] = [{} for _ in range(SHARDS)]
        self._keys = SortedKeys()
        self._preimages: dict[bytes, Row | None] | None = None
        """While a snapshot is open.  None in it: there was no such row."""
        self._walked = b""
        """The snapshot has written the rows before this key."""
        self.rows_at_once = ROWS_AT_ONCE
        """Where there is little, fewer make a snapshot of many slices."""
        self.size_bytes = 0
        """Of all data, without the keys."""
        self.key_bytes = 0
        """Of all keys."""

    def __len__(self) -> int:
        return len(self._keys)

    def get(self, key: bytes) -> Row | None:
        return self._shards[crc32(key) % SHARDS].get(key)

    def keys(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """The first so many of [start, end); `end` None is no end."""
        return self._keys.take(start, end, limit)

    def put(self, key: bytes, revision: int, data: bytes) -> None:
        shard = self._shards[crc32(key) % SHARDS]
        before = shard.get(key)
        if self._preimages is not None:
            self._keep(key, before)
        if before is None:
            self._keys.add(key)
            self.key_bytes += len(key)
        else:
            self.size_bytes -= len(before[1])
        self.size_bytes += len(data)
        shard[key] = (revision, data)

    def delete(self, key: bytes) -> None:
        """Of a row that is there."""
        before = self._shards[crc32(key) % SHARDS].pop(key)
        if self._preimages is not None:
            self._keep(key, before)
        self.size_bytes -= len(before[1])
        self._keys.remove(key)
        self.key_bytes -= len(key)

    def load(self, rows: Rows) -> None:
        """Put rows that are not there yet, and of which no snapshot is open."""
        for key, revision, data in rows:
            self._shards[crc32(key) % SHARDS][key] = (revision, data)
            self.size_bytes += len(data)
            self.key_bytes += len(key)
        self._keys.add_all(sorted(key for key, _, _ in rows))

    def _keep(self, key: bytes, before: Row | None) -> None:
        assert self._preimages is not None
        if key >= self._walked:
            self._preimages.setdefault(key, before)

    # --- snapshots ---------------------------------------------------------------------------

    def begin_snapshot(self) -> None:
        """From now on pre-images are kept, until `end_snapshot`."""
        assert self._preimages is None, "one snapshot at a time"
        self._preimages = {}
        self._walked = b""

    def end_snapshot(self) -> dict[bytes, Row | None]:
        preimages, self._preimages = self._preimages, None
        return preimages or {}

    def snapshot(self) -> Iterator[Rows]:
        """The rows of the moment of `begin_snapshot`, in pieces; ends it."""
        assert self._preimages is not None
        while keys := self._keys.take(self._walked, None, self.rows_at_once):
            piece: Rows = []
            room_bytes = BYTES_AT_ONCE
            for key in keys:
                self._walked = key + b"\0"
                if key not in self._preimages:
                    row = self.get(key)
                    assert row is not None
                    piece.append((key, *row))
                    room_bytes -= len(row[1])
                if room_bytes <= 0:
                    break
            yield piece
        yield from self._pieces(self.end_snapshot())

    def _pieces(self, preimages: dict[bytes, Row | None]) -> Iterator[Rows]:
        piece: Rows = []
        room_bytes = BYTES_AT_ONCE
        for key, row in preimages.items():
            if row is not None:
                piece.append((key, *row))
                room_bytes -= len(row[1])
            if len(piece) >= self.rows_at_once or room_bytes <= 0:
                yield piece
                piece, room_bytes = [], BYTES_AT_ONCE
        yield piece

    # --- comparison --------------------------------------------------------------------------

    def ranges(self) -> Iterator[tuple[bytes, bytes | None]]:
        """[start, end) of parts of about equal work, whatever is changed between two of them."""
        start = b""
        while True:
            keys = self._keys.take(start, None, ROWS_AT_ONCE)
            room_bytes = BYTES_AT_ONCE
            end = None if len(keys) < ROWS_AT_ONCE else keys[-1] + b"\0"
            for key in keys:
                room_bytes -= len((self.get(key) or (0, b""))[1])
                if room_bytes <= 0:
                    end = key + b"\0"
                    break
            yield start, end
            if end is None:
                return
            start = end

    def checksum(self, start: bytes, end: bytes | None, total: int) -> int:
        """`total` goes on with the rows of a range."""
        for key in self._keys.take(start, end, 2 * ROWS_AT_ONCE):
            revision, data = self.get(key) or (0, b"")
            total = crc32(data, crc32(b"%d %d %b" % (revision, len(key), key), total))
        return total
