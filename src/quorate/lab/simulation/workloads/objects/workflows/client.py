"""Starts and disturbs workflows during a simulated run, and reads their final states for the checker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Final

import msgspec

from quorate.lab.simulation.invariants.losses import RecoveryLosses
from quorate.lab.simulation.workloads.objects.frontend import RESUME, TASKS, Reply, Request, list_tasks
from quorate.lab.simulation.workloads.objects.workflows.checker import FinalState, WorkflowHistory, WorkflowRecord
from quorate.lab.simulation.workloads.objects.workflows.fixtures import (
    CALLBACK_KINDS,
    FAILURE,
    RESULT,
    TICK_KINDS,
    WORKFLOW,
    Event,
    WorkflowPlan,
    witness_of,
)
from quorate.objects.protocol.task_info import TaskInfo
from quorate.services.api import ConsistencyLevel

POLL_INTERVAL_S: Final = 0.25
TIMEOUT_S: Final = 35.0
"""The time within which all workflows must finish after the last fault."""
_KEY_PREFIX: Final = "flow"
_encode: Final = msgspec.json.encode


class WorkflowClient:
    """The requests with which one client session starts workflows, and cancels, replaces or deletes some of them."""

    def __init__(
        self, history: WorkflowHistory, random: Random, write: Callable[[Request], Awaitable[Reply | None]]
    ) -> None:
        """`write` sends a request with retries, and returns None unless it is known to have been executed."""
        self._history: Final = history
        self._random: Final = random
        self._write: Final = write
        self._undisturbed: str | None = None

    async def step(self, new_methods: Sequence[str]) -> None:
        """Start a workflow, or disturb the previous one. Each of `new_methods` was released with an activity."""
        if self._undisturbed is None:
            await self._start(new_methods)
            if self._random.random() < 0.5:
                return
        key, self._undisturbed = self._undisturbed, None
        if key is not None and self._random.random() < 0.5:
            await self._disturb(key)

    async def _start(self, new_methods: Sequence[str]) -> None:
        random, key = self._random, f"{_KEY_PREFIX}{len(self._history.records)}"
        kind = random.choice(TICK_KINDS if random.random() < 0.2 else ("activity", *CALLBACK_KINDS))
        is_cron = kind in TICK_KINDS or random.random() < 0.1
        plan = WorkflowPlan(kind, is_cron, has_error_callback=is_cron or random.random() < 0.8)
        self._history.records[key] = WorkflowRecord(plan)
        is_deleted = random.random() < 0.1
        if is_deleted or kind == "marked tick" or random.random() < 0.5:
            name = "_".join(["start_workflow", *new_methods[-1:]])
            request = Request(name, _encode({"key": key, "plan": plan, "is_deleted": is_deleted}), kind=WORKFLOW)
        else:
            request = Request("start", _encode({"plan": plan}), key, kind=WORKFLOW)
        if await self._write(request) is not None and not is_deleted:
            self._undisturbed = key

    async def _disturb(self, key: str) -> None:
        random, arguments = self._random, _encode({"key": key})
        if random.random() < 0.6:
            await self._write(Request("delete_workflow", arguments))
            if random.random() < 0.5:
                await self._write(Request("reopen", b"{}", key, kind=WORKFLOW))
        elif self._history.records[key].plan.kind == "marked tick" or random.random() < 0.3:
            await self._write(Request("stop_workflow", arguments))
        else:
            await self._write(Request(random.choice(["cancel", "replace"]), b"{}", key, kind=WORKFLOW))

    async def change_task(self, tasks: Sequence[TaskInfo], send: Callable[[Request], Awaitable[Reply]]) -> None:
        """Sometimes retry or cancel one of these tasks, as an operator."""
        candidates = [task for task in tasks if workflow_of(task) and task.target != "/stop_workflow"]
        if not candidates or self._random.random() < 0.85:
            return
        task = self._random.choice(candidates)
        record = self._history.records[workflow_of(task)]
        if self._random.random() < 0.7:
            record.was_retried = True
            reply = await send(Request("retry", b"", task.id, kind=TASKS))
            self._history.coverage["workflow dead letters retried"] += reply.problem is None and task.state == "failed"
        else:
            record.was_cancelled = True
            await send(Request("cancel", b"", task.id, kind=TASKS))


def workflow_of(task: TaskInfo) -> str:
    """Return the key of the workflow to which a task belongs, or an empty string."""
    path = task.origin or task.target
    return path.split("/")[2] if path.startswith(f"/{WORKFLOW}/") else ""


async def find_workflow_violation(
    history: WorkflowHistory, losses: RecoveryLosses, call: Callable[[Request], Awaitable[Reply]]
) -> tuple[str, str] | None:
    """Wait for all workflows, and return the first (check, description). `call` retries a request until it succeeds."""
    if not history.records:
        return None

    def has_lost_data(key: str) -> bool:
        return any(map(losses.is_slot_affected, (key, witness_of(key), f"{key}-task")))

    loop, previous = asyncio.get_running_loop(), None
    deadline_s = loop.time() + TIMEOUT_S
    while True:
        tasks = [task for task in await list_tasks(call) if workflow_of(task)]
        # A recovery may have lost the cancellation of a cron task.
        tasks = [task for task in tasks if not (task.cron and has_lost_data(workflow_of(task)))]
        due_times = [task.due_at for task in tasks if task.due_at is not None]
        # A listing is not a snapshot, so a single one can miss both a task and its successor.
        if not due_times and tasks == previous:
            break
        if loop.time() > deadline_s:
            return "tasks", f"workflows never finished: {[task for task in tasks if task.due_at]}"
        if due_times:
            history.advance_clocks(int(max(due_times).timestamp() * 1000))
            await call(Request(RESUME, b"", kind=TASKS))
        previous = tasks
        await asyncio.sleep(POLL_INTERVAL_S)
    for key, record in history.records.items():
        (log, _), (archived, effects) = await asyncio.gather(_read(call, key), _read(call, witness_of(key)))
        dead_letters = [_as_event(task) for task in tasks if workflow_of(task) == key]
        state = FinalState(archived or log, log if archived else None, effects, dead_letters)
        for check, text in history.violations(key, state, has_lost_data=has_lost_data(key)):
            return check, f"{text}: {key} with {record.plan} ended as {state}"
    return None


async def _read(call: Callable[[Request], Awaitable[Reply]], key: str) -> tuple[list[Event], list[str]]:
    reply = await call(Request("", b"{}", key, level=ConsistencyLevel.STRONG.value, kind=WORKFLOW))
    fields = msgspec.json.decode(reply.result)
    return msgspec.convert(fields["log"], list[Event]), fields["effects"]


def _as_event(dead_letter: TaskInfo) -> Event:
    if dead_letter.target.endswith("/_succeeded"):
        return Event(RESULT, dead_letter.body["result"])
    if dead_letter.target.endswith("/_failed"):
        return Event(FAILURE, outcome_unknown=dead_letter.body["failure"]["outcome_unknown"])
    return Event(FAILURE, outcome_unknown=dead_letter.outcome_unknown)
