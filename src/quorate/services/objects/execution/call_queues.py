"""Queues method calls and transaction locks per object on the leader, and commits each batch of calls as one write.

The calls at the front of a queue run as one batch, each on the state that the previous call produced. Their combined
effect is one commit. While that commit is in flight, new calls accumulate for the next batch. No caller gets a response
before the commit has been applied on this node.

A batch must be equivalent to running its calls one at a time. The worker therefore ends it early at a call that would
observe the commit of the earlier ones (`UserCodeExecutor._run_batch`), and the rest of the calls start the next batch.

If no call in a batch changes anything, there is nothing to commit. However, another node may have become the leader, so
the state may be stale. The results are returned only if a read index succeeds and the object is still unchanged.

A transaction that has had a conflict also waits in the queues of its objects (`TransactionLock`).

A prepared transaction may hold a lock on an object (`store.locks`). The queue then waits until
the lock is released: before running a batch if it is a write lock, and after a refused commit otherwise. If the shard
no longer owns the object's slot, the calls are refused, and their senders find the new owner.

Commits are submitted for the current term only (`Group.submit`). Once another leader is ready, none of them can take
effect any more, so callers can safely retry with the new leader.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, cast

import msgspec

from quorate.consensus.api.replica import Leadership, Role
from quorate.objects.model.deferred_calls import MAX_TASKS_PER_COMMIT
from quorate.objects.protocol.messages import BatchResult, Call, CallResult, LeaderOperation, ObjectName
from quorate.objects.protocol.request_id import generation_of
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import Group, RejectReason
from quorate.services.objects.execution.commits import submit_commit
from quorate.services.objects.execution.quota import Quota
from quorate.services.objects.execution.result import (
    RequestResult,
    is_replayed_failure,
    locked_reason,
    not_logged,
    not_run,
    outcome_unknown,
    recorded,
    refused,
    replay_cached_result,
    request_id_reused,
    session_token,
    shard_failure,
    too_large,
    too_old,
    unavailable,
    wrong_shard,
)
from quorate.services.objects.execution.speculative_state import SpeculativeState
from quorate.services.objects.execution.task_outcomes import successors_of
from quorate.services.objects.store.commands import (
    OPAQUE_PREFIX,
    CachedResult,
    Commit,
    Task,
    normalize_arguments,
    object_key,
    parse_object_key,
    request_fingerprint,
)
from quorate.services.objects.store.state import MAX_COMMIT_BYTES, MAX_STATE_BYTES, Aborted, AbortReason, ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.workers.client import WorkerClient

MAX_BATCH_SIZE: Final = 256
"""The maximum number of calls in one batch."""
TARGET_BATCH_DURATION_S: Final = 0.01
"""Batch sizes adapt to stay below this duration, because a batch blocks the worker process for other objects."""
INITIAL_BATCH_SIZE: Final = 16
"""The batch size for a class whose calls have not been timed yet."""
MAX_ARGUMENT_BYTES: Final = 1 << 18
"""A batch ends with the call that brings its arguments to this size."""
MAX_EARLY_CALLS: Final = 10_000
MAX_LOCK_HOLD_MS: Final = 2_000
RESPONSE_MARGIN_MS: Final = 100
"""A call that waits for a prepared transaction fails this long before its deadline, so that the client learns why."""


class QueuedCall:
    """A request for a replicated object that is pending on the leader, with the callers that await its result."""

    __slots__ = (
        "call",
        "caller",
        "deadline_ms",
        "in_doubt",
        "is_retry",
        "join_key",
        "on_result",
        "other_callers",
        "result_key",
        "target",
        "task_id",
    )

    def __init__(
        self,
        target: ObjectName,
        call: LeaderOperation,
        result_key: bytes,
        deadline_ms: int,
        caller: object,
        on_result: Callable[[RequestResult], None],
        task_id: bytes = b"",
        is_retry: bool = False,
    ) -> None:
        """Create a pending call.

        `result_key` is empty for a scheduled task, which is deduplicated by its `task_id` instead. `caller` identifies
        the sender, so that a sender that retries gets only one response.
        """
        self.is_retry = is_retry
        """Whether an earlier attempt may still be in flight. If so, the result is cached even if the call fails or
        changes nothing.
        """
        self.in_doubt = False
        """Whether this leader has proposed a commit of the call without learning its outcome."""
        self.target = target
        self.call = call
        self.result_key = result_key
        self.deadline_ms = deadline_ms
        self.caller = caller
        self.on_result = on_result
        self.other_callers: dict[object, Callable[[RequestResult], None]] | None = None
        """The callbacks of other callers that sent the same request."""
        self.task_id = task_id
        self.join_key: object = (call.request_id, caller) if result_key >= OPAQUE_PREFIX else call.request_id
        """Pending requests with equal keys share one execution. Two senders of an idempotency key do not, because the
        first one's failure may have been superseded before the second was sent.
        """

    def join(self, other: QueuedCall) -> None:
        """Merge a duplicate into this pending request, or reject it if it uses the same id for a different call."""
        if self._content() != other._content() or self.call.caller != other.call.caller:
            other.respond(request_id_reused())
            return
        if other.caller == self.caller:
            self.on_result = other.on_result
        else:
            self.other_callers = {**(self.other_callers or {}), other.caller: other.on_result}
        self.is_retry = self.is_retry or other.is_retry

    def _content(self) -> tuple[ObjectName, str | None, bytes, bytes]:
        method = self.call.method if isinstance(self.call, Call) else None
        return self.target, method, normalize_arguments(self.call.arguments), self.task_id

    def respond(self, result: RequestResult) -> None:
        """Send the result to all waiting callers."""
        self.on_result(result)
        if self.other_callers is not None:
            for on_result in self.other_callers.values():
                on_result(result)


class TransactionLock:
    """An advisory lock on the leader that reserves objects for one transaction by holding up their call queues.

    The lock only avoids wasted executions. Correctness does not depend on it, and it does not stop commits that bypass
    the queues. Objects are always acquired in sorted order, so two locks cannot deadlock.
    """

    __slots__ = ("_call_queues", "_held_queues", "_remaining", "deadline_ms", "is_released", "ready")

    def __init__(self, call_queues: CallQueues, targets: Iterable[ObjectName]) -> None:
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Completes when all objects are acquired or the lock is released. The transaction may run in either case."""
        self.deadline_ms: int | None = None
        """The time at which the lock expires, or None until the first object is acquired."""
        self.is_released = False
        self._call_queues = call_queues
        self._remaining = sorted(targets, reverse=True)
        self._held_queues: list[_ObjectQueue] = []

    def acquire_next(self) -> None:
        """Queue for the next object, or complete `ready` if all objects are acquired."""
        if self._remaining:
            self._call_queues.enqueue_lock(self, self._remaining.pop())
        elif not self.ready.done():
            self.ready.set_result(None)

    def on_granted(self, queue: _ObjectQueue, deadline_ms: int) -> None:
        self.deadline_ms = self.deadline_ms or deadline_ms
        self._held_queues.append(queue)
        self.acquire_next()

    def release(self) -> None:
        """Release all acquired objects. This method is idempotent."""
        self.is_released = True
        held_queues, self._held_queues = self._held_queues, []
        self._call_queues.on_lock_released(self, held_queues)
        if not self.ready.done():
            self.ready.set_result(None)


