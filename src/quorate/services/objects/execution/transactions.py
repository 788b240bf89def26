"""Runs transactions optimistically on the receiving node, and after a conflict reruns them on the leader with locks.

The function runs on this node's replica, which may be slightly stale. It takes no locks, and the revision of each
object that it reads is recorded. All of its writes form one commit, which the store accepts only if those revisions are
still current. After a conflict, the function runs again on the leader, where transactions that contend for an object
run one at a time (`TransactionLock`).

A function always sees a consistent snapshot. If an object that it has read changes before its next read, it starts
again.

An execution that changes nothing, including one that raises an error, normally needs no commit. Its result is valid if
a read index succeeds and the revisions that it read are still current.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import msgspec

from quorate.consensus.api.replica import Leadership
from quorate.objects.model.deferred_calls import MAX_TASKS_PER_COMMIT
from quorate.objects.protocol.messages import (
    BatchResult,
    Call,
    ObjectName,
    ObjectState,
    OutboundResult,
    Problem,
    ReadObject,
    RunTransaction,
    TransactionResult,
)
from quorate.services.api import Group, RejectReason
from quorate.services.objects.execution.call_queues import CallQueues, TransactionLock
from quorate.services.objects.execution.commits import FutureWaiter, submit_commit
from quorate.services.objects.execution.prefetch import ReadSetPredictor
from quorate.services.objects.execution.quota import Quota
from quorate.services.objects.execution.result import (
    RequestResult,
    await_result,
    conflict,
    is_retryable,
    outcome_unknown,
    over_quota,
    replay_cached_result,
    session_token,
    too_large,
    too_old,
    unavailable,
)
from quorate.services.objects.execution.speculative_state import ReadVersion, SpeculativeState
from quorate.services.objects.store.commands import (
    CachedResult,
    Commit,
    Task,
    commit_id,
    make_result_key,
    object_key,
    parse_object_key,
    request_fingerprint,
)
from quorate.services.objects.store.store import (
    MAX_COMMIT_BYTES,
    MAX_STATE_BYTES,
    Aborted,
    AbortReason,
    Store,
)
from quorate.services.objects.workers.client import WorkerClient

MAX_OBJECTS: Final = 1_000
"""The maximum number of objects that a transaction may read or write. It bounds the time to apply a commit."""
MAX_READ_BYTES: Final = 64 << 20
"""The limit on the total size of the states that a transaction reads, all of which are copied to the worker."""
MAX_PREFETCH_BYTES: Final = 1 << 20
"""Prefetching stops when the prefetched states exceed this size."""
INITIAL_BACKOFF_S: Final = 0.001
MAX_BACKOFF_S: Final = 0.25
CONTENTION_WINDOW_MS: Final = 1_000
"""After a conflict sends a transaction to the leader, others with the same name go there directly for this long."""
_NOT_EXECUTED_CODE: Final = "again"
"""The problem code for work that was not executed through no fault of its own, and should be retried."""


class Forwarder(Protocol):
    """Sends a request to its shard's leader. See `routing.leader_forwarder.LeaderForwarder.submit`."""

    def submit(
        self,
        target: ObjectName,
        call: Call,
        timeout_s: float,
        on_result: Callable[[RequestResult], None],
        *,
        is_retry: bool,
    ) -> None: ...


