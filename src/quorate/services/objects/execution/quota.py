"""Which commits a node does not propose while objects and tasks take all of their quota.

The node decides before it proposes, never the store: the quota is a setting, and nodes may have different ones.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import msgspec

from quorate.services.objects.store.commands import Commit
from quorate.services.objects.store.store import Store
from quorate.services.objects.store.table import Table

ROW_BYTES: Final = 300
"""An object or a task takes about so much memory beside its key and data."""


@dataclass(frozen=True, slots=True)
class OpaqueKeyLimits:
    """Limits on the cached results of requests with opaque idempotency keys."""

    retention_ms: int = 86_400_000
    cache_bytes: int = 256 << 20

    def is_full(self, store: Store) -> bool:
        """Return whether new opaque keys must be refused. Each key has a row in two tables."""
        retained = store.retained
        return ROW_BYTES * len(retained) + 2 * retained.key_bytes + store.opaque_bytes >= self.cache_bytes


class Quota:
    """Of one node."""

    def __init__(self, store: Store, quota_bytes: int) -> None:
        self._store: Final = store
        self._quota_bytes: Final = quota_bytes

    def is_used_up(self) -> bool:
        return _table_bytes(self._store.objects) + _table_bytes(self._store.tasks) >= self._quota_bytes

    def refuses(self, commit: Commit) -> bool:
        """Whether the quota is used up, and the commit would add more than it takes away."""
        if not self.is_used_up():
            return False
        objects, tasks = self._store.objects, self._store.tasks
        added_bytes = sum([ROW_BYTES + len(key) + len(state) for key, state in commit.writes if state is not None])
        added_bytes += sum([ROW_BYTES + len(msgspec.msgpack.encode(task)) for task in commit.tasks if task.later.url])
        freed_bytes = sum([_row_bytes(objects, key) for key, _ in commit.writes])
        ended = {task.encode() for task in commit.done} | {self._store.replaced_by(task) for task in commit.tasks}
        freed_bytes += sum([_row_bytes(tasks, key) for key in ended if key is not None])
        return added_bytes > freed_bytes


def _table_bytes(table: Table) -> int:
    return ROW_BYTES * len(table) + table.key_bytes + table.size_bytes


def _row_bytes(table: Table, key: bytes) -> int:
    row = table.get(key)
    return 0 if row is None else ROW_BYTES + len(key) + len(row[1])
