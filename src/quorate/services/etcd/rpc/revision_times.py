"""Records the approximate time of each revision for the console, because etcd's data model has no timestamps.

The times are accurate to about a second. They are kept in memory, so they cover only the revisions that the
node has applied since it started or restored a snapshot.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from typing import Final

PRECISION_MS: Final = 1_000
MAX_SAMPLES: Final = 100_000
"""Enough for more than a day of constant writes, in 1.6 MB."""


class RevisionTimes:
    """Maps etcd revisions to the approximate wall-clock time at which they were written, for the console."""

    def __init__(self, revision: int) -> None:
        self.reset(revision)

    def reset(self, revision: int) -> None:
        """Start again at `revision`. Its time and the times of all earlier revisions are unknown."""
        self._revisions = array("q", [revision])
        self._times_ms = array("q", [0])

    def record(self, revision: int, time_ms: int) -> None:
        """Record that the store has reached `revision` at `time_ms`, which must never decrease."""
        revisions, times_ms = self._revisions, self._times_ms
        if revision > revisions[-1]:
            if len(revisions) > 1 and time_ms - times_ms[-2] < PRECISION_MS:
                revisions[-1] = revision
                return
            revisions.append(revision)
            times_ms.append(time_ms)
            if len(revisions) > MAX_SAMPLES:
                del revisions[: MAX_SAMPLES // 10], times_ms[: MAX_SAMPLES // 10]

    def time_ms_of(self, revision: int) -> int:
        """Return the Unix time of `revision` in milliseconds, or 0 if it is unknown."""
        index = bisect_left(self._revisions, revision)
        return self._times_ms[index] if index < len(self._times_ms) else 0
