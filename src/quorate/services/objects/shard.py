"""The frontend of one replica of an objects shard, which executes the requests that routers send to it.

It serves no clients itself. It implements `quorate.services.api.Frontend`, and passes the group's events on to the
components in `execution`. All shards of a node share the router's worker processes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.objects.protocol.messages import Call, Deletion, LeaderOperation, ObjectName, TransactionCall
from quorate.objects.protocol.session_token import SessionToken
from quorate.services.api import FrontendConfig, Group, RejectReason
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.call_queues import CallQueues, QueuedCall
from quorate.services.objects.execution.commits import COMMIT_FLOW, FutureWaiter, Outcome, Waiter, submit_commit
from quorate.services.objects.execution.deletion import delete_object
from quorate.services.objects.execution.quota import NodeQuota, Purpose, Quota, opaque_key_bytes
from quorate.services.objects.execution.read_gate import ReadGate
from quorate.services.objects.execution.read_only_calls import ReadOnlyCalls
from quorate.services.objects.execution.result import (
    WRONG_SHARD,
    RequestResult,
    key_cache_full,
    outcome_unknown,
    refused,
    session_token,
    wrong_shard,
)
from quorate.services.objects.execution.speculative_state import SpeculativeState
from quorate.services.objects.execution.sweeper import Sweeper
from quorate.services.objects.resharding.mover import SlotMover
from quorate.services.objects.routing.leader_forwarder import LeaderForwarder, request_slot
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.routing.messages import CommandOutcome, SubmitCommand
from quorate.services.objects.routing.shard_client import ShardClient
from quorate.services.objects.schemas.backfill import IndexBackfill
from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.services.objects.store.commands import OPAQUE_PREFIX, Commit, make_result_key
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.tasks.activity_runner import ActivityRunner
from quorate.services.objects.tasks.task_delivery import TASK_TIMEOUT_MS, TaskDelivery
from quorate.services.objects.tasks.task_scheduler import TaskScheduler
from quorate.services.objects.transactions.coordinator import Coordinator
from quorate.services.objects.transactions.executor import TransactionExecutor
from quorate.services.objects.transactions.participant import Participant
from quorate.services.objects.transactions.resolution import Resolver
from quorate.services.objects.workers.client import WorkerClient
from quorate.services.sharded import RouterHost

READ_RETRY_DELAY_S: Final = 0.05
EXECUTION_TIME_FRACTION: Final = 0.97
"""The fraction of a forwarded request's remaining time that is used for execution. The rest is left for the
response.
"""


@dataclass(frozen=True, slots=True)
class ShardContext:
    """The parts of a node's router that all of its shard frontends use."""

    host: RouterHost
    config: FrontendConfig
    settings: ObjectsConfig
    worker: WorkerClient
    locator: ShardLocator
    forwarder: LeaderForwarder
    client: ShardClient
    schemas: SchemaRegistrar
    activities: ActivityRunner
    quota: NodeQuota
    detach: Callable[[ShardFrontend], None]
    """Removes a stopping replica from the router."""


