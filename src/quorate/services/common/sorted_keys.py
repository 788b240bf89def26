"""A sorted set of byte-string keys with range queries, stored as a list of sorted chunks.

An insertion moves the keys of at most one chunk, and a range is counted by adding up the lengths of its chunks.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Final

_MAX_CHUNK_KEYS: Final = 1024
_MERGE_THRESHOLD: Final = _MAX_CHUNK_KEYS // 4
"""A chunk with fewer keys is merged with a neighbor, provided that the result is at most half full."""
_REBUILD_THRESHOLD: Final = 16
"""Up to this many keys are added to or removed from a chunk individually. For more, the chunk is rebuilt."""


class SortedKeys:
    """A sorted set of byte-string keys that supports range scans, range counts and copy-on-write snapshots.

    Ranges are half-open, `[start, end)`. An `end` of `None` means that there is no upper bound. `max_value` needs
    `value_of`, which returns a non-negative number for each key in the set.
    """

    __slots__ = ("_ceilings", "_chunks", "_count", "_is_shared", "_lower_bounds", "_value_of")

    def __init__(self, value_of: Callable[[bytes], int] | None = None) -> None:
        self._value_of = value_of
        self._ceilings = [0]
        """For each chunk, a number that is at least the value of each of its keys."""
        self._chunks: list[list[bytes]] = [[]]
        self._lower_bounds = [b""]
        """For each chunk, a key that is at most its smallest key and greater than all keys of the earlier chunks."""
        self._count = 0
        self._is_shared = [False]
        """For each chunk, whether a `copy` or a reader of `snapshot_range` may still refer to it."""

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[bytes]:
        for chunk in self._chunks:
            yield from chunk

    def copy(self) -> SortedKeys:
        """Return a set with the same keys, without their values. The two share their chunks until they change them."""
        self._is_shared = [True] * len(self._chunks)
        other = SortedKeys()
        other._chunks, other._lower_bounds, other._count = self._chunks.copy(), self._lower_bounds.copy(), self._count
        other._is_shared, other._ceilings = self._is_shared.copy(), [0] * len(self._chunks)
        return other

    def _writable_chunk(self, chunk_index: int) -> list[bytes]:
        """Return a chunk that may be modified. If it is shared with a reader, replace it with a copy first."""
        chunk = self._chunks[chunk_index]
        if self._is_shared[chunk_index]:
            self._is_shared[chunk_index] = False
            self._chunks[chunk_index] = chunk = chunk.copy()
        return chunk

    def add(self, key: bytes, value: int = 0) -> None:
        """Add a key, which must not be in the set."""
        chunk_index = bisect_right(self._lower_bounds, key) - 1
        chunk = self._writable_chunk(chunk_index)
        insort(chunk, key)
        self._count += 1
        if value > self._ceilings[chunk_index]:
            self._ceilings[chunk_index] = value
        if len(chunk) > _MAX_CHUNK_KEYS:
            # Values usually grow. Both halves can then keep the ceiling, which saves reading the whole chunk.
            self._split(chunk_index, value if value == self._ceilings[chunk_index] else 0)

    def _split(self, chunk_index: int, ceiling: int = 0) -> None:
        """Replace a chunk with chunks that are half full. The last one also takes the remainder."""
        chunk, size = self._chunks[chunk_index], _MAX_CHUNK_KEYS // 2
        chunks = [chunk[offset : offset + size] for offset in range(0, len(chunk) - size + 1, size)]
        chunks[-1] += chunk[len(chunks) * size :]
        self._chunks[chunk_index : chunk_index + 1] = chunks
        self._lower_bounds[chunk_index + 1 : chunk_index + 1] = [upper[0] for upper in chunks[1:]]
        self._is_shared[chunk_index : chunk_index + 1] = [False] * len(chunks)
        self._ceilings[chunk_index : chunk_index + 1] = [ceiling or self._max_value_of(each) for each in chunks]

    def remove(self, key: bytes) -> None:
        """Remove a key, which must be in the set."""
        chunk_index = bisect_right(self._lower_bounds, key) - 1
        chunk = self._writable_chunk(chunk_index)
        index = bisect_left(chunk, key)
        assert chunk[index] == key
        del chunk[index]
        self._count -= 1
        if len(chunk) < _MERGE_THRESHOLD and len(self._chunks) > 1:
            self._merge_with_next(max(chunk_index - 1, 0))

    def add_all(self, keys: list[bytes]) -> None:
        """Add keys, one chunk at a time. They must be sorted and must not be in the set."""
        start = 0
        while start < len(keys):
            chunk_index, stop = self._next_run(keys, start)
            chunk = self._writable_chunk(chunk_index)
            if stop - start <= _REBUILD_THRESHOLD:
                for key in keys[start:stop]:
                    insort(chunk, key)
            else:
                chunk += keys[start:stop]
                chunk.sort()
            if len(chunk) > _MAX_CHUNK_KEYS:
                self._split(chunk_index)
            elif self._value_of is not None:
                self.on_value_change(keys[start], self._max_value_of(keys[start:stop]))
            start = stop
        self._count += len(keys)

    def remove_all(self, keys: list[bytes]) -> None:
        """Remove keys, one chunk at a time. They must be sorted and must be in the set."""
        start = 0
        while start < len(keys):
            chunk_index, stop = self._next_run(keys, start)
            chunk = self._writable_chunk(chunk_index)
            index = bisect_left(chunk, keys[start])
            if chunk[index : index + stop - start] == keys[start:stop]:
                del chunk[index : index + stop - start]
            elif stop - start <= _REBUILD_THRESHOLD:
                for key in keys[start:stop]:
                    index = bisect_left(chunk, key)
                    assert chunk[index] == key
                    del chunk[index]
            else:
                removed = set(keys[start:stop])
                remaining = [key for key in chunk if key not in removed]
                assert len(chunk) - len(remaining) == stop - start
                chunk[:] = remaining
            start = stop
            if not chunk and len(self._chunks) > 1:
                del self._chunks[chunk_index], self._is_shared[chunk_index], self._ceilings[chunk_index]
                # The previous chunk takes over the key range, or the next chunk if this was the first.
                del self._lower_bounds[max(chunk_index, 1)]
            elif len(chunk) < _MERGE_THRESHOLD and len(self._chunks) > 1:
                self._merge_with_next(max(chunk_index - 1, 0))
        self._count -= len(keys)

    def _next_run(self, keys: list[bytes], start: int) -> tuple[int, int]:
        """Return the index of the chunk for `keys[start]`, and the index of the first key for a later chunk."""
        chunk_index = bisect_right(self._lower_bounds, keys[start]) - 1
        if chunk_index + 1 == len(self._lower_bounds):
            return chunk_index, len(keys)
        return chunk_index, bisect_left(keys, self._lower_bounds[chunk_index + 1], start)

    def _merge_with_next(self, chunk_index: int) -> None:
        """Merge a chunk with the next one if the result is at most half full."""
        first, second = self._chunks[chunk_index : chunk_index + 2]
        if len(first) + len(second) <= _MAX_CHUNK_KEYS // 2:
            self._chunks[chunk_index : chunk_index + 2] = [first + second]
            self._is_shared[chunk_index : chunk_index + 2] = [False]
            self._ceilings[chunk_index : chunk_index + 2] = [max(self._ceilings[chunk_index : chunk_index + 2])]
            del self._lower_bounds[chunk_index + 1]

    def on_value_change(self, key: bytes, value: int) -> None:
        """Record the new value of a key in the set."""
        chunk_index = bisect_right(self._lower_bounds, key) - 1
        self._ceilings[chunk_index] = max(self._ceilings[chunk_index], value)

    def max_value(self, start: bytes, end: bytes | None, best: int) -> int:
        """Return the maximum of `best` and the values in the range. This usually reads one to three chunks."""
        first, offset = self._locate(start)
        last, stop = self._locate_end(end)
        for index in sorted(range(first, last + 1), key=self._ceilings.__getitem__, reverse=True):
            if self._ceilings[index] <= best:
                break
            keys = self._chunks[index][offset if index == first else 0 : stop if index == last else None]
            best = max(best, self._max_value_of(keys))
        return best

    def _max_value_of(self, keys: list[bytes]) -> int:
        return 0 if self._value_of is None else max(map(self._value_of, keys), default=0)

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in the range."""
        chunks = self._chunks
        first, offset = self._locate(start)
        last, stop = self._locate_end(end)
        if (last, stop) <= (first, offset):
            return 0
        return sum(map(len, chunks[first:last])) + stop - offset

    def estimate_count(self, start: bytes, end: bytes | None) -> int:
        """Approximate `count` from the number of chunks that the range spans."""
        first = bisect_right(self._lower_bounds, start)
        last = len(self._lower_bounds) if end is None else bisect_right(self._lower_bounds, end)
        return max(last - first, 0) * (self._count // len(self._chunks))

    def take(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Return the first `limit` keys of the range."""
        first, offset = self._locate(start)
        last, stop = self._locate_end(end)
        if (last, stop) <= (first, offset):
            return []
        if first == last:
            return self._chunks[first][offset : min(stop, offset + limit)]
        keys = self._chunks[first][offset : offset + limit]
        for chunk_index in range(first + 1, last + 1):
            if len(keys) >= limit:
                break
            chunk = self._chunks[chunk_index]
            remaining = limit - len(keys)
            keys += chunk[: min(stop, remaining)] if chunk_index == last else chunk[:remaining]
        return keys

    def with_prefix(self, prefix: bytes) -> list[bytes]:
        """Return the keys that consist of `prefix` and UTF-8 text, which never contains the byte 0xFF."""
        index, offset = self._locate(prefix)
        chunk, end = self._chunks[index], prefix + b"\xff"
        stop = bisect_left(chunk, end, offset)
        return chunk[offset:stop] if stop < len(chunk) else self.take(prefix, end, self._count)

    def iter_range(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Iterate lazily over the range. The set must not be modified during the iteration."""
        first, offset = self._locate(start)
        last, stop = self._locate_end(end)
        for chunk_index in range(first, last + 1):
            chunk = self._chunks[chunk_index]
            yield from islice(chunk, offset if chunk_index == first else 0, stop if chunk_index == last else len(chunk))

    def take_last(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Return the last `limit` keys of the range, in descending order."""
        first, offset = self._locate(start)
        last, stop = self._locate_end(end)
        keys: list[bytes] = []
        while (first, offset) < (last, stop) and len(keys) < limit:
            bottom = offset if last == first else 0
            chunk = self._chunks[last][max(bottom, stop - (limit - len(keys))) : stop]
            chunk.reverse()
            keys += chunk
            last -= 1
            stop = len(self._chunks[last])
        return keys

    def snapshot_range(
        self, start: bytes, end: bytes | None, limit: int, is_descending: bool = False
    ) -> Iterable[bytes]:
        """Return the same keys as `take` or `take_last`, as an iterable that later modifications do not affect.

        Large ranges are not copied, because a million keys would take 30 ms and 8 MB per reader. Their chunks are
        marked as shared instead, and are copied on write.
        """
        if limit <= _MAX_CHUNK_KEYS:
            return (self.take_last if is_descending else self.take)(start, end, limit)
        first, offset = self._locate(start)
        last, stop = self._locate_end(end)
        if (last, stop) <= (first, offset):
            return []
        chunks = self._chunks[first : last + 1]
        chunks[-1] = chunks[-1][:stop]
        chunks[0] = chunks[0][offset:]
        # The first and last chunks are already copies.
        self._is_shared[first + 1 : last] = [True] * (len(chunks) - 2)
        if is_descending:
            chunks.reverse()
            return islice(chain.from_iterable(map(reversed, chunks)), limit)
        return islice(chain.from_iterable(chunks), limit)

    def _locate(self, key: bytes) -> tuple[int, int]:
        """Return the chunk index and the offset of the first key that is not less than `key`."""
        chunk_index = bisect_right(self._lower_bounds, key) - 1
        return chunk_index, bisect_left(self._chunks[chunk_index], key)

    def _locate_end(self, end: bytes | None) -> tuple[int, int]:
        if end is None:
            return len(self._chunks) - 1, len(self._chunks[-1])
        return self._locate(end)
