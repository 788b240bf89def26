"""Gives the stored objects of a shard the entries of new indexes, and removes those of dropped indexes.

The leader starts once every member runs the same schema and the store rejects commits that lack its entries. It keeps
no record of its progress, because the sizes of the indexes show whether work is left. A backfill replaces only the
entries of a state. The fields stay in their stored version, so that it does not prevent a rollback.

The entries of an object of an older version come from `__upgrade__`, whose code can change without a new schema. Each
new leader therefore computes them once more, and rewrites those that differ.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from quorate.common.backoff import RetryDelays
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.objects.protocol.indexes import (
    decode_entries,
    encoded_entries,
    upgraded_version,
    with_entries,
)
from quorate.objects.protocol.messages import BatchResult, ReadIndexEntries
from quorate.services.api import RejectReason
from quorate.services.common.table import CHUNK_BYTES, Row
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.quota import Purpose, Quota
from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.services.objects.store.commands import Commit, object_slot, parse_object_key
from quorate.services.objects.store.state import ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.workers.client import WorkerClient

_log = logging.getLogger(__name__)

BATCH_ROWS: Final = 100
COUNTED_OBJECTS_PER_TICK: Final = 50_000
"""Looking for missing entries takes longer in a larger shard, which therefore does so less often."""
RETRY_DELAY_S: Final = 0.1
MAX_RETRY_DELAY_S: Final = 5.0
"""Objects that were locked, changed or unreadable are tried again in another pass, at growing intervals."""


class BackfilledShard(Protocol):
    """The parts of a `ShardFrontend` that a backfill uses."""

    @property
    def store(self) -> ObjectsStore: ...

    @property
    def quota(self) -> Quota: ...

    async def submit(
        self, command: bytes, term: int | None = None, rows: int = 0, commit: Commit | None = None
    ) -> ApplyResult | RejectReason | None: ...


class IndexBackfill:
    """Rewrites, on a shard's leader, the objects whose entries are not those that the store's fence requires."""

    def __init__(
        self,
        shard: BackfilledShard,
        worker: WorkerClient,
        schemas: SchemaRegistrar,
        scheduler: Scheduler,
        is_leader: Callable[[], bool],
    ) -> None:
        self._shard: Final = shard
        self._worker: Final = worker
        self._schemas: Final = schemas
        self._scheduler: Final = scheduler
        self._is_leader: Final = is_leader
        self._tasks: Final = BackgroundTasks()
        self._unchecked: Final[dict[str, set[bytes]]] = {}
        """For each class that this leader has passed over, the objects whose entries it has yet to check."""
        self._ticks_since_count = 0
        self.is_active = False

    def tick(self) -> None:
        if self._unchecked and not self._is_leader():
            self._unchecked.clear()
        self._ticks_since_count += 1
        if self._ticks_since_count * COUNTED_OBJECTS_PER_TICK < len(self._shard.store.objects):
            return
        self._ticks_since_count = 0
        if not self.is_active and self._outdated_classes():
            self.is_active = True
            self._tasks.spawn(self._run())

    def stop(self) -> None:
        self._tasks.cancel()

    def _may_run(self) -> bool:
        is_fenced = self._shard.store.fence.indexes == self._schemas.fence.indexes
        return is_fenced and self._is_leader() and self._schemas.is_rolled_out()

    def _outdated_classes(self) -> list[str]:
        store = self._shard.store
        required = store.fence.indexes
        if not (required or store.indexes.positions) or not self._may_run():
            return []
        stored = {(type_name.decode(), index_id) for type_name, index_id in store.indexes.positions}
        incomplete = [index for index in required if store.indexes.count_missing(store.objects, *index)]
        upgraded = [each for each in required if upgraded_version(each[1]) > 1 and self._unchecked.get(each[0], True)]
        return sorted({type_name for type_name, _ in (*incomplete, *upgraded, *stored.difference(required))})

    async def _run(self) -> None:
        backoff = RetryDelays(RETRY_DELAY_S, MAX_RETRY_DELAY_S, random=None)
        while type_names := self._outdated_classes():
            for type_name in type_names:
                await self._rewrite_class(type_name)
            await backoff.sleep()
        self.is_active = False

    async def _rewrite_class(self, type_name: str) -> None:
        store, start, end = self._shard.store, f"{type_name}\0".encode(), f"{type_name}\1".encode()
        unchecked, remaining = self._unchecked.get(type_name), set[bytes]()
        while keys := store.objects.keys(start, end, BATCH_ROWS):
            if not self._may_run():
                return
            index_ids = {index_id for name, index_id in store.fence.indexes if name == type_name}
            version = max(map(upgraded_version, index_ids), default=1)
            rows: dict[bytes, Row] = {}
            size_bytes = 0
            for key in keys:
                start, row = key + b"\0", store.objects.get(key)
                assert row is not None
                is_outdated = decode_entries(encoded_entries(row[1])).keys() != index_ids
                if not is_outdated and (version == 1 or (unchecked is not None and key not in unchecked)):
                    continue
                if is_outdated or _stored_version(row[1]) < version:
                    remaining.add(key)
                    if store.ownership.owns(object_slot(key)) and not store.locks.is_locked(key):
                        rows[key] = row
                size_bytes += len(row[1])
                if size_bytes >= CHUNK_BYTES:
                    break
            if (finished := await self._rewrite(rows)) is None:
                _log.warning("shard %d cannot index %s, because the storage quota is reached", store.shard, type_name)
                return
            remaining -= finished
            await self._scheduler.turn(Priority.BACKGROUND, self)
        self._unchecked[type_name] = remaining

    async def _rewrite(self, rows: dict[bytes, Row]) -> set[bytes] | None:
        """Try to commit new entries. Return the objects whose entries are now correct, or None if the quota is full."""
        states = await asyncio.gather(*[self._with_new_entries(key, row) for key, row in rows.items()])
        loaded = {key: state for key, state in zip(rows, states, strict=True) if state is not None}
        writes = tuple([(key, state) for key, state in loaded.items() if state != rows[key][1]])
        commit = Commit(tuple([(key, rows[key][0]) for key, _ in writes]), writes)
        if self._shard.quota.rejects(commit, Purpose.NEW_WORK):
            return None
        if writes and self._may_run():
            await self._shard.submit(msgspec.msgpack.encode(commit), None, len(writes), commit)
        return {key for key, state in loaded.items() if (row := self._shard.store.objects.get(key)) and row[1] == state}

    async def _with_new_entries(self, key: bytes, row: Row) -> bytes | None:
        """Return the state to store, or None if the worker could not load the object. The worker logs the reason."""
        future: asyncio.Future[BatchResult | None] = asyncio.get_running_loop().create_future()
        self._worker.call(
            parse_object_key(key),
            row,
            (ReadIndexEntries(),),
            lambda done: None if future.done() else future.set_result(done),
        )
        result = await future
        if result is None or result.problem is not None or result.results[0].problem is not None:
            return None
        return with_entries(row[1], result.results[0].value)


def _stored_version(state: bytes) -> int:
    """Return the version of the class that wrote a state."""
    return msgspec.msgpack.decode(msgspec.msgpack.decode(state, type=list[msgspec.Raw])[1], type=int)
