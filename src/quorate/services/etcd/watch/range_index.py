"""An index that finds all watched ranges that contain a given key.

Almost every watch is on a single key or a prefix, so these are stored in dictionaries. A lookup tries the key itself,
and its prefix of each length that some watch uses. There are only a handful of such lengths however many watches there
are, and unlike an interval tree, the index needs no rebalancing. Clients choose the lengths, so the index keeps at most
`MAX_PREFIX_LENGTHS` of them, and none above `MAX_PREFIX_BYTES`. Other prefixes are treated as general ranges.

General ranges are sorted by start and stored in blocks that record their largest end. A lookup scans a block only if it
starts at or before the key and ends after it. For n ranges, that takes about n / 64 steps plus the matches. Adding or
removing a range moves at most one block's entries.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final, Generic, TypeAlias, TypeVar

T = TypeVar("T")

SINGLE_KEY: Final = b""
"""As a range end, selects only the key itself."""
NO_END: Final = b"\0"
"""As a range end, selects the key and all keys after it."""
MAX_PREFIX_LENGTHS: Final = 64
MAX_PREFIX_BYTES: Final = 1024
"""Every lookup copies and hashes up to this much of the key for each length."""
_MAX_BLOCK_SIZE: Final = 128

_Bounds: TypeAlias = tuple[bytes, bytes]
"""The first key and the exclusive end, which is empty if the range is unbounded."""


def prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys that start with `prefix`, or `NO_END` if there is none."""
    trimmed = prefix.rstrip(b"\xff")
    return trimmed[:-1] + bytes((trimmed[-1] + 1,)) if trimmed else NO_END


def _prefix_of(key: bytes, end: bytes) -> bytes | None:
    """Return the prefix that selects exactly this range, or None if the range is not a prefix range."""
    if key == b"\0" and end == NO_END:
        return b""  # The empty key is not valid, so this range covers all keys.
    return key if end == prefix_end(key) else None


class RangeIndex(Generic[T]):
    """Maps watched etcd key ranges to items, and finds all items whose range contains a given key."""

    __slots__ = ("_by_key", "_by_prefix", "_intervals", "_prefix_lengths", "has_ranges")

    def __init__(self) -> None:
        self._by_key: dict[bytes, list[T]] = {}
        self._by_prefix: dict[bytes, list[T]] = {}
        """A prefix is stored either here or in `_intervals`, never in both."""
        self._prefix_lengths: dict[int, int] = {}
        """The number of prefixes in `_by_prefix` that have each length."""
        self._intervals: _IntervalList[T] = _IntervalList()
        self.has_ranges = False

    def add(self, key: bytes, end: bytes, item: T) -> None:
        if end == SINGLE_KEY:
            self._by_key.setdefault(key, []).append(item)
            return
        self.has_ranges = True
        prefix = _prefix_of(key, end)
        if prefix is None or not self._can_index_prefix(prefix):
            self._intervals.add((key, _upper_bound(end)), item)
            return
        if prefix not in self._by_prefix:
            self._by_prefix[prefix] = []
            self._prefix_lengths[len(prefix)] = self._prefix_lengths.get(len(prefix), 0) + 1
        self._by_prefix[prefix].append(item)

    def remove(self, key: bytes, end: bytes, item: T) -> None:
        """Remove `item`, which must have been added with the same range."""
        if end == SINGLE_KEY:
            if _remove_item(self._by_key, key, item):
                del self._by_key[key]
            return
        prefix = _prefix_of(key, end)
        if prefix is None or prefix not in self._by_prefix:
            self._intervals.remove((key, _upper_bound(end)), item)
        elif _remove_item(self._by_prefix, prefix, item):
            del self._by_prefix[prefix]
            self._prefix_lengths[len(prefix)] -= 1
            if not self._prefix_lengths[len(prefix)]:
                del self._prefix_lengths[len(prefix)]
        self.has_ranges = bool(self._by_prefix) or not self._intervals.is_empty()

    def _can_index_prefix(self, prefix: bytes) -> bool:
        """Return whether `prefix` belongs in `_by_prefix`."""
        if not prefix:
            return True  # The empty prefix is always indexed here, because its range starts at a different key.
        if len(prefix) > MAX_PREFIX_BYTES or (prefix, _upper_bound(prefix_end(prefix))) in self._intervals:
            return False
        return len(prefix) in self._prefix_lengths or len(self._prefix_lengths) < MAX_PREFIX_LENGTHS

    def find(self, key: bytes) -> Sequence[T]:
        """Return all items whose range contains `key`."""
        exact = self._by_key.get(key, ())
        if not self.has_ranges:
            return exact
        matches = [*exact]
        for length in self._prefix_lengths:
            if length <= len(key):
                matches += self._by_prefix.get(key[:length], ())
        self._intervals.find(key, matches)
        return matches


