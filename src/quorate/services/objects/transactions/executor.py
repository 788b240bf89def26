"""Runs transactions optimistically, and after a conflict reruns them on the leader with advisory locks.

The function takes no locks, and the revision of each object that it reads is recorded (`attempt`). All of its writes
form one commit, which takes effect only if those revisions are still current. After a conflict, the function runs again
on the leader, where transactions that contend for an object run one at a time (`advisory_locks`).

A transaction runs on the leader of its *primary slot*, which caches the result. A commit that involves other shards
goes through two-phase commit (`coordinator`). As an optimization, the first attempt may run on the node that received
the request, if its replica owns all slots. That replica may be slightly stale, which the commit detects.

An execution that changes nothing, including one that raises an error, normally needs no commit. Its result is valid if
a read index succeeds and the revisions that it read are still current.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final

import msgspec

from quorate.common.backoff import RetryDelays
from quorate.consensus.api.replica import Leadership
from quorate.objects.model.deferred_calls import MAX_TASKS_PER_COMMIT
from quorate.objects.protocol.messages import (
    TIMED_OUT,
    ClassVersions,
    ObjectName,
    TaskSpec,
    TraceContext,
    TransactionCall,
    TransactionResult,
)
from quorate.objects.protocol.request_id import generation_of, named_slot
from quorate.objects.protocol.slots import find_key_parameter, primary_slot
from quorate.services.api import STORAGE_SHORTAGES, RejectReason
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.execution.background import Timeouts
from quorate.services.objects.execution.commits import FutureWaiter, submit_commit
from quorate.services.objects.execution.quota import Purpose, purpose_of
from quorate.services.objects.execution.result import (
    WRONG_SHARD,
    RequestResult,
    await_result,
    conflict,
    is_replayed_failure,
    is_retryable,
    locked_reason,
    no_quorum_reason,
    not_logged,
    not_run,
    outcome_unknown,
    over_quota,
    recorded,
    replay_cached_result,
    shard_failure,
    too_large,
    too_old,
    unavailable,
    with_shard,
    wrong_shard,
)
from quorate.services.objects.routing.leader_forwarder import LeaderForwarder
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.store.commands import (
    Attempt,
    CachedResult,
    Commit,
    Task,
    adds_nothing,
    commit_id,
    make_result_key,
    object_key,
    parse_object_key,
    request_fingerprint,
)
from quorate.services.objects.store.state import MAX_COMMIT_BYTES, MAX_STATE_BYTES, Aborted, AbortReason, ApplyResult
from quorate.services.objects.store.task_index import objects_of, task_label, task_slot
from quorate.services.objects.transactions.advisory_locks import AdvisoryLocks
from quorate.services.objects.transactions.attempt import MAX_OBJECTS, MAX_READ_BYTES, TransactionAttempt
from quorate.services.objects.transactions.coordinator import AttemptFailed, Coordinator, conflicting_object
from quorate.services.objects.transactions.participant import find_changed_read
from quorate.services.objects.transactions.prefetch import ReadSetPredictor
from quorate.services.objects.transactions.replica import Replica
from quorate.services.objects.workers.client import WorkerClient

INITIAL_BACKOFF_S: Final = 0.001
MAX_BACKOFF_S: Final = 0.25
CONTENTION_WINDOW_MS: Final = 1_000
"""After a failed attempt sends a transaction to the leader, others with its name go there directly for this long."""
STALLED_AFTER_MS: Final = 500
"""If a transaction times out after its last attempt has waited this long, the error blames the wait, not a conflict."""
_NOT_EXECUTED_CODE: Final = "again"
"""The problem code for work that was not executed through no fault of its own, and should be retried."""


class _TransactionRequest:
    """A client's request to run a transaction on replicated objects, with the state that outlasts each attempt."""

    __slots__ = (
        "arguments",
        "attempt_start_ms",
        "caller",
        "conflict_key",
        "coordinator",
        "has_callback",
        "in_doubt",
        "key_parameter",
        "may_forward",
        "must_cache_result",
        "needs_revision",
        "purpose",
        "read_set",
        "request_id",
        "result_key",
        "schema",
        "slot",
        "task_id",
        "task_label",
        "task_objects",
        "trace",
        "transaction",
        "versions",
    )

    def __init__(
        self,
        transaction: str,
        arguments: bytes,
        request_id: str,
        caller: str | None,
        is_retry: bool,
        task_id: bytes,
        slot: int,
        may_forward: bool,
        coordinator: Coordinator,
    ) -> None:
        self.transaction = transaction
        self.arguments = arguments
        self.request_id = request_id
        self.caller = caller
        self.result_key = b"" if task_id else make_result_key(request_id)
        self.task_id = task_id
        self.task_label = ""
        self.task_objects: tuple[ObjectName, ...] = ()
        self.schema = 0
        """See `Call.schema`."""
        self.trace: TraceContext | None = None
        self.versions: ClassVersions = ()
        self.slot = slot
        """The primary slot, which holds the cached result or the task."""
        self.may_forward = may_forward
        """Whether the request started on the node that received it, and can still go to a leader."""
        self.coordinator = coordinator
        self.attempt_start_ms = 0
        self.must_cache_result = is_retry
        """Whether an earlier commit of this request may still be in flight. If so, even a result that changes nothing
        is committed, which prevents the earlier commit from taking effect.
        """
        self.conflict_key = b""
        """The key of the object that caused the latest conflict, or empty."""
        self.read_set: list[ObjectName] = []
        """The objects that the previous attempt read. The next attempt locks and prefetches them after a conflict."""
        self.purpose: Purpose | None = None
        """The purpose of the current attempt's commit, if it is divided among shards."""
        self.in_doubt = is_retry
        """Whether the request may have taken effect, or still may."""
        self.key_parameter: str | None = None
        """See `RequestResult.key_parameter`."""
        self.has_callback = False
        self.needs_revision = False
        """The function reads `Object.revision`, so it cannot run on states whose commits are still in flight."""

    def fingerprint(self) -> int:
        return request_fingerprint(ObjectName("", self.transaction), TransactionCall(self.arguments))

    def extend_read_set(self, targets: Iterable[ObjectName]) -> None:
        self.read_set = [*dict.fromkeys([*targets, *self.read_set])][:MAX_OBJECTS]


