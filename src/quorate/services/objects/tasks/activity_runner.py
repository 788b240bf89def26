"""Runs the tasks that have side effects, activities and outbound HTTP requests, under a lease in the shard's log.

1. The runner logs `StartAttempt`, which marks the task and takes it out of its queue. Only then does the attempt run.
2. While it runs, the runner renews the lease with the same command.
3. The runner logs the outcome: a `Commit` that completes the task, or a `Postpone` that records the failure.

The leader measures the lease on its monotonic clock, because the runner's wall clock may differ from its own. A marked
task that stays unchanged for `LEASE_MS` has lost its runner. That counts as an attempt with an unknown outcome, so a
side effect is never reported as certainly absent. The lease is only a failure detector: a success is accepted for as
long as the task is pending, and a failure only from the attempt that holds the mark.

The runner belongs to the node, and sends its commands to the current owner of the task's slot. An attempt therefore
survives a leader change or a slot move, and a leader whose code is too old can offer the task to another node.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from quorate.common.backoff import RetryDelays
from quorate.common.retry_policy import RetryPolicy
from quorate.common.security.outbound_policy import OutboundPolicy
from quorate.objects.protocol.messages import (
    NEWER_SCHEMA,
    NOT_STARTED,
    POST_TIMEOUT_S,
    ActivityOptions,
    ActivityResult,
    ActivityWork,
    OutboundRequest,
    Problem,
    RunActivity,
    activity_name,
)
from quorate.objects.protocol.schema_parts import called_function
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.result import await_result
from quorate.services.objects.execution.task_outcomes import (
    MAX_ATTEMPTS,
    TASK_BACKOFF,
    clamp_cron_retry,
    is_unhandled_failure,
    record_failure,
    successors_of,
)
from quorate.services.objects.routing.messages import CommandOutcome, DueActivity, PeerMessenger, SubmitCommand
from quorate.services.objects.routing.shard_client import RETRY_DELAY_S, ShardClient, ShardGone
from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.services.objects.store.commands import AttemptFailure, Commit, Postpone, StartAttempt, StoredTask
from quorate.services.objects.store.state import AbortReason
from quorate.services.objects.store.task_index import queue_of, task_label, task_slot
from quorate.services.objects.workers.client import WorkerClient
from quorate.services.sharded import RouterHost

LEASE_MS: Final = 6_000
RENEWAL_INTERVAL_MS: Final = 2_000
SHUTDOWN_TIMEOUT_MS: Final = 5_000
"""Half of the time after which a node that is stopping is killed."""
MAX_RETRY_DELAY_S: Final = 1.0
DEFAULT_CONCURRENCY: Final = 16
MAX_POSTS_PER_HOST: Final = 8
MAX_POSTS: Final = 256
"""The maximum number of a node's requests in flight, to one host and in total. Each needs two threads and sockets."""
RESERVED_POSTS: Final = 64
"""The part of `MAX_POSTS` that only a host's first request may use, so that hosts with backlogs starve no other."""
POST_OPTIONS: Final = ActivityOptions(MAX_ATTEMPTS, POST_TIMEOUT_S, MAX_POSTS_PER_HOST, TASK_BACKOFF)
MAX_ISOLATED: Final = 4
"""The number of attempts that a node runs at a time in processes of their own (see `ActivityPool`)."""
MAX_OFFERS: Final = 16
"""The number of tasks of an unknown activity that a shard offers to other nodes at a time."""
_INTERRUPTED: Final = ActivityResult(
    0,
    problem=Problem("failed", "Interrupted", "the node that ran the attempt has stopped, or has lost its connection"),
    outcome_unknown=True,
)


