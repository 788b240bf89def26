"""Defines the `Workflow` object type, and the unreliable activities, HTTP server, calls and transactions that it uses.

Each workflow has a *witness*, a second object that is usually on another shard. The witness records the effects of the
workflow's calls and transactions, and keeps its log when it is deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from quorate.errors import ObjectError
from quorate.objects.model.activity import activity, current_activity
from quorate.objects.model.object import Object
from quorate.objects.model.transaction import Transaction, transaction
from quorate.objects.protocol.messages import OutboundRequest
from quorate.objects.protocol.task_info import TaskFailure
from quorate.objects.worker.outbound import OutboundError, OutboundResponse
from quorate.simulation.workloads.objects.worker_process import SimulatedProcess, current_process

WORKFLOW: Final = "workflow"
CALLBACK_KINDS: Final = ("activity", "post", "call", "transaction")
TICK_KINDS: Final = ("own tick", "marked tick")
"""Cron calls of the workflow itself, which it schedules or which a transaction schedules."""
CRON_RUNS: Final = 3
"""A workflow cancels its cron task after this many runs."""
MAX_ATTEMPTS: Final = 2
CONCURRENCY: Final = 2
TIMEOUT_S: Final = 7.5
"""Longer than a lease."""
START, STOP, REOPEN, TICK, RESULT, FAILURE = "start", "stop", "reopen", "tick", "result", "failure"
_EVERY_SECOND: Final = "* * * * * *"


@dataclass(frozen=True)
class WorkflowPlan:
    """Describes the task of a workflow."""

    kind: str
    is_cron: bool
    has_error_callback: bool


@dataclass(frozen=True)
class Event:
    """An entry in the log of a workflow."""

    kind: str
    result: str = ""
    outcome_unknown: bool = False


@dataclass(slots=True)
class ExternalAttempt:
    """An attempt of an activity or HTTP request, as the system that it calls has seen it."""

    workflow: str
    queue: str
    idempotency_key: str
    process: SimulatedProcess
    has_effect: bool
    result: str = ""
    is_running: bool = True


def witness_of(key: str) -> str:
    return f"{key}-witness"


class Workflow(Object, allow_delete=True):
    """A test object that schedules one task and logs its callbacks, or the witness of such an object."""

    log: list[Event] = []  # noqa: RUF012, each object gets its own copy
    effects: list[str] = []  # noqa: RUF012

    def start(self, plan: WorkflowPlan) -> None:
        self.log.append(Event(START))
        self._declare(plan, _EVERY_SECOND if plan.is_cron else None)

    def declare_again(self, plan: WorkflowPlan, is_changed: bool) -> None:
        if Event(START) in self.log and Event(STOP) not in self.log:
            self._declare(plan, "0-59 * * * * *" if is_changed else _EVERY_SECOND)

    def send_in_order(self) -> None:
        """Schedule calls whose order `ObservedStore` checks."""
        for number in range(3):
            self.later().call(Workflow._take_turn, witness_of(self.key), number)

    def _take_turn(self, number: int) -> None:
        pass

    def _declare(self, plan: WorkflowPlan, cron: str | None) -> None:
        later = self.later(name="task", cron=cron)
        if plan.kind == "own tick":
            later.call(Workflow._tick, self.key)
            return
        if plan.kind == "activity":
            newest = [*current_process().code.activities.values()][-1]
            task = later.run(newest.run, self.key)
        elif plan.kind == "post":
            task = later.post("https://example.com/", self.key)
        elif plan.kind == "call":
            task = later.call(Workflow._take_effect, witness_of(self.key))
        else:
            task = later.run(take_effect, witness_of(self.key))
        task.then(Workflow._succeeded, on_error=Workflow._failed if plan.has_error_callback else None)

    def cancel(self) -> None:
        self.log.append(Event(STOP))
        self.later(name="task").cancel()

    def replace(self) -> None:
        self.log.append(Event(STOP))
        self.later(name="task").call(Workflow._do_nothing, self.key)

    def reopen(self) -> None:
        self.log.append(Event(REOPEN))

    def _do_nothing(self) -> None:
        pass

    def _take_effect(self) -> str:
        self.effects.append(_new_result())
        _fail_sometimes(0.4)
        return self.effects[-1]

    def _succeeded(self, result: str) -> None:
        self._log_run(Event(RESULT, result))

    def _failed(self, failure: TaskFailure) -> None:
        self._log_run(Event(FAILURE, outcome_unknown=failure.outcome_unknown))

    def _tick(self, is_marked: bool = False) -> None:
        self._log_run(Event(TICK), is_marked)

    def _log_run(self, event: Event, is_marked: bool = False) -> None:
        _fail_sometimes(0.15)
        self.log.append(event)
        if sum(each.kind in (TICK, RESULT, FAILURE) for each in self.log) == CRON_RUNS:
            if is_marked:
                self.later().run(stop_workflow, self.key)
            else:
                self.cancel()


@transaction
async def take_effect(t: Transaction, key: str) -> str:
    return (await t.get(Workflow, key))._take_effect()


@transaction
async def stop_workflow(t: Transaction, key: str) -> None:
    (await t.get(Workflow, key)).cancel()
    t.later(name=f"{key}-task").cancel()


@transaction
async def delete_workflow(t: Transaction, key: str) -> None:
    witness, workflow = await t.get(Workflow, witness_of(key)), await t.get(Workflow, key)
    witness.log += workflow.log
    t.delete(workflow)


def define_release(suffix: str) -> list[Callable[..., Any]]:
    """Return a new activity, and a transaction that starts a workflow on a node that has this activity."""

    async def perform(key: str) -> str:
        result = await _call_external_system(key, perform.__name__, current_activity().idempotency_key)
        if result is None:
            raise ObjectError("declined")
        return result

    async def start_workflow(t: Transaction, key: str, plan: WorkflowPlan, is_deleted: bool) -> None:
        workflow = await t.get(Workflow, key)
        if plan.kind == "marked tick":
            workflow.log.append(Event(START))
            t.later(name=f"{key}-task", cron=_EVERY_SECOND).call(Workflow._tick, key, is_marked=True)
        else:
            workflow.start(plan)
        if is_deleted:
            await delete_workflow(t, key)

    perform.__name__ += suffix
    start_workflow.__name__ += suffix
    as_activity = activity(attempts=MAX_ATTEMPTS, timeout=TIMEOUT_S, concurrency=CONCURRENCY)
    return [as_activity(perform), transaction(start_workflow)]


async def serve_post(request: OutboundRequest) -> OutboundResponse:
    """Respond to a workflow's HTTP request."""
    key, idempotency_key = msgspec.json.decode(request.body), dict(request.headers)["Idempotency-Key"]
    try:
        result = await _call_external_system(key, "post", idempotency_key)
    except OutboundError:
        if current_process().random.random() < 0.5:
            raise
        return OutboundResponse(504)
    return OutboundResponse(402) if result is None else OutboundResponse(200, msgspec.json.encode(result))


async def _call_external_system(key: str, queue: str, idempotency_key: str) -> str | None:
    """Return a unique result, or None for a rejection. Raises `OutboundError` if the response is lost."""
    process = current_process()
    attempt = ExternalAttempt(key, queue, idempotency_key, process, has_effect=process.random.random() < 0.7)
    process.report(attempt)
    try:
        is_slow = process.random.random() < 0.04
        await asyncio.sleep(process.random.uniform(-1, 1) + TIMEOUT_S if is_slow else process.random.uniform(0, 0.5))
    finally:
        attempt.is_running = False
    if not attempt.has_effect:
        return None
    if process.random.random() < 0.4:
        raise OutboundError("the response was lost")
    attempt.result = _new_result()
    return attempt.result


def _new_result() -> str:
    return f"{current_process().random.getrandbits(48):x}"


def _fail_sometimes(probability: float) -> None:
    if current_process().random.random() < probability:
        raise ObjectError("a random failure")


WORKFLOW_DEFINITIONS: Final = (Workflow, take_effect, stop_workflow, delete_workflow, *define_release(""))
