"""Tests that shrinking isolates the cause of a failure in few runs, with any number of processes."""

from __future__ import annotations

import pytest

from quorate.simulation.runner.campaign import PlanRunner, Summary, summarize_result
from quorate.simulation.runner.shrink import ShrinkProgress, shrink
from quorate.simulation.runtime.plan import Injection, Plan
from tests.support.simulation.fake_runs import (
    CULPRIT,
    POISON,
    harmless_injections,
    run_failing_on_crash_then_poison,
    run_failing_some_seeds,
    run_poisoned,
)


def failure(run: PlanRunner, plan: Plan) -> Summary:
    summary = summarize_result(run(plan), 0.0)
    assert summary.check
    return summary


def poisoned_plan(harmless_count: int) -> Plan:
    injections = sorted([*harmless_injections(harmless_count), CULPRIT], key=lambda injection: injection.at_s)
    return Plan(seed=7, injections=tuple(injections))


@pytest.fixture(scope="module")
def shrunk() -> ShrinkProgress:
    progress = ShrinkProgress(failure(run_poisoned, poisoned_plan(40)), max_tries=200)
    shrink(progress, run_poisoned, jobs=2)
    return progress


@pytest.mark.integration
def test_only_the_causing_injection_remains(shrunk: ShrinkProgress) -> None:
    assert [(injection.fault, injection.at_s) for injection in shrunk.smallest.plan.injections] == [(POISON, 21.5)]
    assert shrunk.smallest.check == "poisoned", "a smaller plan must fail the same check"


@pytest.mark.integration
def test_durations_are_minimized(shrunk: ShrinkProgress) -> None:
    plan = shrunk.smallest.plan
    assert plan.injections[0].for_s <= 0.1
    assert plan.duration_s <= 21.8


def test_only_the_causing_client_remains_with_few_operations(shrunk: ShrinkProgress) -> None:
    assert shrunk.smallest.plan.client_numbers == (3,)
    assert shrunk.smallest.plan.max_operations == 8, "five are needed, and powers of two are tried"


def test_other_plan_fields_are_unchanged(shrunk: ShrinkProgress) -> None:
    plan = shrunk.smallest.plan
    assert (plan.seed, plan.nodes, plan.protocol, plan.clients) == (7, 3, None, 10)


def test_shrinking_takes_few_runs(shrunk: ShrinkProgress) -> None:
    assert shrunk.tries <= 80


@pytest.mark.integration
def test_result_is_independent_of_job_count(shrunk: ShrinkProgress) -> None:
    progress = ShrinkProgress(failure(run_poisoned, poisoned_plan(40)), max_tries=200)
    shrink(progress, run_poisoned, jobs=1)
    assert progress.smallest.plan == shrunk.smallest.plan
    assert progress.tries == shrunk.tries


@pytest.mark.integration
@pytest.mark.parametrize("max_tries", [1, 5])
def test_shrinking_stops_at_max_tries_with_best_result(max_tries: int) -> None:
    failed = failure(run_poisoned, poisoned_plan(40))
    progress = ShrinkProgress(failed, max_tries)
    shrink(progress, run_poisoned, jobs=2)
    assert progress.tries == max_tries
    assert len(progress.smallest.plan.injections) < len(failed.plan.injections), "later injections must be dropped"
    assert progress.smallest.check == "poisoned"


@pytest.mark.integration
def test_unconditional_failure_shrinks_to_empty_plan() -> None:
    plan = Plan(seed=13, injections=harmless_injections(20))
    progress = ShrinkProgress(failure(run_failing_some_seeds, plan), max_tries=100)
    shrink(progress, run_failing_some_seeds, jobs=2)
    assert progress.smallest.plan.injections == ()
    assert progress.smallest.plan.client_numbers == ()
    assert progress.smallest.plan.duration_s <= 0.1
    assert progress.tries <= 15


@pytest.mark.integration
def test_interrupt_keeps_smallest_plan_so_far() -> None:
    progress = ShrinkProgress(failure(run_poisoned, poisoned_plan(40)), max_tries=200)

    def interrupt() -> None:
        if progress.tries >= 6:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        shrink(progress, run_poisoned, jobs=2, on_tick=interrupt)
    assert len(progress.smallest.plan.injections) < 41
    assert CULPRIT in progress.smallest.plan.injections


@pytest.mark.integration
def test_several_causes_are_all_kept() -> None:
    injections = (
        Injection("crash", 1.0, 0.0, "0"),
        *harmless_injections(15, duration_s=5.0),
        Injection(POISON, 5.0, 0.0),
    )
    progress = ShrinkProgress(
        failure(run_failing_on_crash_then_poison, Plan(seed=1, injections=injections)), max_tries=200
    )
    shrink(progress, run_failing_on_crash_then_poison, jobs=2)
    assert progress.smallest.plan.injections == (injections[0], injections[-1])
