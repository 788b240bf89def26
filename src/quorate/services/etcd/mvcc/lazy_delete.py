"""Deferred key-index updates after a large deletion.

Updating the index is most of the cost of a deletion, because it touches two dicts per key. A lazy deletion immediately
updates only the sorted key sets, the history and the sizes. Deleting 100,000 keys therefore delays later writes by only
tens of milliseconds, and the index catches up while other requests are served. Until it has, every index lookup also
checks the pending deletions.

The progress of the index is not observable, so it may differ between replicas.
"""

from __future__ import annotations

from bisect import bisect_left

from quorate.services.etcd.mvcc.key_value import KeyVersion


class LazyDelete:
    """The sorted keys and tombstones of one large deletion that have yet to be applied to the key index."""

    __slots__ = ("_cursor", "_flushed_early", "_keys", "_tombstones", "deleted_value_bytes", "revision")

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.deleted_value_bytes = 0
        """Total size of the deleted values, for the keys that have been applied to the index so far."""
        self._keys: list[bytes] = []
        self._tombstones: list[KeyVersion] = []
        self._cursor = 0
        """Keys before this offset have been applied to the index."""
        self._flushed_early: set[bytes] = set()
        """Keys that were applied ahead of the cursor because they were put again."""

    def add(self, keys: list[bytes], tombstones: list[KeyVersion]) -> None:
        self._keys += keys
        self._tombstones += tombstones

    def is_pending(self, key: bytes) -> bool:
        """Return whether this deletion covers `key` but the index still shows the key as live."""
        keys, start = self._keys, self._cursor
        if start == len(keys) or not keys[start] <= key <= keys[-1]:
            return False
        return keys[bisect_left(keys, key, start)] == key and key not in self._flushed_early

    def take(self, key: bytes) -> KeyVersion:
        """Return the tombstone of the pending key `key`, and mark it as applied."""
        self._flushed_early.add(key)
        return self._tombstones[bisect_left(self._keys, key, self._cursor)]

    def take_batch(self, max_keys: int) -> list[KeyVersion]:
        """Advance by up to `max_keys` keys, and return the tombstones of those that were still pending."""
        start = self._cursor
        self._cursor = min(start + max_keys, len(self._keys))
        batch = self._tombstones[start : self._cursor]
        flushed_early = self._flushed_early
        return [tombstone for tombstone in batch if tombstone.key not in flushed_early] if flushed_early else batch

    def is_done(self) -> bool:
        return self._cursor == len(self._keys)