class _ObjectQueue:
    """The method calls and transaction locks that wait on the leader for one replicated object."""

    __slots__ = ("active", "key", "target", "unbatched_count", "waiting")

    def __init__(self, target: ObjectName) -> None:
        self.target = target
        self.key = object_key(target)
        self.waiting: deque[QueuedCall | TransactionLock] = deque()
        self.active: _Batch | TransactionLock | None = None
        """The batch that is running or being committed, or the lock that holds the object."""
        self.unbatched_count = 0
        """The number of calls to run one at a time, because as a batch they ended the worker or exceeded a limit."""


class _Batch:
    """Method calls to one replicated object that are executed and committed together, and that commit's `Waiter`."""

    __slots__ = ("cached_calls", "call_queues", "calls", "changed_result", "queue", "results", "revision")

    def __init__(self, call_queues: CallQueues, queue: _ObjectQueue, calls: list[QueuedCall], revision: int) -> None:
        self.call_queues = call_queues
        self.queue = queue
        self.calls = calls
        self.revision = revision
        """The revision of the state on which the calls run."""
        self.changed_result: BatchResult | None = None
        """The worker's response, if the calls changed the state."""
        self.results: Sequence[CallResult] = ()
        self.cached_calls: dict[QueuedCall, None] = {}
        """The calls whose results are cached by the commit."""

    def on_applied(self, result: ApplyResult) -> None:
        self.call_queues.on_commit_applied(self, result)

    def on_rejected(self, reason: RejectReason) -> None:
        self.call_queues.on_commit_rejected(self, reason)

    def on_outcome_unknown(self) -> None:
        # If the commit was applied, the retry finds the cached results in the store and returns them.
        for queued in self.calls:
            queued.is_retry = queued.in_doubt = True
        self.call_queues.retry_batch(self)


