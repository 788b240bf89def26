"""Records the time ranges of evicted request results, so that the store rejects retries that could execute twice."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from quorate.services.objects.store.commands import key_timestamp_ms

MAX_RANGES: Final = 8
MIN_GAP_MS: Final = 60_000
"""Ranges that are closer than this are merged."""


class EvictedRanges:
    """The time ranges of evicted request results, in which the objects store rejects retries that could run twice.

    A request with a timestamp in one of the ranges may already have been executed, so the store must reject it.

    A single high-water mark would be enough if time never went back. With ranges, the store can return to the correct
    time after a leader with a fast clock: the jump has left a gap in which no result was ever deleted.
    """

    __slots__ = ("end_ms", "ranges")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self.ranges = [*ranges]
        """Sorted, disjoint, half-open ranges of Unix milliseconds."""
        self.end_ms = self.ranges[-1][1] if self.ranges else 0

    def add(self, start_ms: int, end_ms: int) -> None:
        """Cover the half-open range. Merging may cover more, which is safe."""
        merged: list[tuple[int, int]] = []
        for start, end in sorted([*self.ranges, (start_ms, end_ms)]):
            if merged and start - merged[-1][1] < MIN_GAP_MS:
                merged[-1] = (merged[-1][0], max(merged[-1][1], end))
            else:
                merged.append((start, end))
        if len(merged) > MAX_RANGES:
            index = min(range(MAX_RANGES), key=lambda index: merged[index + 1][0] - merged[index][1])
            merged[index : index + 2] = [(merged[index][0], merged[index + 1][1])]
        self.ranges = merged
        self.end_ms = merged[-1][1]

    def add_keys(self, keys: Sequence[bytes]) -> None:
        """Cover the timestamps of these sorted result keys."""
        first_ms, last_ms = key_timestamp_ms(keys[0]), key_timestamp_ms(keys[-1])
        if last_ms - first_ms < MIN_GAP_MS:
            self.add(first_ms, last_ms + 1)
        else:
            self.add_keys(keys[: len(keys) // 2])
            self.add_keys(keys[len(keys) // 2 :])

    def next_free_ms(self, time_ms: int) -> int:
        """Return the earliest time at or after `time_ms` that no range covers."""
        if time_ms < self.end_ms:
            for start, end in self.ranges:
                if start <= time_ms < end:
                    return end
        return time_ms
