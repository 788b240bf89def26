"""Compares the final logs and dead letters of workflows with the attempts that ran, and with the clients' requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Final

from quorate.services.objects.tasks.activity_runner import MAX_POSTS_PER_HOST
from quorate.simulation.workloads.objects.workflows.fixtures import (
    CALLBACK_KINDS,
    CONCURRENCY,
    CRON_RUNS,
    FAILURE,
    MAX_ATTEMPTS,
    REOPEN,
    RESULT,
    START,
    STOP,
    TICK,
    TICK_KINDS,
    Event,
    ExternalAttempt,
    WorkflowPlan,
)

WORKFLOW_COVERAGE: Final = (
    *(f"{outcome} callbacks after {kind}" for outcome in (RESULT, FAILURE) for kind in CALLBACK_KINDS),
    *(f"cron tasks of {kind} finished" for kind in (*CALLBACK_KINDS, *TICK_KINDS)),
    "callbacks of deleted objects",
    "workflows recreated",
    "workflow dead letters retried",
    "failures with an unknown outcome",
    "attempts at the concurrency limit",
    "attempts of added activities",
)


@dataclass(slots=True)
class WorkflowRecord:
    """What the clients and the external systems know about one workflow."""

    plan: WorkflowPlan
    attempts: list[ExternalAttempt] = field(default_factory=list)
    was_retried: bool = False
    was_cancelled: bool = False
    """Whether an operator may have retried, or cancelled, its task or a callback."""


@dataclass(slots=True)
class FinalState:
    """What the cluster stores about one workflow once none of its tasks is pending."""

    log: list[Event]
    """The events up to the deletion, if there was one."""
    log_after_deletion: list[Event] | None
    effects: list[str]
    dead_letters: list[Event]
    """The callbacks that have not run, and a failure for a task that has no error callback."""

    def runs(self) -> list[Event]:
        events = [*self.log, *(self.log_after_deletion or ()), *self.dead_letters]
        return [event for event in events if event.kind in (RESULT, FAILURE, TICK)]


class WorkflowHistory:
    """Records the workflows of one run and their attempts, and checks them."""

    def __init__(self) -> None:
        self.records: dict[str, WorkflowRecord] = {}
        self.coverage: Counter[str] = Counter()
        self.advance_clocks: Callable[[int], None] = lambda time_ms: None
        """Advances the clocks of all nodes to at least this time."""
        self.resume_activities: Callable[[], None] = lambda: None
        """Lets an operator try to resume the activities that a restore or a shard recovery has paused."""
        self.stored_arguments: Callable[[str], Any] = lambda task_id: None
        """Reads the arguments of a task from a replica, because clients cannot see those of private callbacks."""
        self._running: list[ExternalAttempt] = []
        self._over_limit: set[str] = set()
        self._is_restored = False

    def for_restore(self) -> WorkflowHistory:
        """Return the history of a cluster that is restored from a backup, which may repeat the attempts so far."""
        restored = WorkflowHistory()
        restored.records = {key: replace(record, attempts=[*record.attempts]) for key, record in self.records.items()}
        restored._is_restored = True
        return restored

    def on_attempt(self, attempt: ExternalAttempt) -> None:
        self.records[attempt.workflow].attempts.append(attempt)
        self._running = [each for each in (*self._running, attempt) if each.is_running]
        count = sum(each.process is attempt.process and each.queue == attempt.queue for each in self._running)
        limit = MAX_POSTS_PER_HOST if attempt.queue == "post" else CONCURRENCY
        if count > limit:
            self._over_limit.add(attempt.workflow)
        self.coverage["attempts at the concurrency limit"] += count == limit
        self.coverage["attempts of added activities"] += attempt.queue not in ("post", "perform")

    def violations(self, key: str, state: FinalState, *, has_lost_data: bool) -> Iterator[tuple[str, str]]:
        """Yield (check, description) for each violation. `has_lost_data` says that a shard recovery affected it."""
        record = self.records[key]
        self._count(record, state)
        if key in self._over_limit:
            yield "activity limits", "an attempt started above the concurrency limit"
        yield from _check_unknown_outcomes(record, state, has_lost_data)
        if not has_lost_data:
            yield from _check_results(record, state)
            yield from _check_deletion(record, state)
            yield from (_check_cron if record.plan.is_cron else _check_single_task)(record, state)
            if not self._is_restored:
                yield from _check_attempts(record)

    def _count(self, record: WorkflowRecord, state: FinalState) -> None:
        coverage, kind = self.coverage, record.plan.kind
        for event in state.log:
            if event.kind in (RESULT, FAILURE):
                coverage[f"{event.kind} callbacks after {kind}"] += 1
                coverage["failures with an unknown outcome"] += event.outcome_unknown
        coverage[f"cron tasks of {kind} finished"] += len(state.runs()) >= CRON_RUNS
        coverage["callbacks of deleted objects"] += state.log_after_deletion is not None and bool(state.dead_letters)
        coverage["workflows recreated"] += bool(state.log_after_deletion)


def _check_unknown_outcomes(
    record: WorkflowRecord, state: FinalState, has_lost_data: bool
) -> Iterator[tuple[str, str]]:
    """Check that each failure that is reported as certain has a task without any effect, even in a lost history."""
    failures = [event for event in state.runs() if event.kind == FAILURE]
    certain_count = sum(not failure.outcome_unknown for failure in failures)
    if record.plan.kind in ("activity", "post"):
        if has_lost_data:
            certain_count = min(certain_count, 1)  # A partly lost deletion leaves the same failure in both logs.
        effective = {attempt.idempotency_key for attempt in record.attempts if attempt.has_effect}
        if certain_count > len({attempt.idempotency_key for attempt in record.attempts} - effective):
            yield "unknown outcomes", "a failure is reported as certain, but an attempt had an effect"
    elif certain_count < len(failures):
        yield "unknown outcomes", "the outcome of a call or transaction is reported as unknown"


def _check_results(record: WorkflowRecord, state: FinalState) -> Iterator[tuple[str, str]]:
    tasks = {attempt.result: attempt.idempotency_key for attempt in record.attempts if attempt.result}
    tasks |= {effect: effect for effect in state.effects}
    results = [event.result for event in state.runs() if event.kind == RESULT]
    if not tasks.keys() >= {*results}:
        yield "callbacks", "a callback received a result that no attempt has returned"
    elif len({tasks[result] for result in results}) < len(results):
        yield "callbacks", "one task delivered two results"
    if not record.was_cancelled and not {*results} >= {*state.effects}:
        yield "callbacks", "a call or transaction took effect, but its result was not delivered"


def _check_deletion(record: WorkflowRecord, state: FinalState) -> Iterator[tuple[str, str]]:
    kinds = [event.kind for event in state.log_after_deletion or ()]
    if TICK in kinds:
        yield "cron tasks", "a cron task survived the deletion of its object"
    elif kinds and kinds[0] not in (REOPEN, STOP):
        yield "deleted objects", "a callback recreated its object"
    elif (RESULT in kinds or FAILURE in kinds) and not record.was_retried:
        yield "deleted objects", "a callback reached an object that was created again"


def _check_single_task(record: WorkflowRecord, state: FinalState) -> Iterator[tuple[str, str]]:
    count, has_started = len(state.runs()), Event(START) in state.log
    if count > has_started:
        yield "callbacks", f"the task ended {count} times"
    if count < has_started and Event(STOP) not in state.log and not record.was_cancelled:
        yield "callbacks", "the task disappeared without a callback or a dead letter"


def _check_cron(record: WorkflowRecord, state: FinalState) -> Iterator[tuple[str, str]]:
    """Check the end of a cron task. `ObservedStore` checks that no two runs have the same time."""
    if Event(STOP) in state.log:
        if Event(TICK) in state.log[state.log.index(Event(STOP)) :]:
            yield "cron tasks", "a cron task ran after its cancellation"
    elif Event(START) in state.log and state.log_after_deletion is None and not record.was_cancelled:
        yield "cron tasks", "a cron task stopped although it was not cancelled"


def _check_attempts(record: WorkflowRecord) -> Iterator[tuple[str, str]]:
    counts = Counter(attempt.idempotency_key for attempt in record.attempts)
    if len(counts) > 1 and not record.plan.is_cron:
        yield "idempotency keys", f"the attempts of one task had the keys {[*counts]}"
    may_be_reset = record.was_retried and not record.plan.has_error_callback
    if record.plan.kind == "activity" and not may_be_reset and max(counts.values(), default=0) > MAX_ATTEMPTS:
        yield "activity limits", f"a task had more than {MAX_ATTEMPTS} attempts: {counts}"
