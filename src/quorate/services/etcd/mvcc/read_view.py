"""A consistent read-only view of the keyspace at one revision, which stays valid while writes continue.

Versions are immutable, so a key can be looked up at the view's revision at any time. The caller must pin that revision
so that the compactor does not free its versions (see `EtcdStore`).

To list the keys of a range, the view starts from the current keys and undoes the changes made since its revision. If
there are too many changes, it checks every live and deleted key in the range instead.

A view can also be partway through a revision, because a read in a transaction sees the transaction's earlier writes but
not its later ones.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from heapq import merge
from operator import attrgetter
from typing import Final

from quorate.common.runtime.steps import TURN_WORK, Steps, batches, sort_keys
from quorate.services.etcd.mvcc.costs import SORT_CHUNK_COST
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.keyspace import Keyspace

HISTORY_BATCH_SIZE: Final = 2 * TURN_WORK
CHANGES_PER_LOOKUP: Final = 8
"""Skipping this many changes in the history takes as long as looking up one key at an old revision."""


class ReadView:
    """A read-only view of the etcd keyspace at one revision, plus any changes that `advance` has made visible."""

    def __init__(self, keyspace: Keyspace, revision: int) -> None:
        self._keyspace = keyspace
        self._revision = revision
        self._visible_changes = 0
        """The number of changes of the next revision that this view sees."""
        self._overlay: dict[bytes, KeyVersion] = {}
        """The latest of those changes for each key."""

    def advance(self, change_count: int) -> Steps[None]:
        """Make the first `change_count` changes of the next revision visible. The count must not decrease."""
        previous_count, self._visible_changes = self._visible_changes, change_count
        for batch in batches(
            self._keyspace.history.read_slice(self._revision + 1, previous_count, change_count), TURN_WORK
        ):
            self._overlay.update((version.key, version) for version in batch)
            yield len(batch) // 4

    def current_keyspace(self) -> Keyspace | None:
        """Return the keyspace if it has no changes that this view hides. That holds only until the next write."""
        return (
            None if self._keyspace.history.count_since(self._revision + 1) > self._visible_changes else self._keyspace
        )

    def get(self, key: bytes) -> KeyVersion | None:
        """Return the version of `key` in this view, or None if the key does not exist."""
        version = self._overlay.get(key)
        if version is None:
            return self._keyspace.get_at(key, self._revision)
        return version if version.version else None

    def get_many(self, keys: list[bytes]) -> list[KeyVersion]:
        """Return the versions of `keys` in this view, skipping keys that do not exist."""
        if not self._overlay:
            return self._keyspace.get_many(keys, self._revision)
        return [version for version in map(self.get, keys) if version is not None]

    def hidden_change_count(self) -> int:
        """Return the number of changes that are newer than this view."""
        return self._keyspace.history.count_since(self._revision + 1) - self._visible_changes

    def candidate_count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of live and deleted keys in a range, which is at least the number in this view."""
        return self._keyspace.live_keys.count(start, end) + self._keyspace.deleted_keys.count(start, end)

    def scan(self, start: bytes, end: bytes | None) -> Iterator[list[KeyVersion]]:
        """Yield the versions of a range in key order, in batches that may be empty.

        Unlike `range_keys`, this keeps only its position between batches, so a slow reader holds no list of keys.
        """
        while True:
            keys = self._keyspace.live_keys.take(start, end, TURN_WORK)
            if self.hidden_change_count():
                keys = sorted(keys + self._keyspace.deleted_keys.take(start, end, TURN_WORK))[:TURN_WORK]
            yield self.get_many(keys)
            if len(keys) < TURN_WORK:
                return
            start = keys[-1] + b"\0"

    def count(self, start: bytes, end: bytes | None) -> Steps[int]:
        """Count the keys of a range without listing them, by a scan or by undoing changes, whichever is shorter."""
        count, hidden_count = 0, self.hidden_change_count()
        if hidden_count > CHANGES_PER_LOOKUP * self.candidate_count(start, end):
            for versions in self.scan(start, end):
                count += len(versions)
                yield TURN_WORK
            return count
        count = self._keyspace.live_keys.count(start, end)
        for changes, cost in self._hidden_creations_and_deletions(start, end, hidden_count):
            count += sum([-1 if change.version else 1 for change in changes])
            yield cost
        return count

    def _hidden_creations_and_deletions(
        self, start: bytes, end: bytes | None, hidden_count: int
    ) -> Iterator[tuple[list[KeyVersion], int]]:
        """Yield those of the first hidden changes that create or delete a key of a range, in batches with costs."""
        revision, offset = self._revision + 1, self._visible_changes
        while hidden_count > 0:
            batch = self._keyspace.history.read_slice(revision, offset, offset + min(hidden_count, HISTORY_BATCH_SIZE))
            hidden_count -= len(batch)
            # The history finds a revision by bisection, but walks to an offset from it.
            if batch[-1].mod_revision > revision:
                revision, offset = batch[-1].mod_revision, 0
            offset += len(batch) - bisect_left(batch, revision, key=attrgetter("mod_revision"))
            # Version 0 deleted the key, and version 1 created it.
            changes = [
                each for each in batch if each.version <= 1 and start <= each.key and (end is None or each.key < end)
            ]
            yield changes, len(batch) // CHANGES_PER_LOOKUP + len(changes) // 2

    def recent_keys(self, start: bytes, end: bytes | None, change_count: int) -> Steps[tuple[list[bytes], int]]:
        """Return the sorted keys of a range among the store's last changes, and a revision.

        The keys include every one that was changed at or after that revision, and may include absent ones.
        """
        changes = self._keyspace.history.last(change_count)
        keys: set[bytes] = set()
        for batch in batches(changes, HISTORY_BATCH_SIZE):
            keys.update([each.key for each in batch if start <= each.key and (end is None or each.key < end)])
            yield len(batch) // CHANGES_PER_LOOKUP
        revision = changes[-1].mod_revision + 1 if len(changes) == change_count else 0
        return (yield from sort_keys(keys, SORT_CHUNK_COST)), revision

    def range_keys(
        self, start: bytes, end: bytes | None, limit: int | None, is_descending: bool
    ) -> Steps[tuple[Iterable[bytes], int | None]]:
        """Return candidate keys for a range in the requested order, and the number of keys that it has in this view.

        The candidates include every key that exists in this view, or the first `limit` of them, and may include keys
        that do not. The count is None if it can only be determined by looking up each candidate.
        """
        live_keys, deleted_keys = self._keyspace.live_keys, self._keyspace.deleted_keys
        count = live_keys.count(start, end)
        later_count = self.hidden_change_count()
        if not later_count:
            return live_keys.snapshot_range(start, end, count if limit is None else limit, is_descending), count
        indexed_count = count + deleted_keys.count(start, end)
        if later_count >= CHANGES_PER_LOOKUP * indexed_count:
            current_keys = live_keys.snapshot_range(start, end, count, is_descending)
            return merge(
                current_keys,
                deleted_keys.snapshot_range(start, end, indexed_count - count, is_descending),
                reverse=is_descending,
            ), None
        # Capture the keys before the first yield, after which writes may run. At most `later_count` keys are new, so
        # taking that many more than `limit` leaves enough keys that existed in this view.
        current_keys = live_keys.snapshot_range(
            start, end, count if limit is None else min(count, limit + later_count), is_descending
        )
        existed_then: dict[bytes, bool] = {}
        exists_now: dict[bytes, bool] = {}
        for changes, cost in self._hidden_creations_and_deletions(start, end, later_count):
            for change in changes:
                existed_then.setdefault(change.key, not change.version)
                exists_now[change.key] = bool(change.version)
            if later_count >= HISTORY_BATCH_SIZE:
                yield cost
        created_count = sum(exists_now[key] and not existed for key, existed in existed_then.items())
        deleted_since = yield from sort_keys(
            (key for key, existed in existed_then.items() if existed and not exists_now[key]), SORT_CHUNK_COST
        )
        if is_descending:
            deleted_since.reverse()
        candidates = merge(current_keys, deleted_since, reverse=is_descending) if deleted_since else current_keys
        return candidates, count + len(deleted_since) - created_count
