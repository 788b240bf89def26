"""The in-memory MVCC data: an index of versions by key, the history in revision order, and the leases.

The index is sharded over 256 dicts, which keeps the pause for resizing one of them short even with a million keys.
These dicts hold only the latest version of each key. Older versions are kept in lists in a second set of dicts, and
only for keys that have any. The garbage collector does not track versions. It does track the dicts, which a node
freezes (`quorate.node.host.gc_tuning`).

Two sorted sets order the keys: one for live keys, and one for deleted keys that still have history. A range read at the
current revision therefore never visits deleted keys.

A very large deletion updates the history and the sorted sets immediately, but updates the index later (see
`LazyDelete`).
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final, TypeVar
from zlib import crc32

from quorate.services.common.quota import shrink
from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.etcd.mvcc.key_value import VERSION_OVERHEAD_BYTES, KeyVersion, tombstone
from quorate.services.etcd.mvcc.lease_table import LEASE_OVERHEAD_BYTES, Lease, WritePermission
from quorate.services.etcd.mvcc.range_cache import RangeCache
from quorate.services.etcd.mvcc.revision_log import RevisionLog

SHARD_COUNT: Final = 256
_SHARD_MASK: Final = SHARD_COUNT - 1
MAX_REVISION: Final = (1 << 63) - 1
MAX_LAZY_DELETES: Final = 16
"""Limits the pending lazy deletions, because every lookup checks each of them."""
_MAX_CACHED_WRITERS: Final = 16
"""Limits the size of each lease's cache of permission checks."""
_MAX_DICT_BYTES_PER_KEY: Final = 512
"""A dict that has only grown needs less than a quarter of this."""
_V = TypeVar("_V")
_mod_revision: Final = attrgetter("mod_revision")


class SizeTracker:
    """Tracks the etcd store's size for the quota, and the bytes that a compaction at each revision would reclaim.

    Each change determines which bytes a compaction can later reclaim. A put or deletion makes the key's previous
    version reclaimable, and a deletion also makes its own tombstone reclaimable. A running total per revision therefore
    gives the bytes that a compaction at that revision reclaims.

    Tombstones of the compacted revision itself stay in memory until the next compaction, but no longer count. This
    ensures that a client that deletes every key and then compacts has space for its next put.
    """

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

    def live_bytes(self) -> int:
        """Return the total that a compaction at the current revision would leave."""
        return self.total_bytes - (self.reclaimable_bytes - self._reclaimed_bytes)

    def revision_keeping(self, history_bytes: int) -> int:
        """Return the first revision at which a compaction leaves at most `history_bytes` to be reclaimed later."""
        if self.reclaimable_bytes - self._reclaimed_bytes <= history_bytes:
            return self._base_revision - 1
        return self._base_revision + bisect_left(self._reclaimable_by_revision, self.reclaimable_bytes - history_bytes)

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


class LazyDelete:
    """The sorted keys and tombstones of one large deletion that have yet to be applied to the key index.

    Updating the index is most of the cost of a deletion, because it touches two dicts per key. A lazy deletion
    immediately updates only the sorted key sets, the history and the sizes. Deleting 100,000 keys therefore delays
    later writes by only tens of milliseconds, and the index catches up while other requests are served. Until it has,
    every index lookup also checks the pending deletions.

    The progress of the index is not observable, so it may differ between replicas.
    """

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


