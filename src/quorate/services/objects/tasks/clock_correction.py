"""Corrects the due times that a wrong clock has given to tasks. The leader proposes the commands.

A retry only has to wait for its backoff, so it may restart that wait on any clock. A cron run moves to an earlier time
only if that time has not run, by the rules in `store.run_history`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from quorate.common.cron import CronSchedule
from quorate.services.objects.store.commands import AttemptFailure, Postpone, StoredTask
from quorate.services.objects.store.run_history import CLOCK_TOLERANCE_MS, WRONG_CLOCK_MS, RunHistory, Runs
from quorate.services.objects.store.task_index import CALL_QUEUE, queue_of
from quorate.services.objects.tasks.task_delivery import MAX_DEFERRAL_MS

CLOCK_WAS_AHEAD: Final = "moved to an earlier time, because a clock was ahead: check the clocks"
CLOCK_WAS_BEHIND: Final = "moved to a later time, because a clock was behind the previous run: check the clocks"
"""A moved run shows one of these as its error. Without one, a call would keep its old position in its sequence."""
_MAX_DELAY_MS: Final = 10**12
"""A larger `cron_start_ms` is a time, and not a delay of more than 31 years."""
_NEVER_MS: Final = 1 << 47


def undo_clock_lead(key: bytes, task: StoredTask, history: RunHistory, now_ms: int) -> Postpone | None:
    """Return the command that makes a task due earlier, if a clock that was ahead has set its due time."""
    spec, failure = task.spec, task.failure
    if spec.due_ms <= now_ms + CLOCK_TOLERANCE_MS:
        return None
    if spec.cron and not spec.is_detached:
        due_ms = _first_unused_ms(task, history.of(task), now_ms)
        command = Postpone(key.decode(), due_ms, False, AttemptFailure(CLOCK_WAS_AHEAD, now_ms))
    elif failure is not None and failure.time_ms > now_ms + CLOCK_TOLERANCE_MS:
        due_ms, keeps_position = now_ms + max(spec.due_ms - failure.time_ms, 0), task.kept_position_ms is not None
        command = Postpone(key.decode(), due_ms, False, replace(failure, time_ms=now_ms), keeps_position=keeps_position)
    elif failure is None and not spec.is_timer and queue_of(spec) != CALL_QUEUE:
        command = Postpone(key.decode(), now_ms, False)  # It has no delay, and unlike a call no order to keep.
    elif task.first_due_ms and spec.due_ms > now_ms + MAX_DEFERRAL_MS + CLOCK_TOLERANCE_MS:
        # The task was deferred, and must not run before the time at which it was due then.
        due_ms = max(now_ms, task.first_due_ms)
        command = Postpone(key.decode(), due_ms, False, failure, keeps_position=task.kept_position_ms is not None)
    else:
        return None
    return command if command.due_ms < spec.due_ms else None


def skip_repeated_run(key: bytes, task: StoredTask, history: RunHistory, now_ms: int) -> Postpone | None:
    """Return the command that delays a new schedule's first run, if the old one with its name is past that time."""
    spec = task.spec
    if not spec.cron or spec.is_detached or task.attempt_id or task.failure is not None:
        return None
    runs = history.of(task)
    if not runs.latest_ms - WRONG_CLOCK_MS < spec.due_ms <= runs.latest_ms or runs.has_skipped(spec.due_ms):
        return None
    due_ms = _next_after_ms(spec.cron, spec.timezone, runs.latest_ms)
    if due_ms == _NEVER_MS:
        return None
    return Postpone(key.decode(), due_ms, False, AttemptFailure(CLOCK_WAS_BEHIND, now_ms))


def _first_unused_ms(task: StoredTask, runs: Runs, now_ms: int) -> int:
    """Return the schedule's next time on this clock if it is known or assumed not to have run, and else `_NEVER_MS`."""
    spec, start_ms = task.spec, task.spec.cron_start_ms
    after_ms = max(now_ms, abs(start_ms)) if abs(start_ms) > _MAX_DELAY_MS else now_ms + max(start_ms, 0)
    time_ms = _next_after_ms(spec.cron, spec.timezone, after_ms)
    if time_ms >= spec.due_ms:
        return _NEVER_MS
    unused_ms = _next_after_ms(spec.cron, spec.timezone, max(after_ms, runs.skipped_after_ms))
    if runs.has_skipped(unused_ms) and unused_ms < time_ms + WRONG_CLOCK_MS:
        return unused_ms
    # The last scheduled time before the due time has run. This needs no history, which a restart may have lost.
    return time_ms if _next_after_ms(spec.cron, spec.timezone, time_ms + WRONG_CLOCK_MS) < spec.due_ms else _NEVER_MS


@lru_cache(maxsize=64)  # Many objects usually share an expression.
def _next_after_ms(expression: str, timezone: str, time_ms: int) -> int:
    try:
        return CronSchedule(expression, timezone).next_after_ms(time_ms)
    except ValueError:  # The node that accepted the schedule may have a newer time zone database.
        return _NEVER_MS
