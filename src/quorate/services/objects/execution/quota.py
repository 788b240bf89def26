"""Rejects commits before they are proposed if the storage quota is reached, and limits the idempotency cache.

A node checks the quota before it proposes a commit. The store cannot do so, because the quota is a setting that may
differ between nodes. The quota protects the node's memory, so it covers all shards of which the node holds a replica.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.services.common.quota import StorageQuota
from quorate.services.common.table import Table
from quorate.services.objects.store.commands import Commit
from quorate.services.objects.store.store import ObjectsStore

ROW_OVERHEAD_BYTES: Final = 300
"""The approximate memory that a row uses in addition to its key and data."""


def opaque_key_bytes(store: ObjectsStore) -> int:
    """Return the memory that the cached results of opaque idempotency keys use. Each key has a row in two tables."""
    return (
        ROW_OVERHEAD_BYTES * len(store.results.opaque_index)
        + 2 * store.results.opaque_index.key_bytes
        + store.results.opaque_bytes
    )


class Quota:
    """Rejects commits that would grow the objects store beyond its storage quota, before they are proposed."""

    def __init__(self, store: ObjectsStore, quota: StorageQuota) -> None:
        self._store: Final = store
        self._quota: Final = quota
        self.other_shards_bytes = 0
        """The bytes of the node's other shards and eventual objects. The router updates it on every tick."""
        self.has_full_replica = False
        """Whether another node that holds the shard has reached its quota. The router updates it on every tick."""

    def used_bytes(self) -> int:
        store = self._store
        return _table_bytes(store.objects) + _table_bytes(store.tasks.rows) + store.prepared.table.size_bytes

    def is_exhausted(self) -> bool:
        return self.has_full_replica or self.used_bytes() + self.other_shards_bytes >= self._quota.limit_bytes

    def has_room_for(self, size_bytes: int) -> bool:
        """Return whether the shard may adopt rows. Other shards do not count, because one may be the rows' source."""
        return not size_bytes or self.used_bytes() + size_bytes <= self._quota.limit_bytes

    def rejects(self, commit: Commit) -> bool:
        """Return whether the quota is exhausted and the commit would add more bytes than it frees."""
        if not self.is_exhausted():
            return False
        objects, tasks = self._store.objects, self._store.tasks.rows
        added_bytes = sum(
            [ROW_OVERHEAD_BYTES + len(key) + len(state) for key, state in commit.writes if state is not None]
        )
        added_bytes += sum(
            [ROW_OVERHEAD_BYTES + len(msgspec.msgpack.encode(task)) for task in commit.tasks if task.spec.url]
        )
        freed_bytes = sum([_row_bytes(objects, key) for key, _ in commit.writes])
        removed_tasks = {task.encode() for task in commit.completed_tasks} | {
            self._store.tasks.find_replaced(task) for task in commit.tasks
        }
        freed_bytes += sum([_row_bytes(tasks, key) for key in removed_tasks if key is not None])
        return added_bytes > freed_bytes


def _table_bytes(table: Table) -> int:
    return ROW_OVERHEAD_BYTES * len(table) + table.key_bytes + table.size_bytes


def _row_bytes(table: Table, key: bytes) -> int:
    row = table.get(key)
    return 0 if row is None else ROW_OVERHEAD_BYTES + len(key) + len(row[1])