class ActivityRunner:
    """Runs attempts of activities and outbound requests for all shards of a node, within their concurrency limits."""

    def __init__(
        self,
        host: RouterHost,
        messenger: PeerMessenger,
        client: ShardClient,
        worker: WorkerClient,
        schemas: SchemaRegistrar,
        settings: ObjectsConfig,
        outbound_policy: Callable[[], OutboundPolicy],
    ) -> None:
        self._host: Final = host
        self._messenger: Final = messenger
        self._client: Final = client
        self._worker: Final = worker
        self._schemas: Final = schemas
        self._settings: Final = settings
        self._outbound_policy: Final = outbound_policy
        self._tasks: Final = BackgroundTasks()
        self._unfinished: Final[set[bytes]] = set()
        """The ids of the tasks whose attempt is running, or whose outcome is not logged yet."""
        self._running_counts: Final[Counter[str]] = Counter()
        self._post_count = 0
        self._isolated_count = 0
        self._waiters: Final[dict[str, dict[Callable[[str], None], None]]] = {}
        """For each full queue, the schedulers that wait for it in FIFO order, so that no shard starves another."""
        self._is_stopped = False

    async def finish(self) -> None:
        """Start no more attempts, and wait briefly for the others, so that a restart leaves no unknown outcomes."""
        self._is_stopped, deadline_ms = True, self._host.now_ms() + SHUTDOWN_TIMEOUT_MS
        while self._unfinished and self._host.now_ms() < deadline_ms:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_DELAY_S)

    @property
    def running_count(self) -> int:
        """The number of attempts whose outcomes are not logged yet."""
        return len(self._unfinished)

    def stop(self) -> None:
        self._is_stopped = True
        self._tasks.cancel()

    # --- for the schedulers ----------------------------------------------------------------------------

    def is_ready(self) -> bool:
        """Return whether the node may start attempts, and knows yet which tasks it can run."""
        if self._is_stopped or self._host.is_about_to_leave():
            return False
        return self._worker.catalogue is not None or self._worker.is_failing()

    def is_running(self, key: bytes) -> bool:
        return key in self._unfinished

    def concurrency(self, queue: str) -> int:
        return MAX_OFFERS if (options := self._options(queue)) is None else options.concurrency or DEFAULT_CONCURRENCY

    def capacity(self, queue: str) -> int:
        """Return how many more attempts of a queue may start."""
        capacity = self.concurrency(queue) - self._running_counts[queue]
        if activity_name(queue):
            return capacity
        may_use_reserve = queue not in self._running_counts and self._post_count < MAX_POSTS
        return min(capacity, max(MAX_POSTS - RESERVED_POSTS - self._post_count, int(may_use_reserve)))

    def has_process_for(self, task: StoredTask) -> bool:
        """Return False if the task's next attempt must wait until an isolated one has ended."""
        return not _needs_own_process(task) or self._isolated_count < MAX_ISOLATED

    def wait_for_capacity(self, queue: str, callback: Callable[[str], None]) -> None:
        """Call `callback` with the queue once, when an attempt of it has ended and earlier waiters had their turn."""
        if queue in self._running_counts:
            self._waiters.setdefault(queue, {})[callback] = None

    def can_run(self, task: StoredTask) -> bool:
        return self._options(queue_of(task.spec)) is not None and self._schemas.may_run(task.spec)

    def start(self, due: DueActivity, on_done: Callable[[bool], None] = lambda has_failed: None) -> None:
        """Run one attempt of a task. `on_done` learns whether the task has failed for good, without a callback."""
        queue = queue_of(due.task.spec)
        options = self._options(queue)
        assert options is not None
        self._unfinished.add(due.key)
        self._count(queue, 1)
        self._isolated_count += _needs_own_process(due.task)
        self._tasks.spawn(self._run(due, queue, options, on_done))

    def offer(self, due: DueActivity) -> bool:
        """Ask a node with newer code to run a task. Return False if none is reachable. There is no response."""
        if nodes := self._schemas.newer_nodes([called_function(due.task.spec.url)]):
            self._messenger.send(nodes[self._host.random.randrange(0, len(nodes))], due)
        return bool(nodes)

    def on_offer(self, due: DueActivity) -> None:
        """Accept another node's offer if there is capacity. The store refuses to start a stale or duplicate one."""
        has_capacity = self.is_ready() and self.capacity(queue_of(due.task.spec)) > 0
        if has_capacity and self.has_process_for(due.task) and self.can_run(due.task) and not self.is_running(due.key):
            self.start(due)

    def _options(self, queue: str) -> ActivityOptions | None:
        catalogue = self._worker.catalogue
        if catalogue is None:
            return None
        if name := activity_name(queue):
            return None if self._schemas.is_refused else catalogue.activities.get(name)
        return POST_OPTIONS

    def _count(self, queue: str, change: int) -> None:
        self._running_counts[queue] += change
        if not self._running_counts[queue]:
            del self._running_counts[queue]
        if not activity_name(queue):
            self._post_count += change

    def _wake_waiters(self, queue: str) -> None:
        waiters = self._waiters.get(queue, {})
        for callback in [*waiters]:
            if self.capacity(queue) > 0:
                del waiters[callback]
                callback(queue)
        if queue not in self._running_counts:
            self._waiters.pop(queue, None)

    # --- one attempt -----------------------------------------------------------------------------------

    async def _run(
        self, due: DueActivity, queue: str, options: ActivityOptions, on_done: Callable[[bool], None]
    ) -> None:
        key, task, start_ms = due.key, due.task, self._host.wall_ms()
        result: ActivityResult | None = _INTERRUPTED
        if not task.attempt_id:
            task = replace(task, attempt_id=self._host.random.randrange(1, 1 << 62), node=self._host.node_id)
            result = await self._run_under_lease(replace(due, task=task), options)
        # The outcome may have to wait for a shard without a quorum, which must not hold up the other shards.
        self._count(queue, -1)
        self._isolated_count -= _needs_own_process(due.task)
        self._wake_waiters(queue)
        has_failed = False
        if result is not None:
            command = self._outcome_command(key, task, result, options, start_ms)
            was_applied = await self._replicate(task, command)
            if not was_applied and isinstance(command, Commit) and task.spec.cron:
                # The run was cancelled, and its replacement waits until the attempt has ended.
                await self._replicate(task, Postpone(key.decode(), start_ms, False, None, task.attempt_id))
            has_failed = was_applied and isinstance(command, Postpone) and is_unhandled_failure(task, command)
        self._unfinished.remove(key)
        on_done(has_failed)

    async def _run_under_lease(self, due: DueActivity, options: ActivityOptions) -> ActivityResult | None:
        """Return the result of a new attempt, or None if the task has changed since it was due."""
        try:
            if not await self._extend_lease(due, is_renewal=False):
                return None
        except TimeoutError:
            return ActivityResult(0, problem=Problem(NOT_STARTED, "NotStarted", "the task's shard was unavailable"))
        renewal = self._tasks.spawn(self._renew_lease(due))
        result: object = await await_result(
            lambda on_result: self._worker.send(self._work(self._worker.register(on_result), due, options))
        )
        renewal.cancel()
        return result if isinstance(result, ActivityResult) else _INTERRUPTED

    async def _extend_lease(self, due: DueActivity, *, is_renewal: bool) -> bool:
        """Take or renew the lease. Return False if the store refuses. Raises `TimeoutError`."""
        command = StartAttempt(
            due.key.decode(), due.revision, due.task.attempt_id, is_renewal=is_renewal, node=due.task.node
        )
        async with asyncio.timeout((LEASE_MS - RENEWAL_INTERVAL_MS) / 1000):
            return await self._replicate(due.task, command)

    async def _renew_lease(self, due: DueActivity) -> None:
        await asyncio.sleep(RENEWAL_INTERVAL_MS / 1000)
        while True:
            with suppress(TimeoutError):
                if not await self._extend_lease(due, is_renewal=True):
                    return
                await asyncio.sleep(RENEWAL_INTERVAL_MS / 1000)

    def _work(self, work_id: int, due: DueActivity, options: ActivityOptions) -> ActivityWork:
        spec, task_id = due.task.spec, due.key.decode()
        needs_result, label = spec.needs_result(), task_label(due.key, due.task)
        if name := activity_name(spec.url):
            attempt = due.task.attempts + 1
            return RunActivity(
                work_id,
                name,
                spec.body,
                spec.schema,
                task_id,
                attempt,
                options.timeout_s,
                needs_result,
                spec.trace,
                due.task.needs_isolation,
                label,
            )
        has_key = any(name.lower() == "idempotency-key" for name, _ in spec.headers)
        headers = spec.headers if has_key else (*spec.headers, ("Idempotency-Key", task_id))
        policy = replace(
            self._outbound_policy(),
            allow_list=self._settings.outbound_allow_list,
            allow_list_setting="objects.outbound_allow_list",
        )
        secrets_dir, needs_error = str(self._settings.secrets_dir or ""), spec.on_error is not None
        return OutboundRequest(
            work_id, spec.url, spec.body, headers, policy, secrets_dir, needs_result, needs_error, spec.trace, label
        )

    def _outcome_command(
        self, key: bytes, task: StoredTask, result: ActivityResult, options: ActivityOptions, start_ms: int
    ) -> Commit | Postpone:
        """Return the command that ends an attempt. The quota does not apply, because a result must not be lost."""
        problem, now_ms = result.problem, self._host.wall_ms()
        if result.trace is not None:
            task = replace(task, spec=replace(task.spec, trace=result.trace))
        if problem is None:
            successors = successors_of(key, task, result.value, start_ms, result.is_secret)
            return Commit((), tasks=successors, completed_tasks=(key.decode(),))
        if problem.code in (NOT_STARTED, NEWER_SCHEMA):
            failure = AttemptFailure(problem.message, now_ms, node=task.node)
            return Postpone(key.decode(), now_ms + RENEWAL_INTERVAL_MS, False, failure, task.attempt_id)
        retries = RetryPolicy(1 if result.is_final else options.attempts, options.backoff)
        command = record_failure(
            key,
            task,
            problem,
            now_ms,
            retries,
            self._host.random,
            task.node,
            outcome_unknown=result.outcome_unknown,
            is_secret=result.is_secret,
        )
        # An HTTP request runs no user code, and the shared process is safe for it once the activities have left.
        is_suspect = bool(activity_name(task.spec.url)) and (result.has_crashed or result.is_stuck)
        return replace(command, needs_isolation=is_suspect)

    async def _replicate(self, task: StoredTask, command: StartAttempt | Commit | Postpone) -> bool:
        """Send an idempotent command to the task's shard until it is applied. Return False if it no longer applies."""
        if isinstance(command, Postpone):
            command = clamp_cron_retry(task, command)
        slot, backoff = task_slot(task), RetryDelays(RETRY_DELAY_S, MAX_RETRY_DELAY_S, self._host.random)
        request = SubmitCommand(
            msgspec.msgpack.encode(replace(command, slot=slot)), is_task_outcome=isinstance(command, Commit)
        )
        while True:
            shard = self._client.owner(slot)
            try:
                outcome: CommandOutcome = await self._client.request(shard, request)
            except ShardGone:
                await self._client.on_wrong_shard(slot, shard)
                continue
            if isinstance(outcome.result, int):
                return True
            reason = None if outcome.result is None else outcome.result.reason
            if reason is AbortReason.TASK_NOT_PENDING:
                return False
            if reason is AbortReason.WRONG_SHARD:
                await self._client.on_wrong_shard(slot, shard)
            await backoff.sleep()


def _needs_own_process(task: StoredTask) -> bool:
    """Return whether starting the task takes an isolated process. Ending an expired lease does not."""
    return task.needs_isolation and not task.attempt_id
