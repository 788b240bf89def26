"""Decides what follows an attempt of a task: a retry, a dead letter, a callback, or the next run of a cron schedule.

Callbacks and next runs are *successors*. They are ordinary tasks, and are added by the command that removes their
predecessor, so a task has at most one callback. The proposer builds them, because the time of a cron run depends on the
node's time zone database, which `apply` must not read.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from quorate.common.cron import CronSchedule
from quorate.common.retry_policy import Backoff, RetryPolicy
from quorate.common.runtime.random_source import RandomSource
from quorate.common.text import get_logger
from quorate.objects.protocol.messages import HIDDEN_ARGUMENTS, Callback, Problem, TaskSpec
from quorate.objects.protocol.task_info import TaskFailure, redact_url
from quorate.services.objects.store.commands import AttemptFailure, Postpone, StoredTask, Task
from quorate.services.objects.store.task_index import task_label

_log = get_logger(__name__)

TASK_BACKOFF: Final = Backoff(jitter=False)
MAX_ATTEMPTS: Final = 37
"""The limit for calls, transactions and HTTP requests. With the backoff above, they are retried for about a day."""
MAX_ERROR_CHARS: Final = 500
_NEVER_MS: Final = 1 << 47


def successors_of(
    key: bytes, task: Task | None, value: bytes, start_ms: int, is_secret: bool = False
) -> tuple[Task, ...]:
    """Return the tasks that the completion of a task must add.

    They must precede the tasks that it has scheduled itself, which may replace or cancel its next run.

    Args:
        key: The id of the task.
        task: The task, or None if it is no longer pending.
        value: Its result, as JSON.
        start_ms: The Unix time at which the attempt began.
        is_secret: Whether task lists must omit the result.
    """
    return () if task is None else _successors(key, task, task.spec.on_result, value, start_ms, is_secret)


def record_failure(
    key: bytes,
    task: StoredTask,
    problem: Problem,
    now_ms: int,
    retries: RetryPolicy,
    random: RandomSource,
    node: int | None,
    *,
    outcome_unknown: bool = False,
    is_secret: bool = False,
) -> Postpone:
    """Log an attempt that has failed on `node`, and return the command that retries or ends its task."""
    spec, attempts, is_unknown = task.spec, task.attempts + 1, task.outcome_unknown or outcome_unknown
    error, label = f"{problem.name}: {problem.message}"[:MAX_ERROR_CHARS], task_label(key, task)
    operator_error = f"{problem.name}: {problem.cause}"[:MAX_ERROR_CHARS] if problem.cause else ""
    record, logged = AttemptFailure(error, now_ms, False, node, operator_error), operator_error or error
    delay_s = retries.delay_s(attempts, random)
    delay_ms = int(1000 * (delay_s or 0))
    retry = Postpone(key.decode(), now_ms + delay_ms, True, record, task.attempt_id, is_unknown)
    if delay_s is not None and retry.due_ms < _next_run_ms(key, task, now_ms):
        _log.info("%s will be retried in %d s: %s", label, delay_ms // 1000, logged)
        return retry
    if spec.on_error is None:
        _log.error("giving up on %s, which becomes a dead letter: %s", label, logged)
    elif is_unknown:
        _log.warning("%s has failed with an unknown outcome, which its callback is told: %s", label, logged)
    else:
        _log.info("%s has failed, which its callback is told: %s", label, logged)
    failure = TaskFailure(
        problem.name, problem.message, is_unknown, attempts, spec.name or None, problem.details.decode()
    )
    successors = _successors(key, task, spec.on_error, msgspec.json.encode(failure), now_ms, is_secret)
    return replace(retry, due_ms=now_ms, failure=replace(record, is_permanent=True), successors=successors)


def clamp_cron_retry(task: Task, command: Postpone) -> Postpone:
    """Return the command, changed if necessary so that it does not move a cron run to an earlier time.

    The next run is computed from the due time. If the proposer's clock has stepped backward, or is behind that of the
    node that started the run, a retry could otherwise end before the scheduled time, which would then run again.
    """
    return replace(command, due_ms=max(command.due_ms, task.spec.due_ms)) if task.spec.cron else command


def is_unhandled_failure(task: Task, command: Postpone) -> bool:
    """Return whether a command ends a task that has no failure callback."""
    return command.failure is not None and command.failure.is_permanent and task.spec.on_error is None


def _successors(
    key: bytes, task: Task, callback: Callback | None, value: bytes, now_ms: int, is_secret: bool
) -> tuple[Task, ...]:
    spec, successors = task.spec, []
    if callback is not None:
        body = callback.body(value)
        headers = (HIDDEN_ARGUMENTS,) if is_secret or callback.is_secret or HIDDEN_ARGUMENTS in spec.headers else ()
        # The predecessor's due time has passed on the leader's clock, even if this node's clock is ahead.
        call = TaskSpec(
            min(spec.due_ms, now_ms), callback.path, body, headers, schema=callback.schema, trace=spec.trace
        )
        call = replace(call, callback_of=redact_url(spec.url), schedule=spec.name if spec.cron else "")
        successors.append(Task(call, task.origin, predecessor=key))
    if spec.cron and not spec.is_detached:
        next_run = replace(spec, due_ms=_next_run_ms(key, task, now_ms), trace=spec.trace and spec.trace.as_link())
        next_run = replace(next_run, cron_start_ms=-abs(spec.cron_start_ms))  # After a run, the start has passed.
        successors.append(Task(next_run, task.origin, 0, task.slot, task.role, predecessor=key))
    return tuple(successors)


def _next_run_ms(key: bytes, task: Task, now_ms: int) -> int:
    """Return the next time of a cron task. Skipping the times before `now_ms` coalesces the runs that were missed."""
    spec = task.spec
    if not spec.cron or spec.is_detached:
        return _NEVER_MS
    try:
        return CronSchedule(spec.cron, spec.timezone).next_after_ms(max(now_ms, spec.due_ms))
    except ValueError as error:  # The node that accepted the schedule may have a newer time zone database.
        _log.error("the cron %s will run again in one day: %s", task_label(key, task), error)
        return now_ms + 86_400_000
