"""Tests that the targeted fault sequences reach their rare code paths without a violation."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from quorate.simulation.faults import FAULTS, FaultContext
from quorate.simulation.faults.scenarios.rare_paths import LOSS_S, PAXOS_GAP_SEQUENCE, RARE_PATH_SEQUENCES
from quorate.simulation.runner.run import (
    RARE_SCENARIO_COVERAGE,
    SNAPSHOT_TRUNCATION_KEY,
    PlanOptions,
    generate_plan,
    run,
)
from quorate.simulation.runtime.plan import Injection, Plan

BEGIN_S = 2.0
QUIET_S = 1.0
SEEDS = 12
"""Maximum number of seeds to try. Two or three are usually enough."""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("protocol", "coverage_keys"),
    [
        ("raft", (*RARE_SCENARIO_COVERAGE, SNAPSHOT_TRUNCATION_KEY)),
        ("paxos", ("configurations learned in phase 1",)),
    ],
)
def test_fault_sequences_reach_their_rare_paths(protocol: str, coverage_keys: tuple[str, ...]) -> None:
    coverage: Counter[str] = Counter()
    for seed in range(SEEDS):
        result = run(_plan_with_all_sequences(protocol, seed))
        assert result.violation is None, result.violation
        coverage += result.coverage
        if all(coverage[key] for key in coverage_keys):
            return
    raise AssertionError(f"{SEEDS} seeds did not cover {[key for key in coverage_keys if not coverage[key]]}")


@pytest.mark.integration
@pytest.mark.parametrize(("service", "nodes"), [("etcd", 3), ("zookeeper", 5)])
def test_paxos_gap_sequence_fills_gaps_and_voids_entries(service: str, nodes: int) -> None:
    end_s = BEGIN_S + PAXOS_GAP_SEQUENCE.duration_range_s[0]
    for seed in range(3):
        injections = tuple(PAXOS_GAP_SEQUENCE.generate(Random(seed), FaultContext(nodes, 10, BEGIN_S, end_s)))
        plan = Plan(seed=seed, protocol="paxos", service=service, nodes=nodes, duration_s=end_s, injections=injections)
        result = run(plan)
        assert result.violation is None, result.violation
        if result.coverage["gaps filled"] and result.coverage["void entries"]:
            return
    raise AssertionError("no seed both filled a gap and voided an entry")


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_only_paxos_campaigns_include_the_gap_sequence(protocol: str) -> None:
    plans = [generate_plan(seed, PlanOptions(protocol)) for seed in range(100)]
    count = sum(
        any(item.fault == "message-loss" and item.for_s == LOSS_S for item in plan.injections) for plan in plans
    )
    assert (count >= 8) if protocol == "paxos" else (count == 0)


def _plan_with_all_sequences(protocol: str, seed: int) -> Plan:
    random, at_s = Random(seed), BEGIN_S
    injections: list[Injection] = []
    for sequence in RARE_PATH_SEQUENCES:
        if sequence.protocol == protocol or (sequence.protocol is None and protocol == "raft"):
            length_s = sequence.duration_range_s[0]
            injections += sequence.generate(random, FaultContext(3, 10, at_s, at_s + length_s, frozenset({protocol})))
            at_s += length_s + QUIET_S
    ordered = tuple(sorted(injections, key=lambda injection: injection.at_s))
    return Plan(
        seed=seed, protocol=protocol, operations_per_s=50.0, duration_s=at_s, faults=tuple(FAULTS), injections=ordered
    )
