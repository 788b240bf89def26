"""Serves reads and read-only method calls from this node's replica, at the requested consistency level.

Once the replica is recent enough (`read_gate`), a read checks that the shard owns the object's slot. Unless it is
eventual, it also waits while the object is write-locked: the transaction may already have committed on its primary
shard, and its client may have been told so.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.common.runtime.deadlines import DeadlineQueue
from quorate.objects.protocol.messages import BatchResult, CallResult, ObjectName, ReadFields, ReplicaOperation
from quorate.objects.protocol.session_token import SessionToken
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import ConsistencyLevel, Group, ReadInfo
from quorate.services.common.table import Row
from quorate.services.objects.execution.read_gate import ReadGate
from quorate.services.objects.execution.result import (
    ObjectReadOptions,
    RequestResult,
    check_session,
    forbidden_by_other_code,
    locked_reason,
    refused,
    session_token,
    shard_failure,
    wrong_shard,
)
from quorate.services.objects.store.commands import object_key
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.workers.client import WorkerClient

JSON_CACHE_ENTRIES: Final = 10_000
JSON_CACHE_BYTES: Final = 64 << 20


class _PendingRead:
    """A read-only call on a replicated object that is waiting for a consistency check or for the worker."""

    __slots__ = ("call", "deadline_s", "is_done", "on_release", "on_result", "read_options", "target")

    def __init__(
        self,
        target: ObjectName,
        call: ReplicaOperation,
        read_options: ObjectReadOptions,
        deadline_s: float,
        on_result: Callable[[RequestResult | None], None],
    ) -> None:
        self.target = target
        self.call = call
        self.read_options = read_options
        self.deadline_s = deadline_s
        self.on_result = on_result
        self.on_release: Callable[[], None] | None = None
        """The callback that watches the object's write lock, while the read waits for it."""
        self.is_done = False


class JsonCache:
    """A bounded FIFO cache of replicated objects' JSON, so that repeated reads of one revision need no worker."""

    def __init__(self, max_entries: int, max_size_bytes: int) -> None:
        self._max_entries: Final = max_entries
        self._max_size_bytes: Final = max_size_bytes
        self._entries: OrderedDict[ObjectName, tuple[int, CallResult]] = OrderedDict()
        """Maps each object to its revision and the result of reading its fields. A plain dict would find its oldest
        entry only by scanning past the removed ones.
        """
        self._size_bytes = 0

    def get(self, target: ObjectName, revision: int) -> CallResult | None:
        entry = self._entries.get(target)
        return entry[1] if entry is not None and entry[0] == revision else None

    def put(self, target: ObjectName, revision: int, result: CallResult) -> None:
        self._evict(target)
        self._entries[target] = revision, result
        self._size_bytes += len(result.value)
        while len(self._entries) > self._max_entries or self._size_bytes > self._max_size_bytes:
            self._evict(next(iter(self._entries)))

    def _evict(self, target: ObjectName) -> None:
        if (entry := self._entries.pop(target, None)) is not None:
            self._size_bytes -= len(entry[1].value)


