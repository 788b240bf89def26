"""Seeded random tests of Raft under network and disk faults."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from quorate.consensus.registry import PROTOCOLS
from tests.support.consensus.invariants import InvariantChecker
from tests.support.consensus.raft_invariants import RaftChecker
from tests.support.consensus.random_walk import FAULT_PROFILES, RandomWalk, walk_until_covered
from tests.support.marks import soak


@dataclass(frozen=True, slots=True)
class WalkResult:
    """A finished walk and the number of leadership transfers in it."""

    walk: RandomWalk
    leadership_transfers: int

    @property
    def invariants(self) -> InvariantChecker:
        return self.walk.invariants

    @property
    def coverage(self) -> dict[str, int]:
        return self.walk.coverage | {"leadership transfers": self.leadership_transfers}


def run_walk(nodes: int, seed: int, steps: int) -> WalkResult:
    walk = RandomWalk(PROTOCOLS["raft"], nodes, seed)
    checker = RaftChecker(walk.cluster, walk.invariants)
    walk.run(steps)
    return WalkResult(walk, checker.raft.counts["leadership transfers"])


@pytest.mark.integration
@pytest.mark.parametrize(("nodes", "min_walks"), [(3, 1), *soak((3, 2), (5, 2))])
@pytest.mark.parametrize("profile", range(len(FAULT_PROFILES)))
def test_invariants_hold_on_random_walks(nodes: int, min_walks: int, profile: int) -> None:
    required = {"elections": 4, "commits": 30, "reads": 4}
    required |= {"changes": 8} if FAULT_PROFILES[profile].change else {}
    required |= {"leadership transfers": 4} if FAULT_PROFILES[profile].transfer_leader else {}
    seeds = range(profile, 15 * len(FAULT_PROFILES), len(FAULT_PROFILES))
    walk_until_covered((run_walk(nodes, seed, steps=5000).coverage for seed in seeds), required, at_least=min_walks)


def test_walk_is_deterministic() -> None:
    first, second = (run_walk(3, seed=5, steps=1500) for _ in range(2))
    assert first.invariants.committed == second.invariants.committed
    assert first.walk.cluster.now_ms == second.walk.cluster.now_ms
