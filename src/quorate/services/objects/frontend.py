"""The objects frontend of one node, which routes method calls to the leader and starts reads and transactions locally.

It offers four operations:

- `call` runs a method on the leader, or on this node if the caller declares it read-only.
- `run` runs a transaction, starting on this node.
- `list` returns a page of the keys of a class's objects.
- `delete` deletes an object.

In production, these are called by the HTTP `Listener` and the console's data browser. The frontend also implements
`quorate.services.api.Frontend`, and passes the group's events on to its components.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Final, Protocol

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.objects.protocol.messages import Call, Catalogue, ObjectName
from quorate.objects.protocol.worker_api import Worker
from quorate.services.api import FrontendConfig, Group, ReadInfo, ReadOptions, RejectReason
from quorate.services.objects.browse import ObjectsBrowser
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.execution.call_queues import CallQueues, QueuedCall
from quorate.services.objects.execution.commits import COMMIT_FLOW, Waiter
from quorate.services.objects.execution.leader_forwarder import MAX_ID_ATTEMPTS, LeaderForwarder
from quorate.services.objects.execution.messages import ForwardRequest, PeerMessenger
from quorate.services.objects.execution.quota import Quota, opaque_key_bytes
from quorate.services.objects.execution.read_only_calls import READ_RETRY_DELAY_S, ReadOnlyCalls
from quorate.services.objects.execution.result import (
    KeyPage,
    RequestResult,
    await_result,
    key_cache_full,
    outcome_unknown,
    upgrade_incomplete,
)
from quorate.services.objects.execution.speculative_state import SpeculativeState
from quorate.services.objects.execution.sweeper import Sweeper
from quorate.services.objects.execution.task_scheduler import TASK_TIMEOUT_MS, TaskScheduler
from quorate.services.objects.execution.transactions import TransactionExecutor
from quorate.services.objects.store.commands import (
    OPAQUE_PREFIX,
    SWEEP_FORMAT,
    make_result_key,
    object_key,
    parse_object_key,
)
from quorate.services.objects.store.store import ApplyResult, Store
from quorate.services.objects.store.table import Row
from quorate.services.objects.workers.client import WorkerClient

DEFAULT_TIMEOUT_S: Final = 10.0
CODE_LOAD_GRACE_MS: Final = 200
EXECUTION_TIME_FRACTION: Final = 0.97
"""The fraction of a forwarded request's remaining time that is used for execution. The rest is left for the
response.
"""
STRONG_READ: Final = ReadOptions()
MAX_PAGE_SIZE: Final = 1_000
MAX_PAGE_BYTES: Final = 4 << 20
"""A page ends with the object that brings its states to this size."""


class Listener(Protocol):
    """The interface of a server that accepts client connections and passes their requests to `ObjectsFrontend`."""

    async def start(self) -> None:
        """Bind the address without accepting connections yet. Raises `OSError` if that fails."""
        ...

    async def open(self) -> None: ...

    async def stop(self) -> None: ...


class ObjectsFrontend:
    """Handles one node's client requests for objects: method calls, transactions, listing and deletion."""

    def __init__(
        self,
        store: Store,
        group: Group,
        config: FrontendConfig,
        worker: Worker,
        create_listener: Callable[[ObjectsFrontend, FrontendConfig], Listener],
        settings: ObjectsConfig,
    ) -> None:
        self._store: Final = store
        self._group: Final = group
        self._worker: Final = WorkerClient(worker, group.format)
        self._messenger: Final = PeerMessenger(group)
        speculative, quota = SpeculativeState(store), Quota(store, config.limits.quota_bytes)
        self._quota: Final = quota
        self._call_queues: Final = CallQueues(store, group, self._worker, speculative, quota)
        self._read_only_calls: Final = ReadOnlyCalls(store, group, self._worker)
        self._forwarder: Final = LeaderForwarder(store, group, self._execute_as_leader, self._messenger)
        self._transactions: Final = TransactionExecutor(
            store, group, self._worker, speculative, self._call_queues, self._forwarder, quota
        )
        self._scheduler: Final = TaskScheduler(store, group, self._worker, self._call_queues, self._run_task)
        self._idempotency_cache_bytes: Final = settings.idempotency_cache_bytes
        self._sweeper: Final = Sweeper(
            store, group, self._call_queues.is_leader, settings.idempotency_retention_s * 1_000
        )
        self._transfer_at_ms = 0
        """The time at which this node transfers its leadership if calls are waiting and its code is still not
        loaded.
        """
        self._forwarded_transactions: dict[str, QueuedCall] = {}
        """The transactions that other nodes have forwarded to this node, by request id."""
        self._background_tasks: dict[asyncio.Task[None], None] = {}
        """The asyncio tasks that this frontend has started. They are cancelled when it stops."""
        self._has_capacity = asyncio.Event()
        """Cleared while too many commits are waiting, to apply backpressure."""
        self._has_capacity.set()
        self._job_scheduler = config.scheduler
        self.listener: Final = create_listener(self, config)

    @property
    def catalogue(self) -> Catalogue | None:
        """The classes and transactions of the user's code, or None until the code is loaded."""
        return self._worker.catalogue

    def has_leader(self) -> bool:
        """Return whether this node knows a leader."""
        return self._group.leadership.leader is not None

    # --- client operations -----------------------------------------------------------------------------

    def submit_call(
        self,
        target: ObjectName,
        call: Call,
        on_result: Callable[[RequestResult], None],
        *,
        is_retry: bool = False,
        read_options: ReadOptions | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None:
        """Start a method call, and report its result through a callback.

        Args:
            target: The object to call.
            call: The method and arguments. If its request id is empty, one is generated.
            on_result: Receives the result exactly once. It must not raise.
            is_retry: Whether the client has sent this request before without learning the outcome.
            read_options: If given, the call runs on this node at this consistency level. It is still forwarded to the
                leader if it turns out to have effects.
            timeout_s: Seconds until the call fails.

        Raises:
            ValueError: The request id is invalid.
        """
        if call.request_id and self._needs_admission_check(call.request_id):
            start = partial(self._forwarder.submit, target, call, timeout_s, on_result, is_retry=is_retry)
            self._spawn(self._start_if_admitted(call.request_id, timeout_s, start, on_result))
            return
        if self._has_capacity.is_set() and read_options is None:
            self._forwarder.submit(target, call, timeout_s, on_result, is_retry=is_retry)
            return
        if call.request_id:
            make_result_key(call.request_id)
        start = partial(self._forwarder.submit, target, call, timeout_s, on_result, is_retry=is_retry)
        if read_options is not None:
            start = partial(
                self._read_only_calls.submit,
                target,
                call,
                read_options,
                timeout_s,
                partial(_respond_or_forward, on_result, start),
            )
        if self._has_capacity.is_set():
            start()
        else:
            self._spawn(self._start_when_drained(start))

    async def call(
        self,
        target: ObjectName,
        method: str,
        arguments: bytes,
        *,
        request_id: str = "",
        is_retry: bool = False,
        read_options: ReadOptions | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> RequestResult:
        """Call a method and wait for the result. See `submit_call` for the arguments."""
        call = Call(method, arguments, request_id)
        return await await_result(
            lambda on_result: self.submit_call(
                target, call, on_result, is_retry=is_retry, read_options=read_options, timeout_s=timeout_s
            )
        )

    def _needs_admission_check(self, request_id: str) -> bool:
        """Return whether the request has to pass `_check_admission` first. Raises `ValueError` for an invalid id."""
        if self._store.cluster_format < SWEEP_FORMAT:
            return make_result_key(request_id) >= OPAQUE_PREFIX
        return self._is_cache_full_for(request_id)

    def _is_cache_full_for(self, request_id: str) -> bool:
        """Return whether the id is opaque and new while the cache is full, according to this node's store."""
        if not len(self._store.opaque_index) or opaque_key_bytes(self._store) < self._idempotency_cache_bytes:
            return False
        key = make_result_key(request_id)
        return key >= OPAQUE_PREFIX and self._store.results.get(key) is None

    async def _check_admission(self, request_id: str, timeout_s: float) -> RequestResult | None:
        """Return the error for an opaque id that cannot be accepted, or None.

        The check follows a read index, because a lagging node must not reject the retry of a known key.
        """
        try:
            async with asyncio.timeout(timeout_s):
                await self._read_until_confirmed(STRONG_READ)
                # Once the cluster has adopted the format, the store learns of it through the leader's first `Sweep`.
                while self._store.cluster_format < SWEEP_FORMAT:
                    if self._group.format() < SWEEP_FORMAT:
                        return upgrade_incomplete()
                    await asyncio.sleep(READ_RETRY_DELAY_S)
        except TimeoutError:
            return outcome_unknown()
        return key_cache_full() if self._is_cache_full_for(request_id) else None

    async def _start_if_admitted(
        self, request_id: str, timeout_s: float, start: Callable[[], None], on_result: Callable[[RequestResult], None]
    ) -> None:
        rejection = await self._check_admission(request_id, timeout_s)
        if rejection is None:
            await self._start_when_drained(start)
        else:
            on_result(rejection)

    async def _start_when_drained(self, start: Callable[[], None]) -> None:
        await self._has_capacity.wait()
        start()

    async def run(
        self,
        transaction: str,
        arguments: bytes,
        *,
        request_id: str = "",
        is_retry: bool = False,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> RequestResult:
        """Run a transaction and wait for the result.

        `is_retry` indicates that the client has sent this request before without learning the outcome.

        Raises:
            ValueError: The request id is invalid.
        """
        await self._has_capacity.wait()
        return await self._with_request_id(
            request_id,
            timeout_s,
            lambda request_id: self._transactions.run(
                transaction, arguments, request_id, is_retry=is_retry, timeout_s=timeout_s
            ),
        )

    async def list(
        self, type_name: str, after_key: str = "", limit: int = 100, read_options: ReadOptions = STRONG_READ
    ) -> KeyPage:
        """Return a page of a class's keys after `after_key`. This waits until the consistency level can be met."""
        read_info = await self._read_until_confirmed(read_options)
        start = object_key(ObjectName(type_name, after_key)) + (b"\0" if after_key else b"")
        limit = min(max(limit, 1), MAX_PAGE_SIZE)
        keys = self._store.objects.keys(start, f"{type_name}\1".encode(), limit + 1)
        object_keys: list[str] = []
        budget_bytes = MAX_PAGE_BYTES
        for key in keys[:limit]:
            object_keys.append(parse_object_key(key).key)
            budget_bytes -= len((self._store.objects.get(key) or (0, b""))[1])
            if budget_bytes <= 0:
                break
        # Use the current token, because the store may have advanced since the read was confirmed.
        result = RequestResult(token=self._group.session_token(), level=read_info.level, age_ms=read_info.age_ms)
        return KeyPage(tuple(object_keys), result, len(keys) > len(object_keys))

    async def delete(
        self, target: ObjectName, *, request_id: str = "", is_retry: bool = False, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> RequestResult:
        """Delete an object.

        The result's value is `true` if it existed. Raises `ValueError` for an invalid request id.
        """
        await self._has_capacity.wait()
        return await self._with_request_id(
            request_id,
            timeout_s,
            lambda request_id: self._transactions.delete(target, request_id, is_retry=is_retry, timeout_s=timeout_s),
        )

    async def _with_request_id(
        self, request_id: str, timeout_s: float, execute: Callable[[str], Awaitable[RequestResult]]
    ) -> RequestResult:
        """Call `execute` with the client's request id, or with a generated id if the client supplied none."""
        if request_id:
            rejection = (
                await self._check_admission(request_id, timeout_s) if self._needs_admission_check(request_id) else None
            )
            return await execute(request_id) if rejection is None else rejection
        attempts_left = MAX_ID_ATTEMPTS
        while (
            self._forwarder.request_ids.correct_clock(
                result := await execute(self._forwarder.request_ids.generate()[0])
            )
            and attempts_left > 1
        ):
            attempts_left -= 1
        return result

    async def _read_until_confirmed(self, read_options: ReadOptions) -> ReadInfo:
        read_info = await self._read(read_options)
        while read_info is None:
            await asyncio.sleep(READ_RETRY_DELAY_S)
            read_info = await self._read(read_options)
        return read_info

    async def _read(self, read_options: ReadOptions) -> ReadInfo | None:
        future: asyncio.Future[ReadInfo | None] = asyncio.get_running_loop().create_future()
        self._group.read(read_options, lambda read_info: None if future.done() else future.set_result(read_info))
        return await future

    def _run_task(
        self, transaction: str, arguments: bytes, task_id: bytes, on_result: Callable[[RequestResult], None]
    ) -> None:
        """Run a scheduled transaction in the background."""

        async def run() -> None:
            timeout_s = TASK_TIMEOUT_MS / 1000
            on_result(
                await self._transactions.run(
                    transaction, arguments, task_id.decode(), is_retry=False, timeout_s=timeout_s, task_id=task_id
                )
            )

        self._spawn(run())

    def _spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._background_tasks[task] = None
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Pass the task's exception to the event loop, which stops the node: its caller would never get a response."""
        del self._background_tasks[task]
        if not task.cancelled():
            task.result()

    def _execute_as_leader(self, queued: QueuedCall) -> None:
        """Execute a request sent to this node as the leader: a method call, or a transaction that had a conflict."""
        if queued.target.type_name:
            self._call_queues.submit(queued)
        elif (existing := self._forwarded_transactions.get(queued.call.request_id)) is not None:
            existing.join(queued)
        else:
            self._forwarded_transactions[queued.call.request_id] = queued
            self._spawn(self._run_forwarded_transaction(queued))

    async def _run_forwarded_transaction(self, queued: QueuedCall) -> None:
        call, is_retry = queued.call, not queued.is_retry
        try:
            while is_retry != queued.is_retry:
                # If a retry arrives during the execution, run the transaction again so that its result is cached.
                is_retry = queued.is_retry
                remaining_s = (queued.deadline_ms - self._group.now_ms()) / 1000 * EXECUTION_TIME_FRACTION
                result = await self._transactions.run(
                    queued.target.key,
                    call.arguments,
                    call.request_id,
                    is_retry=is_retry,
                    timeout_s=remaining_s,
                    local_only=True,
                )
        finally:
            del self._forwarded_transactions[call.request_id]
        queued.respond(result)

    # --- services.api.Frontend -------------------------------------------------------------------------

    async def start(self) -> None:
        await self._worker.start()
        await self.listener.start()

    async def open(self) -> None:
        await self._worker.loaded.wait()
        await self.listener.open()

    async def stop(self) -> None:
        self._has_capacity.set()
        await self.listener.stop()
        self._forwarder.deadlines.close()
        self._read_only_calls.deadlines.close()
        for task in [*self._background_tasks]:
            task.cancel()
        await self._worker.stop()

    def on_applied(self, results: Sequence[ApplyResult], waiters: Sequence[Waiter] | None) -> None:
        if waiters is not None:
            for result, waiter in zip(results, waiters, strict=True):
                waiter.on_applied(result)

    def on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        for waiter in waiters:
            waiter.on_rejected(reason)

    def on_outcome_unknown(self, waiters: Sequence[Waiter]) -> None:
        for waiter in waiters:
            waiter.on_outcome_unknown()

    def on_restored(self) -> None:
        """Do nothing, because the components always read the store's current tables."""

    def on_leadership_change(self, leadership: Leadership) -> None:
        self._call_queues.on_leadership_change(leadership)
        self._scheduler.on_leadership_change()
        self._sweeper.tick()
        self._forwarder.on_leadership_change(leadership)
        self._transactions.on_leadership_change(leadership)

    def on_message(self, sender: NodeId, message: bytes) -> None:
        for peer_message in self._messenger.decode(message):
            if isinstance(peer_message, ForwardRequest):
                self._forwarder.on_request(sender, peer_message)
            else:
                self._forwarder.on_response(peer_message)

    def tick(self, now_ms: int) -> None:
        if self._group.defer_if_backlogged(COMMIT_FLOW, self._has_capacity.set):
            self._has_capacity.clear()
        self._call_queues.tick()
        self._forwarder.tick(now_ms)
        self._scheduler.tick()
        self._sweeper.tick()
        has_pending_calls = self._call_queues.pending_count() or self._forwarded_transactions
        if self._worker.catalogue is not None or not self._call_queues.is_leader() or not has_pending_calls:
            self._transfer_at_ms = now_ms + CODE_LOAD_GRACE_MS
        elif now_ms >= self._transfer_at_ms:
            # This node has just started, or its code cannot be loaded. A node that is accepting calls has loaded the
            # code.
            self._transfer_at_ms = now_ms + 5 * CODE_LOAD_GRACE_MS
            self._group.transfer_leadership("the code for its objects is not loaded")

    async def enable_outbound(self) -> bool:
        """Resume outbound requests after a restore. See `quorate.services.api.OutboundResumer`."""
        return await self._scheduler.enable_outbound()

    def row(self, key: bytes) -> Row | None:
        """Return the revision and state of an object in this node's replica, or None."""
        return self._store.objects.get(key)

    def keys(self, start: bytes, limit: int) -> Sequence[bytes]:
        """Return up to `limit` row keys of the objects in this node's replica, beginning at `start`."""
        return self._store.objects.keys(start, None, limit)

    def data_browser(self) -> ObjectsBrowser:
        return ObjectsBrowser(self, self._job_scheduler)

    def is_idle(self) -> bool:
        return not (
            len(self._store.tasks)
            or self._forwarder.pending_count()
            or self._call_queues.pending_count()
            or self._worker.in_flight_count()
            or self._forwarded_transactions
        )

    def stats(self) -> dict[str, int]:
        catalogue = self._worker.catalogue
        return {
            "in_flight": self._forwarder.pending_count(),
            "waiting": self._call_queues.pending_count(),
            "running_requests": self._worker.in_flight_count(),
            "reexecutions": self._transactions.retry_count,
            "alarm": int(self._quota.is_exhausted()),
            "code_hash": 0 if catalogue is None else int(catalogue.digest[:8], 16),
        }


def _respond_or_forward(
    on_result: Callable[[RequestResult], None], forward: Callable[[], None], result: RequestResult | None
) -> None:
    """Deliver the result of a read-only call, or forward the call to the leader if it turned out to have effects."""
    if result is None:
        forward()
    else:
        on_result(result)
