"""Applies the commands that change one scheduled task: the start and failure of an attempt, a retry, a cancellation."""

from __future__ import annotations

import msgspec

from quorate.services.objects.store.commands import (
    CancelTask,
    Commit,
    Postpone,
    StartAttempt,
    StoredTask,
    TaskCommand,
    TaskRole,
)
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult, State, with_placed_tasks
from quorate.services.objects.store.task_index import (
    is_dead_letter,
    position_ms,
    task_slot,
)


def _find_owned_task(store: State, command: Postpone | StartAttempt) -> StoredTask | Aborted:
    key, ownership = command.task_id.encode(), store.ownership
    task = store.tasks.get_unfinished(key)
    slot = command.slot if task is None else task_slot(task)
    if slot is not None and not ownership.owns(slot):
        return Aborted(AbortReason.WRONG_SHARD, key, slot)
    return Aborted(AbortReason.TASK_NOT_PENDING, key) if task is None else task


def start_attempt(store: State, command: StartAttempt) -> ApplyResult:
    """Record the start of a task's attempt, or renew its lease. It is unrelated to two-phase commit's `Attempt`."""
    key, task = command.task_id.encode(), _find_owned_task(store, command)
    if isinstance(task, Aborted):
        return task
    if task.attempt_id != command.attempt_id:
        is_unchanged = not task.attempt_id and store.tasks.revision_of(key) == command.revision
        must_wait = store.locks.is_task_locked(task) or store.tasks.is_other_run_active(key, task)
        if not is_unchanged or store.outbound_paused or must_wait:
            return Aborted(AbortReason.TASK_NOT_PENDING, key)
        if not store.tasks.is_format_22:
            task = msgspec.structs.replace(task, node=command.node, started_ms=store.log_time_ms)
        store.tasks.history.record_attempt(task, store.time_ms)
    return _update_task(store, key, msgspec.structs.replace(task, attempt_id=command.attempt_id))


def postpone(store: State, command: Postpone) -> ApplyResult:
    key, task = command.task_id.encode(), _find_owned_task(store, command)
    if isinstance(task, Aborted):
        return task
    if task.attempt_id != command.attempt_id:
        return Aborted(AbortReason.TASK_NOT_PENDING, key)
    if not store.tasks.is_pending(key):  # The attempt of a cancelled run has ended.
        store.revision += 1
        store.tasks.remove(key)
        return store.revision
    if command.is_failure:
        store.tasks.history.record_attempt(task, store.time_ms)
    keeps_position = command.keeps_position or not (command.is_failure or command.failure)
    postponed = msgspec.structs.replace(
        task,
        spec=msgspec.structs.replace(task.spec, due_ms=command.due_ms),
        attempts=task.attempts + command.is_failure,
        failure=command.failure or task.failure,
        attempt_id=0,
        outcome_unknown=task.outcome_unknown or command.outcome_unknown,
        needs_isolation=task.needs_isolation or command.needs_isolation,
        kept_position_ms=position_ms(task) if keeps_position else None,
        first_due_ms=0 if command.is_failure or store.tasks.is_format_22 else task.first_due_ms or task.spec.due_ms,
    )
    result = (
        _replace_failed_task(store, postponed, command) if command.successors else _update_task(store, key, postponed)
    )
    if is_dead_letter(postponed):
        store.tasks.trim_failed_runs(task)
    return result


def _replace_failed_task(store: State, task: StoredTask, command: Postpone) -> ApplyResult:
    """Add the successors of a task that has failed permanently. The next run of a cron task shows the error."""
    commit = Commit((), tasks=command.successors, completed_tasks=(command.task_id,), slot=task_slot(task))
    commit = with_placed_tasks(commit)
    result = store.check_request(commit, b"") or store.check_data(commit) or store.write(commit)
    if isinstance(result, int) and task.spec.on_error is None:
        store.tasks.add_failed_run(task, command.task_id.encode(), result)
    key = store.tasks.find_replaced(task) or b""
    if isinstance(result, int) and command.failure is not None and (next_run := store.tasks.find(key)) is not None:
        failure = msgspec.structs.replace(command.failure, is_permanent=False)
        store.tasks.update(key, msgspec.structs.replace(next_run, failure=failure), result)
    return result


def change_task(store: State, command: TaskCommand) -> ApplyResult:
    """Retry or cancel a task. Locks do not matter, because `Resolve` looks up the tasks that it replaces."""
    key = command.task_id.encode()
    task = store.tasks.find(key)
    if task is None or task.role is TaskRole.MARKER:
        return Aborted(AbortReason.TASK_NOT_PENDING, key)
    if not store.ownership.owns(slot := task_slot(task)):
        return Aborted(AbortReason.WRONG_SHARD, key, slot)
    if isinstance(command, CancelTask):
        store.revision += 1
        store.tasks.cancel(key)
    elif task.failure is not None and not task.attempt_id:
        spec = msgspec.structs.replace(task.spec, due_ms=min(task.spec.due_ms, store.time_ms))
        if spec.callback_of and spec.is_orphan:
            if store.objects.get(task.origin) is None:
                return Aborted(AbortReason.CONFLICT, task.origin)  # A callback must not recreate its object.
            spec = msgspec.structs.replace(spec, is_orphan=False)
        failure = msgspec.structs.replace(task.failure, is_permanent=False)
        attempts = 0 if is_dead_letter(task) else task.attempts
        _update_task(store, key, msgspec.structs.replace(task, spec=spec, attempts=attempts, failure=failure))
    return store.revision


def _update_task(store: State, key: bytes, new: StoredTask) -> int:
    store.revision += 1
    store.tasks.update(key, new, store.revision)
    return store.revision
