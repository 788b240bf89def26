"""Tests the `rollout` fault, which deploys releases of the objects' code."""

from __future__ import annotations

import pytest

from quorate.lab.simulation.harness.release_operator import COVERAGE_KEYS, HANDED_OVER_KEY
from quorate.lab.simulation.runner.run import PlanOptions, generate_plan, run
from quorate.lab.simulation.runtime.plan import Injection, Plan


@pytest.mark.integration
def test_every_kind_of_release_is_deployed_while_messages_are_lost() -> None:
    injections = (Injection("rollout", 1.0, 24.0, "", 0.3), Injection("message-loss", 1.0, 24.0, "all", 0.01))
    plan = Plan(
        seed=1, service="objects", clients=4, operations_per_s=30, duration_s=25.0, injections=injections, shards=1
    )
    result = run(plan)
    assert result.violation is None
    assert not [name for name in (*COVERAGE_KEYS.values(), HANDED_OVER_KEY) if not result.coverage[name]]


def test_rollouts_are_generated_only_for_objects() -> None:
    def has_rollouts(service: str) -> bool:
        plans = [generate_plan(seed, PlanOptions(service=service)) for seed in range(10)]
        return any(injection.fault == "rollout" for plan in plans for injection in plan.injections)

    assert has_rollouts("objects")
    assert not has_rollouts("etcd")
