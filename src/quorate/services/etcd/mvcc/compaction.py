"""Incrementally frees the key versions that a compaction has made obsolete.

Applying a compaction command only records the compacted revision. The compactor then makes one pass over the history
between the previous compacted revision and the new one. For each change, it discards the earlier versions of that key.
It also discards the change itself if it is a tombstone, or was superseded at or before the compacted revision. The cost
is therefore proportional to the number of changes since the last compaction, regardless of the number of keys.

All changes of the compacted revision itself are kept, including tombstones, because a watch may start there. The next
pass visits them again.

Invariant: behind the compactor's cursor, the history and the key index hold the same versions. The exception is changes
of the compacted revision that were no longer live at its end, which remain only in the history. Ahead of the cursor,
the history may still hold versions that the index has discarded.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter
from typing import Final

from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.keyspace import Keyspace

_mod_revision: Final = attrgetter("mod_revision")


class Compactor:
    """Frees the key versions that an etcd compaction has made obsolete, a bounded number at a time.

    Its cursor is past all revisions before `revision`, and past `kept_count` retained versions of `revision` itself. A
    revision alone would be too coarse, because one deletion can cover a million keys.
    """

    __slots__ = ("_keyspace", "_target_revision", "kept_count", "revision")

    def __init__(self, keyspace: Keyspace, revision: int = 0, kept_count: int = 0) -> None:
        self._keyspace = keyspace
        self.revision = revision
        self.kept_count = kept_count
        self._target_revision = revision
        """The highest revision passed to `step`. Its own changes are kept until a later revision is passed."""

    def step(self, max_versions: int, compacted_revision: int) -> bool:
        """Visit up to `max_versions` versions. Return False once none are left at or before `compacted_revision`.

        To preserve a pinned revision, the caller passes that revision instead of the store's compacted revision.
        """
        if compacted_revision > self._target_revision:
            if self.revision == self._target_revision:
                self.kept_count = 0
            self._target_revision = compacted_revision
        while max_versions > 0:
            visited = self._compact_batch(max_versions, compacted_revision)
            if not visited:
                return False
            max_versions -= visited
        return True

    def _compact_batch(self, max_versions: int, compacted_revision: int) -> int:
        """Compact versions from a single chunk of the history, and return how many were visited."""
        history = self._keyspace.history
        chunk_index, start = history.locate(self.revision)
        start += self.kept_count
        while start >= len(history.chunks[chunk_index]):
            start -= len(history.chunks[chunk_index])
            chunk_index += 1
            if chunk_index == len(history.chunks):
                return 0
        chunk = history.chunks[chunk_index]
        stop = min(start + max_versions, len(chunk))
        batch = [version for version in chunk[start:stop] if version.mod_revision <= compacted_revision]
        if not batch:
            return 0
        retained, obsolete = self._trim_index(batch, compacted_revision)
        last_revision = batch[-1].mod_revision
        if last_revision != self.revision:
            self.revision, self.kept_count = last_revision, 0
        self.kept_count += sum(version.mod_revision == last_revision for version in retained)
        history.replace(chunk_index, start, start + len(batch), retained)
        # These must be removed after the replacement above, because they may be in the same chunk.
        for version in obsolete:
            history.remove(version)
        return len(batch)

    def _trim_index(
        self, batch: list[KeyVersion], compacted_revision: int
    ) -> tuple[list[KeyVersion], list[KeyVersion]]:
        """Trim the index entries of the keys in `batch`.

        Return the versions of `batch` to retain, and the previously retained versions that are now obsolete.
        """
        retained: list[KeyVersion] = []
        obsolete: list[KeyVersion] = []
        for version in batch:
            oldest_retained, discarded = self._keyspace.compact_key(version.key, compacted_revision)
            if oldest_retained is version or version.mod_revision == compacted_revision:
                retained.append(version)
            if discarded:
                # Discarded versions of this or a later revision are removed when the cursor reaches them.
                obsolete += discarded[: bisect_left(discarded, version.mod_revision, key=_mod_revision)]
        return retained, obsolete
