"""Runs scheduled tasks on the leader when they become due, and retries failed ones with exponential backoff.

A scheduled call or transaction takes effect once, because the commit that contains its effects also removes the task.
An outbound HTTP request is sent at least once. It carries the task's id as its `Idempotency-Key`, so that the receiver
can detect duplicates.

Each shard runs the tasks of the slots that it owns. `task_delivery` handles calls to other shards. A task that needs an
unreachable shard is postponed without counting the attempt, so it is never abandoned and does not hold up the others.
So is a task that needs newer code while no node that has it is reachable.

A failed attempt has no effects and leaves the task pending. A separate `Postpone` then records the error, and turns the
task into a dead letter if the failure is permanent. If the leader changes in between, the task only runs again. A
former leader ignores its late failures, because the task may since have been retried and be about to succeed.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

import msgspec

from quorate.common.security.outbound_policy import OutboundPolicy
from quorate.objects.protocol.messages import (
    UNKNOWN_TARGET,
    BatchResult,
    Call,
    ObjectName,
    OutboundRequest,
    OutboundResult,
    ReadObject,
    TransactionResult,
)
from quorate.objects.protocol.slots import key_slot
from quorate.objects.protocol.task_info import redact_url
from quorate.services.api import Group, RejectReason
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.call_queues import CallQueues, QueuedCall
from quorate.services.objects.execution.result import (
    NEEDS_NEWER_CODE,
    OVER_QUOTA,
    RequestResult,
    is_rejection,
    is_retryable,
)
from quorate.services.objects.routing.messages import TaskStatus
from quorate.services.objects.store.commands import (
    Commit,
    EnableOutbound,
    Postpone,
    Task,
    TaskFailure,
    TaskRole,
    key_timestamp_ms,
    object_key,
)
from quorate.services.objects.store.store import ApplyResult, ObjectsStore
from quorate.services.objects.store.task_index import CALL_QUEUE, OUTBOUND_SCHEMES, task_slot
from quorate.services.objects.tasks.task_delivery import (
    MAX_DEFERRAL_MS,
    MIN_DEFERRAL_MS,
    TASK_TIMEOUT_MS,
    Deferred,
    TaskDelivery,
)
from quorate.services.objects.workers.client import WorkerClient

_log = logging.getLogger(__name__)

MAX_CONCURRENT_CALLS: Final = 64
"""The maximum number of scheduled calls and transactions in flight. It bounds the delay for client calls, however many
tasks are due.
"""
MAX_OUTBOUND_PER_HOST: Final = 6
MAX_OUTBOUND: Final = 256
"""The maximum number of a shard's outbound requests in flight, to one host and in total. The worker limits those of all
shards (`OutboundSender`).
"""
STALLED_AFTER_MS: Final = 1_000
MAX_STALLED: Final = 1_024
"""While a shard is unreachable, this many slow scheduled transactions may run in addition to `MAX_CONCURRENT_CALLS`."""
MAX_PAGES_PER_TICK: Final = 4
"""Bounds the search for tasks that can run, behind those that are locked, cancelled or being moved."""
RETRY_DELAY_MS: Final = 50
"""The delay after a delivery met a conflict, a lock or a slot move."""
INITIAL_BACKOFF_MS: Final = 1_000
MAX_BACKOFF_MS: Final = 3_600_000
MAX_ATTEMPTS: Final = 36
"""With the backoff above, a task is retried for about a day."""
MAX_MISMATCH_ATTEMPTS: Final = 9
"""The limit for a task whose method is unknown or rejects its arguments. It lasts about nine minutes, which leaves
time to deploy the code that the task needs.
"""
MAX_ERROR_CHARS: Final = 500
DORMANT_MARKER_DELAY_MS: Final = 3_600_000
_REJECTED_STATUSES: Final = range(300, 500)
_RETRYABLE_STATUSES: Final = frozenset({408, 425, 429})
"""The statuses in `_REJECTED_STATUSES` for which a later attempt may succeed."""


class _CommandWaiter:
    """A `Waiter` that invokes a callback when a command finishes, whatever the outcome."""

    def __init__(self, on_done: Callable[[], None]) -> None:
        self._on_done = on_done
        self.was_applied = False

    def on_applied(self, result: ApplyResult) -> None:
        self.was_applied = isinstance(result, int)
        self._on_done()

    def on_rejected(self, reason: RejectReason) -> None:
        self._on_done()

    def on_outcome_unknown(self) -> None:
        self._on_done()


class TaskScheduler:
    """Runs, on the leader, the durable tasks that objects scheduled with `later`, and retries those that fail."""

    def __init__(
        self,
        store: ObjectsStore,
        group: Group,
        worker: WorkerClient,
        call_queues: CallQueues,
        run_transaction: Callable[[str, bytes, bytes, Callable[[RequestResult], None]], None],
        delivery: TaskDelivery,
        settings: ObjectsConfig,
        outbound_policy: Callable[[], OutboundPolicy],
    ) -> None:
        """`run_transaction` receives a transaction's name, its arguments, the task id and a callback for the result.

        The transaction's primary slot must be the task's `task_slot`, because its commit completes the task.
        """
        self._store: Final = store
        self._group: Final = group
        self._worker: Final = worker
        self._call_queues: Final = call_queues
        self._run_transaction: Final = run_transaction
        self._delivery: Final = delivery
        self._settings: Final = settings
        self._outbound_policy: Final = outbound_policy
        self._deliveries: Final = BackgroundTasks()
        self._transaction_start_ms: dict[bytes, int] = {}
        self._cursors: dict[str, bytes] = {}
        """For each queue, the position up to which the due tasks could not run."""
        self._running: dict[bytes, str] = {}
        """Maps the id of each running task to its queue."""
        self._reset_count = 0
        """Identifies the leadership under which an attempt was started."""
        self._has_backlog = False
        """Whether more calls may be due than are running. If so, they start without waiting for the next tick."""
        self.failed_count = 0
        """The number of permanent failures that this node has seen as the leader."""

    def reset(self) -> None:
        """Stop tracking the running tasks after a leadership change. The leader starts those that are still pending."""
        self._running, self._transaction_start_ms, self._cursors = {}, {}, {}
        self._reset_count += 1
        self._deliveries.cancel()

    def tick(self) -> None:
        """Start the due tasks of each queue, up to its concurrency limit, if this node is the leader."""
        if not self._call_queues.is_leader() or not len(self._store.tasks):
            return
        now_ms, in_flight = self._group.wall_ms(), Counter(self._running.values())
        limit = MAX_CONCURRENT_CALLS + self._count_stalled()
        if limit > in_flight[CALL_QUEUE]:
            self._start_due(CALL_QUEUE, now_ms, limit, limit - in_flight[CALL_QUEUE])
        total_capacity = MAX_OUTBOUND - in_flight.total() + in_flight[CALL_QUEUE]
        for host in self._due_hosts(now_ms, MAX_OUTBOUND):
            if (capacity := min(MAX_OUTBOUND_PER_HOST - in_flight[host], total_capacity)) > 0:
                running_count = len(self._running)
                self._start_due(host, now_ms, MAX_OUTBOUND_PER_HOST, capacity)
                total_capacity -= len(self._running) - running_count

    def _due_hosts(self, now_ms: int, limit: int) -> list[str]:
        return [] if self._store.outbound_paused else self._store.tasks.index.due_hosts(now_ms, limit)

    def has_running_tasks(self) -> bool:
        return bool(self._running)

    def next_due_ms(self) -> int | None:
        """Return the earliest due time of the tasks that are not paused, or None if there are none."""
        store = self._store
        queues = [CALL_QUEUE, *self._due_hosts(sys.maxsize, 1)]
        first_keys = [key for queue in queues for key in store.tasks.due(sys.maxsize, 1, queue)]
        return min([key_timestamp_ms(store.tasks.due_position(key)) for key in first_keys], default=None)

    def _count_stalled(self) -> int:
        """Return how many scheduled transactions seem to wait for an unreachable shard. They need no capacity."""
        before_ms = self._group.now_ms() - STALLED_AFTER_MS
        count = sum(start_ms < before_ms for start_ms in self._transaction_start_ms.values())
        return min(count, MAX_STALLED) if count and self._delivery.has_unreachable_shard() else 0

    def _start_due(self, queue: str, now_ms: int, limit: int, capacity: int) -> None:
        """Start up to `capacity` tasks. Tasks that cannot run here are passed over until the end of the queue."""
        store = self._store
        for _ in range(MAX_PAGES_PER_TICK):
            due = store.tasks.due(now_ms, limit, queue, self._cursors.get(queue, b""))
            is_full, has_skipped = len(due) == limit, False
            end = store.tasks.due_position(due[-1]) if is_full else b""
            if not queue:
                self._has_backlog = is_full
            for key in [key for key in due if key not in self._running]:
                if not capacity:
                    return
                task = store.tasks.get_pending(key)
                if task is None or not self._may_run(task):
                    has_skipped = True
                else:
                    capacity -= 1
                    self._running[key] = queue
                    self._start_task(key, task)
            if is_full and not has_skipped:
                return
            if not is_full:
                self._cursors.pop(queue, None)
                return
            self._cursors[queue] = end

    def _may_run(self, task: Task) -> bool:
        """Return whether the task's slot is owned, and no prepared transaction may have replaced or cancelled it."""
        ownership = self._store.ownership
        return (ownership.owns_all or ownership.owns(task_slot(task))) and not self._store.locks.is_task_locked(task)

    async def enable_outbound(self) -> bool:
        """Resume outbound requests after a restore. See `quorate.services.api.OutboundResumer`."""
        loop = asyncio.get_running_loop()
        finished: asyncio.Future[None] = loop.create_future()
        waiter = _CommandWaiter(lambda: None if finished.done() else finished.set_result(None))
        self._group.submit([msgspec.msgpack.encode(EnableOutbound())], [waiter])
        await finished
        return waiter.was_applied

    def _start_task(self, key: bytes, task: Task) -> None:
        spec, task_id = task.spec, key.decode()
        if task.role is TaskRole.MARKER:
            self._spawn(key, partial(self._check_marker, key, task))
            return
        if spec.url.startswith(OUTBOUND_SCHEMES):
            work_id = self._worker.register(partial(self._on_outbound_result, self._reset_count, key, task))
            has_key = any(name.lower() == "idempotency-key" for name, _ in spec.headers)
            headers = spec.headers if has_key else (*spec.headers, ("Idempotency-Key", task_id))
            policy = msgspec.structs.replace(
                self._outbound_policy(),
                allow_list=self._settings.outbound_allow_list,
                allow_list_setting="objects.outbound_allow_list",
            )
            secrets_dir = str(self._settings.secrets_dir or "")
            self._worker.send(OutboundRequest(work_id, spec.url, spec.body, headers, policy, secrets_dir))
            return
        on_result = partial(self._on_call_result, self._reset_count, key, task)
        match [unquote(part) for part in spec.url.split("/")]:
            case ["", type_name, target_key, method]:
                target = ObjectName(type_name, target_key)
                call = Call(
                    method,
                    spec.body,
                    task_id,
                    task_name=spec.name if task.origin == object_key(target) else "",
                    schema=spec.schema,
                )
                ownership = self._store.ownership
                if task.role is TaskRole.PLAIN and (ownership.owns_all or ownership.owns(key_slot(target_key))):
                    deadline_ms = self._group.now_ms() + TASK_TIMEOUT_MS
                    self._call_queues.submit(QueuedCall(target, call, b"", deadline_ms, key, on_result, key))
                else:
                    self._spawn(key, partial(self._deliver, key, task, target, call))
            case ["", transaction]:
                self._transaction_start_ms[key] = self._group.now_ms()
                self._run_transaction(transaction, spec.body, key, on_result)
            case _:
                self._abandon(key, task, "its path does not name a method or transaction")

    def _spawn(self, key: bytes, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except Deferred as deferred:
                self._defer(key, deferred.delay_ms)

        self._deliveries.spawn(run())

    async def _deliver(self, key: bytes, task: Task, target: ObjectName, call: Call) -> None:
        self._on_call_result(self._reset_count, key, task, await self._delivery.deliver(key, task, target, call))

    async def _check_marker(self, key: bytes, marker: Task) -> None:
        """Remove a marker whose task was replaced or cancelled, and make that of a dead letter dormant."""
        status, now_ms = await self._delivery.find_marked_task(marker), self._group.wall_ms()
        if status is TaskStatus.ABSENT:
            self._submit(key, Commit((), completed_tasks=(key.decode(),)))
        elif status is TaskStatus.FAILED:
            dormant = TaskFailure("", now_ms, is_permanent=True)
            self._submit(key, Postpone(key.decode(), now_ms + DORMANT_MARKER_DELAY_MS, False, dormant))
        else:
            self._defer(key, MAX_DEFERRAL_MS)

    def _defer(self, key: bytes, delay_ms: int) -> None:
        """Move a task to the end of its queue, without counting the attempt."""
        self._submit(key, Postpone(key.decode(), self._group.wall_ms() + max(delay_ms, RETRY_DELAY_MS), False))

    def _wait_for_newer_code(self, key: bytes, reason: str) -> None:
        """Postpone a task for half as long as it has waited so far, without counting the attempt."""
        now_ms, task = self._group.wall_ms(), self._store.tasks.get_pending(key)
        failure = TaskFailure(reason[:MAX_ERROR_CHARS], now_ms)
        if task is not None and task.failure is not None and task.failure.error == failure.error:
            failure = task.failure
        delay_ms = min(max((now_ms - failure.time_ms) // 2, MIN_DEFERRAL_MS), MAX_DEFERRAL_MS)
        self._submit(key, Postpone(key.decode(), now_ms + delay_ms, False, failure))

    def _on_call_result(self, reset_count: int, key: bytes, task: Task, result: RequestResult) -> None:
        """Handle the result of a scheduled call or transaction. If it succeeded, its commit has removed the task."""
        if reset_count != self._reset_count:
            return
        problem, start_ms = result.problem, self._transaction_start_ms.pop(key, None)
        if problem is not None and self._store.tasks.is_pending(key):
            if problem.name == OVER_QUOTA:
                # The task is not at fault, so it is never abandoned. It is postponed so that it does not block the
                # others.
                self._schedule_retry(key, task, problem.message)
                return
            if problem.code == "unavailable" and problem.name == NEEDS_NEWER_CODE:
                self._wait_for_newer_code(key, problem.message)
                return
            if is_retryable(problem):
                is_mismatch = problem.code == "invalid" or problem.name == UNKNOWN_TARGET
                limit = MAX_MISMATCH_ATTEMPTS if is_mismatch else MAX_ATTEMPTS
                self._retry_or_abandon(key, task, f"{problem.name}: {problem.message}", limit)
                return
            if is_rejection(problem):
                self._abandon(key, task, f"{problem.name}: {problem.message}")
                return
            if start_ms is not None and not self._store.ownership.owns_all:
                # The transaction may need an unreachable shard. If it were started again at once, it would stay first.
                self._defer(key, min(max(self._group.now_ms() - start_ms, MIN_DEFERRAL_MS), MAX_DEFERRAL_MS))
                return
        elif problem is not None:
            _log.warning("task %s was rejected: %s: %s", redact_url(task.spec.url), problem.name, problem.message)
        self._running.pop(key, None)
        if problem is None:
            self._continue_backlog()

    def _continue_backlog(self) -> None:
        if self._has_backlog:
            self._has_backlog = False
            asyncio.get_running_loop().call_soon(self.tick)

    def _on_outbound_result(
        self,
        reset_count: int,
        key: bytes,
        task: Task,
        response: BatchResult | ReadObject | TransactionResult | OutboundResult | None,
    ) -> None:
        status = response.status if isinstance(response, OutboundResult) else 0
        if reset_count != self._reset_count and not 200 <= status < 300:
            return
        if response is None:
            self._running.pop(key, None)
        elif isinstance(response, OutboundResult) and response.error:
            (self._abandon if response.is_refused else self._retry_or_abandon)(key, task, response.error)
        elif 200 <= status < 300:
            self._submit(key, Commit((), completed_tasks=(key.decode(),)))
        elif status in _REJECTED_STATUSES and status not in _RETRYABLE_STATUSES:
            self._abandon(key, task, f"the server responded with status {status}")
        else:
            self._retry_or_abandon(
                key, task, f"the server responded with status {status}" if status else "no response was received"
            )

    def _retry_or_abandon(self, key: bytes, task: Task, reason: str, limit: int = MAX_ATTEMPTS) -> None:
        if task.attempts >= limit:
            self._abandon(key, task, reason)
        else:
            self._schedule_retry(key, task, reason)

    def _schedule_retry(self, key: bytes, task: Task, reason: str) -> None:
        delay_ms = min(INITIAL_BACKOFF_MS << task.attempts, MAX_BACKOFF_MS)
        _log.info("task %s will be retried in %d s: %s", redact_url(task.spec.url), delay_ms // 1000, reason)
        failure = TaskFailure(reason[:MAX_ERROR_CHARS], self._group.wall_ms())
        self._submit(key, Postpone(key.decode(), failure.time_ms + delay_ms, failure=failure))

    def _abandon(self, key: bytes, task: Task, reason: str) -> None:
        """Fail a task permanently. Clients can read `reason`, so it must not contain secrets."""
        self.failed_count += 1
        _log.error(
            "giving up on task %s, which becomes dead letter %s: %s", redact_url(task.spec.url), key.decode(), reason
        )
        failure = TaskFailure(reason[:MAX_ERROR_CHARS], self._group.wall_ms(), is_permanent=True)
        self._submit(key, Postpone(key.decode(), failure.time_ms, failure=failure))

    def _submit(self, key: bytes, command: Commit | Postpone) -> None:
        waiter: _CommandWaiter = _CommandWaiter(lambda: self._release(key, waiter.was_applied))
        self._group.submit([msgspec.msgpack.encode(command)], [waiter])

    def _release(self, key: bytes, has_progressed: bool) -> None:
        self._running.pop(key, None)
        if has_progressed:
            self._continue_backlog()
