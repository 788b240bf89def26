"""A histogram of durations that is cheap enough to update for every request.

prometheus-client's histogram takes a lock and about 1.5 µs per observation, which is half the cost of a ZooKeeper read.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

LATENCY_BOUNDS_S: Final[tuple[float, ...]] = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
"""The annotation works around mypyc, whose code cannot use a tuple of a fixed number of floats as a default value."""


class Histogram:
    """A histogram of durations in seconds, with fixed upper bounds for its buckets.

    Consecutive values usually fall into the same bucket, so the bounds and the count of the most recent bucket are kept
    in attributes. Compiled code stores attributes as machine numbers, whereas list items are objects.
    """

    __slots__ = ("_bounds_s", "_bucket", "_bucket_count", "_counts", "_lower_s", "_upper_s", "sum_s")

    def __init__(self, bounds_s: Sequence[float] = LATENCY_BOUNDS_S) -> None:
        self._bounds_s = [*bounds_s]
        self._counts = [0] * (len(bounds_s) + 1)
        """The count of each bucket. The entry for `_bucket` is stale: its count is `_bucket_count`."""
        self._bucket = 0
        self._bucket_count = 0
        self._lower_s = -math.inf
        self._upper_s = bounds_s[0]
        self.sum_s = 0.0

    def observe(self, value_s: float, count: int = 1) -> None:
        """Record `count` events that each took `value_s`."""
        if not self._lower_s < value_s <= self._upper_s:
            self._select_bucket(bisect_left(self._bounds_s, value_s))
        self._bucket_count += count
        self.sum_s += value_s * count

    def _select_bucket(self, bucket: int) -> None:
        self._counts[self._bucket] = self._bucket_count
        self._bucket = bucket
        self._bucket_count = self._counts[bucket]
        self._lower_s = self._bounds_s[bucket - 1] if bucket else -math.inf
        self._upper_s = self._bounds_s[bucket] if bucket < len(self._bounds_s) else math.inf

    def _current_counts(self) -> list[int]:
        counts = self._counts.copy()
        counts[self._bucket] = self._bucket_count
        return counts

    @property
    def count(self) -> int:
        return sum(self._current_counts())

    def buckets(self) -> list[tuple[str, float]]:
        """Return each upper bound, as a string, with its cumulative count, as Prometheus expects."""
        total = 0
        buckets: list[tuple[str, float]] = []
        for bound, count in zip([*map(str, self._bounds_s), "+Inf"], self._current_counts(), strict=True):
            total += count
            buckets.append((bound, float(total)))
        return buckets