class Keyspace:
    """The etcd store's in-memory MVCC data: all retained versions by key and by revision, and the leases.

    The caller passes the revision to each method that writes, and must have validated the write.
    """

    __slots__ = (
        "_lazy_deletes",
        "_older_shards",
        "deleted_keys",
        "history",
        "leases",
        "live_keys",
        "range_cache",
        "shards",
        "sizes",
    )

    def __init__(self, revision: int = 1) -> None:
        self.shards: Final[list[dict[bytes, KeyVersion]]] = [{} for _ in range(SHARD_COUNT)]
        """The latest version of each key, which may be a tombstone. Keys are sharded by `crc32(key)`."""
        self._older_shards: Final[list[dict[bytes, list[KeyVersion]]]] = [{} for _ in range(SHARD_COUNT)]
        """The earlier versions of each key that has any, oldest first."""
        self._lazy_deletes: Final[list[LazyDelete]] = []
        """Deletions that are not yet fully reflected in `shards` and `_older_shards`, oldest first."""
        self.live_keys: Final = SortedKeys()
        self.deleted_keys: Final = SortedKeys()
        """Keys whose latest version is a tombstone."""
        self.history: Final = RevisionLog()
        self.leases: Final[dict[int, Lease]] = {}
        self.range_cache: Final = RangeCache()
        self.sizes: Final = SizeTracker(revision)

    # --- reads ---

    def latest(self, key: bytes) -> KeyVersion | None:
        """Return the current version of `key`, or None if the key does not exist."""
        version = self.shards[crc32(key) & _SHARD_MASK].get(key)
        if (
            version is None
            or not version.version
            or (self._lazy_deletes and self._is_lazily_deleted(key, MAX_REVISION))
        ):
            return None
        return version

    def _is_lazily_deleted(self, key: bytes, revision: int) -> bool:
        """Return whether `key` was deleted at or before `revision` by a deletion that is not yet in the index."""
        return any(
            lazy_delete.revision <= revision and lazy_delete.is_pending(key) for lazy_delete in self._lazy_deletes
        )

    def get_at(self, key: bytes, revision: int) -> KeyVersion | None:
        """Return the version of `key` at `revision`, or None if it did not exist. `revision` must not be compacted."""
        shard_index = crc32(key) & _SHARD_MASK
        version = self.shards[shard_index].get(key)
        if version is None:
            return None
        if version.mod_revision > revision:
            older = self._older_shards[shard_index].get(key, ())
            index = bisect_right(older, revision, key=_mod_revision)
            if index == 0:
                return None
            version = older[index - 1]
        elif self._lazy_deletes and self._is_lazily_deleted(key, revision):
            return None
        return version if version.version else None

    def get_many(self, keys: list[bytes], revision: int) -> list[KeyVersion]:
        """Return the versions of `keys` at `revision`, skipping absent keys. `revision` must not be compacted."""
        if self._lazy_deletes and self._lazy_deletes[0].revision <= revision:
            return [version for key in keys if (version := self.get_at(key, revision)) is not None]
        shards = self.shards
        versions: list[KeyVersion] = []
        for key in keys:
            version = shards[crc32(key) & _SHARD_MASK].get(key)
            if version is not None and version.mod_revision > revision:
                version = self.get_at(key, revision)
            if version is not None and version.version:
                versions.append(version)
        return versions

    def retained_versions(self, from_revision: int, compacted_revision: int) -> Iterator[KeyVersion]:
        """Iterate over the history from `from_revision`, skipping compacted versions even if they are not yet freed."""
        versions = self.history.since(from_revision)
        if from_revision >= compacted_revision:
            return versions
        return (
            version
            for version in versions
            if version.mod_revision >= compacted_revision or self.get_at(version.key, compacted_revision) is version
        )

    # --- writes -------------

    def put(self, key: bytes, value: bytes, lease: int, revision: int) -> None:
        """Put one key in `revision`, attached to `lease` unless that is 0. The caller ends the revision."""
        new_keys: list[bytes] = []
        recreated_keys: list[bytes] = []
        self.history.append(self._index_put(key, value, lease, revision, new_keys, recreated_keys))
        self._mark_live(new_keys, recreated_keys)

    def put_batch(self, puts: Sequence[tuple[bytes, bytes]], revision: int) -> None:
        """Put (key, value) pairs without leases, each in its own revision, starting at `revision`."""
        shards, older_shards = self.shards, self._older_shards
        sizes = self.sizes
        has_lazy_deletes = bool(self._lazy_deletes)
        versions: list[KeyVersion] = []
        reclaimable_totals: list[int] = []
        new_keys: list[bytes] = []
        recreated_keys: list[bytes] = []
        added_bytes = reclaimable_bytes = 0
        reclaimable_base = sizes.reclaimable_bytes
        for key, value in puts:
            shard_index = crc32(key) & _SHARD_MASK
            shard = shards[shard_index]
            latest = shard.get(key)
            if latest is None or not latest.version or latest.lease or has_lazy_deletes:
                version = self._index_put(key, value, 0, revision, new_keys, recreated_keys)
                reclaimable_base = sizes.reclaimable_bytes
            else:
                # Most puts overwrite an existing key, so this case of `_index_put` is inlined.
                self.range_cache.invalidate(key)
                key = latest.key
                shard[key] = version = KeyVersion(key, value, latest.create_revision, revision, latest.version + 1, 0)
                older = older_shards[shard_index].get(key)
                if older is None:
                    older_shards[shard_index][key] = [latest]
                else:
                    older.append(latest)
                overhead = VERSION_OVERHEAD_BYTES + len(key)
                added_bytes += overhead + len(value)
                reclaimable_bytes += overhead + len(latest.value)
            versions.append(version)
            reclaimable_totals.append(reclaimable_base + reclaimable_bytes)
            revision += 1
        sizes.add(added_bytes, reclaimable_bytes)
        sizes.end_revisions(reclaimable_totals)
        self.history.extend(versions)
        self._mark_live(new_keys, recreated_keys)

    def put_in_revision(self, puts: Sequence[tuple[bytes, bytes]], revision: int) -> None:
        """Put (key, value) pairs without leases, all in `revision`. The caller ends the revision."""
        new_keys: list[bytes] = []
        recreated_keys: list[bytes] = []
        self.history.extend([self._index_put(key, value, 0, revision, new_keys, recreated_keys) for key, value in puts])
        self._mark_live(new_keys, recreated_keys)

    def _mark_live(self, new_keys: list[bytes], recreated_keys: list[bytes]) -> None:
        """Add newly created keys and recreated keys to the sorted set of live keys."""
        if recreated_keys:
            recreated_keys.sort()
            self.deleted_keys.remove_all(recreated_keys)
            new_keys += recreated_keys
        if new_keys:
            new_keys.sort()
            self.live_keys.add_all(new_keys)

    def _index_put(
        self, key: bytes, value: bytes, lease: int, revision: int, new_keys: list[bytes], recreated_keys: list[bytes]
    ) -> KeyVersion:
        """Apply a put to the index, the leases and the size accounting, and return the new version.

        The caller must append the version to the history, and pass `new_keys` and `recreated_keys` to `_mark_live`.
        """
        self.range_cache.invalidate(key)
        shard_index = crc32(key) & _SHARD_MASK
        shard = self.shards[shard_index]
        latest = shard.get(key)
        if self._lazy_deletes and latest is not None and latest.version:
            latest = self._flush_key(latest)
        if latest is None:
            version = KeyVersion(key, value, revision, revision, 1, lease)
            new_keys.append(key)
            reclaimable_bytes = 0
        else:
            # Share one key object among all versions of the key to save memory.
            key = latest.key
            version_number = latest.version
            if version_number:
                version = KeyVersion(key, value, latest.create_revision, revision, version_number + 1, lease)
                reclaimable_bytes = VERSION_OVERHEAD_BYTES + len(key) + len(latest.value)
                if latest.lease:
                    self.leases[latest.lease].detach(key)
            else:
                version = KeyVersion(key, value, revision, revision, 1, lease)
                reclaimable_bytes = 0
                recreated_keys.append(key)
            self._push_older(shard_index, latest)
        shard[key] = version
        self.sizes.add(VERSION_OVERHEAD_BYTES + len(key) + len(value), reclaimable_bytes)
        if lease:
            self.leases[lease].attach(key)
        return version

    def _push_older(self, shard_index: int, latest: KeyVersion) -> None:
        """Append `latest` to the older versions of its key, before a new version replaces it."""
        older = self._older_shards[shard_index].get(latest.key)
        if older is None:
            self._older_shards[shard_index][latest.key] = [latest]
        else:
            older.append(latest)

    def delete(self, keys: list[bytes], revision: int) -> list[KeyVersion]:
        """Delete `keys`, which must be sorted and exist, and return their previous versions.

        One call for many keys is cheaper than one call per key.
        """
        self.live_keys.remove_all(keys)
        shards, older_shards = self.shards, self._older_shards
        deleted: list[KeyVersion] = []
        tombstones: list[KeyVersion] = []
        added_bytes = reclaimable_bytes = 0
        for key in keys:
            shard_index = crc32(key) & _SHARD_MASK
            shard = shards[shard_index]
            latest = shard[key]
            key = latest.key  # share one key object among all versions
            shard[key] = marker = tombstone(key, revision)
            older = older_shards[shard_index].get(key)
            if older is None:
                older_shards[shard_index][key] = [latest]
            else:
                older.append(latest)
            if latest.lease:
                self.leases[latest.lease].detach(key)
            added_bytes += len(key)
            reclaimable_bytes += len(latest.value)
            deleted.append(latest)
            tombstones.append(marker)
        added_bytes += VERSION_OVERHEAD_BYTES * len(keys)
        self.deleted_keys.add_all([marker.key for marker in tombstones])
        # Both the previous versions and the tombstones themselves become reclaimable.
        self.sizes.add(added_bytes, reclaimable_bytes + 2 * added_bytes)
        self.history.extend(tombstones)
        return deleted

    def begin_lazy_delete(self, revision: int) -> LazyDelete | None:
        """Start a lazy deletion. Return None if too many are pending, in which case the caller must use `delete`."""
        if len(self._lazy_deletes) >= MAX_LAZY_DELETES:
            return None
        lazy_delete = LazyDelete(revision)
        self._lazy_deletes.append(lazy_delete)
        return lazy_delete

    def delete_lazily(self, lazy_delete: LazyDelete, keys: list[bytes]) -> None:
        """Delete the next batch of keys of `lazy_delete`, and leave the index update to `flush_lazy_deletes`.

        This takes about an eighth of the time of `delete`.
        """
        self.live_keys.remove_all(keys)
        revision = lazy_delete.revision
        # `tombstone` is inlined because the call would double the time.
        tombstones = [KeyVersion(key, b"", 0, revision, 0, 0) for key in keys]
        self.deleted_keys.add_all(keys)
        added_bytes = VERSION_OVERHEAD_BYTES * len(keys) + sum([len(key) for key in keys])
        self.sizes.add(added_bytes, 2 * added_bytes)
        self.history.extend(tombstones)
        lazy_delete.add(keys, tombstones)

    def has_lazy_deletes(self) -> bool:
        return bool(self._lazy_deletes)

    def flush_lazy_deletes(self, max_keys: int) -> bool:
        """Apply up to `max_keys` keys of the oldest lazy deletion to the index. Return False if none is pending.

        Do not call this while a deletion is still adding keys.
        """
        if not self._lazy_deletes:
            return False
        lazy_delete = self._lazy_deletes[0]
        for marker in lazy_delete.take_batch(max_keys):
            self._index_tombstone(lazy_delete, marker)
        if lazy_delete.is_done():
            self.sizes.add_reclaimable_at(lazy_delete.revision, lazy_delete.deleted_value_bytes)
            del self._lazy_deletes[0]
        return True

    def _flush_key(self, latest: KeyVersion) -> KeyVersion:
        """Apply any pending deletion of a key that is about to be put, and return its actual latest version."""
        for lazy_delete in self._lazy_deletes:
            if lazy_delete.is_pending(latest.key):
                marker = lazy_delete.take(latest.key)
                self._index_tombstone(lazy_delete, marker)
                return marker
        return latest

    def _index_tombstone(self, lazy_delete: LazyDelete, marker: KeyVersion) -> None:
        key = marker.key
        shard_index = crc32(key) & _SHARD_MASK
        latest = self.shards[shard_index][key]
        self._push_older(shard_index, latest)
        self.shards[shard_index][key] = marker
        lazy_delete.deleted_value_bytes += len(latest.value)
        # The lease may have ended with this deletion or after it.
        lease = self.leases.get(latest.lease)
        if lease is not None:
            lease.detach(key)

    def lease_keys(self, lease: Lease, revision: int) -> Iterable[bytes]:
        """Return the keys attached to `lease`, in no particular order. `revision` must be the current revision.

        Later writes do not affect the result, even if the caller iterates over it after them.
        """
        keys = [*lease.keys]
        return self._filter_live(keys, revision) if self._lazy_deletes else keys

    def _filter_live(self, keys: list[bytes], revision: int) -> Iterator[bytes]:
        """Yield the keys that exist at `revision`.

        This is not a generator expression, because the compiled build would evaluate one eagerly.
        """
        for key in keys:
            if self.get_at(key, revision) is not None:
                yield key

    def has_unwritable_key(self, lease: Lease, writer: WritePermission, revision: int) -> bool:
        """Return whether `lease` has a key that `writer` may not write. `revision` must be the current revision.

        The result is cached, so repeated puts with the same lease do not scan its keys again.
        """
        unwritable_key = lease.unwritable_keys.get(writer, b"")
        if unwritable_key is not None and (
            unwritable_key not in lease.keys or self.get_at(unwritable_key, revision) is None
        ):
            unwritable_key = next((key for key in self.lease_keys(lease, revision) if not writer.may_write(key)), None)
            if len(lease.unwritable_keys) >= _MAX_CACHED_WRITERS:
                lease.unwritable_keys.clear()
            lease.unwritable_keys[writer] = unwritable_key
        return unwritable_key is not None

    def load(self, version: KeyVersion) -> None:
        """Append the next version while restoring a keyspace. The caller updates the sizes and leases."""
        key, create_revision, mod_revision = version.key, version.create_revision, version.mod_revision
        shard_index = crc32(key) & _SHARD_MASK
        latest = self.shards[shard_index].get(key)
        if latest is not None:
            key = latest.key
            self._push_older(shard_index, latest)
        if create_revision == mod_revision:
            create_revision = mod_revision  # share one int object to save memory
        version = KeyVersion(key, version.value, create_revision, mod_revision, version.version, version.lease)
        self.shards[shard_index][key] = version
        old_set = None if latest is None else self._key_set_for(latest)
        new_set = self._key_set_for(version)
        if old_set is not new_set:
            if old_set is not None:
                old_set.remove(key)
            new_set.add(key)
        self.history.append(version)

    def _key_set_for(self, latest: KeyVersion) -> SortedKeys:
        return self.live_keys if latest.version else self.deleted_keys

    def add_lease(self, lease: Lease) -> None:
        self.leases[lease.lease_id] = lease
        self.sizes.add(LEASE_OVERHEAD_BYTES, 0)

    def remove_lease(self, lease: Lease) -> None:
        """Remove a lease whose keys have already been deleted."""
        del self.leases[lease.lease_id]
        self.sizes.add(-LEASE_OVERHEAD_BYTES, 0)

    # --- compaction -------------

    def compact_key(self, key: bytes, compacted_revision: int) -> tuple[KeyVersion | None, list[KeyVersion]]:
        """Remove the compacted versions of `key` from the index. The caller removes them from the history.

        Returns:
            The oldest retained version (None if there is none), and the discarded versions, oldest first. There may be
            millions of discarded versions.
        """
        shard_index = crc32(key) & _SHARD_MASK
        latest = self.shards[shard_index].get(key)
        if latest is None:
            return None, []
        older = self._older_shards[shard_index].get(key)
        if latest.mod_revision <= compacted_revision:
            discarded = older or []
            if older is not None:
                _remove_from_shard(self._older_shards, shard_index, key)
            if latest.version:
                return latest, discarded
            self.deleted_keys.remove(key)
            _remove_from_shard(self.shards, shard_index, key)
            discarded.append(latest)
            return None, discarded
        if older is None:
            return latest, []
        discard_count = bisect_right(older, compacted_revision, key=_mod_revision)
        if discard_count and older[discard_count - 1].version:
            discard_count -= 1
        if not discard_count:
            return older[0], []
        discarded = older[:discard_count]
        if discard_count == len(older):
            _remove_from_shard(self._older_shards, shard_index, key)
            return latest, discarded
        del older[:discard_count]
        return older[0], discarded


def _remove_from_shard(shards: list[dict[bytes, _V]], shard_index: int, key: bytes) -> None:
    """Remove a key, and shrink its dict once it is nearly empty."""
    shard = shards[shard_index]
    del shard[key]
    if shard.__sizeof__() > _MAX_DICT_BYTES_PER_KEY * (len(shard) + 4):
        shrink(shard)
