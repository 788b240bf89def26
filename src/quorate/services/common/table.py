"""A sorted key-value table that can produce a consistent snapshot incrementally while it is being changed.

A snapshot reflects the moment at which it began, but scans the table one chunk at a time. When a row that the scan has
not yet reached is first changed, created or deleted, the table saves its pre-image. The scan skips such rows, and their
pre-images are written at the end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, TypeAlias
from zlib import crc32

import msgspec

from quorate.services.common.quota import shrink
from quorate.services.common.sorted_keys import SortedKeys

Row: TypeAlias = tuple[int, bytes]
"""The revision of the commit that wrote the row, and the row's data."""
Rows: TypeAlias = list[tuple[bytes, int, bytes]]
"""A list of (key, revision, data) tuples."""

CHUNK_ROWS: Final = 1000
"""The maximum number of rows in a snapshot chunk or a checksum range. They take about a millisecond to process."""
CHUNK_BYTES: Final = 128 << 10
"""A chunk or range ends with the row that reaches this size."""
ROW_OVERHEAD_BYTES: Final = 300
"""The memory that a row uses in addition to its key and data. It measures 200 to 250 bytes."""
BUCKET_COUNT: Final = 64
"""Rows are spread over this many dicts by `crc32(key)`, so resizing one causes only a short stall at a million rows."""

_decode_rows: Final = msgspec.msgpack.Decoder(list[tuple[bytes, tuple[int, bytes]]]).decode


def _revision_of(buckets: list[dict[bytes, Row]], key: bytes) -> int:
    return buckets[crc32(key) % BUCKET_COUNT][key][0]


