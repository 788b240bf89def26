"""Tracks the store's size for the quota, so that a compaction releases quota before the memory is freed.

Each change determines which bytes a compaction can later reclaim. A put or deletion makes the key's previous version
reclaimable, and a deletion also makes its own tombstone reclaimable. A running total per revision therefore gives the
bytes that a compaction at that revision reclaims.

Tombstones of the compacted revision itself stay in memory until the next compaction, but no longer count. This ensures
that a client that deletes every key and then compacts has space for its next put.
"""

from __future__ import annotations

from array import array


class SizeTracker:
    """Tracks the etcd store's size for the quota, and the bytes that a compaction at each revision would reclaim."""

    __slots__ = ("_base_revision", "_reclaimable_by_revision", "_reclaimed_bytes", "reclaimable_bytes", "total_bytes")

    def __init__(self, revision: int) -> None:
        self.total_bytes = 0
        """The size of all leases and all versions that have not been compacted."""
        self.reclaimable_bytes = 0
        """The cumulative size of all versions that were ever superseded or deleted."""
        self._reclaimed_bytes = 0
        """The part of `reclaimable_bytes` that compactions have already subtracted from the total."""
        self._base_revision = revision + 1
        """The revision of the first entry in `_reclaimable_by_revision`."""
        self._reclaimable_by_revision = array("q")
        """The value of `reclaimable_bytes` at the end of each revision since the last compaction."""

    def add(self, added_bytes: int, reclaimable_bytes: int) -> None:
        """Record a change that adds `added_bytes` and lets a compaction at its revision reclaim `reclaimable_bytes`."""
        self.total_bytes += added_bytes
        self.reclaimable_bytes += reclaimable_bytes

    def add_reclaimable_at(self, revision: int, reclaimable_bytes: int) -> None:
        """Add bytes that became reclaimable at an earlier `revision`, which must not be compacted yet."""
        self.reclaimable_bytes += reclaimable_bytes
        for index in range(revision - self._base_revision, len(self._reclaimable_by_revision)):
            self._reclaimable_by_revision[index] += reclaimable_bytes

    def end_revision(self) -> None:
        """Record that the current revision has no more changes."""
        self._reclaimable_by_revision.append(self.reclaimable_bytes)

    def end_revisions(self, reclaimable_totals: list[int]) -> None:
        """End several revisions, given the value of `reclaimable_bytes` at the end of each."""
        self._reclaimable_by_revision.extend(reclaimable_totals)

    def skip_to(self, revision: int) -> None:
        """Continue at a later revision. Every revision so far must be compacted."""
        assert not self._reclaimable_by_revision
        self._base_revision = revision + 1

    def compact(self, revision: int) -> None:
        """Subtract the bytes that a compaction at `revision` reclaims from the total."""
        revision_count = revision - self._base_revision + 1
        if revision_count <= 0:
            return
        reclaimed_bytes = self._reclaimable_by_revision[revision_count - 1]
        self.total_bytes -= reclaimed_bytes - self._reclaimed_bytes
        self._reclaimed_bytes = reclaimed_bytes
        self._base_revision += revision_count
        del self._reclaimable_by_revision[:revision_count]