class TransactionExecutor:
    """Runs object transactions optimistically, and after a conflict on the leader with locks."""

    def __init__(
        self,
        replica: Replica,
        worker: WorkerClient,
        forwarder: LeaderForwarder,
        locator: ShardLocator,
        create_coordinator: Callable[[], Coordinator],
    ) -> None:
        self._replica: Final = replica
        self._store: Final = replica.store
        self._group: Final = replica.group
        self._speculative: Final = replica.speculative
        self._call_queues: Final = replica.call_queues
        self._worker: Final = worker
        self._forwarder: Final = forwarder
        self._locator: Final = locator
        self._create_coordinator: Final = create_coordinator
        self._timeouts: Final = Timeouts()
        self._predictor: Final = ReadSetPredictor()
        self._last_forwarded_ms: dict[str, int] = {}
        """For each transaction name, when a failed attempt last caused it to be forwarded to the leader."""
        self._has_leader: Final = asyncio.Event()
        self.retry_count = 0

    async def run(
        self,
        transaction: str,
        arguments: bytes,
        request_id: str,
        *,
        is_retry: bool,
        timeout_s: float,
        task_id: bytes = b"",
        local_only: bool = False,
        caller: str | None = None,
        trace: TraceContext | None = None,
        versions: ClassVersions = (),
    ) -> RequestResult:
        """Run a transaction until it completes or times out.

        Args:
            transaction: The name of the transaction function.
            arguments: Its arguments, as a JSON object.
            request_id: The id that deduplicates retries.
            is_retry: Whether the request may have been sent before.
            timeout_s: Seconds until the request fails.
            task_id: The scheduled task that this transaction completes, if any.
            local_only: Never forward the request, because another node has already forwarded it here.
            caller: See `Call.caller`.
            trace: The context of the span that caused the transaction.
            versions: See `Call.versions`.

        Raises:
            ValueError: The request id is invalid.
        """
        task = self._store.tasks.get_pending(task_id) if task_id else None
        slot = primary_slot(arguments, request_id) if task is None else task_slot(task)
        coordinator = self._create_coordinator()
        # A forwarded request does not name its task, so it would neither complete the task nor notice a cancellation.
        may_forward = not local_only and not task_id
        txn = _TransactionRequest(
            transaction, arguments, request_id, caller, is_retry, task_id, slot, may_forward, coordinator
        )
        if task is not None:
            txn.schema = task.spec.schema
            txn.task_label, txn.task_objects = task_label(task_id, task), tuple(objects_of(task))
            txn.has_callback = task.spec.needs_result()
        txn.trace = trace if task is None else task.spec.trace
        txn.versions = versions
        expires_at_s = asyncio.get_running_loop().time() + timeout_s
        try:
            with self._timeouts.after(timeout_s):
                now_ms = self._group.now_ms()
                if (
                    not may_forward
                    or now_ms - self._last_forwarded_ms.get(transaction, -CONTENTION_WINDOW_MS) >= CONTENTION_WINDOW_MS
                ):
                    outcome = await self._run_with_retries(txn)
                    if outcome is not None:
                        if txn.key_parameter is not None and outcome.problem is None:
                            return msgspec.structs.replace(outcome, key_parameter=txn.key_parameter)
                        return outcome_unknown() if txn.in_doubt and not is_retry and _is_too_old(outcome) else outcome
                    self._last_forwarded_ms[transaction] = now_ms
                call = TransactionCall(arguments, request_id, caller, trace, versions)
                remaining_s = expires_at_s - asyncio.get_running_loop().time()
                was_in_doubt, txn.in_doubt = txn.in_doubt, True
                target, forward = ObjectName("", transaction), self._forwarder.submit
                result: RequestResult = await await_result(
                    lambda on_result: forward(target, call, remaining_s, on_result, is_retry=txn.must_cache_result)
                )
                was_rejected = result.problem is not None and result.problem.code == "unavailable"
                return outcome_unknown() if was_in_doubt and (was_rejected or _is_too_old(result)) else result
        except TimeoutError:
            return self._timeout_result(txn)

    def _timeout_result(self, txn: _TransactionRequest) -> RequestResult:
        """Return the error for a transaction that has not finished by its deadline, with the most likely cause."""
        awaited, store = txn.coordinator.awaited_shards, self._store
        for shard in (*awaited, store.shard):
            if self._locator.known_leader(shard) is None:
                return shard_failure(shard, no_quorum_reason(shard), txn.in_doubt)
        is_stalled = not txn.conflict_key or self._group.now_ms() - txn.attempt_start_ms >= STALLED_AFTER_MS
        for key in map(object_key, txn.read_set):
            if is_stalled and store.locks.is_locked(key):
                return shard_failure(store.shard, locked_reason(store.shard, key), txn.in_doubt)
        if is_stalled and awaited:
            shard = next(iter(awaited))
            reason = f"shard {shard} did not respond in time; an object there may be locked, or its slot is moving"
            return shard_failure(shard, reason, txn.in_doubt)
        if txn.in_doubt:
            return outcome_unknown()
        if txn.conflict_key:
            return conflict(txn.conflict_key)
        return unavailable(TIMED_OUT)

    async def _run_with_retries(self, txn: _TransactionRequest) -> RequestResult | None:
        """Run attempts until one has a result.

        Return None if the request started on the node that received it, and should now go to the leader.
        """
        backoff = RetryDelays(INITIAL_BACKOFF_S, MAX_BACKOFF_S, self._group.random)
        while True:
            txn.attempt_start_ms = self._group.now_ms()
            if txn.coordinator.awaited_shards:
                await txn.coordinator.wait_for_leaders()
            is_contended = bool(txn.conflict_key) and self._call_queues.is_leader()
            locks = AdvisoryLocks(self._replica, txn.coordinator) if is_contended else None
            try:
                outcome = await self._run_attempt(txn, locks)
            except AttemptFailed as failure:
                if failure.full_shard is not None:
                    return with_shard(over_quota(txn.in_doubt), failure.full_shard)
                if failure.conflict_key:
                    txn.conflict_key = failure.conflict_key
                    txn.extend_read_set([parse_object_key(failure.conflict_key)])
                # After a conflict, the leader's locks provide the delay.
                must_back_off = not failure.conflict_key or not self._call_queues.is_leader()
            else:
                is_misrouted = outcome.problem is not None and outcome.problem.code == WRONG_SHARD
                return None if is_misrouted and txn.may_forward else outcome
            finally:
                if locks is not None:
                    locks.release()
            self.retry_count += 1
            if txn.may_forward and not (self._store.ownership.owns_all and self._call_queues.is_leader()):
                return None
            if must_back_off:
                await backoff.sleep()

    async def _wait_for_leader(self) -> None:
        """Wait until a leader is known.

        A command submitted earlier could be executed after its caller has timed out.
        """
        while self._group.leadership.leader is None:
            self._has_leader.clear()
            await self._has_leader.wait()

    def on_leadership_change(self, leadership: Leadership) -> None:
        if leadership.leader is not None:
            self._has_leader.set()

    # --- one attempt -----------------------------------------------------------------------------------

    async def _run_attempt(self, txn: _TransactionRequest, locks: AdvisoryLocks | None) -> RequestResult:
        """Execute the function once, and commit or confirm its result. Raises `AttemptFailed` if it must run again."""
        if locks is not None:
            await locks.acquire(txn.read_set)
            # While this transaction holds the locks, others cannot add to the commits that it waits for.
            while txn.needs_revision and any(
                self._speculative.has_pending_write(object_key(target)) for target in txn.read_set
            ):
                await self._speculative.next_settled()
        if (known_result := self._known_result(txn)) is not None and is_replayed_failure(known_result):
            if not await self._replica.read_index():
                raise AttemptFailed
            known_result = self._known_result(txn)
        if known_result is not None:
            return known_result
        attempt = TransactionAttempt(self._replica, self._worker, txn.coordinator, locks)
        response = await self._execute(txn, attempt, locks is not None)
        if txn.may_forward and not self._store.ownership.owns_all:
            raise AttemptFailed  # Only the primary slot's leader coordinates other shards.
        if (size_error := _check_size_limits(response)) is not None:
            if txn.task_id or not txn.must_cache_result:
                return size_error
            # An earlier attempt may still succeed, unless this failure is cached. It is valid without its reads.
            attempt = TransactionAttempt(self._replica, self._worker, txn.coordinator, locks)
            return await self._commit(txn, attempt, TransactionResult(0, problem=size_error.problem), locks)
        assert response is not None
        if response.problem is not None and response.problem.code == "unavailable":
            return not_run(response.problem, txn.in_doubt)  # This is not the function's result, so it is not cached.
        if response.problem is None and (response.writes or response.tasks):
            return await self._commit(txn, attempt, response, locks)
        response = TransactionResult(response.work_id, response.value, response.problem)
        if txn.task_id and response.problem is not None and is_retryable(response.problem):
            return RequestResult(problem=response.problem)  # The task will run again, and nobody else sees this.
        if not txn.task_id and not txn.must_cache_result:
            confirm_local = partial(self._confirm_read_only, txn, attempt, response)
            if not attempt.remote_reads:
                return await confirm_local()
            result = await txn.coordinator.confirm_reads(attempt.reads, attempt.remote_reads, confirm_local)
            if result is not None:
                return msgspec.structs.replace(result, token=result.token.merge(txn.coordinator.token))
        return await self._commit(txn, attempt, response, locks)

    async def _execute(
        self, txn: _TransactionRequest, attempt: TransactionAttempt, has_locks: bool
    ) -> TransactionResult | None:
        """Run the function, and remember what it read. Return None if it read too much."""
        prefetch = txn.read_set if has_locks else self._predictor.predict(txn.transaction, txn.arguments)
        key_slot = None if self._store.ownership.owns_all else txn.slot
        txn.read_set = prefetch
        try:
            response = await attempt.run(
                txn.transaction,
                txn.arguments,
                txn.request_id,
                txn.caller,
                txn.schema,
                txn.trace,
                key_slot,
                prefetch,
                txn.has_callback,
                txn.task_label,
                txn.versions,
            )
        except AttemptFailed, asyncio.CancelledError:
            txn.extend_read_set(attempt.prefetch_misses)
            raise
        # A missing object is usually one with a generated key, which the next attempt will not read.
        txn.read_set = attempt.existing_objects()
        if response is None:
            return None
        if response.problem is not None and response.problem.code == _NOT_EXECUTED_CODE:
            raise AttemptFailed
        if response.needs_revision:
            txn.needs_revision = True
            raise AttemptFailed(next(key for key, version in attempt.reads.items() if isinstance(version, bytes)))
        for target in response.unused_prefetches:
            attempt.forget_read(target)
        if key_slot is not None and named_slot(txn.request_id) is not None:
            keys = {target.key for target in attempt.targets.values()}
            txn.key_parameter = find_key_parameter(txn.arguments, keys)
        if response.problem is None and (attempt.prefetch_misses or response.unused_prefetches):
            self._predictor.learn(txn.transaction, txn.arguments, attempt.prefetch_misses, response.unused_prefetches)
        return response

    def _known_result(self, txn: _TransactionRequest) -> RequestResult | None:
        """Return the result if the request has finished, is too old or belongs elsewhere, and otherwise None."""
        if not self._store.ownership.owns(txn.slot):
            return wrong_shard(txn.in_doubt)
        if txn.task_id:
            return None if self._store.tasks.is_pending(txn.task_id) else RequestResult()
        cached = self._store.results.rows.get(txn.result_key)
        if cached is not None:
            token = self._replica.session_token()
            return replay_cached_result(cached[1], token, txn.request_id, txn.fingerprint(), txn.caller)
        return None if self._store.results.is_in_window(txn.result_key) else too_old(self._store, self._group.wall_ms())

    async def _confirm_read_only(
        self, txn: _TransactionRequest, attempt: TransactionAttempt, response: TransactionResult
    ) -> RequestResult:
        """Validate this shard's reads of an attempt that needs no commit, after a read index."""
        if not await self._replica.read_index():
            raise AttemptFailed
        if (known_result := self._known_result(txn)) is not None:
            return known_result
        if (change := find_changed_read(self._store, attempt.reads.items())) is not None:
            raise AttemptFailed(conflicting_object(change))
        return RequestResult(response.value, response.problem, self._replica.session_token())

    # --- committing ------------------------------------------------------------------------------------

    async def _commit(
        self,
        txn: _TransactionRequest,
        attempt: TransactionAttempt,
        response: TransactionResult,
        locks: AdvisoryLocks | None,
    ) -> RequestResult:
        """Commit an attempt, on this shard alone or across shards."""
        if self._group.leadership.leader is None:
            if txn.may_forward:
                raise AttemptFailed  # This replica may have been removed, and would then never learn of a leader.
            await self._wait_for_leader()
        attempt.validate()
        cached = CachedResult(
            response.value,
            response.problem,
            txn.fingerprint(),
            self._group.random.randrange(0, 1 << 32),
            txn.slot,
            caller=txn.caller,
            generation=generation_of(txn.request_id),
        )
        completes_task = bool(txn.task_id) and response.problem is None
        successors = self._call_queues.successors_of(txn.task_id, response.value) if completes_task else ()
        command = Commit(
            (*attempt.reads.items(), *attempt.remote_reads.items()),
            tuple([(object_key(write.target), write.state) for write in response.writes]),
            () if txn.task_id else ((txn.result_key, msgspec.msgpack.encode(cached)),),
            successors + tuple([_task_of(spec, txn.task_objects) for spec in response.tasks]),
            (txn.task_id.decode(),) if completes_task else (),
            tuple([object_key(write.target) for write in response.writes if write.was_deleted]),
            txn.slot,
        )
        parts: Mapping[ShardId, Commit] = {}
        whole = command
        if not self._store.ownership.owns_all:
            command, parts = txn.coordinator.split(whole)
        txn.purpose = purpose_of(whole) if parts else None
        if self._replica.quota.rejects(command, txn.purpose):
            return self._replica.quota.error_for(command, txn.in_doubt, txn.purpose)
        was_in_doubt = txn.in_doubt
        if parts:
            result = await self._commit_across_shards(txn, command, cached, parts, locks)
        else:
            result = await self._commit_locally(txn, command, locks)
        if result is None:
            txn.must_cache_result = True
            raise AttemptFailed
        txn.in_doubt = was_in_doubt
        if isinstance(result, RejectReason):
            # A replica also stops when it moves to another node.
            if result in (RejectReason.NO_LEADER, RejectReason.STOPPING):
                raise AttemptFailed
            if result in STORAGE_SHORTAGES:
                if txn.may_forward and not self._call_queues.is_leader():
                    raise AttemptFailed  # The leader and a quorum may have space.
                result = self._group.storage_shortage()  # A participant's vote does not say what it lacks.
            return not_logged(result, txn.in_doubt)
        if isinstance(result, Aborted):
            if result.reason is AbortReason.TOO_OLD:
                return too_old(self._store)
            raise AttemptFailed(conflicting_object(result))
        token = self._replica.session_token()
        problem = response.problem if txn.task_id else recorded(response.problem)
        return RequestResult(response.value, problem, token.merge(txn.coordinator.token) if parts else token)

    def _submit(self, txn: _TransactionRequest, command: Commit) -> asyncio.Future[ApplyResult | RejectReason | None]:
        waiter = FutureWaiter()
        txn.in_doubt = True
        is_dependent = any(isinstance(read_version, bytes) for _, read_version in command.reads)
        rows = len(command.writes) + len(command.tasks)
        encoded = msgspec.msgpack.encode(command)
        is_over_quota = partial(self._replica.quota.rejects, command, txn.purpose)
        submit_commit(self._group, encoded, waiter, rows, is_dependent=is_dependent, is_over_quota=is_over_quota)
        return waiter.future

    async def _commit_locally(
        self, txn: _TransactionRequest, command: Commit, locks: AdvisoryLocks | None
    ) -> ApplyResult | RejectReason | None:
        outcome = self._submit(txn, command)
        if txn.task_id or not self._call_queues.is_leader():
            return await outcome
        # Publish the writes speculatively, so that the next transaction need not wait for this commit.
        speculative_id = commit_id(*command.results[0])
        self._speculative.add(speculative_id, command.writes)
        if locks is not None:
            locks.release()
        try:
            return await outcome
        finally:
            self._call_queues.on_writes_settled(self._speculative.settle(speculative_id, command.writes))

    async def _commit_across_shards(
        self,
        txn: _TransactionRequest,
        command: Commit,
        cached: CachedResult,
        parts: Mapping[ShardId, Commit],
        locks: AdvisoryLocks | None,
    ) -> ApplyResult | RejectReason | None:
        # The participants must not prepare, and then log an abort, if the decision would not fit.
        size_bytes = 1 + sum([len(state) for _, state in command.writes if state is not None])
        if not (self._group.has_space_for(size_bytes) or all(map(adds_nothing, [command, *parts.values()]))):
            return RejectReason.DISK_FULL

        async def decide(attempt: Attempt) -> ApplyResult | RejectReason | None:
            if locks is not None:
                locks.remote_shards = [shard for shard in locks.remote_shards if shard not in parts]  # They have voted.
            # A client that gets this result from a retry must also be able to read its writes on the participants.
            encoded = msgspec.msgpack.encode(msgspec.structs.replace(cached, token=txn.coordinator.token))
            results = tuple((key, encoded) for key, _ in command.results)
            decision = msgspec.structs.replace(command, results=results, attempt=attempt, participants=tuple(parts))
            return await self._submit(txn, decision)

        return await txn.coordinator.commit(txn.slot, parts, 0 if locks is None else locks.lock_id, decide, txn.purpose)


