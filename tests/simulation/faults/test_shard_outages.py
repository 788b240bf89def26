"""Tests the outages in which a shard loses its quorum between two steps of a commit or a slot move."""

from __future__ import annotations

import pytest

from quorate.simulation.liveness.shard_outages import SHARD_OUTAGE_S, SHARD_OUTAGE_WEIGHTS
from quorate.simulation.runner.run import PlanOptions, generate_plan, run
from quorate.simulation.runtime.plan import Outage, OutageKind, Plan


def check_outage(outage: Outage) -> None:
    plan = Plan(
        seed=1, service="objects", nodes=4, shards=2, clients=1, operations_per_s=5, duration_s=1, outages=(outage,)
    )
    result = run(plan)
    assert result.violation is None
    assert result.coverage[f"{outage.kind} outages"] == result.coverage["shard outages with a working partner"] == 1
    # With the source, the only shard that keeps its quorum may be the target, which has no other objects.
    assert result.coverage["writes served in shard outages"] or outage.kind.startswith("source")
    assert result.coverage["reads refused in shard outages"]


@pytest.mark.integration
def test_participant_keeps_its_part_while_the_primary_is_down() -> None:
    check_outage(Outage("primary-after-commit", SHARD_OUTAGE_S))


@pytest.mark.integration
def test_source_keeps_released_rows_while_the_target_is_down() -> None:
    check_outage(Outage("target-after-release", SHARD_OUTAGE_S))


@pytest.mark.soak
@pytest.mark.parametrize(
    "kind", ["primary-after-prepare", "participant-after-commit", "source-after-release", "source-after-adopt"]
)
def test_other_steps_survive_a_long_outage(kind: OutageKind) -> None:
    check_outage(Outage(kind, SHARD_OUTAGE_S))


@pytest.mark.parametrize("shards", [1, 3])
def test_only_sharded_plans_have_a_shard_outage(shards: int) -> None:
    plan = generate_plan(0, PlanOptions(service="objects", shards=shards, faults=(), liveness=True))
    assert (plan.outages[-1].kind in SHARD_OUTAGE_WEIGHTS) == (shards > 1)
