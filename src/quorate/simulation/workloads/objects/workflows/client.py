"""Starts and disturbs workflows during a simulated run, and reads their final states for the checker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import Final

from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.task_info import TaskInfo
from quorate.simulation.invariants.losses import RecoveryLosses
from quorate.simulation.workloads.objects.transport import SimulatedObjects, until_done
from quorate.simulation.workloads.objects.workflows.checker import FinalState, WorkflowHistory, WorkflowRecord
from quorate.simulation.workloads.objects.workflows.fixtures import (
    CALLBACK_KINDS,
    FAILURE,
    RESULT,
    TICK_KINDS,
    WORKFLOW,
    Event,
    Workflow,
    WorkflowPlan,
    delete_workflow,
    stop_workflow,
    witness_of,
)

POLL_INTERVAL_S: Final = 0.25
TIMEOUT_S: Final = 35.0
"""The time within which all workflows must finish after the last fault."""
_KEY_PREFIX: Final = "flow"
_AUXILIARY_TARGETS: Final = ("/stop_workflow", "/_take_turn")


class WorkflowClient:
    """The requests with which one client session starts workflows, and cancels, replaces or deletes some of them."""

    def __init__(
        self, history: WorkflowHistory, random: Random, objects: SimulatedObjects, write: Callable[..., Awaitable[bool]]
    ) -> None:
        """`write` calls a method of `objects`, and returns whether the request is known to have been executed."""
        self._history: Final = history
        self._random: Final = random
        self._objects: Final = objects
        self._write: Final = write
        self._undisturbed: str | None = None

    async def step(self, code: UserCode) -> None:
        """Start a workflow with the newest activity of `code`, or disturb the previous workflow."""
        if self._undisturbed is None:
            await self._start(code)
            if self._random.random() < 0.5:
                return
        key, self._undisturbed = self._undisturbed, None
        if key is not None and self._random.random() < 0.5:
            await self._disturb(key)
        elif key is not None:
            await self._add_tasks(key)

    async def _start(self, code: UserCode) -> None:
        random, key = self._random, f"{_KEY_PREFIX}{len(self._history.records)}"
        kind = random.choice(TICK_KINDS if random.random() < 0.2 else ("activity", *CALLBACK_KINDS))
        is_cron = kind in TICK_KINDS or random.random() < 0.1
        plan = WorkflowPlan(kind, is_cron, has_error_callback=is_cron or random.random() < 0.8)
        self._history.records[key] = WorkflowRecord(plan)
        is_deleted = random.random() < 0.1
        if is_deleted or kind == "marked tick" or random.random() < 0.5:
            *_, start = (each.run for name, each in code.transactions.items() if name.startswith("start_workflow"))
            has_started = await self._write(self._objects.run, start, key, plan, is_deleted)
        else:
            has_started = await self._write(self._objects.call, Workflow.start, key, plan)
        if has_started and not is_deleted:
            self._undisturbed = key

    async def _add_tasks(self, key: str) -> None:
        plan = self._history.records[key].plan
        if plan.is_cron and plan.kind != "marked tick":
            await self._write(self._objects.call, Workflow.declare_again, key, plan, self._random.random() < 0.5)
        elif self._random.random() < 0.5:
            await self._write(self._objects.call, Workflow.send_in_order, key)

    async def _disturb(self, key: str) -> None:
        random, objects = self._random, self._objects
        if random.random() < 0.6:
            await self._write(objects.run, delete_workflow, key)
            if random.random() < 0.5:
                await self._write(objects.call, Workflow.reopen, key)
        elif self._history.records[key].plan.kind == "marked tick" or random.random() < 0.3:
            await self._write(objects.run, stop_workflow, key)
        else:
            await self._write(objects.call, random.choice([Workflow.cancel, Workflow.replace]), key)

    async def change_task(self, tasks: Sequence[TaskInfo]) -> None:
        """Sometimes retry or cancel one of these tasks, as an operator."""
        candidates = [task for task in tasks if workflow_of(task) and not task.target.endswith(_AUXILIARY_TARGETS)]
        if not candidates or self._random.random() < 0.85:
            return
        task = self._random.choice(candidates)
        record = self._history.records[workflow_of(task)]
        if self._random.random() < 0.7:
            record.was_retried = True
            existed = await self._objects.retry_task(task.id)
            self._history.coverage["workflow dead letters retried"] += existed and task.state == "failed"
        else:
            record.was_cancelled = True
            await self._objects.cancel_task(task.id)


def workflow_of(task: TaskInfo) -> str:
    """Return the key of the workflow to which a task belongs, or an empty string."""
    path = task.origin or task.target
    return path.split("/")[2] if path.startswith(f"/{WORKFLOW}/") else ""


async def find_workflow_violation(
    history: WorkflowHistory, losses: RecoveryLosses, objects: SimulatedObjects
) -> tuple[str, str] | None:
    """Wait for all workflows, and return the first (check, description)."""
    if not history.records:
        return None

    def has_lost_data(key: str) -> bool:
        return any(map(losses.is_slot_affected, (key, witness_of(key), f"{key}-task")))

    loop, previous = asyncio.get_running_loop(), None
    deadline_s = loop.time() + TIMEOUT_S
    while True:
        tasks = [task for task in await until_done(objects.all_tasks) if workflow_of(task)]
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
            history.resume_activities()
        previous = tasks
        await asyncio.sleep(POLL_INTERVAL_S)
    for key, record in history.records.items():
        reads = [until_done(partial(objects.get, Workflow, each)) for each in (key, witness_of(key))]
        workflow, witness = await asyncio.gather(*reads)
        dead_letters = [_as_event(task, history) for task in tasks if workflow_of(task) == key]
        state = FinalState(
            witness.log or workflow.log, workflow.log if witness.log else None, witness.effects, dead_letters
        )
        for check, text in history.violations(key, state, has_lost_data=has_lost_data(key)):
            return check, f"{text}: {key} with {record.plan} ended as {state}"
    return None


def _as_event(dead_letter: TaskInfo, history: WorkflowHistory) -> Event:
    if dead_letter.target.endswith("/_succeeded"):
        return Event(RESULT, history.stored_arguments(dead_letter.id)["result"])
    if dead_letter.target.endswith("/_failed"):
        return Event(FAILURE, outcome_unknown=history.stored_arguments(dead_letter.id)["failure"]["outcome_unknown"])
    return Event(FAILURE, outcome_unknown=dead_letter.outcome_unknown)
