"""Rejects commits before they are proposed if the storage quota is reached, and limits the cached results.

A node checks the quota before it proposes a commit. The store cannot do so, because the quota is a setting that may
differ between nodes. The quota protects the node's memory, so it covers all shards of which the node holds a replica.

Deleting objects frees no cached results, so they must not be able to fill the quota for long:

- Results with opaque ids are kept for hours. They count like objects, but may take only half of the quota.
- Results with timestamped ids come and go with the load. They have an *allowance* of an eighth of the quota, which does
  not count. Any excess counts, and the leader evicts it early once half of the quota is used (see `sweeper`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from quorate.services.common.quota import StorageQuota
from quorate.services.common.table import ROW_OVERHEAD_BYTES, Table
from quorate.services.objects.store.commands import OPAQUE_PREFIX, Commit, time_prefix
from quorate.services.objects.store.state import RESULT_RETENTION_MS, TASK_INDEX_BYTES
from quorate.services.objects.store.store import ObjectsStore


def opaque_key_bytes(store: ObjectsStore) -> int:
    """Return the memory that the cached results of opaque idempotency keys use. Each key has a row in two tables."""
    index = store.results.opaque_index
    return 2 * index.memory_bytes() + store.results.opaque_bytes


class Quota:
    """Rejects commits that would grow the objects store beyond its storage quota, before they are proposed."""

    def __init__(self, store: ObjectsStore, quota: StorageQuota, wall_ms: Callable[[], int]) -> None:
        self._store: Final = store
        self._quota: Final = quota
        self._wall_ms: Final = wall_ms
        self.other_shards_bytes = 0
        """The bytes of the node's other shards and eventual objects. The router updates it on every tick."""
        self.has_full_replica = False
        """Whether another node that holds the shard has reached its quota. The router updates it on every tick."""
        self.shard_count = 1
        """The number of shards on this node, which share the limits on results. The router updates it on every tick."""

    def used_bytes(self) -> int:
        store = self._store
        data_bytes = store.objects.memory_bytes() + store.indexes.memory_bytes + store.prepared.table.memory_bytes()
        # The index repeats parts of each row, so its data counts one and a half times.
        task_bytes = store.tasks.rows.memory_bytes() + store.tasks.rows.size_bytes // 2
        task_bytes += TASK_INDEX_BYTES * len(store.tasks.rows)
        return data_bytes + task_bytes + opaque_key_bytes(store) + self.excess_result_bytes()

    def max_opaque_key_bytes(self) -> int:
        """Return the part of the quota that the shard's `opaque_key_bytes` may take."""
        return self._quota.limit_bytes // 2 // self.shard_count

    def excess_result_bytes(self) -> int:
        """Return by how much the results with timestamped ids exceed the shard's allowance, or 0."""
        results = self._store.results
        opaque_bytes = results.opaque_index.memory_bytes() + results.opaque_bytes
        return max(0, results.rows.memory_bytes() - opaque_bytes - self._quota.limit_bytes // 8 // self.shard_count)

    def is_half_used(self) -> bool:
        return 2 * (self.used_bytes() + self.other_shards_bytes) >= self._quota.limit_bytes

    def is_exhausted(self) -> bool:
        return self.has_full_replica or self.used_bytes() + self.other_shards_bytes >= self._quota.limit_bytes

    def is_far_exceeded(self) -> bool:
        """Return whether tasks with callbacks must wait, because their results are stored regardless of the quota.

        They still run up to an eighth above it, so that a quota that pending tasks have filled can drain.
        """
        return 8 * (self.used_bytes() + self.other_shards_bytes) >= 9 * self._quota.limit_bytes

    def has_room_for(self, size_bytes: int) -> bool:
        """Return whether the shard may adopt rows. Other shards do not count, because one may be the rows' source."""
        return not size_bytes or self.used_bytes() + size_bytes <= self._quota.limit_bytes

    def rejects(self, commit: Commit) -> bool:
        """Return whether the quota is exhausted and the commit would add more bytes than it frees.

        The commit's results count only if their allowance is used up, and never prevent a deletion.
        """
        counts_results = self.excess_result_bytes() > 0 and not commit.deleted
        if counts_results and self._has_future_result(commit):
            return True
        if not self.is_exhausted():
            return False
        objects, tasks = self._store.objects, self._store.tasks.rows
        added_bytes = sum(
            [ROW_OVERHEAD_BYTES + len(key) + len(state) for key, state in commit.writes if state is not None]
        )
        added_bytes += sum(
            [ROW_OVERHEAD_BYTES + len(msgspec.msgpack.encode(task)) for task in commit.tasks if task.spec.url]
        )
        if counts_results:
            added_bytes += sum([ROW_OVERHEAD_BYTES + len(result) for _, result in commit.results])
        freed_bytes = sum([_row_bytes(objects, key) for key, _ in commit.writes])
        removed_tasks = {task.encode() for task in commit.completed_tasks} | {
            self._store.tasks.find_replaced(task) for task in commit.tasks
        }
        freed_bytes += sum([_row_bytes(tasks, key) for key in removed_tasks if key is not None])
        return added_bytes > freed_bytes

    def _has_future_result(self, commit: Commit) -> bool:
        """Return whether a result could not be evicted for a long time, because its client's clock is far ahead."""
        future_key = time_prefix(self._store.valid_timestamp_ms(self._wall_ms()) + RESULT_RETENTION_MS)
        return any(future_key <= key < OPAQUE_PREFIX for key, _ in commit.results)


def _row_bytes(table: Table, key: bytes) -> int:
    row = table.get(key)
    return 0 if row is None else ROW_OVERHEAD_BYTES + len(key) + len(row[1])