class _TransactionAttempt:
    """One execution of a user's transaction function, which serves the worker's reads and records the read set."""

    def __init__(
        self,
        speculative: SpeculativeState,
        worker: WorkerClient,
        txn: _TransactionRequest,
        prefetch: Sequence[ObjectName],
        is_busy: Callable[[ObjectName], bool] | None,
    ) -> None:
        """Start the function in the worker.

        `prefetch` lists the objects that it will probably read. `is_busy` returns whether another transaction is using
        an object, and is None if this transaction holds a lock.
        """
        self.reads: dict[bytes, ReadVersion] = {}
        """The version that was read of each object, by row key."""
        self.prefetch_misses: list[ObjectName] = []
        """The objects that the worker had to request because they were not prefetched."""
        self.conflict_key = b""
        """The key of an object that changed or was busy during the attempt, or empty."""
        self.finished: asyncio.Future[TransactionResult | None] = asyncio.get_running_loop().create_future()
        """Resolves to the worker's result, or to None if the attempt was aborted."""
        self._speculative = speculative
        self._worker = worker
        self._is_busy = is_busy
        self._validated_version = speculative.version()
        """The latest `SpeculativeState.version` at which the read set was known to be valid."""
        self.read_bytes = 0
        self.work_id = worker.register(self.on_message)
        prefetched: list[ObjectState] = []
        for target in prefetch:
            if self.read_bytes > MAX_PREFETCH_BYTES:
                break
            prefetched.append(self._read_object(target))
        if not any(self._abort_if_busy(state.target) for state in prefetched):
            worker.send(RunTransaction(self.work_id, txn.transaction, txn.arguments, txn.request_id, tuple(prefetched)))

    def _abort_if_busy(self, target: ObjectName) -> bool:
        """Abort the attempt and return True if another transaction is using the object."""
        if self._is_busy is None or not self._is_busy(target):
            return False
        self.conflict_key = object_key(target)
        self.finished.set_result(None)
        return True

    def _read_object(self, target: ObjectName) -> ObjectState:
        key = object_key(target)
        read_version, state = self._speculative.get(key)
        self.reads[key] = read_version
        self.read_bytes += len(state or b"")
        return ObjectState(self.work_id, target, read_version if isinstance(read_version, int) else None, state)

    def on_message(self, message: BatchResult | ReadObject | TransactionResult | OutboundResult | None) -> None:
        if self.finished.done():
            return
        if isinstance(message, ReadObject):
            if not self.validate() or self.exceeds_read_limit():
                self.finished.set_result(None)
                return
            self.prefetch_misses.append(message.target)
            state = self._read_object(message.target)
            if not self._abort_if_busy(message.target):
                self._worker.send(state)
        else:
            assert message is None or isinstance(message, TransactionResult), message
            self.finished.set_result(message)

    def exceeds_read_limit(self) -> bool:
        return len(self.reads) > MAX_OBJECTS or self.read_bytes > MAX_READ_BYTES

    def validate(self, *, applied_only: bool = False) -> bool:
        """Return whether all objects in the read set are unchanged. If not, set `conflict_key`."""
        version = self._speculative.version()
        if applied_only or version != self._validated_version:
            conflict_key = self._speculative.find_conflict(self.reads, applied_only=applied_only)
            if conflict_key is not None:
                self.conflict_key = conflict_key
                return False
            self._validated_version = version
        return True


class _TransactionRequest:
    """A client's request to run a transaction on replicated objects, with the state that outlasts each attempt."""

    __slots__ = (
        *(
            "result_key",
            "arguments",
            "must_cache_result",
            "conflict_key",
            "in_doubt",
            "needs_revision",
            "read_set",
            "request_id",
            "task_id",
        ),
        "transaction",
    )

    def __init__(self, transaction: str, arguments: bytes, request_id: str, is_retry: bool, task_id: bytes) -> None:
        self.transaction = transaction
        self.arguments = arguments
        self.request_id = request_id
        self.result_key = b"" if task_id else make_result_key(request_id)
        self.task_id = task_id
        self.must_cache_result = is_retry
        """Whether an earlier commit of this request may still be in flight. If so, even a result that changes nothing
        is committed, which prevents the earlier commit from taking effect.
        """
        self.conflict_key = b""
        """The key of the object that caused the latest conflict, or empty."""
        self.read_set: list[ObjectName] = []
        """The objects that the previous attempt read. The next attempt locks and prefetches them after a conflict."""
        self.in_doubt = is_retry
        """Whether the request may have taken effect, or still may."""
        self.needs_revision = False
        """The function reads `Object.revision`, so it cannot run on states whose commits are still in flight."""

    def fingerprint(self) -> int:
        return request_fingerprint(ObjectName("", self.transaction), Call("", self.arguments))