class Table:
    """A sorted in-memory table from keys to revision and data, with copy-on-write snapshots."""

    __slots__ = (
        "_buckets",
        "_preimages",
        "_snapshot_cursor",
        "chunk_rows",
        "key_bytes",
        "observer",
        "read_bytes",
        "size_bytes",
        "sorted_keys",
    )

    def __init__(self) -> None:
        self._buckets: list[dict[bytes, Row]] = [{} for _ in range(BUCKET_COUNT)]
        self.sorted_keys = SortedKeys(partial(_revision_of, self._buckets))
        """The keys, with their revisions as values. Only the table may change them."""
        self._preimages: dict[bytes, Row | None] | None = None
        """The original versions of changed rows, while a snapshot is open. A value of None means that the row did not
        exist.
        """
        self._snapshot_cursor = b""
        """The snapshot has scanned all rows before this key."""
        self.chunk_rows = CHUNK_ROWS
        """Can be lowered so that even a small table produces a snapshot with many chunks."""
        self.size_bytes = 0
        """The total size of the rows' data, excluding keys."""
        self.key_bytes = 0
        """The total size of the keys."""
        self.read_bytes = 0
        """The total size of the data that `get` has returned. Its growth measures the work of decoding rows."""
        self.observer: Callable[[bytes, bytes | None, bytes | None], None] | None = None
        """Receives the key, the old data and the new data of each `put` and `delete`. It must not use the table."""

    def __len__(self) -> int:
        return len(self.sorted_keys)

    def memory_bytes(self) -> int:
        """Return the estimated memory use of the rows, which counts against a storage quota."""
        return ROW_OVERHEAD_BYTES * len(self.sorted_keys) + self.key_bytes + self.size_bytes

    def get(self, key: bytes) -> Row | None:
        row = self._buckets[crc32(key) % BUCKET_COUNT].get(key)
        if row is not None:
            self.read_bytes += len(row[1])
        return row

    def keys(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Return the first `limit` keys in [start, end). If `end` is None, the range has no upper bound."""
        return self.sorted_keys.take(start, end, limit)

    def last_keys(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Return the last `limit` keys in [start, end), in descending order."""
        return self.sorted_keys.take_last(start, end, limit)

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in [start, end), without visiting them."""
        return self.sorted_keys.count(start, end)

    def put(self, key: bytes, revision: int, data: bytes) -> None:
        bucket = self._buckets[crc32(key) % BUCKET_COUNT]
        old_row = bucket.get(key)
        if self._preimages is not None:
            self._save_preimage(key, old_row)
        bucket[key] = (revision, data)
        if old_row is None:
            self.sorted_keys.add(key, revision)
            self.key_bytes += len(key)
        else:
            self.sorted_keys.on_value_change(key, revision)
            self.size_bytes -= len(old_row[1])
        self.size_bytes += len(data)
        if self.observer is not None:
            self.observer(key, None if old_row is None else old_row[1], data)

    def delete(self, key: bytes) -> None:
        """Delete a row, which must exist."""
        old_row = self._buckets[crc32(key) % BUCKET_COUNT].pop(key)
        if self._preimages is not None:
            self._save_preimage(key, old_row)
        self.size_bytes -= len(old_row[1])
        self.sorted_keys.remove(key)
        self.key_bytes -= len(key)
        if self.observer is not None:
            self.observer(key, old_row[1], None)

    def load(self, rows: Rows) -> None:
        """Insert rows in bulk. The keys must be new, and no snapshot may be open."""
        for key, revision, data in rows:
            self._buckets[crc32(key) % BUCKET_COUNT][key] = (revision, data)
            self.size_bytes += len(data)
            self.key_bytes += len(key)
        self.sorted_keys.add_all(sorted(key for key, _, _ in rows))

    def repack(self) -> Iterator[int]:
        """Replace each row with a copy, and yield the work of each step. The table may change in between.

        After most rows were deleted, the remaining ones keep nearly every page of memory in use. The copies fill the
        gaps. With an eighth of 85 MiB of 2 kB rows left, this halves the resident size after `malloc_trim`.
        """
        for start, end in self.ranges():
            keys = self.sorted_keys.take(start, end, CHUNK_ROWS)
            rows = [(key, self._buckets[crc32(key) % BUCKET_COUNT].pop(key)) for key in keys]
            copies = _decode_rows(msgspec.msgpack.encode(rows))
            self.sorted_keys.remove_all(keys)
            for key, row in copies:
                self._buckets[crc32(key) % BUCKET_COUNT][key] = row
            self.sorted_keys.add_all([key for key, _ in copies])
            yield 4 * len(keys) + 50
        for bucket in self._buckets:
            shrink(bucket)
            yield len(bucket) // 50

    def _save_preimage(self, key: bytes, old_row: Row | None) -> None:
        assert self._preimages is not None
        if key >= self._snapshot_cursor:
            self._preimages.setdefault(key, old_row)

    # --- snapshots ---------------------------------------------------------------------------

    def begin_snapshot(self) -> None:
        """Start saving pre-images, until `end_snapshot` is called."""
        assert self._preimages is None, "one snapshot at a time"
        self._preimages = {}
        self._snapshot_cursor = b""

    def end_snapshot(self) -> dict[bytes, Row | None]:
        preimages, self._preimages = self._preimages, None
        return preimages or {}

    def snapshot(self) -> Iterator[Rows]:
        """Yield the rows as they were at `begin_snapshot` in chunks, and then end the snapshot."""
        assert self._preimages is not None
        while keys := self.sorted_keys.take(self._snapshot_cursor, None, self.chunk_rows):
            chunk: Rows = []
            budget_bytes = CHUNK_BYTES
            for key in keys:
                self._snapshot_cursor = key + b"\0"
                if key not in self._preimages:
                    row = self.get(key)
                    assert row is not None
                    chunk.append((key, *row))
                    budget_bytes -= len(row[1])
                if budget_bytes <= 0:
                    break
            yield chunk
        yield from self._preimage_chunks(self.end_snapshot())

    def _preimage_chunks(self, preimages: dict[bytes, Row | None]) -> Iterator[Rows]:
        chunk: Rows = []
        budget_bytes = CHUNK_BYTES
        for key, row in preimages.items():
            if row is not None:
                chunk.append((key, *row))
                budget_bytes -= len(row[1])
            if len(chunk) >= self.chunk_rows or budget_bytes <= 0:
                yield chunk
                chunk, budget_bytes = [], CHUNK_BYTES
        yield chunk

    # --- checksums -------------------------------------------------------------------------------------

    def ranges(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield [start, end) ranges of similar cost that cover all keys. The table may change between iterations."""
        start = b""
        while True:
            keys = self.sorted_keys.take(start, None, CHUNK_ROWS)
            budget_bytes = CHUNK_BYTES
            end = None if len(keys) < CHUNK_ROWS else keys[-1] + b"\0"
            for key in keys:
                budget_bytes -= len((self.get(key) or (0, b""))[1])
                if budget_bytes <= 0:
                    end = key + b"\0"
                    break
            yield start, end
            if end is None:
                return
            start = end

    def checksum(self, start: bytes, end: bytes | None, crc: int) -> int:
        """Return `crc` updated with the rows in [start, end), but with at most the first `2 * CHUNK_ROWS` of them."""
        for key in self.sorted_keys.take(start, end, 2 * CHUNK_ROWS):
            revision, data = self.get(key) or (0, b"")
            crc = crc32(data, crc32(b"%d %d %b" % (revision, len(key), key), crc))
        return crc