class ShardFrontend:
    """Executes calls, transactions, reads and tasks on this node's replica of one shard."""

    def __init__(self, shard_id: ShardId, store: ObjectsStore, group: Group, context: ShardContext) -> None:
        self.shard_id: Final = shard_id
        self.store: Final = store
        self.group: Final = group
        self.context: Final = context
        worker = context.worker
        self.speculative: Final = SpeculativeState(store)
        self.quota: Final = Quota(store, context.quota, group.wall_ms)
        self.call_queues: Final = CallQueues(store, group, worker, self.speculative, self.quota)
        self.read_gate: Final = ReadGate(shard_id, group, lambda: context.locator.map.version)
        self.read_only_calls: Final = ReadOnlyCalls(store, group, worker, self.read_gate)
        self.participant: Final = Participant(self)
        self.resolver: Final = Resolver(self, context.client)
        create_coordinator = partial(Coordinator, self, context.client, context.locator, self.resolver)
        self.transactions: Final = TransactionExecutor(
            self, worker, context.forwarder, context.locator, create_coordinator
        )
        self.task_delivery: Final = TaskDelivery(self, worker, context.client, context.locator, self.resolver)
        self.task_scheduler: Final = TaskScheduler(
            store, group, self.call_queues, self._run_task, self.task_delivery, context.activities, self.quota
        )
        self._sweeper: Final = Sweeper(
            store,
            group,
            self.quota,
            self.call_queues.is_leader,
            context.settings.idempotency_retention_s * 1_000,
            lambda: context.schemas.fence,
        )
        self._backfill: Final = IndexBackfill(
            self, worker, context.schemas, context.config.scheduler, self.call_queues.is_leader
        )
        self.mover: Final = SlotMover(self, context.host, context.client, context.locator, context.config.scheduler)
        self.has_capacity = True
        """False while too many commits are waiting, to apply backpressure."""
        self.has_caught_up = False
        """Whether the replica has applied everything that was committed before it started."""
        self._forwarded: dict[object, QueuedCall] = {}
        """The transactions and deletions that were forwarded to this replica, by request id."""
        self._tasks: Final = BackgroundTasks()
        self._forwarded_count = 0

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that is cancelled when this replica stops. An exception in it stops the node."""
        return self._tasks.spawn(coroutine)

    def session_token(self) -> SessionToken:
        """Return the session token for this replica's current state."""
        return session_token(self.store, self.group)

    async def submit(
        self,
        command: bytes,
        term: int | None = None,
        rows: int = 0,
        commit: Commit | None = None,
        purpose: Purpose | None = None,
    ) -> ApplyResult | RejectReason | None:
        """Replicate an encoded store command. Return its result or its rejection, or None if the outcome is unknown.

        Args:
            command: The encoded command.
            term: If given, the command is valid only while this node leads in this term. See `Group.submit`.
            rows: The number of rows that the command writes, from which its cost is estimated.
            commit: The commit inside the command, if the quota must still allow it when the command leaves the queue.
            purpose: The purpose of `commit`, if it cannot be derived from its content.
        """
        waiter, is_over_quota = FutureWaiter(), None if commit is None else partial(self.quota.rejects, commit, purpose)
        submit_commit(self.group, command, waiter, rows, term, is_over_quota=is_over_quota)
        return await waiter.future

    async def read_index(self) -> bool:
        """Wait until this replica has applied everything committed before this call. Return False if that failed."""
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.group.read_index(lambda is_confirmed: None if future.done() else future.set_result(is_confirmed))
        return await future

    async def on_submit_command(self, request: SubmitCommand) -> CommandOutcome:
        if request.is_task_outcome and self.quota.is_far_exceeded():
            self.quota.on_task_outcome(msgspec.msgpack.decode(request.command, type=Commit))
        commit = msgspec.msgpack.decode(request.command, type=Commit) if request.obeys_quota else None
        outcome: Outcome = Aborted(AbortReason.OVER_QUOTA)
        if commit is None or not self.quota.rejects(commit):
            outcome = await self.submit(request.command, self.group.leadership.term, request.rows, commit)
        result, rejection = (None, outcome) if isinstance(outcome, RejectReason) else (outcome, None)
        return CommandOutcome(result, rejection, self.group.session_token(), self.session_token().version)

    # --- admission of opaque request ids ---------------------------------------------------------------

    def is_cache_full_for(self, call: LeaderOperation) -> bool:
        """Return whether the id is opaque and new while the cache has no room for the caller, on this replica.

        Such a request has to pass `_check_admission` first. An invalid id may raise `ValueError`.
        """
        store = self.store
        if not len(store.results.opaque_index):
            return False
        limit_bytes = min(self.context.settings.idempotency_cache_bytes, self.quota.max_opaque_key_bytes())
        if opaque_key_bytes(store) < limit_bytes // 8 * 7:
            return False
        key = make_result_key(call.request_id)
        if key < OPAQUE_PREFIX or store.results.rows.get(key) is not None:
            return False
        return not store.results.callers.has_room_for(call.caller or "", limit_bytes)

    async def _check_admission(self, call: LeaderOperation, timeout_s: float) -> RequestResult | None:
        """Return the error for an opaque id that cannot be accepted, or None.

        The check follows a read index, because a lagging replica must not reject the retry of a known key.
        """
        try:
            async with asyncio.timeout(timeout_s):
                while not await self.read_index():  # noqa: ASYNC110
                    await asyncio.sleep(READ_RETRY_DELAY_S)
        except TimeoutError:
            return outcome_unknown()
        return key_cache_full() if self.is_cache_full_for(call) else None

    # --- on the leader ---------------------------------------------------------------------------------

    def execute(self, queued: QueuedCall) -> None:
        """Execute a method call, transaction or deletion that was sent to this node as the shard's leader.

        The leader applies backpressure and checks the id, because the node that received it may have no replica.
        """
        if not self.has_capacity:
            queued.respond(refused())
        elif queued.result_key >= OPAQUE_PREFIX and self.is_cache_full_for(queued.call):
            self.spawn(self._execute_if_admitted(queued))
        else:
            self._execute_admitted(queued)

    async def _execute_if_admitted(self, queued: QueuedCall) -> None:
        rejection = await self._check_admission(queued.call, self._remaining_s(queued))
        # The execution refuses a slot that is not owned. Its new owner may have room, or know the id.
        if rejection is None or not self.store.ownership.owns(request_slot(queued.target, queued.call)):
            self._execute_admitted(queued)
        else:
            queued.respond(rejection)

    def _execute_admitted(self, queued: QueuedCall) -> None:
        if isinstance(queued.call, Call):
            self.call_queues.submit(queued)
        elif (existing := self._forwarded.get(queued.join_key)) is not None:
            existing.join(queued)
        else:
            self._forwarded[queued.join_key] = queued
            self.spawn(self._run_forwarded(queued, queued.call))

    def _remaining_s(self, queued: QueuedCall) -> float:
        return (queued.deadline_ms - self.group.now_ms()) / 1000 * EXECUTION_TIME_FRACTION

    async def _run_forwarded(self, queued: QueuedCall, call: TransactionCall | Deletion) -> None:
        target, is_retry = queued.target, not queued.is_retry
        try:
            while is_retry != queued.is_retry:
                # If a retry arrives during the execution, run the request again so that its result is cached.
                is_retry, timeout_s = queued.is_retry, self._remaining_s(queued)
                result = await self.run(target, call, is_retry=is_retry, timeout_s=timeout_s, local_only=True)
        finally:
            del self._forwarded[queued.join_key]
        if result.problem is None or result.problem.code not in (WRONG_SHARD, "too_old"):
            self._forwarded_count += 1
        elif result.problem.code == WRONG_SHARD and is_retry:
            # An earlier run may have committed, on behalf of a caller that knows nothing of the retry.
            result = wrong_shard(True)
        queued.respond(result)

    def run(
        self,
        target: ObjectName,
        call: TransactionCall | Deletion,
        *,
        is_retry: bool,
        timeout_s: float,
        local_only: bool,
    ) -> Awaitable[RequestResult]:
        """Run a deletion or a transaction. See `TransactionExecutor.run`."""
        if isinstance(call, Deletion):
            return delete_object(
                self.store,
                self.group,
                self.quota,
                target,
                call,
                is_retry=is_retry,
                timeout_s=timeout_s,
                local_only=local_only,
            )
        return self.transactions.run(
            target.key,
            call.arguments,
            call.request_id,
            is_retry=is_retry,
            timeout_s=timeout_s,
            local_only=local_only,
            caller=call.caller,
            trace=call.trace,
            versions=call.versions,
        )

    def _run_task(
        self, transaction: str, arguments: bytes, task_id: bytes, on_result: Callable[[RequestResult], None]
    ) -> None:
        """Run a scheduled transaction in the background."""

        async def run() -> None:
            timeout_s = TASK_TIMEOUT_MS / 1000
            on_result(
                await self.transactions.run(
                    transaction, arguments, task_id.decode(), is_retry=False, timeout_s=timeout_s, task_id=task_id
                )
            )

        self.spawn(run())

    # --- services.api.Frontend -------------------------------------------------------------------------

    async def start(self) -> None:
        """Do nothing, because the router owns the listener and the workers."""

    async def open(self) -> None:
        self.has_caught_up = True

    async def stop(self) -> None:
        self.context.detach(self)
        self.read_only_calls.stop()
        self.task_scheduler.stop()
        self.mover.stop()
        self._backfill.stop()
        self._tasks.cancel()

    def on_applied(self, results: Sequence[ApplyResult], waiters: Sequence[Waiter] | None) -> None:
        if waiters is not None:
            for result, waiter in zip(results, waiters, strict=True):
                waiter.on_applied(result)
        if self.store.tasks.has_new_work:
            self.task_scheduler.on_new_work()

    def on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        for waiter in waiters:
            waiter.on_rejected(reason)

    def on_outcome_unknown(self, waiters: Sequence[Waiter]) -> None:
        for waiter in waiters:
            waiter.on_outcome_unknown()

    def on_restored(self) -> None:
        """Do nothing, because the components always read the store's current tables."""

    def on_leadership_change(self, leadership: Leadership) -> None:
        self.call_queues.on_leadership_change(leadership)
        self.task_scheduler.reset()
        self._sweeper.tick()
        self.context.client.on_local_change(self.shard_id)
        # This resends the pending calls, so it must follow the change in the call queues.
        self.context.locator.on_local_change(self.shard_id)
        self.mover.on_leadership_change()
        self.transactions.on_leadership_change(leadership)

    def on_message(self, sender: NodeId, message: bytes) -> None:
        raise ValueError("messages of the objects service are addressed to its router, not to a shard")

    def _on_backlog_drained(self) -> None:
        self.has_capacity = True

    def tick(self, now_ms: int) -> None:
        if self.group.defer_if_backlogged(COMMIT_FLOW, self._on_backlog_drained):
            self.has_capacity = False
        self.call_queues.tick()
        self.participant.tick(self.context.host.is_reachable)
        self.resolver.tick(now_ms)
        self.task_scheduler.tick()
        self._sweeper.tick()
        self._backfill.tick()

    def data_browser(self) -> None:
        """Return None, because the router's browser covers all shards."""

    def is_idle(self) -> bool:
        has_requests = self.store.tasks.has_active() or self.call_queues.pending_count() or self._forwarded
        is_rewriting = self.mover.is_active or self._backfill.is_active
        return not has_requests and self.participant.is_idle() and self.resolver.is_idle() and not is_rewriting

    def stats(self) -> dict[str, int]:
        return {
            "waiting": self.call_queues.pending_count(),
            "reexecutions": self.transactions.retry_count,
            "cross_shard_transactions": self.resolver.committed_count,
            "recovered_transactions": self.resolver.recovered_count,
            "failed_tasks": self.task_scheduler.failed_count,
            "overdue_tasks": self.store.tasks.index.overdue_count(self.group.wall_ms()),
            "calls": self.call_queues.executed_count + self._forwarded_count,
            "size_bytes": self.quota.used_bytes(),
            **self.mover.stats(),
        }