def _task_of(spec: TaskSpec, inherited: tuple[ObjectName, ...]) -> Task:
    """Return a new task. If it concerns no object, it is listed under those of the task that has scheduled it."""
    if inherited and spec.url and not spec.origin and not spec.related:
        spec = msgspec.structs.replace(spec, related=inherited)
    return Task(spec, object_key(spec.origin) if spec.origin else b"")


def _is_too_old(outcome: RequestResult) -> bool:
    return outcome.problem is not None and outcome.problem.code == "too_old"


def _check_size_limits(response: TransactionResult | None) -> RequestResult | None:
    """Return the error for an execution that exceeds a limit. `response` is None if it read too much."""
    if response is None:
        return too_large(f"a transaction can read at most {MAX_OBJECTS} objects and {MAX_READ_BYTES >> 20} MiB")
    if response.problem is not None:
        return None
    sizes = [len(write.state or b"") for write in response.writes]
    if len(sizes) > MAX_OBJECTS:
        return too_large(f"a transaction can write at most {MAX_OBJECTS} objects")
    if len(response.tasks) > MAX_TASKS_PER_COMMIT:
        return too_large(f"a transaction can schedule at most {MAX_TASKS_PER_COMMIT} tasks")
    if max(sizes, default=0) > MAX_STATE_BYTES:
        return too_large(f"an object's state would be {max(sizes)} bytes, but the limit is {MAX_STATE_BYTES}")
    total_bytes = sum(sizes) + len(response.value) + sum(spec.argument_bytes() for spec in response.tasks)
    if total_bytes > MAX_COMMIT_BYTES:
        return too_large(f"the transaction would write {total_bytes} bytes, but the limit is {MAX_COMMIT_BYTES}")
    return None
