"""Queues conflicting transactions with advisory locks on any shard, so that they do not keep aborting each other.

Two-phase commit never waits for a lock, so under contention optimistic attempts would keep aborting each other. After a
conflict, a transaction therefore first queues for the objects that it read (`TransactionLock`). It visits the shards in
ascending order, so these waits cannot form a cycle. Correctness does not depend on the locks, and they expire.

An attempt keeps its advisory locks while it waits for a prepared transaction. If that transaction's primary is down,
the attempt therefore holds up its other objects until its locks expire (`MAX_LOCK_HOLD_MS`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from quorate.objects.protocol.messages import ObjectName
from quorate.services.common.shard_map import ShardId
from quorate.services.common.table import Row
from quorate.services.objects.execution.call_queues import TransactionLock
from quorate.services.objects.execution.lock_waits import wait_until_unlocked
from quorate.services.objects.routing.messages import ReadObjects
from quorate.services.objects.store.commands import object_key
from quorate.services.objects.transactions.coordinator import Coordinator
from quorate.services.objects.transactions.replica import Replica


class AdvisoryLocks:
    """The advisory locks of one attempt. The caller must call `release`, even if `acquire` fails."""

    __slots__ = ("_coordinator", "_local", "_replica", "lock_id", "remote_rows", "remote_shards")

    def __init__(self, replica: Replica, coordinator: Coordinator) -> None:
        self._replica: Final = replica
        self._coordinator: Final = coordinator
        self._local: TransactionLock | None = None
        self.lock_id = 0
        """Identifies the locks on other shards. It is 0 if there are none."""
        self.remote_shards: list[ShardId] = []
        """The other shards on which a lock may be held."""
        self.remote_rows: Final[dict[bytes, Row | None]] = {}
        """The rows that those shards returned when they granted the locks."""

    async def acquire(self, targets: Sequence[ObjectName]) -> None:
        """Wait for the objects, and for the prepared transactions that lock them. Raises `AttemptFailed`."""
        store = self._replica.store
        by_shard = {store.shard: targets} if store.ownership.owns_all else self._coordinator.group_by_shard(targets)
        for shard, part in by_shard.items():
            if shard == store.shard:
                self._local = self._replica.call_queues.lock_objects(part)
                await self._local.ready
                if store.locks:
                    for target in part:
                        await wait_until_unlocked(store, object_key(target), for_write=True)
            else:
                self.lock_id = self.lock_id or self._replica.group.random.randrange(1, 1 << 60)
                self.remote_shards.append(shard)
                request = ReadObjects(tuple(part), yields_to_locks=False, lock_id=self.lock_id)
                self.remote_rows.update(await self._coordinator.read_from(shard, request))

    def release(self) -> None:
        """Release all locks. This method is idempotent."""
        if self._local is not None:
            self._local.release()
        for shard in self.remote_shards:
            self._replica.spawn(self._coordinator.release(shard, self.lock_id))
        self.remote_shards = []
