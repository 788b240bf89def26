"""Tests the `rollout` fault, which deploys releases of the objects' code."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.services.objects.schemas.release_policy import ReleaseAction
from quorate.simulation.harness.release_operator import (
    ADDED_FIELD,
    COVERAGE_KEYS,
    HANDED_OVER_KEY,
    MAX_VERDICT_WAIT_S,
    UNSET_FIELD,
    ReleaseOperator,
)
from quorate.simulation.runner.run import PlanOptions, generate_plan, run
from quorate.simulation.runtime.plan import Injection, Plan, RunResult


@pytest.mark.integration
def test_every_kind_of_release_is_deployed_while_messages_are_lost() -> None:
    injections = (Injection("rollout", 1.0, 24.0, "", 0.3), Injection("message-loss", 1.0, 24.0, "all", 0.01))
    plan = Plan(
        seed=1, service="objects", clients=4, operations_per_s=30, duration_s=25.0, injections=injections, shards=1
    )
    result = run(plan)
    assert result.violation is None
    assert not [name for name in (*COVERAGE_KEYS.values(), HANDED_OVER_KEY) if not result.coverage[name]]
    assert result.coverage["problem version_mismatch"] and result.coverage["calls with versions"]


def run_with_slow_rollback(monkeypatch: pytest.MonkeyPatch, delay_s: float, duration_s: float) -> RunResult:
    """Deploy a release to one node, roll it back with a delay, and then deploy another release."""
    start_rollout, register = ReleaseOperator._start_rollout, SchemaRegistrar._act
    rollouts = [(UNSET_FIELD, 0), (ADDED_FIELD, 1)]

    def start_next_rollout(operator: ReleaseOperator) -> None:
        if rollouts:
            change, first_node = rollouts.pop(0)
            operator._changes = [change]
            start_rollout(operator)
            operator._remaining = [first_node]
            if change == UNSET_FIELD:  # Omit the new index, because the check of indexes would wait for the rollback.
                operator._target = operator._target[:-1]

    async def roll_back_slowly(registrar: SchemaRegistrar, code: Any) -> None:
        if registrar._action is ReleaseAction.TAKE_OVER:
            await asyncio.sleep(delay_s)
        await register(registrar, code)

    monkeypatch.setattr(ReleaseOperator, "_start_rollout", start_next_rollout)
    monkeypatch.setattr(SchemaRegistrar, "_act", roll_back_slowly)
    faults = (Injection("rollout", 1.0, duration_s - 1, "", 0.0),)
    return run(
        Plan(
            seed=1, service="objects", clients=2, operations_per_s=5, duration_s=duration_s, injections=faults, shards=1
        )
    )


@pytest.mark.integration
def test_rollback_that_never_happens_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    violation = run_with_slow_rollback(monkeypatch, delay_s=1e6, duration_s=15.0).violation
    assert violation is not None
    assert violation.check == "releases"
    assert "rollback" in str(violation)


@pytest.mark.integration
def test_rollback_may_finish_after_the_faults_end(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_with_slow_rollback(monkeypatch, delay_s=30.0, duration_s=15.0).violation is None


@pytest.mark.integration
def test_next_release_waits_for_a_slow_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run_with_slow_rollback(monkeypatch, delay_s=MAX_VERDICT_WAIT_S + 4, duration_s=30.0)
    assert result.violation is None
    assert result.coverage[COVERAGE_KEYS[UNSET_FIELD]] == result.coverage[COVERAGE_KEYS[ADDED_FIELD]] == 1


def test_rollouts_are_generated_only_for_objects() -> None:
    def has_rollouts(service: str) -> bool:
        plans = [generate_plan(seed, PlanOptions(service=service)) for seed in range(10)]
        return any(injection.fault == "rollout" for plan in plans for injection in plan.injections)

    assert has_rollouts("objects")
    assert not has_rollouts("etcd")
