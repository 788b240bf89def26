"""When a revision was made: etcd keeps no times, and people ask for them.

So each door notes them, to the second, while its node runs.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from typing import Final

PRECISION_MS: Final = 1_000
MAX_NOTES: Final = 100_000
"""More than a day of constant writing, in 1.6 MB."""


class RevisionTimes:
    """See the module's head."""

    def __init__(self) -> None:
        self._revisions = array("q")
        self._times_ms = array("q")

    def note(self, revision: int, time_ms: int) -> None:
        """The store is at this revision.  Its time never goes back."""
        revisions, times_ms = self._revisions, self._times_ms
        if not revisions:
            revisions.append(revision)
            times_ms.append(0)  # it is older than this
        elif revision > revisions[-1]:
            if len(revisions) > 1 and time_ms - times_ms[-2] < PRECISION_MS:
                revisions[-1] = revision
                return
            revisions.append(revision)
            times_ms.append(time_ms)
            if len(revisions) > MAX_NOTES:
                del revisions[: MAX_NOTES // 10], times_ms[: MAX_NOTES // 10]

    def at_ms(self, revision: int) -> int:
        """Unix time; 0 where it is not known."""
        place = bisect_left(self._revisions, revision)
        return self._times_ms[place] if place < len(self._times_ms) else 0