class ReadOnlyCalls:
    """Executes read-only calls on replicated objects from this node's replica, at the requested consistency level."""

    def __init__(self, store: ObjectsStore, group: Group, worker: WorkerClient, gate: ReadGate) -> None:
        self._store: Final = store
        self._group: Final = group
        self._worker: Final = worker
        self._gate: Final = gate
        self._pending: Final[dict[_PendingRead, None]] = {}
        self._deadlines: Final = DeadlineQueue(self._expire)
        self._json_cache: Final = JsonCache(JSON_CACHE_ENTRIES, JSON_CACHE_BYTES)

    def submit(
        self,
        target: ObjectName,
        call: ReplicaOperation,
        read_options: ObjectReadOptions,
        timeout_s: float,
        on_result: Callable[[RequestResult | None], None],
    ) -> None:
        """Start a read-only call.

        `on_result` receives None if the call has effects and must go to the leader instead. It may also receive a
        refusal, after which another replica or another shard must be tried.
        """
        read = _PendingRead(target, call, read_options, self._group.now_ms() / 1000 + timeout_s, on_result)
        self._pending[read] = None
        self._deadlines.add(read, read.deadline_s)
        self._await_consistency(read)

    def stop(self) -> None:
        """Refuse the pending reads, because the replica is stopping."""
        for read in [*self._pending]:
            self._respond(read, refused())
        self._deadlines.close()

    def _expire(self, reads: list[_PendingRead]) -> None:
        shard, reason = self._store.shard, "the requested consistency level could not be confirmed before the deadline"
        for read in reads:
            if read.on_release is not None:
                self._respond(read, shard_failure(shard, locked_reason(shard, object_key(read.target))))
            else:
                self._respond(read, shard_failure(shard, f"shard {shard}: {reason}"))

    def _respond(self, read: _PendingRead, result: RequestResult | None) -> None:
        if not read.is_done:
            read.is_done = True
            del self._pending[read]
            self._deadlines.remove(read, read.deadline_s)
            if read.on_release is not None:
                self._store.locks.unwatch(object_key(read.target), read.on_release)
            read.on_result(result)

    def _await_consistency(self, read: _PendingRead) -> None:
        self._gate.read(read.read_options, partial(self._on_readable, read))

    def _on_readable(self, read: _PendingRead, read_info: ReadInfo | None) -> None:
        if read.is_done:
            return
        store, target, key = self._store, read.target, object_key(read.target)
        read.on_release = None
        if read_info is None:
            self._respond(read, refused())
        elif store.recovery.min_session_era and (lost := check_session(store, self._group, read.read_options)):
            self._respond(read, lost)
        elif not store.ownership.owns_all and not store.ownership.owns(key_slot(target.key)):
            if read_info.level is ConsistencyLevel.STRONG:
                self._respond(read, wrong_shard(False))
            else:
                # This replica may only be lagging behind the slot's arrival.
                read.read_options = read.read_options.as_strong()
                self._await_consistency(read)
        elif read.read_options.is_client and (target.type_name, "read") in store.fence.disabled:
            self._respond(read, RequestResult(problem=forbidden_by_other_code(target.type_name, "read")))
        elif store.locks.is_write_locked(key) and read.read_options.level is not ConsistencyLevel.EVENTUAL:
            read.on_release = callback = partial(self._on_release, read, read_info)
            store.locks.watch(key, callback)
        elif store.locks.is_write_locked(key):
            # The transaction may have committed long ago, however recent this replica is.
            self._read_row(read, store.objects.get(key), ReadInfo(read_info.level, None, read_info.token))
        else:
            self._read_row(read, store.objects.get(key), read_info)

    def _on_release(self, read: _PendingRead, read_info: ReadInfo) -> None:
        asyncio.get_running_loop().call_soon(self._on_readable, read, read_info)

    def _read_row(self, read: _PendingRead, row: Row | None, info: ReadInfo) -> None:
        token = session_token(self._store, self._group)
        cached = (
            None if row is None or not isinstance(read.call, ReadFields) else self._json_cache.get(read.target, row[0])
        )
        if row is not None and cached is not None:
            self._respond(read, _read_result(cached, row[0], info, token))
        else:
            self._send_to_worker(read, row, info, token)

    def _send_to_worker(self, read: _PendingRead, row: Row | None, info: ReadInfo, token: SessionToken) -> None:
        self._worker.call(read.target, row, (read.call,), partial(self._on_batch_result, read, row, info, token))

    def _on_batch_result(
        self, read: _PendingRead, row: Row | None, info: ReadInfo, token: SessionToken, response: BatchResult | None
    ) -> None:
        if response is None:
            if not read.is_done:
                self._send_to_worker(read, row, info, token)
        elif response.problem is not None:
            self._respond(read, RequestResult(problem=response.problem, token=token))
        elif response.results[0].has_changed or response.results[0].tasks:
            self._respond(read, None)
        else:
            call_result = response.results[0]
            revision = 0 if row is None or not isinstance(read.call, ReadFields) else row[0]
            if revision and call_result.problem is None:
                self._json_cache.put(read.target, revision, call_result)
            self._respond(read, _read_result(call_result, revision, info, token))


def _read_result(result: CallResult, revision: int, info: ReadInfo, token: SessionToken) -> RequestResult:
    return RequestResult(
        result.value, result.problem, token, info.level, info.age_ms, revision, None, result.class_version
    )
