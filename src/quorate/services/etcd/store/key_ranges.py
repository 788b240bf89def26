"""Sets of keys made of ranges, for the question whether all keys of another range are in it."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from operator import itemgetter
from typing import Final

NO_END: Final = b"\0"
"""As the end of a range: the key and all behind it.  An empty end stands for the key alone."""


class Ranges:
    """(key, end) as in a RangeRequest.  Those that touch are one."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        """Of each of `_starts` the first key behind its range; None where there is none."""
        for start, range_end in sorted(ranges, key=itemgetter(0)):
            end = None if range_end == NO_END else range_end or start + b"\0"
            if not self._ends or self._is_behind(start):
                self._starts.append(start)
                self._ends.append(end)
            elif end is None or self._is_behind(end):
                self._ends[-1] = end

    def _is_behind(self, key: bytes) -> bool:
        """The last range so far."""
        last = self._ends[-1]
        return last is not None and key > last

    def has(self, key: bytes) -> bool:
        place = bisect_right(self._starts, key) - 1
        if place < 0:
            return False
        end = self._ends[place]
        return end is None or key < end

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """All keys of this range.  Of an empty one its first, as in etcd."""
        if not range_end:
            return self.has(key)
        place = bisect_right(self._starts, key) - 1
        if place < 0:
            return False
        end = self._ends[place]
        return end is None or (range_end != NO_END and key < end and range_end <= end)