class TransactionExecutor:
    """Runs object transactions optimistically, and after a conflict on the leader with locks."""

    def __init__(
        self,
        store: Store,
        group: Group,
        worker: WorkerClient,
        speculative: SpeculativeState,
        call_queues: CallQueues,
        forwarder: Forwarder,
        quota: Quota,
    ) -> None:
        self._store: Final = store
        self._group: Final = group
        self._worker: Final = worker
        self._speculative: Final = speculative
        self._call_queues: Final = call_queues
        self._forwarder: Final = forwarder
        self._quota: Final = quota
        self._predictor: Final = ReadSetPredictor()
        self._last_forwarded_ms: dict[str, int] = {}
        """For each transaction name, when a conflict last caused it to be forwarded to the leader."""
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

        Raises:
            ValueError: The request id is invalid.
        """
        txn = _TransactionRequest(transaction, arguments, request_id, is_retry, task_id)
        # A forwarded request does not name its task, so it would neither complete the task nor notice a cancellation.
        local_only = local_only or bool(task_id)
        expires_at_s = asyncio.get_running_loop().time() + timeout_s
        try:
            async with asyncio.timeout_at(expires_at_s):
                now_ms = self._group.now_ms()
                if (
                    local_only
                    or now_ms - self._last_forwarded_ms.get(transaction, -CONTENTION_WINDOW_MS) >= CONTENTION_WINDOW_MS
                ):
                    outcome = await self._run_with_retries(txn, local_only)
                    if outcome is not None:
                        return outcome_unknown() if txn.in_doubt and not is_retry and _is_too_old(outcome) else outcome
                    self._last_forwarded_ms[transaction] = now_ms
                call = Call("", arguments, request_id)
                remaining_s = expires_at_s - asyncio.get_running_loop().time()
                was_in_doubt, txn.in_doubt = txn.in_doubt, True
                target, forward = ObjectName("", transaction), self._forwarder.submit
                outcome = await await_result(
                    lambda on_result: forward(target, call, remaining_s, on_result, is_retry=txn.must_cache_result)
                )
                was_rejected = outcome.problem is not None and outcome.problem.code == "unavailable"
                return outcome_unknown() if was_in_doubt and (was_rejected or _is_too_old(outcome)) else outcome
        except TimeoutError:
            if txn.in_doubt:
                return outcome_unknown()
            if txn.conflict_key:
                return conflict(txn.conflict_key)
            return unavailable(
                "there is no leader" if self._group.leadership.leader is None else "the request timed out"
            )

    async def _run_with_retries(self, txn: _TransactionRequest, local_only: bool) -> RequestResult | None:
        """Run attempts until one has a result.

        Return None if a conflict means that the request should go to the leader.
        """
        backoff_s = INITIAL_BACKOFF_S
        while True:
            lock = (
                self._call_queues.lock_objects(txn.read_set)
                if txn.conflict_key and self._call_queues.is_leader()
                else None
            )
            try:
                if lock is not None:
                    await lock.ready
                    # While this transaction holds the lock, others cannot add to the commits that it waits for.
                    while txn.needs_revision and any(
                        self._speculative.has_pending_write(object_key(target)) for target in txn.read_set
                    ):
                        await self._speculative.next_settled()
                outcome = await self._run_attempt(txn, lock)
            finally:
                if lock is not None:
                    lock.release()
            if outcome is not None:
                return outcome
            self.retry_count += 1
            if txn.conflict_key and not self._call_queues.is_leader() and not local_only:
                return None
            if not txn.conflict_key or not self._call_queues.is_leader():
                await asyncio.sleep(self._group.random.randrange(0, int(backoff_s * 1e6)) / 1e6)
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)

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

    async def _run_attempt(self, txn: _TransactionRequest, lock: TransactionLock | None) -> RequestResult | None:
        """Execute the function once, and commit or confirm its result. Return None if it must be retried."""
        if (known_result := self._known_result(txn)) is not None:
            return known_result
        if lock is None:
            prefetch, is_busy = self._predictor.predict(txn.transaction, txn.arguments), self._call_queues.is_busy
            attempt = _TransactionAttempt(self._speculative, self._worker, txn, prefetch, is_busy)
        else:
            attempt = _TransactionAttempt(self._speculative, self._worker, txn, txn.read_set, None)
        try:
            response = await attempt.finished
        finally:
            self._worker.cancel(attempt.work_id)
            txn.read_set = [
                parse_object_key(key)
                for key, revision in attempt.reads.items()
                if revision or key == attempt.conflict_key
            ]
        if attempt.exceeds_read_limit():
            return too_large(f"a transaction can read at most {MAX_OBJECTS} objects and {MAX_READ_BYTES >> 20} MiB")
        if response is None or (response.problem is not None and response.problem.code == _NOT_EXECUTED_CODE):
            txn.conflict_key = attempt.conflict_key or txn.conflict_key
            return None
        if response.needs_revision:
            txn.needs_revision = True
            txn.conflict_key = next(
                key for key, read_version in attempt.reads.items() if isinstance(read_version, bytes)
            )
            return None
        for target in response.unused_prefetches:
            attempt.reads.pop(object_key(target), None)
        if response.problem is None and (attempt.prefetch_misses or response.unused_prefetches):
            self._predictor.learn(txn.transaction, txn.arguments, attempt.prefetch_misses, response.unused_prefetches)
        if response.problem is None and (size_error := _check_size_limits(response)) is not None:
            return size_error
        if response.problem is None and (response.writes or response.tasks):
            return await self._commit(txn, attempt, response, lock)
        if (response.problem is None or not is_retryable(response.problem)) if txn.task_id else txn.must_cache_result:
            return await self._commit(
                txn, attempt, TransactionResult(response.work_id, response.value, response.problem), lock
            )
        return await self._confirm_read_only(txn, attempt, response.value, response.problem)

    def _known_result(self, txn: _TransactionRequest) -> RequestResult | None:
        """Return the result if the request has already finished or is too old, and None if it must be executed."""
        token = session_token(self._store, self._group)
        if txn.task_id:
            return None if self._store.has_task(txn.task_id) else RequestResult(token=token)
        cached = self._store.results.get(txn.result_key)
        if cached is not None:
            return replay_cached_result(cached[1], token, txn.fingerprint())
        return None if self._store.is_in_window(txn.result_key) else too_old(self._store, self._group.wall_ms())

    async def _confirm_read_only(
        self, txn: _TransactionRequest, attempt: _TransactionAttempt, value: bytes, problem: Problem | None
    ) -> RequestResult | None:
        """Validate an attempt that needs no commit after a read index. Return None if it must be retried."""
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._group.read_index(lambda is_confirmed: None if confirmed.done() else confirmed.set_result(is_confirmed))
        if not await confirmed:
            return None
        if (known_result := self._known_result(txn)) is not None:
            return known_result
        if not attempt.validate(applied_only=True):
            txn.conflict_key = attempt.conflict_key
            return None
        return RequestResult(value, problem, session_token(self._store, self._group))

    async def _commit(
        self,
        txn: _TransactionRequest,
        attempt: _TransactionAttempt,
        response: TransactionResult,
        lock: TransactionLock | None,
    ) -> RequestResult | None:
        """Submit the attempt's commit and wait for the outcome. Return None if the transaction must be retried."""
        await self._wait_for_leader()
        if not attempt.validate():
            txn.conflict_key = attempt.conflict_key
            return None
        encoded_result = msgspec.msgpack.encode(
            CachedResult(response.value, response.problem, txn.fingerprint(), self._group.random.randrange(0, 1 << 32))
        )
        command = Commit(
            tuple(attempt.reads.items()),
            tuple((object_key(write.target), write.state) for write in response.writes),
            () if txn.task_id else ((txn.result_key, encoded_result),),
            tuple(Task(spec, object_key(spec.origin) if spec.origin else b"") for spec in response.tasks),
            (txn.task_id.decode(),) if txn.task_id else (),
            tuple(object_key(write.target) for write in response.writes if write.was_deleted),
        )
        if self._quota.rejects(command):
            return outcome_unknown() if txn.in_doubt else over_quota()
        waiter = FutureWaiter()
        was_in_doubt, txn.in_doubt = txn.in_doubt, True
        is_dependent = any(isinstance(read_version, bytes) for read_version in attempt.reads.values())
        rows = len(command.writes) + len(command.tasks)
        submit_commit(self._group, msgspec.msgpack.encode(command), waiter, rows, is_dependent=is_dependent)
        if txn.task_id or not self._call_queues.is_leader():
            result = await waiter.future
        else:
            # Publish the writes speculatively, so that the next transaction need not wait for this commit.
            speculative_id = commit_id(txn.result_key, encoded_result)
            self._speculative.add(speculative_id, command.writes)
            if lock is not None:
                lock.release()
            try:
                result = await waiter.future
            finally:
                self._call_queues.on_writes_settled(self._speculative.settle(speculative_id, command.writes))
        if result is None:
            txn.must_cache_result = True
            return None
        txn.in_doubt = was_in_doubt
        if isinstance(result, RejectReason):
            if result is RejectReason.NO_LEADER:
                return None
            return outcome_unknown() if txn.in_doubt else unavailable(result.value)
        if isinstance(result, Aborted):
            if result.reason is AbortReason.CONFLICT:
                txn.conflict_key = result.key
            return too_old(self._store) if result.reason is AbortReason.TOO_OLD else None
        return RequestResult(response.value, response.problem, session_token(self._store, self._group))


def _is_too_old(outcome: RequestResult) -> bool:
    return outcome.problem is not None and outcome.problem.code == "too_old"


def _check_size_limits(response: TransactionResult) -> RequestResult | None:
    sizes = [len(write.state or b"") for write in response.writes]
    if len(sizes) > MAX_OBJECTS:
        return too_large(f"a transaction can write at most {MAX_OBJECTS} objects")
    if len(response.tasks) > MAX_TASKS_PER_COMMIT:
        return too_large(f"a transaction can schedule at most {MAX_TASKS_PER_COMMIT} tasks")
    if max(sizes, default=0) > MAX_STATE_BYTES:
        return too_large(f"an object's state would be {max(sizes)} bytes, but the limit is {MAX_STATE_BYTES}")
    total_bytes = sum(sizes) + len(response.value) + sum(len(spec.body) for spec in response.tasks)
    if total_bytes > MAX_COMMIT_BYTES:
        return too_large(f"the transaction would write {total_bytes} bytes, but the limit is {MAX_COMMIT_BYTES}")
    return None
