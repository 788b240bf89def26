"""Runs the calls to each eventually consistent object on the local replica, one batch at a time.

Deltas from other replicas may be merged while a batch is in the worker. That needs no lock and no retry, because the
batch's changes are a concurrent update like any other. Local batches must not overlap, because each continues this
replica's tallies. A batch is discarded and run again if the node's replica ID has changed, if it no longer holds the
slot, or if one of the calls has timed out and was reported as not executed.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.common.runtime.deadlines import DeadlineQueue
from quorate.objects.protocol.causal_token import limit_gaps
from quorate.objects.protocol.eventual import MAX_HEADER_BYTES, Changes, decode_changes
from quorate.objects.protocol.messages import (
    BatchResult,
    Call,
    CallBatch,
    ObjectName,
    Problem,
    ReadFields,
    ReplicaOperation,
)
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.services.objects.eventual.monitor import ReplicationMonitor
from quorate.services.objects.eventual.placement import Placement, ReplicatedRange
from quorate.services.objects.eventual.records import ObjectDelta
from quorate.services.objects.eventual.requests import EventualResult, log_full, not_executed, outcome_unknown
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.writer import Writer
from quorate.services.objects.execution.result import over_quota, too_large
from quorate.services.objects.store.commands import object_key, object_slot
from quorate.services.objects.store.state import MAX_STATE_BYTES
from quorate.services.objects.workers.client import WorkerClient
from quorate.services.sharded import RouterHost

MAX_BATCH_CALLS: Final = 64
MAX_BATCH_BYTES: Final = 1 << 20


class BuiltIn(enum.Enum):
    """The operations that the node performs without user code."""

    DELETE = "delete"
    CLEANUP = "cleanup"
    """Removes reset tallies."""


class QueuedCall:
    """A call or built-in operation that waits for its turn or its result."""

    __slots__ = ("deadline_s", "is_alone", "is_done", "is_logged", "on_result", "operation", "version")

    def __init__(
        self,
        operation: ReplicaOperation | BuiltIn,
        deadline_s: float,
        version: int,
        on_result: Callable[[EventualResult | None], None],
    ) -> None:
        self.operation = operation
        self.deadline_s = deadline_s
        self.version = version
        """The table's version when the request's preconditions were established."""
        self.on_result = on_result
        """Receives the result once, or None if the call was not executed because its slot has moved."""
        self.is_alone = False
        """Whether the call must run in a batch of its own, to find out if it was the reason for a failure."""
        self.is_logged = False
        self.is_done = False


class _ObjectQueue:
    """The waiting calls of one object. It exists while there are any, or while a batch is running."""

    __slots__ = ("calls", "key", "slot", "target")

    def __init__(self, target: ObjectName, key: bytes) -> None:
        self.target = target
        self.key = key
        self.slot = object_slot(key)
        self.calls: deque[QueuedCall] = deque()


class CallQueues:
    """Executes operations on the local replicas of eventually consistent objects."""

    def __init__(
        self,
        host: RouterHost,
        table: ObjectTable,
        placement: Placement,
        writer: Writer,
        monitor: ReplicationMonitor,
        worker: WorkerClient,
        max_growth_bytes: Callable[[bytes, ReplicatedRange], int | None],
    ) -> None:
        self._host: Final = host
        self._table: Final = table
        self._placement: Final = placement
        self._writer: Final = writer
        self._monitor: Final = monitor
        self._worker: Final = worker
        self._max_growth_bytes: Final = max_growth_bytes
        self._queues: dict[bytes, _ObjectQueue] = {}
        self._deadlines: DeadlineQueue[QueuedCall] = DeadlineQueue(self._on_expired)
        self._is_closed = False

    def submit(self, target: ObjectName, call: QueuedCall) -> None:
        key = object_key(target)
        self._deadlines.add(call, call.deadline_s)
        queue = self._queues.get(key)
        if queue is not None:
            while queue.calls and queue.calls[0].is_done:  # They have expired, perhaps because the worker is down.
                queue.calls.popleft()
            queue.calls.append(call)
            return
        queue = self._queues[key] = _ObjectQueue(target, key)
        queue.calls.append(call)
        self._advance(queue)

    def close(self) -> None:
        self._is_closed = True
        self._deadlines.close()

    def _finish(self, call: QueuedCall, result: EventualResult | None) -> None:
        if not call.is_done:
            call.is_done = True
            self._deadlines.remove(call, call.deadline_s)
            call.on_result(result)

    def _on_expired(self, calls: list[QueuedCall]) -> None:
        for call in calls:
            if call.is_logged:
                problem = outcome_unknown("this node's disk did not confirm the write in time")
            else:
                problem = not_executed("the request timed out while it waited for the worker process or the disk")
            self._finish(call, EventualResult(problem=problem))

    def _advance(self, queue: _ObjectQueue) -> None:
        """Perform the operations at the head of the queue, up to and including the start of a batch."""
        while queue.calls and not self._is_closed:
            slots, first = self._placement.range_of(queue.slot), queue.calls[0]
            if not self._can_run(queue, slots, first):
                self._finish(queue.calls.popleft(), None)
            elif isinstance(first.operation, BuiltIn):
                self._run_built_in(queue, slots, queue.calls.popleft())
            else:
                self._start_batch(queue, slots)
                return
        del self._queues[queue.key]

    def _can_run(self, queue: _ObjectQueue, slots: ReplicatedRange, call: QueuedCall) -> bool:
        if call.is_done or not slots.is_local:
            return False
        return not self._table.was_dropped(queue.slot, queue.slot + 1, call.version)

    def _run_built_in(self, queue: _ObjectQueue, slots: ReplicatedRange, call: QueuedCall) -> None:
        value = b"true" if self._table.exists(queue.key) else b"false"
        find_changes = self._writer.deletion if call.operation is BuiltIn.DELETE else self._writer.cleanup
        changes, problem = find_changes(queue.key), None
        if changes.entries or changes.removed:
            problem = self._write(queue, slots, changes)
            call.is_logged = problem is None
            self._monitor.write_count += call.is_logged and call.operation is BuiltIn.DELETE
        result = EventualResult(b"" if problem else value, problem, self._observed(queue, slots))
        self._host.local_log.when_durable(partial(self._finish, call, result))

    def _start_batch(self, queue: _ObjectQueue, slots: ReplicatedRange) -> None:
        batch: list[QueuedCall] = []
        calls: list[ReplicaOperation] = []
        size_bytes = 0
        while queue.calls and len(batch) < MAX_BATCH_CALLS and size_bytes < MAX_BATCH_BYTES:
            queued = queue.calls[0]
            operation = queued.operation
            if isinstance(operation, BuiltIn) or not self._can_run(queue, slots, queued):
                break
            # A read of the fields reports the hash of the stored state, so it does not follow a method.
            if batch and not isinstance(operation, Call) and isinstance(calls[-1], Call):
                break
            if batch and (queued.is_alone or batch[0].is_alone):
                break
            batch.append(queue.calls.popleft())
            calls.append(operation)
            size_bytes += len(operation.arguments)
        state, replica_id = self._table.get(queue.key), self._writer.replica_id_for(slots)
        has_revision = isinstance(calls[0], ReadFields) and self._table.exists(queue.key)
        revision = self._table.hash_of(queue.key) >> 10 | 1 if has_revision else 0
        work_id = self._worker.register(partial(self._on_batch_result, queue, batch, replica_id, revision))
        self._worker.send(CallBatch(work_id, queue.target, 1, state, tuple(calls), replica=replica_id))

    def _on_batch_result(
        self, queue: _ObjectQueue, batch: list[QueuedCall], replica_id: str, revision: int, result: object
    ) -> None:
        """Commit a batch or put its calls back, and continue with the queue. `result` is None if the work was lost."""
        slots = self._placement.range_of(queue.slot)
        finished_count = 0
        if (
            isinstance(result, BatchResult)
            and not self._is_closed
            and replica_id == self._writer.replica_id_for(slots)
            and all(self._can_run(queue, slots, call) for call in batch)
        ):
            finished_count = self._commit(queue, slots, batch, revision, result)
        queue.calls.extendleft(reversed(batch[finished_count:]))
        self._advance(queue)

    def _commit(
        self, queue: _ObjectQueue, slots: ReplicatedRange, batch: list[QueuedCall], revision: int, result: BatchResult
    ) -> int:
        """Log a batch's changes, and respond once they are durable. Return the number of calls that are finished."""
        problem = result.problem
        if problem is None and result.state is not None:
            problem = self._write(queue, slots, decode_changes(result.state))
        if problem is not None:
            if len(batch) > 1:
                for call in batch:
                    call.is_alone = True
                return 0
            self._finish(batch[0], EventualResult(problem=problem))
            return 1
        observed, results = self._observed(queue, slots), []
        for call, call_result in zip(batch, result.results, strict=False):
            call.is_logged = call_result.has_changed
            self._monitor.write_count += call_result.has_changed
            is_read = isinstance(call.operation, ReadFields)
            results.append(
                EventualResult(
                    call_result.value, call_result.problem, observed, revision * is_read, call_result.class_version
                )
            )
        self._host.local_log.when_durable(partial(self._finish_all, batch, results))
        return len(results)

    def _finish_all(self, batch: list[QueuedCall], results: list[EventualResult]) -> None:
        for call, result in zip(batch, results, strict=False):
            self._finish(call, result)

    def _write(self, queue: _ObjectQueue, slots: ReplicatedRange, changes: Changes) -> Problem | None:
        """Commit changes, or return the reason why they are refused."""
        update = self._writer.prepare(queue.key, slots, changes)
        if not self._writer.has_room_for(update):
            return log_full(self._host.local_log.storage_shortage())
        problem = self._check_size(update.objects[0], slots)
        if problem is None:
            self._writer.commit(slots, update)
        return problem

    def _check_size(self, delta: ObjectDelta, slots: ReplicatedRange) -> Problem | None:
        """Refuse to grow an object beyond a limit. Merges are not checked, so the object may already exceed it."""
        old_bytes, max_growth_bytes = len(self._table.get(delta.key)), self._max_growth_bytes(delta.key, slots)
        if max_growth_bytes is None and old_bytes + len(delta.state) + MAX_HEADER_BYTES <= MAX_STATE_BYTES:
            return None
        new_bytes = len(self._table.joined_state(delta))
        if new_bytes <= old_bytes or self._table.is_removal(delta):
            return None
        if new_bytes > MAX_STATE_BYTES:
            advice = "remove some of its data, or split it across several objects"
            return too_large(
                f"the state would be {new_bytes} bytes, but the limit is {MAX_STATE_BYTES}: {advice}"
            ).problem
        return None if max_growth_bytes is None or new_bytes - old_bytes <= max_growth_bytes else over_quota().problem

    def _observed(self, queue: _ObjectQueue, slots: ReplicatedRange) -> tuple[SlotContext, ...]:
        """Return the dots that the object's state reflects, for the session token."""
        if queue.key in self._table.extra_contexts:
            part = SlotContext(queue.slot, queue.slot + 1, self._table.context_of(queue.key))
        else:
            part = self._table.contexts.range_at(queue.slot, slots.start, slots.end)
        return (limit_gaps(part),) if part.context.bounds else ()
