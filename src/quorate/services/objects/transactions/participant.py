"""Serves the requests of other shards' transactions on a shard's leader: reads, validation and `Prepare`.

A read is optimistic. It returns the leader's applied state without a read index, because the coordinator later either
prepares it or has it validated. It does wait at write locks, since an attempt that read past one would have to fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.messages import ObjectName
from quorate.services.api import STORAGE_SHORTAGES
from quorate.services.common.table import Row
from quorate.services.objects.execution.call_queues import TransactionLock
from quorate.services.objects.execution.commits import CallbackWaiter, Outcome, submit_commit
from quorate.services.objects.execution.lock_waits import wait_until_unlocked
from quorate.services.objects.routing.messages import (
    ObjectRows,
    PreparePart,
    ReadObjects,
    ReleaseObjects,
    ValidateReads,
    Vote,
)
from quorate.services.objects.store.commands import object_key, object_slot
from quorate.services.objects.store.state import Aborted, AbortReason
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.transactions.replica import Replica

MAX_RESPONSE_BYTES: Final = 1 << 20
"""A response to `ReadObjects` ends with the object that brings its states to this size."""


class _RemoteLock(NamedTuple):
    """An advisory lock, and the node that coordinates its transaction."""

    lock: TransactionLock
    coordinator: NodeId


class Participant:
    """Handles the requests that the coordinators of cross-shard transactions send to one replica."""

    def __init__(self, replica: Replica) -> None:
        self._replica: Final = replica
        self._store: Final = replica.store
        self._locks: dict[int, _RemoteLock] = {}
        """The advisory locks that remote transactions hold or wait for, by `ReadObjects.lock_id`."""

    def on_read(self, request: ReadObjects, *, sender: NodeId) -> Awaitable[ObjectRows | None]:
        rows: dict[bytes, Row | None] = {}
        if request.lock_id or request.needs_read_index or (response := self._read(request, rows)) is None:
            return self._wait_and_read(request, rows, sender)
        future: asyncio.Future[ObjectRows] = asyncio.get_running_loop().create_future()
        future.set_result(response)
        return future

    async def _wait_and_read(
        self, request: ReadObjects, rows: dict[bytes, Row | None], sender: NodeId
    ) -> ObjectRows | None:
        if request.needs_read_index and not await self._replica.read_index():
            return None
        if request.lock_id:
            await self._lock(request.lock_id, request.targets, sender)
        while (response := self._read(request, rows)) is None:
            locked_key = next(key for key in map(object_key, request.targets) if key not in rows)
            await wait_until_unlocked(self._store, locked_key)
        return response

    def _read(self, request: ReadObjects, rows: dict[bytes, Row | None]) -> ObjectRows | None:
        """Add the objects that `rows` lacks, and return the response. Stop at a write lock, and return None."""
        store = self._store
        size_bytes = sum([len(row[1]) for row in rows.values() if row is not None])
        for target in request.targets:
            key = object_key(target)
            if key in rows:
                continue
            if store.locks.is_write_locked(key):
                return None
            if not store.ownership.owns(slot := object_slot(key)):
                return ObjectRows({}, Aborted(AbortReason.WRONG_SHARD, key, slot))
            if request.yields_to_locks and self._replica.call_queues.is_busy(target):
                return ObjectRows({}, Aborted(AbortReason.CONFLICT, key))
            row = rows[key] = store.objects.get(key)
            size_bytes += 0 if row is None else len(row[1])
            if size_bytes >= MAX_RESPONSE_BYTES:
                break
        return ObjectRows(rows)

    async def _lock(self, lock_id: int, targets: tuple[ObjectName, ...], coordinator: NodeId) -> None:
        """Take an advisory lock, and wait until the writes of its earlier holders have been applied."""
        if lock_id not in self._locks:
            self._locks[lock_id] = _RemoteLock(self._replica.call_queues.lock_objects(targets), coordinator)
        lock = self._locks[lock_id].lock
        await lock.ready
        speculative = self._replica.speculative
        for key in map(object_key, targets):
            while speculative.has_pending_write(key) and not lock.is_released:
                await speculative.next_settled()
            await wait_until_unlocked(self._store, key, for_write=True)

    async def on_release(self, request: ReleaseObjects) -> Vote:
        self._unlock(request.lock_id)
        return Vote()

    def _unlock(self, lock_id: int) -> None:
        if (remote := self._locks.pop(lock_id, None)) is not None:
            remote.lock.release()

    async def on_validate(self, request: ValidateReads) -> Vote | None:
        if not await self._replica.read_index():
            return None
        return Vote(find_changed_read(self._store, request.reads), self._replica.session_token())

    def on_prepare(self, request: PreparePart) -> Awaitable[Vote | None]:
        """Log a `Prepare`. Its locks replace the advisory one. Return None if it may or may not have been applied."""
        group, commit = self._replica.group, request.prepare.commit
        vote: asyncio.Future[Vote | None] = asyncio.get_running_loop().create_future()
        if request.lock_id:
            vote.add_done_callback(lambda _: self._unlock(request.lock_id))
        is_over_quota = partial(self._replica.quota.rejects, commit, request.purpose)
        if is_over_quota():
            vote.set_result(Vote(is_over_quota=True))
            return vote
        command, rows = msgspec.msgpack.encode(request.prepare), len(commit.writes) + len(commit.tasks)
        waiter = CallbackWaiter(partial(self._on_prepared, vote))
        submit_commit(group, command, waiter, rows, group.leadership.term, is_over_quota=is_over_quota)
        return vote

    def _on_prepared(self, vote: asyncio.Future[Vote | None], result: Outcome) -> None:
        if vote.done():
            return
        if isinstance(result, int):
            vote.set_result(Vote(None, self._replica.session_token()))
        elif result in STORAGE_SHORTAGES:
            vote.set_result(Vote(is_disk_full=True))
        else:
            vote.set_result(Vote(result) if isinstance(result, Aborted) else None)

    def tick(self, is_reachable: Callable[[NodeId], bool]) -> None:
        """Drop the advisory locks that have expired or whose coordinator is unreachable. Prepared attempts stay locked.

        Each queued transaction of a failed coordinator would otherwise hold its objects in turn, until it expired.
        """
        for lock_id, remote in [*self._locks.items()]:
            if remote.lock.is_released or not is_reachable(remote.coordinator):
                self._unlock(lock_id)

    def is_idle(self) -> bool:
        return not self._locks


def find_changed_read(store: ObjectsStore, reads: Iterable[tuple[bytes, int | bytes]]) -> Aborted | None:
    """Return why one of the reads may be out of date, or None if all are current in this replica's applied state.

    A write lock counts as a change, because its transaction may already have committed on its primary.
    """
    ownership = store.ownership
    for key, version in reads:
        if not ownership.owns_all and not ownership.owns(slot := object_slot(key)):
            return Aborted(AbortReason.WRONG_SHARD, key, slot)
        revision, _ = store.objects.get(key) or (0, None)
        expected = store.results.revision_of(version) if isinstance(version, bytes) else version
        if revision != expected or store.locks.is_write_locked(key):
            return Aborted(AbortReason.CONFLICT, key)
    return None
