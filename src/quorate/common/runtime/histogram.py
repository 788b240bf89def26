"""A histogram of durations that is cheap enough to update for every request.

prometheus-client's histogram takes a lock and about 1.5 µs per observation, which is half the cost of a ZooKeeper read.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

LATENCY_BOUNDS_S: Final[tuple[float, ...]] = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
"""The annotation works around mypyc, whose code cannot use a tuple of a fixed number of floats as a default value."""


class Histogram:
    """A histogram of durations in seconds, with fixed upper bounds for its buckets."""

    __slots__ = ("_bounds_s", "_counts", "sum_s")

    def __init__(self, bounds_s: Sequence[float] = LATENCY_BOUNDS_S) -> None:
        self._bounds_s = [*bounds_s]
        self._counts = [0] * (len(bounds_s) + 1)
        self.sum_s = 0.0

    def observe(self, value_s: float, count: int = 1) -> None:
        """Record `count` events that each took `value_s`."""
        bucket = 0
        for bound_s in self._bounds_s:  # Most values are in the first buckets, so this is faster than bisection.
            if value_s <= bound_s:
                break
            bucket += 1
        self._counts[bucket] += count
        self.sum_s += value_s * count

    @property
    def count(self) -> int:
        return sum(self._counts)

    def buckets(self) -> list[tuple[str, float]]:
        """Return each upper bound, as a string, with its cumulative count, as Prometheus expects."""
        total = 0
        buckets: list[tuple[str, float]] = []
        for bound, count in zip([*map(str, self._bounds_s), "+Inf"], self._counts, strict=True):
            total += count
            buckets.append((bound, float(total)))
        return buckets