class CallQueues:
    """Batches, executes and commits the method calls for all objects while this node is the leader."""

    def __init__(
        self,
        store: ObjectsStore,
        group: Group,
        worker: WorkerClient,
        speculative: SpeculativeState,
        quota: Quota,
    ) -> None:
        self._store: Final = store
        self._group: Final = group
        self._worker: Final = worker
        self._speculative: Final = speculative
        self._quota: Final = quota
        self._loop: Final = asyncio.get_running_loop()
        self._term: int | None = None
        """The term in which this node is the leader, or None if it is not the leader or not ready yet."""
        self._queues: dict[ObjectName, _ObjectQueue] = {}
        self._batch_sizes: dict[str, int] = {}
        """The current batch size limit for each class."""
        self._by_join_key: dict[object, QueuedCall] = {}
        self._early_calls: list[QueuedCall] = []
        """Calls from nodes that learned of this node's leadership before it was ready."""
        self._ready: list[_ObjectQueue] = []
        """Queues to advance in the next event loop iteration, so that calls that arrive together form one batch."""
        self._delayed: list[_ObjectQueue] = []
        """Queues to retry on the next tick."""
        self._blocked: dict[_ObjectQueue, tuple[bytes, Callable[[], None]]] = {}
        """The queues that wait for a prepared transaction, with the locked key and the callback that watches it."""
        self._locks: dict[TransactionLock, None] = {}
        self.executed_count = 0
        """The number of calls that have been executed and committed or confirmed."""
        self._encode = msgspec.msgpack.Encoder().encode

    def on_leadership_change(self, leadership: Leadership) -> None:
        """Drop all pending calls if this node's leadership has changed. Their senders retry with the current leader."""
        is_leader = leadership.role is Role.LEADER and leadership.ready
        term = leadership.term if is_leader else None
        if term != self._term:
            self._term = term
            for queue in self._queues.values():
                queue.active = None
            self._queues, self._by_join_key = {}, {}
            self._ready, self._delayed = [], []
            for queue in [*self._blocked]:
                self._stop_waiting(queue)
            for lock in [*self._locks]:
                lock.release()
        early_calls, self._early_calls = self._early_calls, []
        if leadership.role is Role.LEADER:
            for queued in early_calls:
                self.submit(queued)

    def is_leader(self) -> bool:
        return self._term is not None

    def pending_count(self) -> int:
        return len(self._by_join_key)

    def tick(self) -> None:
        """Retry the delayed queues, fail the expired calls of blocked ones, and release expired transaction locks."""
        delayed, self._delayed = self._delayed, []
        for queue in delayed:
            self._schedule(queue)
        now_ms = self._group.now_ms()
        for queue in [*self._blocked]:
            self._expire_blocked_calls(queue, now_ms)
        for lock in [lock for lock in self._locks if lock.deadline_ms is not None and lock.deadline_ms < now_ms]:
            lock.release()

    def submit(self, queued: QueuedCall) -> None:
        """Queue a call for execution. If this node loses leadership first, the call is dropped without a response."""
        if self._term is None:
            if len(self._early_calls) < MAX_EARLY_CALLS:
                self._early_calls.append(queued)
            return
        existing = self._by_join_key.get(queued.join_key)
        if existing is not None:
            existing.join(queued)
            return
        self._by_join_key[queued.join_key] = queued
        self._enqueue(queued, queued.target)

    def _enqueue(self, entry: QueuedCall | TransactionLock, target: ObjectName) -> None:
        queue = self._queues.get(target)
        if queue is None:
            queue = self._queues[target] = _ObjectQueue(target)
        queue.waiting.append(entry)
        if queue.active is None and len(queue.waiting) == 1:
            self._schedule(queue)

    # --- transaction locks -----------------------------------------------------------------------------

    def lock_objects(self, targets: Iterable[ObjectName]) -> TransactionLock:
        """Start to acquire a lock on these objects. The caller must wait for `ready`, and later call `release`."""
        lock = TransactionLock(self, targets)
        self._locks[lock] = None
        lock.acquire_next()
        return lock

    def enqueue_lock(self, lock: TransactionLock, target: ObjectName) -> None:
        if self._term is None:
            lock.release()
        else:
            self._enqueue(lock, target)

    def on_lock_released(self, lock: TransactionLock, held_queues: Iterable[_ObjectQueue]) -> None:
        self._locks.pop(lock, None)
        for queue in held_queues:
            queue.active = None
            self._schedule(queue)

    def is_busy(self, target: ObjectName) -> bool:
        """Return whether a reader would conflict with a transaction's lock on the object or its write in flight."""
        queue = self._queues.get(target)
        return (queue is not None and isinstance(queue.active, TransactionLock)) or self._speculative.has_pending_write(
            object_key(target)
        )

    def on_writes_settled(self, keys: Iterable[bytes]) -> None:
        """Resume the queues of these objects, whose in-flight writes have been applied or have failed."""
        for key in keys:
            queue = self._queues.get(parse_object_key(key))
            if queue is not None:
                self._schedule(queue)

    # --- locks of prepared transactions ----------------------------------------------------------------

    def _wait_for_release(self, queue: _ObjectQueue, key: bytes) -> None:
        """Hold up a queue until no prepared transaction holds the lock with this key."""
        callback = partial(self._resume, queue)
        self._blocked[queue] = key, callback
        self._store.locks.watch(key, callback)

    def _stop_waiting(self, queue: _ObjectQueue) -> None:
        key, callback = self._blocked.pop(queue)
        self._store.locks.unwatch(key, callback)

    def _resume(self, queue: _ObjectQueue) -> None:
        self._stop_waiting(queue)
        self._schedule(queue)

    def _expire_blocked_calls(self, queue: _ObjectQueue, now_ms: int) -> None:
        """Remove what no longer waits from a blocked queue. The lock may be held for as long as a shard is down."""
        entries, queue.waiting = queue.waiting, deque()
        expired: list[QueuedCall] = []
        for entry in entries:
            if isinstance(entry, QueuedCall) and entry.deadline_ms - RESPONSE_MARGIN_MS <= now_ms:
                expired.append(entry)
            elif isinstance(entry, QueuedCall) or not entry.is_released:
                queue.waiting.append(entry)
        if not queue.waiting:
            self._resume(queue)
        shard = self._store.shard
        for queued in expired:
            self._respond(queued, shard_failure(shard, locked_reason(shard, queue.key), queued.is_retry))

    def _owns(self, queue: _ObjectQueue) -> bool:
        ownership = self._store.ownership
        return ownership.owns_all or ownership.owns(key_slot(queue.target.key))

    # --- execution -------------------------------------------------------------------------------------

    def _schedule(self, queue: _ObjectQueue) -> None:
        if not self._ready:
            self._loop.call_soon(self._advance_ready)
        self._ready.append(queue)

    def _advance_ready(self) -> None:
        ready, self._ready = self._ready, []
        now_ms = self._group.now_ms()
        for queue in ready:
            if queue.active is None and self._queues.get(queue.target) is queue and queue not in self._blocked:
                self._advance(queue, now_ms)

    def _advance(self, queue: _ObjectQueue, now_ms: int) -> None:
        """Start the next batch of an idle queue, grant its next lock, or delete the queue if it is empty."""
        if queue.waiting and not isinstance(queue.waiting[0], TransactionLock):
            if self._speculative.has_pending_write(queue.key):
                return  # `on_writes_settled` resumes the queue
            if self._store.locks.is_write_locked(queue.key):
                self._wait_for_release(queue, queue.key)
                return
        calls = self._take_batch(queue, now_ms)
        if not calls:
            if not queue.waiting:
                del self._queues[queue.target]
                return
            lock = queue.waiting.popleft()
            assert isinstance(lock, TransactionLock)
            if lock.is_released:
                self._schedule(queue)
            else:
                queue.active = lock
                lock.on_granted(queue, now_ms + MAX_LOCK_HOLD_MS)
            return
        row = self._store.objects.get(queue.key)
        batch = queue.active = _Batch(self, queue, calls, 0 if row is None else row[0])
        method_calls = tuple(
            [cast(Call, queued.call) for queued in calls]
        )  # `ShardFrontend` runs the other operations.
        self._worker.call(queue.target, row, method_calls, partial(self._on_batch_result, batch))

    def _take_batch(self, queue: _ObjectQueue, now_ms: int) -> list[QueuedCall]:
        """Remove and return the calls for the next batch.

        Expired, misrouted and already finished calls get their responses here.
        """
        calls: list[QueuedCall] = []
        max_calls, budget_bytes = (
            1 if queue.unbatched_count else self._batch_sizes.get(queue.target.type_name, INITIAL_BATCH_SIZE),
            MAX_ARGUMENT_BYTES,
        )
        is_owned = self._owns(queue)
        opaque_keys: set[bytes] = set()
        while queue.waiting and len(calls) < max_calls and budget_bytes > 0:
            queued = queue.waiting[0]
            if isinstance(queued, TransactionLock):
                break
            if queued.result_key.startswith(OPAQUE_PREFIX):
                if calls and queued.result_key in opaque_keys:
                    break  # Another request with the same key must see this batch's result first.
                opaque_keys.add(queued.result_key)
            queue.waiting.popleft()
            if queue.unbatched_count:
                queue.unbatched_count -= 1
            if queued.deadline_ms <= now_ms:
                self._respond(queued, outcome_unknown())
            elif not is_owned:
                self._respond(queued, wrong_shard(queued.is_retry))
            elif not self._respond_if_finished(queued):
                calls.append(queued)
                budget_bytes -= len(queued.call.arguments)
        return calls

    def _respond_if_finished(self, queued: QueuedCall) -> bool:
        """Respond and return True if the call has already taken effect or can no longer do so."""
        if queued.task_id:
            if not self._store.tasks.is_pending(queued.task_id):
                self._respond(queued, RequestResult())
                return True
            return False
        replay = self._replay(queued)
        if replay is not None and is_replayed_failure(replay):
            del self._by_join_key[queued.join_key]
            self._group.read_index(partial(self._replay_after_read_index, queued))
        elif replay is not None:
            self._respond(queued, replay)
        elif not self._store.results.is_in_window(queued.result_key):
            self._respond(queued, outcome_unknown() if queued.in_doubt else too_old(self._store, self._group.wall_ms()))
        else:
            return False
        return True

    def _replay(self, queued: QueuedCall) -> RequestResult | None:
        cached = self._store.results.rows.get(queued.result_key)
        if cached is None:
            return None
        call, token = queued.call, session_token(self._store, self._group)
        fingerprint = request_fingerprint(queued.target, call)
        return replay_cached_result(cached[1], token, call.request_id, fingerprint, call.caller)

    def _replay_after_read_index(self, queued: QueuedCall, is_confirmed: bool) -> None:
        is_current = is_confirmed and self._store.ownership.owns(key_slot(queued.target.key))
        replay = self._replay(queued) if is_current else None
        queued.respond(refused() if replay is None else replay)

    def _on_batch_result(self, batch: _Batch, response: BatchResult | None) -> None:
        """Check the worker's response against the limits, then commit it or confirm it with a read index."""
        if not self._is_current(batch):
            return
        if response is None:
            self.retry_batch(batch)
            return
        if response.problem is None and len(response.results) < len(batch.calls):
            self._requeue_rest(batch, len(response.results))
        self._adapt_batch_size(batch.queue.target.type_name, len(batch.calls), response.duration_s)
        failure = check_batch_result(response)
        if failure is not None:
            if len(batch.calls) > 1:
                self._retry_unbatched(batch)
                return
            if response.problem is not None and response.problem.code == "unavailable":
                failure = not_run(response.problem, batch.calls[0].is_retry)
                if batch.calls[0].task_id:
                    self._refuse_waiting_tasks(batch.queue, refused())
            if not batch.calls[0].is_retry or batch.calls[0].task_id or not _is_call_failure(failure):
                self._respond(batch.calls[0], failure)
                self._finish_batch(batch)
                return
            # An earlier attempt may still succeed, unless this failure is cached.
            response = msgspec.structs.replace(response, results=(CallResult(problem=failure.problem),), state=None)
        batch.results = response.results
        if response.state is not None:
            batch.changed_result = response
        command = _build_commit(batch, response.state, key_slot(batch.queue.target.key))
        if command is None:
            self._group.read_index(partial(self._on_read_index, batch))
        elif not self._quota.rejects(command):
            encoded, is_over_quota = self._encode(command), partial(self._quota.rejects, command)
            submit_commit(self._group, encoded, batch, len(command.tasks), self._term, is_over_quota=is_over_quota)
        elif len(batch.calls) > 1:
            self._retry_unbatched(batch)
        else:
            self._respond(batch.calls[0], self._quota.error_for(command, batch.calls[0].is_retry))
            self._finish_batch(batch)

    def successors_of(self, task_id: bytes, value: bytes) -> tuple[Task, ...]:
        """Return the callback and the next run of a scheduled call or transaction that has returned `value`."""
        return successors_of(task_id, self._store.tasks.get_pending(task_id), value, self._group.wall_ms())

    def _requeue_rest(self, batch: _Batch, executed_count: int) -> None:
        """Put the calls that the worker did not execute back at the front of the queue."""
        queue = batch.queue
        queue.waiting.extendleft(reversed(batch.calls[executed_count:]))
        batch.calls = batch.calls[:executed_count]
        # Shrink the batch size. If every call reads the revision, a large batch would be resent for each single call.
        type_name = queue.target.type_name
        self._batch_sizes[type_name] = min(
            self._batch_sizes.get(type_name, INITIAL_BATCH_SIZE), max(2 * executed_count, INITIAL_BATCH_SIZE)
        )

    def _retry_unbatched(self, batch: _Batch) -> None:
        """Retry the calls one at a time, so that only the call that caused the failure fails."""
        batch.queue.unbatched_count = len(batch.calls)
        self.retry_batch(batch)

    def _adapt_batch_size(self, type_name: str, call_count: int, duration_s: float) -> None:
        """Adjust the batch size of a class, based on how long its last batch took."""
        if duration_s > TARGET_BATCH_DURATION_S:
            self._batch_sizes[type_name] = max(int(call_count * TARGET_BATCH_DURATION_S / duration_s), 1)
        elif duration_s < TARGET_BATCH_DURATION_S / 2 and call_count == self._batch_sizes.get(
            type_name, INITIAL_BATCH_SIZE
        ):
            self._batch_sizes[type_name] = min(2 * call_count, MAX_BATCH_SIZE)

    def _is_current(self, batch: _Batch) -> bool:
        return batch.queue.active is batch

    # --- completion ------------------------------------------------------------------------------------

    def _on_read_index(self, batch: _Batch, is_confirmed: bool) -> None:
        """Respond to a batch that changed nothing if the state that it read is still current, or else retry it."""
        if not self._is_current(batch):
            return
        row = self._store.objects.get(batch.queue.key)
        if not is_confirmed:
            self.retry_batch(batch, immediately=False)
        elif (0 if row is None else row[0]) != batch.revision or not all(map(self._is_new, batch.calls)):
            self.retry_batch(batch)
        elif not self._owns(batch.queue) or self._store.locks.is_write_locked(batch.queue.key):
            self.retry_batch(batch)  # The object may have changed on another shard, or in a committed transaction.
        else:
            self._respond_to_batch(batch)

    def _is_new(self, queued: QueuedCall) -> bool:
        """Return whether the call is known not to have been committed before, for example by an earlier leader."""
        key = queued.result_key
        return bool(queued.task_id) or (
            self._store.results.rows.get(key) is None and self._store.results.is_in_window(key)
        )

    def on_commit_applied(self, batch: _Batch, result: ApplyResult) -> None:
        """Respond to the callers if the store accepted the batch's commit, and otherwise retry the batch."""
        if isinstance(result, Aborted):
            if self._is_current(batch):
                self._on_commit_aborted(batch, result)
            return
        if batch.changed_result is not None:
            self._worker.record_cached_state(batch.queue.target, result, batch.changed_result)
        if self._is_current(batch):
            self._respond_to_batch(batch)

    def _on_commit_aborted(self, batch: _Batch, aborted: Aborted) -> None:
        if aborted.reason is AbortReason.INVALID_COMMAND:
            for queued in batch.calls:
                self._respond(queued, outcome_unknown() if queued.is_retry else unavailable(aborted.reason.value))
            self._finish_batch(batch)
            return
        if aborted.reason is AbortReason.TOO_OLD:
            batch.calls = [queued for queued in batch.calls if not self._reject_if_too_old(queued, aborted.key)]
        elif aborted.reason is AbortReason.LOCKED and self._store.locks.is_locked(aborted.key):
            self._wait_for_release(batch.queue, aborted.key)
        elif aborted.reason is AbortReason.WRONG_SHARD and self._owns(batch.queue):
            # The object is still here, but a task that the batch completes may have moved away.
            self.retry_batch(batch, immediately=False)
            self._refuse_waiting_tasks(batch.queue, wrong_shard(False))
            return
        # A fence stays until the worker has learned of the retirement, or the attempt is cancelled.
        self.retry_batch(batch, immediately=aborted.reason is not AbortReason.RETIRED_SCHEMA)

    def _refuse_waiting_tasks(self, queue: _ObjectQueue, refusal: RequestResult) -> None:
        """Return all of a queue's tasks to the scheduler, so that none overtakes an earlier one that was refused."""
        entries, queue.waiting = queue.waiting, deque()
        for entry in entries:
            if isinstance(entry, QueuedCall) and entry.task_id:
                self._respond(entry, refusal)
            else:
                queue.waiting.append(entry)

    def _reject_if_too_old(self, queued: QueuedCall, key: bytes) -> bool:
        if queued.result_key != key:
            return False
        self._respond(queued, outcome_unknown() if queued.in_doubt else too_old(self._store))
        return True

    def on_commit_rejected(self, batch: _Batch, reason: RejectReason) -> None:
        if not self._is_current(batch):
            return
        if reason is RejectReason.NO_LEADER:
            self.retry_batch(batch, immediately=False)
        else:
            for queued in batch.calls:
                self._respond(queued, not_logged(reason, queued.is_retry))
            self._refuse_waiting_tasks(batch.queue, not_logged(reason, False))
            self._finish_batch(batch)

    def retry_batch(self, batch: _Batch, immediately: bool = True) -> None:
        """Put the calls back at the front of the queue in their original order, to run on the latest state."""
        queue = batch.queue
        if not self._is_current(batch):
            return
        queue.active = None
        queue.waiting.extendleft(reversed(batch.calls))
        if immediately:
            self._schedule(queue)
        else:
            self._delayed.append(queue)

    def _respond_to_batch(self, batch: _Batch) -> None:
        token = session_token(self._store, self._group)
        self.executed_count += len(batch.calls)
        for queued, call_result in zip(batch.calls, batch.results, strict=True):
            if call_result.problem is not None and queued in batch.cached_calls:
                self._respond(queued, RequestResult(call_result.value, recorded(call_result.problem), token))
            elif queued.is_retry and queued not in batch.cached_calls and not queued.task_id:
                # A retry arrived after the call ran. Run it again, so that its result is cached.
                batch.queue.waiting.append(queued)
            else:
                self._respond(queued, RequestResult(call_result.value, call_result.problem, token))
        self._finish_batch(batch)

    def _finish_batch(self, batch: _Batch) -> None:
        queue = batch.queue
        queue.active = None
        if queue.waiting:
            self._schedule(queue)
        else:
            del self._queues[queue.target]

    def _respond(self, queued: QueuedCall, result: RequestResult) -> None:
        del self._by_join_key[queued.join_key]
        queued.respond(result)


