"""A set of key ranges for permission checks, which tests whether a key or a whole range is covered."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from operator import itemgetter
from typing import Final

NO_END: Final = b"\0"
"""As a `range_end`, this means all keys from the start key on. An empty `range_end` means only the start key."""


class KeyRangeSet:
    """An immutable union of etcd key ranges, against which permission checks test a key or a whole range.

    Overlapping and adjacent ranges are merged.
    """

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        """The exclusive end of the range at the same index in `_starts`, or None if it is unbounded."""
        for start, range_end in sorted(ranges, key=itemgetter(0)):
            end = None if range_end == NO_END else range_end or start + b"\0"
            if not self._ends or self._is_past_last_range(start):
                self._starts.append(start)
                self._ends.append(end)
            elif end is None or self._is_past_last_range(end):
                self._ends[-1] = end

    def _is_past_last_range(self, key: bytes) -> bool:
        """Return whether `key` is greater than the end of the last range added."""
        last_end = self._ends[-1]
        return last_end is not None and key > last_end

    def contains(self, key: bytes) -> bool:
        index = bisect_right(self._starts, key) - 1
        if index < 0:
            return False
        end = self._ends[index]
        return end is None or key < end

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """Return whether the set contains the whole range. For an empty range, only `key` is checked, as in etcd."""
        if not range_end:
            return self.contains(key)
        index = bisect_right(self._starts, key) - 1
        if index < 0:
            return False
        end = self._ends[index]
        return end is None or (range_end != NO_END and key < end and range_end <= end)
