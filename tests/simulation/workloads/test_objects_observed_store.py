"""Tests for the simulator's checks of cron runs and of the order of scheduled calls."""

from __future__ import annotations

import msgspec
import pytest

from quorate.objects.protocol.messages import TaskSpec
from quorate.services.objects.store.commands import AttemptFailure, Commit, Postpone, RetryTask, Task
from quorate.services.objects.store.task_commands import postpone
from quorate.services.objects.store.task_index import task_key
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.objects.observed_store import ObservedStore


def _run_at(due_ms: int, predecessor: bytes = b"") -> Task:
    spec = TaskSpec(due_ms, "/report/a/run", b"{}", (), name="run", cron="* * * * * *", timezone="UTC")
    return Task(spec, b"report\0a", predecessor=predecessor)


@pytest.mark.parametrize(("next_ms", "expected"), [(2000, []), (1000, ["cron tasks"])])
def test_next_cron_run_is_compared_with_the_scheduled_time_of_a_postponed_run(
    next_ms: int, expected: list[str]
) -> None:
    violations: list[Violation] = []
    store = ObservedStore(StateHashChecker(violations.append), 0, 0)
    store.write(Commit((), tasks=(_run_at(1000),)))
    [key] = store.tasks.due(1000, 1)
    assert isinstance(postpone(store, Postpone(key.decode(), 5000, is_failure=False)), int)
    store.write(Commit((), tasks=(_run_at(next_ms, key),), completed_tasks=(key.decode(),)))
    assert [violation.check for violation in violations] == expected


@pytest.mark.parametrize("cause", ["deferral", "failure", "operator"])
def test_only_an_operator_may_repeat_a_cron_time(cause: str) -> None:
    violations: list[Violation] = []
    store = ObservedStore(StateHashChecker(violations.append), 0, 0)
    store.write(Commit((), tasks=(_run_at(10_000),)))
    [key] = store.tasks.due(10_000, 1)
    failure = None if cause == "deferral" else AttemptFailure("error", 9000)
    postpone(store, Postpone(key.decode(), 10_000 if cause == "operator" else 9500, failure is not None, failure))
    if cause == "operator":
        store.apply([msgspec.msgpack.encode(RetryTask(key.decode()))], 9500)
    store.write(Commit((), tasks=(_run_at(10_000, key),), completed_tasks=(key.decode(),)))
    assert [violation.check for violation in violations] == ([] if cause == "operator" else ["cron tasks"])


@pytest.mark.parametrize(("order", "expected"), [((0, 1, 2), []), ((0, 2, 1), ["call order"])])
def test_call_that_overtakes_an_earlier_one_is_detected(order: tuple[int, ...], expected: list[str]) -> None:
    violations: list[Violation] = []
    store = ObservedStore(StateHashChecker(violations.append), 0, 0)
    specs = [TaskSpec(1000, "/workflow/b/_take_turn", b'{"number":%d}' % number, ()) for number in range(3)]
    revision = store.write(Commit((), tasks=tuple(Task(spec, b"workflow\0a") for spec in specs)))
    for index in order:
        store.write(Commit((), completed_tasks=(task_key(store.time_ms, revision, index).decode(),)))
    assert [violation.check for violation in violations] == expected
