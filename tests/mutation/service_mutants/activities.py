"""Mutants of the objects service's activities, callbacks and cron tasks."""

from __future__ import annotations

from typing import Final

from tests.mutation.campaign import SHARDED_OBJECTS
from tests.mutation.mutant import Change, Check, Mutant

_DELIVERY: Final = "quorate.services.objects.tasks.task_delivery"
_OUTCOMES: Final = "quorate.services.objects.execution.task_outcomes"
_RUNNER: Final = "quorate.services.objects.tasks.activity_runner"
_INDEX: Final = "quorate.services.objects.store.task_index"
_TABLE: Final = "quorate.services.objects.store.task_table"
_STATE: Final = "quorate.services.objects.store.state"
_TASK_TESTS: Final = "tests/components/services/objects/test_task_guarantees.py"


def _mutant(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, service=SHARDED_OBJECTS, check=check)


MUTANTS: Final = (
    _mutant(
        "last_attempt_decides_the_outcome",
        "A certain failure had no effect: a rejected attempt hides an earlier one whose response was lost",
        Change(_OUTCOMES, "task.outcome_unknown or outcome_unknown", "outcome_unknown"),
        check="unknown outcomes",
    ),
    _mutant(
        "idempotency_key_changes_with_each_attempt",
        "The idempotency key is stable: it includes the id of the attempt",
        Change(_RUNNER, "due.task.spec, due.key.decode()", 'due.task.spec, f"{due.key!r}{due.task.attempt_id}"'),
        check="idempotency keys",
    ),
    _mutant(
        "callback_recreates_its_object",
        "A deleted object gets no callback: the store ignores a deletion that happened while the task was pending",
        Change(_STATE, "task.predecessor in orphans or ", ""),
        check="deleted objects",
    ),
    _mutant(
        "call_to_another_shard_has_no_callback",
        "Each finished task has a callback: the commit that completes a call to another shard omits it",
        Change(_DELIVERY, "complete(completion, outcome.value)", "completion"),
        check="callbacks",
    ),
    _mutant(
        "next_cron_run_has_no_marker",
        "A cron task runs until it is cancelled: a transaction's named call uses up its marker in the first run",
        Change(_DELIVERY, ', *map(marker_of, successors(b"")))', ",)"),
        check="cron tasks",
    ),
    _mutant(
        "cron_run_repeats_its_time",
        "A cron task runs once for each time: the next run may have the time of the one that has just ended",
        Change(_OUTCOMES, "next_after_ms(max(now_ms, spec.due_ms))", "next_after_ms(spec.due_ms - 1)"),
        check="cron tasks",
    ),
    _mutant(
        "scheduled_calls_start_independently",
        "Calls to one object start in order: each is delivered and postponed on its own",
        Change(_INDEX, 'url.count("/") != 3', "True"),
        check=f"{_TASK_TESTS}::test_calls_to_another_shard_keep_their_order_through_its_outage",
    ),
    _mutant(
        "unchanged_schedule_is_replaced",
        "Declaring an unchanged schedule does nothing: it drops the current run",
        Change(_TABLE, "task.spec.cron and self._keep_schedule(replaced, task.spec, revision)", "False"),
        check="cron tasks",
    ),
    _mutant(
        "running_attempts_use_no_capacity",
        "Activities keep their concurrency limit: it applies only to the attempts that start together",
        Change(_RUNNER, "self.concurrency(queue) - self._running_counts[queue]", "self.concurrency(queue)"),
        check="activity limits",
    ),
)
