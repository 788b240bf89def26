"""Delivers a scheduled call to an object that may be on another shard, so that it takes effect exactly once.

Running the call and removing its task are one two-phase commit (`store.two_phase`) whose primary is the task's slot:

1. The task's leader sends `RunTask` to the object's leader.
2. That leader runs the method in the object's call queue, and logs the effects as a `Prepare`. They all belong to the
   object's slot, so it is the only participant, and the object's state never crosses the network.
3. The task's leader logs the `Commit` that removes the task. It fails if the task was replaced or cancelled meanwhile.
4. The participant learns the outcome as in any transaction (`transactions.resolution`).

The participant chooses a new attempt ID for each execution. `RunTask` may therefore be resent: the primary commits only
the execution whose response it received, and any other is aborted.

A marked task (see `store.task_index`) takes this path even within one shard, because its commit must claim the marker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from quorate.common.backoff import RetryDelays
from quorate.objects.protocol.messages import BatchResult, Call, ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.common.shard_map import ShardId
from quorate.services.common.table import Row
from quorate.services.objects.execution.call_queues import check_batch_result
from quorate.services.objects.execution.lock_waits import wait_until_unlocked
from quorate.services.objects.execution.quota import Purpose
from quorate.services.objects.execution.result import RequestResult, is_retryable, over_quota, raised_on
from quorate.services.objects.execution.task_outcomes import successors_of
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.routing.messages import FindTask, RequestBody, RunTask, TaskOutcome, TaskStatus
from quorate.services.objects.routing.shard_client import ShardClient, ShardGone
from quorate.services.objects.store.commands import Attempt, Commit, Prepare, Task, TaskRole, object_key
from quorate.services.objects.store.task_index import (
    is_dead_letter,
    marked_task_of,
    marker_of,
    position_ms,
    sequence_of,
    task_slot,
)
from quorate.services.objects.tasks.call_order import is_next
from quorate.services.objects.transactions.replica import Replica
from quorate.services.objects.transactions.resolution import Resolver
from quorate.services.objects.workers.client import WorkerClient

TASK_TIMEOUT_MS: Final = 60_000
"""The timeout for one attempt of a scheduled call or transaction. After it, the task can be started again."""
LEADER_CHECK_INTERVAL_S: Final = 1.0
"""A request to another shard is given up at the first check that finds no leader there."""
MIN_DEFERRAL_MS: Final = 1_000
MAX_DEFERRAL_MS: Final = 30_000
"""A task for an unreachable shard waits for half as long as the outage has lasted, within these limits."""
TURN_TIMEOUT_MS: Final = 1_000
"""How long a marked task waits for the calls before it, and its marker for the task, until they are postponed."""
MIN_POLL_INTERVAL_S: Final = 0.002
MAX_POLL_INTERVAL_S: Final = 0.1

_encode: Final = msgspec.msgpack.encode


class Deferred(Exception):
    """Raised if a task cannot run now through no fault of its own. The attempt does not count."""

    def __init__(self, delay_ms: int = 0) -> None:
        super().__init__(delay_ms)
        self.delay_ms: Final = delay_ms


class TaskDelivery:
    """Both sides of the delivery of scheduled calls between shards, for one replica."""

    def __init__(
        self, replica: Replica, worker: WorkerClient, client: ShardClient, locator: ShardLocator, resolver: Resolver
    ) -> None:
        self._replica: Final = replica
        self._store: Final = replica.store
        self._group: Final = replica.group
        self._worker: Final = worker
        self._client: Final = client
        self._locator: Final = locator
        self._resolver: Final = resolver
        self._unreachable_since_ms: Final[dict[ShardId, int]] = {}
        self.on_blocked: Callable[[bytes], object] = lambda sequence: None
        """Asks the scheduler to advance a sequence in which a marked task waits for its turn."""

    # --- on the task's shard ---------------------------------------------------------------------------

    async def deliver(self, key: bytes, task: Task, target: ObjectName, call: Call) -> RequestResult:
        """Run a scheduled call. If the result has a problem, the task is normally still pending.

        Raises:
            Deferred: The task must be started again, if it is still pending.
        """
        slot = task_slot(task)
        completion = Commit((), completed_tasks=(key.decode(),), slot=slot)
        successors = partial(successors_of, key, task, start_ms=self._group.wall_ms())
        claim: tuple[Task, ...] = ()
        if task.role is TaskRole.MARKED:
            # A transaction's task has no callback, but the next run of a cron task needs a new marker.
            claim = (marker_of(task, TaskRole.CLAIM), *map(marker_of, successors(b"")))
            if task.spec.is_detached:
                claim += (marker_of(task),)  # The runs of a schedule share one marker.

        def complete(effects: Commit, value: bytes) -> Commit:
            tasks = successors(value) + effects.tasks
            return msgspec.structs.replace(effects, tasks=tasks, completed_tasks=completion.completed_tasks, slot=slot)

        if self._store.ownership.owns(key_slot(target.key)):
            outcome = await self._execute(target, call, claim, complete)
        else:
            deadline_ms = max(self._store.clock_ms, self._group.wall_ms()) + TASK_TIMEOUT_MS
            request = RunTask(target, call, claim, slot, deadline_ms)
            shard, outcome = await self._request_at(key_slot(target.key), request)
            if outcome.status is TaskStatus.DONE:
                attempt = Attempt(outcome.attempt_id, slot, deadline_ms)
                await self._commit(attempt, complete(completion, outcome.value), shard)
        if outcome.status is TaskStatus.ABSENT:
            # The object was deleted, which removed the marker.
            if not isinstance(await self._replica.submit(_encode(completion)), int):
                raise Deferred
        elif outcome.status not in (TaskStatus.DONE, TaskStatus.FAILED):
            raise Deferred
        return RequestResult(problem=outcome.problem)

    async def _commit(self, attempt: Attempt, completion: Commit, participant: ShardId) -> None:
        """Decide a prepared attempt, and start resolving it. Raises `Deferred` unless it is known to have committed."""
        commit = msgspec.structs.replace(completion, attempt=attempt, participants=(participant,))
        self._replica.quota.on_task_outcome(completion)
        is_committed: bool | None = None
        self._resolver.begin(attempt)
        try:
            # The command is submitted only once, so even a rejection means that it never commits.
            if (result := await self._replica.submit(_encode(commit))) is not None:
                is_committed = isinstance(result, int)
        finally:
            self._resolver.finish(attempt, commit.participants, is_committed)
        if not is_committed:
            raise Deferred

    async def find_marked_task(self, marker: Task) -> TaskStatus:
        """Return the status of a marker's task. Raises `Deferred` if it is unknown."""
        task = marked_task_of(marker)
        _, outcome = await self._request_at(task_slot(task), FindTask(task))
        return outcome.status

    def has_unreachable_shard(self) -> bool:
        locator = self._locator
        return any(locator.find_leader(shard) is None for shard in locator.map.groups)

    async def _request_at(self, slot: int, request: RequestBody) -> tuple[ShardId, TaskOutcome]:
        """Send a request to the presumed owner of a slot. Return that shard and its response, or raise `Deferred`."""
        shard = self._client.owner(slot)
        response = await self._request(shard, request)
        if response.status is TaskStatus.WRONG_SHARD:
            await self._client.on_wrong_shard(slot, shard)
            raise Deferred(MIN_DEFERRAL_MS if self._client.owner(slot) == shard else 0)
        return shard, response

    async def _request(self, shard: ShardId, request: RequestBody) -> Any:
        """Return the response of a shard's leader. Raises `Deferred` soon if it has none, and at once the next time."""
        if shard in self._unreachable_since_ms and self._locator.find_leader(shard) is None:
            raise self._defer_for_outage(shard)
        self._unreachable_since_ms.pop(shard, None)
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check_leader() -> None:
            nonlocal timer
            if self._locator.find_leader(shard) is not None:
                timer = loop.call_later(LEADER_CHECK_INTERVAL_S, check_leader)
            elif not timeout.expired():
                timeout.reschedule(loop.time())

        timer = loop.call_later(LEADER_CHECK_INTERVAL_S, check_leader)
        try:
            async with asyncio.timeout(TASK_TIMEOUT_MS / 1000) as timeout:
                return await self._client.request(shard, request)
        except TimeoutError, ShardGone:
            raise self._defer_for_outage(shard) from None
        finally:
            timer.cancel()

    def _defer_for_outage(self, shard: ShardId) -> Deferred:
        now_ms = self._group.now_ms()
        outage_ms = now_ms - self._unreachable_since_ms.setdefault(shard, now_ms)
        return Deferred(min(max(outage_ms // 2, MIN_DEFERRAL_MS), MAX_DEFERRAL_MS))

    # --- on the other shard ----------------------------------------------------------------------------

    async def on_run_task(self, request: RunTask) -> TaskOutcome:
        attempt_id = self._group.random.randrange(0, 1 << 62).to_bytes(8) + request.call.request_id.encode()
        attempt = Attempt(attempt_id, request.primary_slot, request.deadline_ms)
        outcome = await self._execute(
            request.target, request.call, request.claim, lambda part, _: Prepare(attempt, part)
        )
        problem = raised_on(self._group.node_id, outcome.problem)
        return msgspec.structs.replace(outcome, problem=problem, attempt_id=attempt_id)

    async def on_find_task(self, request: FindTask) -> TaskOutcome | None:
        if not await self._replica.read_index():
            return None
        if not self._store.ownership.owns(task_slot(request.task)):
            return TaskOutcome(TaskStatus.WRONG_SHARD)
        if self._store.locks.is_task_locked(request.task):
            return TaskOutcome(TaskStatus.DONE)  # The lock may belong to the transaction that created the marker.
        tasks, status = self._store.tasks, TaskStatus.ABSENT
        for key in tasks.runs_of(request.task):
            if (found := tasks.find(key)) is None or found.spec.owner(None) != request.task.spec.owner(None):
                continue
            if not is_dead_letter(found):
                is_in_turn = position_ms(found) <= position_ms(request.task) and is_next(self._store, key, found)
                return TaskOutcome(TaskStatus.DONE if is_in_turn else TaskStatus.RETRY)
            status = TaskStatus.FAILED
        return TaskOutcome(status)

    async def _wait_for_turn(self, claim: Task) -> bool:
        backoff = RetryDelays(MIN_POLL_INTERVAL_S, MAX_POLL_INTERVAL_S, random=None)
        deadline_ms = self._group.now_ms() + TURN_TIMEOUT_MS
        while not self._request_turn(claim):
            if self._group.now_ms() >= deadline_ms:
                return False
            await backoff.sleep()
        return True

    def _request_turn(self, claim: Task) -> bool:
        """Return whether no call precedes a marked task on this shard. Otherwise, have those calls started."""
        key = self._store.tasks.find_replaced(claim) or b""
        marker = self._store.tasks.find(key)
        if marker is None or position_ms(marker) > position_ms(claim):
            return True  # A later marker represents another run of the same cron task.
        if not (sequence := sequence_of(marker)) or is_next(self._store, key, marker):
            return True
        self.on_blocked(sequence)
        return False

    def _find(self, task: Task) -> Task | None:
        """Return the task, dead letter or marker that has the same name as `task`."""
        return self._store.tasks.find(self._store.tasks.find_replaced(task) or b"")

    async def _execute(
        self, target: ObjectName, call: Call, claim: tuple[Task, ...], wrap: Callable[[Commit, bytes], Commit | Prepare]
    ) -> TaskOutcome:
        """Run a call on an object of this shard, and log the command that `wrap` makes of its effects and result."""
        store, key, slot = self._store, object_key(target), key_slot(target.key)
        if claim and not await self._wait_for_turn(claim[0]):
            return TaskOutcome(TaskStatus.RETRY)
        term, lock = self._group.leadership.term, self._replica.call_queues.lock_objects([target])
        try:
            await lock.ready
            await wait_until_unlocked(store, key, for_write=True)
            if not store.ownership.owns(slot):
                return TaskOutcome(TaskStatus.WRONG_SHARD)
            if claim and self._find(claim[0]) is None:
                return await self._confirm_absent(claim[0])
            if claim and not self._request_turn(claim[0]):
                return TaskOutcome(TaskStatus.RETRY)  # The marker has only just arrived.
            row = store.objects.get(key)
            if (response := await self._call(target, row, call)) is None:
                return TaskOutcome(TaskStatus.RETRY)
            if (failure := check_batch_result(response)) is not None:
                return TaskOutcome(TaskStatus.FAILED, failure.problem)
            [result] = response.results
            if (problem := result.problem) is not None and is_retryable(problem):
                return TaskOutcome(TaskStatus.FAILED, problem)
            reads = ((key, 0 if row is None else row[0]),)
            if problem is not None:
                # The task and its marker remain. This commit only confirms that the error came from the current state.
                is_current = isinstance(await self._replica.submit(_encode(Commit(reads, slot=slot)), term), int)
                return TaskOutcome(TaskStatus.FAILED, problem) if is_current else TaskOutcome(TaskStatus.RETRY)
            writes = () if response.state is None else ((key, response.state),)
            effects = Commit(reads, writes, (), (*claim, *(Task(spec, key) for spec in result.tasks)), slot=slot)
            if self._replica.quota.rejects(effects, Purpose.TASK):
                return TaskOutcome(TaskStatus.FAILED, over_quota().problem)
            applied = await self._replica.submit(
                _encode(wrap(effects, result.value)), term, len(effects.tasks), effects, Purpose.TASK
            )
        finally:
            lock.release()
        return TaskOutcome(TaskStatus.DONE if isinstance(applied, int) else TaskStatus.RETRY, value=result.value)

    async def _confirm_absent(self, claim: Task) -> TaskOutcome:
        """Confirm that a marker was removed, and is not about to be added by a transaction that is unresolved here."""
        store = self._store
        is_absent = (
            await self._replica.read_index()
            and store.ownership.owns(task_slot(claim))
            and not store.locks.is_task_locked(claim)
            and self._find(claim) is None
        )
        return TaskOutcome(TaskStatus.ABSENT if is_absent else TaskStatus.RETRY)

    async def _call(self, target: ObjectName, row: Row | None, call: Call) -> BatchResult | None:
        future: asyncio.Future[BatchResult | None] = asyncio.get_running_loop().create_future()
        self._worker.call(target, row, (call,), lambda result: None if future.done() else future.set_result(result))
        return await future
