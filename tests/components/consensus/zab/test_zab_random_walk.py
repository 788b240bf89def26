"""Seeded random tests of ZAB under network and disk faults."""

from __future__ import annotations

import pytest

from tests.support.consensus.random_walk import FAULT_PROFILES, walk_until_covered
from tests.support.consensus.zab_walk import run_walk
from tests.support.marks import soak


@pytest.mark.integration
@pytest.mark.parametrize(("nodes", "seeds", "steps"), [(3, 1, 2500), *soak((3, 3, 2500), (5, 2, 3500))])
@pytest.mark.parametrize("profile", range(len(FAULT_PROFILES)))
def test_invariants_hold_on_random_walks(nodes: int, seeds: int, steps: int, profile: int) -> None:
    required = {"elections": 2, "commits": 4}
    required |= {"changes": 4} if FAULT_PROFILES[profile].change else {}
    walks = (
        run_walk(nodes, seed, steps).coverage for seed in range(profile, 15 * len(FAULT_PROFILES), len(FAULT_PROFILES))
    )
    walk_until_covered(walks, required, at_least=seeds)


@pytest.mark.integration
def test_walks_cover_all_leader_actions() -> None:
    required = {"TRUNC": 4, "snapshots installed": 4, "histories accepted": 40, "leadership transfers": 4, "reads": 40}
    walk_until_covered((run_walk(3, seed, steps=2500).coverage for seed in range(1, 100)), required, at_least=4)


def test_walk_is_deterministic() -> None:
    first, second = (run_walk(3, seed=5, steps=1500) for _ in range(2))
    assert first.invariants.committed == second.invariants.committed
    assert first.walk.cluster.now_ms == second.walk.cluster.now_ms


@pytest.mark.parametrize(("nodes", "seed"), [(3, 525), (3, 731), (5, 590), (5, 22)])
def test_regression_seeds(nodes: int, seed: int) -> None:
    assert run_walk(nodes, seed, steps=3000).invariants.committed