def _upper_bound(end: bytes) -> bytes:
    return b"" if end == NO_END else end


def _remove_item(table: dict[bytes, list[T]], key: bytes, item: T) -> bool:
    """Remove `item` from the list at `key`, and return whether that list is now empty."""
    items = table[key]
    items.remove(item)
    return not items


class _IntervalBlock:
    """A run of consecutive watched key ranges in an `_IntervalList`, with the largest end among them."""

    __slots__ = ("bounds", "max_end")

    def __init__(self, bounds: list[_Bounds]) -> None:
        self.bounds = bounds
        """Sorted, and never empty."""
        self.max_end = b""
        self.recompute_max_end()

    def recompute_max_end(self) -> None:
        ends = [end for _, end in self.bounds]
        self.max_end = b"" if b"" in ends else max(ends)


def _first_bounds(block: _IntervalBlock) -> _Bounds:
    return block.bounds[0]


class _IntervalList(Generic[T]):
    """Stores general key ranges in sorted blocks, and finds those that contain a key."""

    __slots__ = ("_blocks", "_items")

    def __init__(self) -> None:
        self._blocks: list[_IntervalBlock] = []
        """Sorted by their first range."""
        self._items: dict[_Bounds, list[T]] = {}

    def is_empty(self) -> bool:
        return not self._items

    def __contains__(self, bounds: _Bounds) -> bool:
        return bounds in self._items

    def add(self, bounds: _Bounds, item: T) -> None:
        items = self._items.get(bounds)
        if items is not None:
            items.append(item)
            return
        self._items[bounds] = [item]
        if not self._blocks:
            self._blocks.append(_IntervalBlock([bounds]))
            return
        block_index = self._find_block(bounds)
        block = self._blocks[block_index]
        block.bounds.insert(bisect_left(block.bounds, bounds), bounds)
        if len(block.bounds) > _MAX_BLOCK_SIZE:
            half = len(block.bounds) // 2
            self._blocks.insert(block_index + 1, _IntervalBlock(block.bounds[half:]))
            del block.bounds[half:]
            block.recompute_max_end()
        elif block.max_end and (not bounds[1] or bounds[1] > block.max_end):
            block.max_end = bounds[1]

    def remove(self, bounds: _Bounds, item: T) -> None:
        self._items[bounds].remove(item)
        if self._items[bounds]:
            return
        del self._items[bounds]
        block_index = self._find_block(bounds)
        block = self._blocks[block_index]
        del block.bounds[bisect_left(block.bounds, bounds)]
        if not block.bounds:
            del self._blocks[block_index]
        elif bounds[1] == block.max_end:
            block.recompute_max_end()

    def _find_block(self, bounds: _Bounds) -> int:
        """Return the index of the block that contains `bounds`, or that it should be inserted into."""
        return max(0, bisect_right(self._blocks, bounds, key=_first_bounds) - 1)

    def find(self, key: bytes, matches: list[T]) -> None:
        for block in self._blocks:
            if block.bounds[0][0] > key:
                return
            if block.max_end and block.max_end <= key:
                continue
            for start, end in block.bounds:
                if start > key:
                    return
                if not end or key < end:
                    matches += self._items[start, end]
