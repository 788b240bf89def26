"""Runs scheduled tasks on the leader when they become due, and retries failed ones with exponential backoff.

A scheduled call or transaction takes effect once, because the commit that contains its effects also removes the task.
An outbound HTTP request is sent at least once. It carries the task's id as its `Idempotency-Key`, so that the receiver
can detect duplicates.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final
from urllib.parse import unquote

import msgspec

from quorate.objects.protocol.messages import (
    BatchResult,
    Call,
    ObjectName,
    OutboundRequest,
    OutboundResult,
    ReadObject,
    TransactionResult,
)
from quorate.services.api import Group, RejectReason
from quorate.services.objects.execution.call_queues import CallQueues, QueuedCall
from quorate.services.objects.execution.result import OVER_QUOTA, RequestResult, is_retryable
from quorate.services.objects.store.commands import SWEEP_FORMAT, Commit, EnableOutbound, Postpone, Task, object_key
from quorate.services.objects.store.store import ApplyResult, Store
from quorate.services.objects.store.task_index import OUTBOUND_SCHEMES, QUEUE_COUNT
from quorate.services.objects.workers.client import WorkerClient

_log = logging.getLogger(__name__)

MAX_CONCURRENT_CALLS: Final = 64
"""The maximum number of scheduled calls and transactions in flight. It bounds the delay for client calls, however many
tasks are due.
"""
MAX_OUTBOUND_PER_QUEUE: Final = 6
"""The maximum number of outbound requests in flight for each queue."""
TASK_TIMEOUT_MS: Final = 60_000
"""The timeout for one attempt of a scheduled call or transaction. After it, the task can be started again."""
INITIAL_BACKOFF_MS: Final = 1_000
MAX_BACKOFF_MS: Final = 3_600_000
MAX_ATTEMPTS: Final = 36
"""With the backoff above, a task is retried for about a day."""
_REJECTED_STATUSES: Final = range(300, 500)
_RETRYABLE_STATUSES: Final = frozenset({408, 425, 429})
"""The statuses in `_REJECTED_STATUSES` for which a later attempt may succeed."""


class _CommandWaiter:
    """A `Waiter` that invokes a callback when a command finishes, whatever the outcome."""

    def __init__(self, on_done: Callable[[], None]) -> None:
        self._on_done = on_done
        self.was_applied = False

    def on_applied(self, result: ApplyResult) -> None:
        self.was_applied = True
        self._on_done()

    def on_rejected(self, reason: RejectReason) -> None:
        self._on_done()

    def on_outcome_unknown(self) -> None:
        self._on_done()


class TaskScheduler:
    """Runs, on the leader, the durable tasks that objects scheduled with `later`, and retries those that fail."""

    def __init__(
        self,
        store: Store,
        group: Group,
        worker: WorkerClient,
        call_queues: CallQueues,
        run_transaction: Callable[[str, bytes, bytes, Callable[[RequestResult], None]], None],
    ) -> None:
        """`run_transaction` receives a transaction's name, its arguments, the task id and a callback for the result."""
        self._store: Final = store
        self._group: Final = group
        self._worker: Final = worker
        self._call_queues: Final = call_queues
        self._run_transaction: Final = run_transaction
        self._running: dict[bytes, int] = {}
        """Maps the id of each running task to its queue."""
        self._has_backlog = False
        """Whether more calls may be due than are running. If so, they start without waiting for the next tick."""

    def on_leadership_change(self) -> None:
        """Stop tracking the running tasks. The new leader starts those that are still pending."""
        self._running = {}

    def tick(self) -> None:
        """Start the due tasks of each queue, up to its concurrency limit, if this node is the leader."""
        if not self._call_queues.is_leader():
            return
        now_ms, in_flight = self._group.wall_ms(), Counter(self._running.values())
        # Queue 0 holds the calls; the others hold outbound requests.
        for queue in range(1 if self._store.outbound_paused else QUEUE_COUNT):
            limit = MAX_OUTBOUND_PER_QUEUE if queue else MAX_CONCURRENT_CALLS
            capacity = limit - in_flight[queue]
            if capacity > 0:
                due = self._store.due_tasks(now_ms, limit, queue)
                if not queue:
                    self._has_backlog = len(due) == limit
                for key in [key for key in due if key not in self._running][:capacity]:
                    task = self._store.get_task(key)
                    if task is not None:
                        self._running[key] = queue
                        self._start_task(key, task)

    async def enable_outbound(self) -> bool:
        """Resume outbound requests after a restore. See `quorate.services.api.OutboundResumer`."""
        if self._group.format() < SWEEP_FORMAT:
            return True  # only a restore pauses requests, and it also raises the format
        loop = asyncio.get_running_loop()
        finished: asyncio.Future[None] = loop.create_future()
        waiter = _CommandWaiter(lambda: None if finished.done() else finished.set_result(None))
        self._group.submit([msgspec.msgpack.encode(EnableOutbound())], [waiter])
        await finished
        return waiter.was_applied

    def _start_task(self, key: bytes, task: Task) -> None:
        spec, task_id = task.spec, key.decode()
        if spec.url.startswith(OUTBOUND_SCHEMES):
            work_id = self._worker.register(partial(self._on_outbound_result, key, task))
            headers = (*spec.headers, ("Idempotency-Key", task_id))
            self._worker.send(OutboundRequest(work_id, spec.url, spec.body, headers))
            return
        on_result = partial(self._on_call_result, key, task)
        match [unquote(part) for part in spec.url.split("/")]:
            case ["", type_name, target_key, method]:
                target = ObjectName(type_name, target_key)
                call = Call(
                    method, spec.body, task_id, task_name=spec.name if task.origin == object_key(target) else ""
                )
                deadline_ms = self._group.now_ms() + TASK_TIMEOUT_MS
                self._call_queues.submit(QueuedCall(target, call, b"", deadline_ms, key, on_result, key))
            case ["", transaction]:
                self._run_transaction(transaction, spec.body, key, on_result)
            case _:
                self._abandon(key, task, "its path does not name a method or transaction")

    def _on_call_result(self, key: bytes, task: Task, result: RequestResult) -> None:
        """Handle the result of a scheduled call or transaction.

        If it succeeded or failed permanently, its commit has already removed the task.
        """
        problem = result.problem
        if problem is not None and self._store.has_task(key):
            if problem.name == OVER_QUOTA:
                # The task is not at fault, so it is never abandoned. It is postponed so that it does not block the
                # others.
                self._schedule_retry(key, task, problem.message)
                return
            if is_retryable(problem):
                self._retry_or_abandon(key, task, f"{problem.name}: {problem.message}")
                return
        elif problem is not None:
            _log.warning("task %s was rejected: %s: %s", task.spec.url, problem.name, problem.message)
        self._running.pop(key, None)
        if problem is None and self._has_backlog:
            self._has_backlog = False
            asyncio.get_running_loop().call_soon(self.tick)

    def _on_outbound_result(
        self, key: bytes, task: Task, response: BatchResult | ReadObject | TransactionResult | OutboundResult | None
    ) -> None:
        status = response.status if isinstance(response, OutboundResult) else 0
        if response is None:
            self._running.pop(key, None)
        elif 200 <= status < 300:
            self._submit(key, Commit((), completed_tasks=(key.decode(),)))
        elif status in _REJECTED_STATUSES and status not in _RETRYABLE_STATUSES:
            self._abandon(key, task, f"the server responded with status {status}")
        else:
            self._retry_or_abandon(
                key, task, f"the server responded with status {status}" if status else "no response was received"
            )

    def _retry_or_abandon(self, key: bytes, task: Task, reason: str) -> None:
        if task.attempts >= MAX_ATTEMPTS:
            self._abandon(key, task, reason)
        else:
            self._schedule_retry(key, task, reason)

    def _schedule_retry(self, key: bytes, task: Task, reason: str) -> None:
        delay_ms = min(INITIAL_BACKOFF_MS << task.attempts, MAX_BACKOFF_MS)
        _log.info("task %s will be retried in %d s: %s", task.spec.url, delay_ms // 1000, reason)
        self._submit(key, Postpone(key.decode(), self._group.wall_ms() + delay_ms))

    def _abandon(self, key: bytes, task: Task, reason: str) -> None:
        _log.error("giving up on task %s: %s", task.spec.url, reason)
        self._submit(key, Commit((), completed_tasks=(key.decode(),)))

    def _submit(self, key: bytes, command: Commit | Postpone) -> None:
        waiter = _CommandWaiter(lambda: self._release(key))
        self._group.submit([msgspec.msgpack.encode(command)], [waiter])

    def _release(self, key: bytes) -> None:
        self._running.pop(key, None)
