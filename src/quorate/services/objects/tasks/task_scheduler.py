"""Runs scheduled tasks on the leader when they become due, and retries failed ones with exponential backoff.

A scheduled call or transaction takes effect once, because the commit that contains its effects also removes the task.
Activities and outbound HTTP requests have effects outside the store, so `activity_runner` runs them.

Each shard runs the tasks of the slots that it owns. `task_delivery` handles calls to other shards. A task that needs an
unreachable shard is postponed without counting the attempt, so it is never abandoned and holds up only the later
calls to the same object (`call_order`). So is a task that needs newer code that no reachable node has.

A failed attempt has no effects and leaves the task pending. A separate `Postpone` then records the error, and ends the
task if the failure is permanent (`task_outcomes`). If the leader changes in between, the task only runs again. A
former leader ignores its late failures, because the task may since have been retried and be about to succeed.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

import msgspec

from quorate.common.backoff import RetryDelays
from quorate.common.retry_policy import RetryPolicy
from quorate.common.text import get_logger
from quorate.objects.protocol.messages import (
    UNKNOWN_TARGET,
    Call,
    ObjectName,
    Problem,
)
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import Group, RejectReason
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.call_queues import CallQueues, QueuedCall
from quorate.services.objects.execution.commits import submit_command
from quorate.services.objects.execution.quota import Quota
from quorate.services.objects.execution.result import (
    NEEDS_NEWER_CODE,
    OVER_QUOTA,
    RequestResult,
    is_rejection,
    is_retryable,
    needs_newer_code,
    over_quota,
)
from quorate.services.objects.execution.task_outcomes import (
    MAX_ATTEMPTS,
    MAX_ERROR_CHARS,
    TASK_BACKOFF,
    clamp_cron_retry,
    is_unhandled_failure,
    record_failure,
)
from quorate.services.objects.routing.messages import DueActivity, TaskStatus
from quorate.services.objects.store.commands import (
    AttemptFailure,
    Commit,
    Postpone,
    StoredTask,
    Task,
    TaskRole,
    key_timestamp_ms,
    object_key,
)
from quorate.services.objects.store.state import ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import (
    CALL_QUEUE,
    marked_task_of,
    position_ms,
    queue_of,
    sequence_of,
    task_label,
    task_slot,
)
from quorate.services.objects.tasks.activity_runner import LEASE_MS, ActivityRunner
from quorate.services.objects.tasks.call_order import first_calls
from quorate.services.objects.tasks.clock_correction import skip_repeated_run, undo_clock_lead
from quorate.services.objects.tasks.task_delivery import (
    MAX_DEFERRAL_MS,
    MAX_POLL_INTERVAL_S,
    MIN_DEFERRAL_MS,
    MIN_POLL_INTERVAL_S,
    TASK_TIMEOUT_MS,
    TURN_TIMEOUT_MS,
    Deferred,
    TaskDelivery,
)

_log = get_logger(__name__)

MAX_CONCURRENT_CALLS: Final = 64
"""The maximum number of scheduled calls and transactions in flight. It bounds the delay for client calls, however many
tasks are due.
"""
MAX_OUTBOUND_QUEUES_PER_TICK: Final = 512
LEASE_CHECK_INTERVAL_MS: Final = 250
MAX_CHECKED_LEASES: Final = 2_048
CLOCK_CHECK_INTERVAL_MS: Final = 1_000
MAX_CHECKED_DUE_TIMES: Final = 100
"""The leader checks this many due times in each interval, and at every tick while it finds wrong ones."""
OFFER_POLL_INTERVAL_S: Final = 0.02
STALLED_AFTER_MS: Final = 1_000
MAX_STALLED: Final = 1_024
"""While a shard is unreachable, this many slow scheduled transactions may run in addition to `MAX_CONCURRENT_CALLS`."""
MAX_PAGES_PER_TICK: Final = 4
"""Bounds the search for tasks that can run, behind those that are locked, cancelled or being moved."""
RETRY_DELAY_MS: Final = 50
"""The delay after a delivery met a conflict, a lock or a slot move."""
MAX_MISMATCH_ATTEMPTS: Final = 10
"""The limit for a task whose method is unknown or rejects its arguments. It lasts about nine minutes, which leaves
time to deploy the code that the task needs.
"""
DORMANT_MARKER_DELAY_MS: Final = 3_600_000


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
        call_queues: CallQueues,
        run_transaction: Callable[[str, bytes, bytes, Callable[[RequestResult], None]], None],
        delivery: TaskDelivery,
        activities: ActivityRunner,
        quota: Quota,
    ) -> None:
        """`run_transaction` receives a transaction's name, its arguments, the task id and a callback for the result.

        The transaction's primary slot must be the task's `task_slot`, because its commit completes the task.
        """
        self._store: Final = store
        self._group: Final = group
        self._call_queues: Final = call_queues
        self._run_transaction: Final = run_transaction
        self._delivery: Final = delivery
        self._activities: Final = activities
        self._quota: Final = quota
        self._lease_ends_ms: dict[tuple[bytes, int], int] = {}
        """When the lease of another node's attempt expires, by the id and the revision of its task."""
        self._next_lease_check_ms = 0
        self._next_clock_check_ms = 0
        self._clock_check_cursor = b""
        self._is_stopped = False
        self._is_tick_scheduled = False
        self._deliveries: Final = BackgroundTasks()
        self._transaction_start_ms: dict[bytes, int] = {}
        self._cursors: dict[str, bytes] = {}
        """For each queue, the position up to which the due tasks could not run."""
        self._running: dict[bytes, str] = {}
        """Maps the id of each running task to its queue."""
        self._sequences: dict[bytes, bytes] = {}
        """Maps the id of each running call to its sequence."""
        delivery.on_blocked = partial(self._advance, capacity=1)
        self._reset_count = 0
        """Identifies the leadership under which an attempt was started."""
        self._has_backlog = False
        """Whether more calls may be due than are running. If so, they start without waiting for the next tick."""
        self.failed_count = 0
        """The number of permanent failures without a callback that this node has seen as the leader."""

    def reset(self) -> None:
        """Stop tracking the running tasks after a leadership change. The leader starts those that are still pending."""
        self._running, self._transaction_start_ms, self._cursors = {}, {}, {}
        self._sequences = {}
        self._reset_count += 1
        self._lease_ends_ms = {}  # No lease can be renewed without a leader.
        self._deliveries.cancel()

    def stop(self) -> None:
        self.reset()
        self._is_stopped = True

    def on_new_work(self) -> None:
        """Start new tasks without waiting for the next tick, which would delay every step of a workflow."""
        self._store.tasks.has_new_work = False
        if self._call_queues.is_leader():
            self._tick_soon()

    def _tick_soon(self) -> None:
        if not self._is_tick_scheduled:
            self._is_tick_scheduled = True
            asyncio.get_running_loop().call_soon(self.tick)

    def tick(self) -> None:
        """Start the due tasks of each queue, up to its concurrency limit, if this node is the leader."""
        self._is_tick_scheduled = False
        if self._is_stopped or not self._call_queues.is_leader() or not len(self._store.tasks):
            return
        now_ms, in_flight = self._group.wall_ms(), [*self._running.values()].count(CALL_QUEUE)
        limit = MAX_CONCURRENT_CALLS + self._count_stalled()
        if limit > in_flight:
            self._start_due(CALL_QUEUE, now_ms, limit, limit - in_flight)
        for queue in self._due_outbound_queues(now_ms, MAX_OUTBOUND_QUEUES_PER_TICK):
            self._start_outbound(queue)
        if len(self._store.tasks.index.leased) and self._group.now_ms() >= self._next_lease_check_ms:
            self._expire_leases()
        if len(self._store.tasks.index.correctable) and self._group.now_ms() >= self._next_clock_check_ms:
            self._correct_due_times(now_ms)

    def _correct_due_times(self, now_ms: int) -> None:
        """Check the next page of due times, and correct those that a clock has set while it was ahead."""
        tasks = self._store.tasks
        keys = tasks.index.correctable.take(self._clock_check_cursor, None, MAX_CHECKED_DUE_TIMES)
        self._clock_check_cursor = keys[-1] + b"\0" if len(keys) == MAX_CHECKED_DUE_TIMES else b""
        self._next_clock_check_ms = self._group.now_ms() + CLOCK_CHECK_INTERVAL_MS
        for key in keys:
            if key in self._running or (task := tasks.get_pending(key)) is None or not self._may_run(key, task):
                continue
            if (command := undo_clock_lead(key, task, tasks.history, now_ms)) is not None:
                lead_s = (task.spec.due_ms - command.due_ms) // 1000
                _log.warning("%s will run %d s earlier, because a clock was ahead", task_label(key, task), lead_s)
                self._running[key] = queue_of(task.spec)
                self._propose(key, command)
                if self._clock_check_cursor:
                    self._next_clock_check_ms = 0

    def _expire_leases(self) -> None:
        """End the attempts whose lease was not renewed. The time counts only while this leader could run the task."""
        tasks, now_ms, previous = self._store.tasks, self._group.now_ms(), self._lease_ends_ms
        self._lease_ends_ms, self._next_lease_check_ms = {}, now_ms + LEASE_CHECK_INTERVAL_MS
        for key in tasks.index.leased.take(b"", None, MAX_CHECKED_LEASES):
            if key in self._running or (task := tasks.get_unfinished(key)) is None or not self._may_run(key, task):
                continue
            lease = key, tasks.revision_of(key)
            end_ms = self._lease_ends_ms[lease] = previous.get(lease, now_ms + LEASE_MS)
            if now_ms >= end_ms and self._activities.is_ready() and not self._store.outbound_paused:
                self._running[key] = queue_of(task.spec)
                if tasks.is_pending(key):
                    self._start_task(key, task)
                else:
                    self._submit(key, Postpone(key.decode(), task.spec.due_ms, False, None, task.attempt_id))

    def _start_outbound(self, queue: str) -> None:
        runner = self._activities
        if (
            self._is_stopped
            or not self._call_queues.is_leader()
            or self._store.outbound_paused
            or not runner.is_ready()
        ):
            return
        if (capacity := runner.capacity(queue)) > 0:
            self._start_due(queue, self._group.wall_ms(), runner.concurrency(queue), capacity)
        if runner.capacity(queue) <= 0:
            runner.wait_for_capacity(queue, self._start_outbound)

    def _due_outbound_queues(self, now_ms: int, limit: int) -> list[str]:
        return [] if self._store.outbound_paused else self._store.tasks.index.due_outbound_queues(now_ms, limit)

    def has_running_tasks(self) -> bool:
        return bool(self._running)

    def next_due_ms(self) -> int | None:
        """Return the earliest due time of the tasks that are not paused, or None if there are none."""
        store = self._store
        queues = [CALL_QUEUE, *self._due_outbound_queues(sys.maxsize, 1)]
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
            for key in due:
                if key in self._running:
                    continue
                if not capacity:
                    return
                task = store.tasks.get_pending(key)
                if task is None or not self._may_run(key, task):
                    has_skipped = True
                elif sequence := sequence_of(task):
                    capacity -= self._advance(sequence, capacity) or self._postpone_behind_first(key, sequence)
                    has_skipped = has_skipped or key not in self._running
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

    def _advance(self, sequence: bytes, capacity: int) -> int:
        """Start up to `capacity` calls at the front of an idle sequence, and return their number.

        Calls start together only if they go directly to the object's queue, which keeps their order.
        """
        if self._is_stopped or not self._call_queues.is_leader() or sequence in self._sequences.values():
            return 0
        count, now_ms = 0, self._group.wall_ms()
        for key, task in first_calls(self._store, sequence, now_ms):
            is_direct = self._is_direct(task)
            if key in self._running or _is_postponed(task, now_ms) or not self._may_run(key, task):
                break
            if count >= capacity or (count and not is_direct):
                break
            count += 1
            self._running[key], self._sequences[key] = CALL_QUEUE, sequence
            self._start_task(key, task)
            if not is_direct:
                break
        return count

    def _postpone_behind_first(self, key: bytes, sequence: bytes) -> bool:
        """Postpone a due call if the first of its sequence is postponed, so that it does not clog the queue."""
        if sequence in self._sequences.values():
            return False
        now_ms = self._group.wall_ms()
        first = next(first_calls(self._store, sequence, now_ms), None)
        if first is None or not _is_postponed(first[1], now_ms):
            return False
        self._running[key] = CALL_QUEUE
        self._submit(key, Postpone(key.decode(), min(first[1].spec.due_ms, now_ms + MAX_DEFERRAL_MS), False))
        return True

    def _is_direct(self, call: Task) -> bool:
        """Return whether a call needs no `TaskDelivery`."""
        ownership = self._store.ownership
        return call.role is TaskRole.PLAIN and (
            ownership.owns_all or ownership.owns(key_slot(unquote(call.spec.url.split("/")[2])))
        )

    def _may_run(self, key: bytes, task: StoredTask) -> bool:
        """Return whether the task's slot is owned, and no prepared transaction may have replaced or cancelled it."""
        if self._activities.is_running(key) or not self._activities.has_process_for(task):
            return False
        ownership = self._store.ownership
        return (ownership.owns_all or ownership.owns(task_slot(task))) and not self._store.locks.is_task_locked(task)

    def _start_task(self, key: bytes, task: StoredTask) -> None:
        spec, task_id = task.spec, key.decode()
        if task.role is TaskRole.MARKER:
            self._spawn(key, partial(self._check_marker, key, task))
            return
        if (skip := skip_repeated_run(key, task, self._store.tasks.history, self._group.wall_ms())) is not None:
            self._submit(key, skip)
            return
        if not task.attempt_id and self._store.tasks.is_other_run_active(key, task):
            self._wait_with_reason(key, "another run with the same name has not ended yet")
            return
        if spec.has_callbacks() and not task.attempt_id and not self._quota.has_room_for_outcomes():
            problem = over_quota().problem
            assert problem is not None
            self._wait_with_reason(key, problem.message)
            return
        if queue_of(spec) != CALL_QUEUE:
            due = DueActivity(key, self._store.tasks.revision_of(key), task)
            if self._activities.can_run(task):
                self._activities.start(due, partial(self._on_activity_done, self._reset_count, key))
            else:
                self._spawn(key, partial(self._offer, due))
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
                    trace=spec.trace,
                    has_callback=spec.needs_result(),
                    task_label=task_label(key, task),
                )
                if self._is_direct(task):
                    deadline_ms = self._group.now_ms() + TASK_TIMEOUT_MS
                    self._call_queues.submit(QueuedCall(target, call, b"", deadline_ms, key, on_result, key))
                else:
                    self._spawn(key, partial(self._deliver, key, task, target, call))
            case ["", transaction]:
                self._transaction_start_ms[key] = self._group.now_ms()
                self._run_transaction(transaction, spec.body, key, on_result)
            case _:
                self._fail(
                    key, task, Problem("invalid", "InvalidTask", "its path does not name a method or transaction"), 1
                )

    def _spawn(self, key: bytes, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except Deferred as deferred:
                self._defer(key, deferred.delay_ms)

        self._deliveries.spawn(run())

    async def _deliver(self, key: bytes, task: StoredTask, target: ObjectName, call: Call) -> None:
        self._on_call_result(self._reset_count, key, task, await self._delivery.deliver(key, task, target, call))

    async def _check_marker(self, key: bytes, marker: Task) -> None:
        """Wait for a marker's task. Remove the marker if it has none, and make that of a dead letter dormant."""
        status, now_ms = await self._wait_for_marked_task(key, marker), self._group.wall_ms()
        if not self._store.tasks.is_pending(key):
            self._release(key, True)
        elif status is TaskStatus.RETRY:
            # A marker with a failure is in no sequence.
            self._submit(key, Postpone(key.decode(), now_ms + MAX_DEFERRAL_MS, False, AttemptFailure("", now_ms)))
        elif status is TaskStatus.ABSENT:
            self._submit(key, Commit((), completed_tasks=(key.decode(),)))
        elif status is TaskStatus.FAILED:
            dormant = AttemptFailure("", now_ms, is_permanent=True)
            self._submit(key, Postpone(key.decode(), now_ms + DORMANT_MARKER_DELAY_MS, False, dormant))
        else:
            self._defer(
                key,
                min((now_ms - position_ms(marker)) // 2, MAX_DEFERRAL_MS) if sequence_of(marker) else MAX_DEFERRAL_MS,
            )

    async def _wait_for_marked_task(self, key: bytes, marker: Task) -> TaskStatus:
        """Return the status of a marker's task, after giving it some time to take its turn. Raises `Deferred`."""
        tasks, backoff = self._store.tasks, RetryDelays(MIN_POLL_INTERVAL_S, MAX_POLL_INTERVAL_S, random=None)
        deadline_ms = self._group.now_ms() + TURN_TIMEOUT_MS
        while (status := await self._delivery.find_marked_task(marker)) is TaskStatus.DONE and sequence_of(marker):
            await backoff.sleep()
            is_running_here = tasks.find_replaced(marked_task_of(marker)) in self._running
            if not tasks.is_pending(key) or (self._group.now_ms() >= deadline_ms and not is_running_here):
                break
        return status

    def _defer(self, key: bytes, delay_ms: int) -> None:
        """Move a task to the end of its queue, without counting the attempt."""
        self._submit(key, Postpone(key.decode(), self._group.wall_ms() + max(delay_ms, RETRY_DELAY_MS), False))

    def _wait_with_reason(self, key: bytes, reason: str, *, keeps_position: bool = False) -> None:
        """Postpone a task for half as long as it has waited so far, without counting the attempt."""
        now_ms, task = self._group.wall_ms(), self._store.tasks.get_pending(key)
        failure = AttemptFailure(reason[:MAX_ERROR_CHARS], now_ms)
        if task is not None and task.failure is not None and task.failure.error == failure.error:
            failure = task.failure
        delay_ms = min(max((now_ms - failure.time_ms) // 2, MIN_DEFERRAL_MS), MAX_DEFERRAL_MS)
        self._submit(key, Postpone(key.decode(), now_ms + delay_ms, False, failure, keeps_position=keeps_position))

    def _on_call_result(self, reset_count: int, key: bytes, task: StoredTask, result: RequestResult) -> None:
        """Handle the result of a scheduled call or transaction. If it succeeded, its commit has removed the task."""
        if reset_count != self._reset_count:
            return
        problem, start_ms = result.problem, self._transaction_start_ms.pop(key, None)
        if problem is not None and self._store.tasks.is_pending(key):
            if problem.name == OVER_QUOTA:
                # The task is not at fault, so it is never abandoned. It is postponed so that it does not block the
                # others.
                self._fail(key, task, problem, None)
                return
            if problem.code == "unavailable" and problem.name == NEEDS_NEWER_CODE:
                self._wait_with_reason(key, problem.message, keeps_position=True)
                return
            if is_retryable(problem):
                is_mismatch = problem.code == "invalid" or problem.name == UNKNOWN_TARGET
                limit = MAX_MISMATCH_ATTEMPTS if is_mismatch else MAX_ATTEMPTS
                self._fail(key, task, problem, limit)
                return
            if is_rejection(problem):
                self._fail(key, task, problem, 1)
                return
            if start_ms is not None:
                # The transaction may need an unreachable shard. If it were started again at once, it would stay first.
                self._defer(key, min(max(self._group.now_ms() - start_ms, MIN_DEFERRAL_MS), MAX_DEFERRAL_MS))
                return
        elif problem is not None:
            _log.warning("%s was rejected: %s: %s", task_label(key, task), problem.name, problem.message)
        self._release(key, problem is None)

    def _continue_sequence(self, sequence: bytes) -> None:
        """Start a sequence's next calls at once, unless capacity is scarce and must go to the oldest tasks."""
        if not self._advance(sequence, MAX_CONCURRENT_CALLS // 2 - len(self._sequences)):
            self._continue_backlog()

    def _continue_backlog(self) -> None:
        if self._has_backlog:
            self._has_backlog = False
            self._tick_soon()

    def _on_activity_done(self, reset_count: int, key: bytes, has_failed: bool) -> None:
        self.failed_count += has_failed
        if reset_count == self._reset_count:
            self._running.pop(key, None)

    async def _offer(self, due: DueActivity) -> None:
        """Offer an activity to a node with newer code, and postpone it unless that node starts it soon."""
        key, deadline_ms = due.key, self._group.now_ms() + MIN_DEFERRAL_MS
        is_offered = self._activities.offer(due)
        while self._store.tasks.revision_of(key) == due.revision and self._group.now_ms() < deadline_ms:  # noqa: ASYNC110
            await asyncio.sleep(OFFER_POLL_INTERVAL_S)
        if self._store.tasks.revision_of(key) != due.revision:
            self._running.pop(key, None)
        elif is_offered:
            raise Deferred  # The node has no capacity.
        else:
            self._wait_with_reason(key, needs_newer_code("the leader's code cannot run the task").message)

    def _fail(self, key: bytes, task: StoredTask, problem: Problem, max_attempts: int | None) -> None:
        retries = RetryPolicy(max_attempts, TASK_BACKOFF)
        node = self._group.node_id if problem.node is None else problem.node
        command = record_failure(key, task, problem, self._group.wall_ms(), retries, self._group.random, node)
        self.failed_count += is_unhandled_failure(task, command)
        self._submit(key, command)

    def _submit(self, key: bytes, command: Commit | Postpone) -> None:
        if isinstance(command, Postpone) and (task := self._store.tasks.get_pending(key)) is not None:
            command = clamp_cron_retry(task, command)
        self._propose(key, command)

    def _propose(self, key: bytes, command: Commit | Postpone) -> None:
        waiter: _CommandWaiter = _CommandWaiter(lambda: self._release(key, waiter.was_applied))
        submit_command(self._group, msgspec.msgpack.encode(command), waiter)

    def _release(self, key: bytes, has_progressed: bool) -> None:
        self._running.pop(key, None)
        sequence = self._sequences.pop(key, None)
        if has_progressed and sequence is not None and sequence not in self._sequences.values():
            asyncio.get_running_loop().call_soon(self._continue_sequence, sequence)
        elif has_progressed:
            self._continue_backlog()


def _is_postponed(task: StoredTask, now_ms: int) -> bool:
    """Return whether a call keeps its position in its sequence, but must not be tried again yet."""
    return task.kept_position_ms is not None and task.spec.due_ms > now_ms