def check_batch_result(response: BatchResult) -> RequestResult | None:
    """Return the error for a batch that failed as a whole or exceeds a limit, or None."""
    size_bytes = task_count = 0
    for call_result in response.results:
        size_bytes += len(call_result.value)
        if call_result.tasks:
            size_bytes += sum([len(task.body) for task in call_result.tasks])
            task_count += len(call_result.tasks)
    failure = None if response.problem is None else RequestResult(problem=response.problem)
    if response.state is not None and len(response.state) > MAX_STATE_BYTES:
        failure = too_large(
            f"the object's state would be {len(response.state)} bytes, but the limit is {MAX_STATE_BYTES}"
        )
    elif size_bytes > MAX_COMMIT_BYTES - MAX_STATE_BYTES:
        failure = too_large("the return value and the scheduled tasks are too large")
    elif task_count > MAX_TASKS_PER_COMMIT:
        failure = too_large(f"a method can schedule at most {MAX_TASKS_PER_COMMIT} tasks")
    return failure


def _is_call_failure(failure: RequestResult) -> bool:
    """Return whether a batch's error is caused by its calls, and not by a temporary condition of the service."""
    return failure.problem is not None and failure.problem.code in ("failed", "too_long", "too_large")


def _build_commit(batch: _Batch, state: bytes | None, slot: int | None) -> Commit | None:
    """Return the commit for an executed batch, or None if it has no state, results or tasks to record."""
    key = batch.queue.key
    results = []
    tasks: list[Task] = []
    completed_tasks = []
    for queued, call_result in zip(batch.calls, batch.results, strict=True):
        if queued.task_id:
            if call_result.problem is None:
                completed_tasks.append(queued.task_id.decode())
                tasks += batch.call_queues.successors_of(queued.task_id, call_result.value)
        elif call_result.has_changed or call_result.tasks or queued.is_retry:
            cached_result = CachedResult(
                call_result.value,
                call_result.problem,
                request_fingerprint(queued.target, queued.call),
                slot=slot,
                caller=queued.call.caller,
                generation=generation_of(queued.call.request_id) if queued.is_retry else 0,
            )
            results.append((queued.result_key, msgspec.msgpack.encode(cached_result)))
            batch.cached_calls[queued] = None
        if call_result.tasks:
            tasks += [Task(spec, key) for spec in call_result.tasks]
    if state is None and not results and not tasks and not completed_tasks:
        return None
    writes = () if state is None else ((key, state),)
    return Commit(((key, batch.revision),), writes, tuple(results), tuple(tasks), tuple(completed_tasks), slot=slot)
