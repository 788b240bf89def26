"""Seeded random tests of Multi-Paxos under network and disk faults."""

from __future__ import annotations

import pytest

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.quorums import FlexibleQuorum, PhasedQuorum
from quorate.consensus.paxos import flexible
from tests.support.consensus.paxos_walk import run_walk
from tests.support.consensus.random_walk import FAULT_PROFILES, walk_until_covered
from tests.support.marks import soak

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("nodes", "min_walks"), [(3, 1), *soak((3, 3), (5, 3))])
@pytest.mark.parametrize("profile", range(len(FAULT_PROFILES)))
def test_invariants_hold_on_random_walks(nodes: int, min_walks: int, profile: int) -> None:
    required = {"elections": 4, "commits": 20, "reads": 1}
    required |= {"changes": 4} if FAULT_PROFILES[profile].change else {}
    required |= {"leadership transfers": 2} if FAULT_PROFILES[profile].transfer_leader else {}
    seeds = range(profile, 15 * len(FAULT_PROFILES), len(FAULT_PROFILES))
    walk_until_covered((run_walk(nodes, seed, steps=3000).coverage for seed in seeds), required, at_least=min_walks)


@pytest.mark.parametrize(("nodes", "phase_1_size", "phase_2_size"), [(4, 3, 2), *soak((3, 3, 1), (5, 4, 2), (5, 2, 4))])
def test_invariants_hold_with_flexible_quorums(nodes: int, phase_1_size: int, phase_2_size: int) -> None:
    def quorum_of(configuration: Configuration) -> PhasedQuorum:
        return FlexibleQuorum(tuple(configuration.voters), phase_1_size, phase_2_size)

    protocol = flexible(phase_1_size, phase_2_size)
    seeds = [seed for seed, profile in enumerate(FAULT_PROFILES) if not profile.change]
    walks = (run_walk(nodes, seed, 1000, protocol, quorum_of).coverage for seed in seeds)
    walk_until_covered(walks, {"elections": 4, "commits": 20}, at_least=len(seeds))


def test_walk_is_deterministic() -> None:
    first, second = (run_walk(3, seed=5, steps=1500) for _ in range(2))
    assert first.invariants.committed == second.invariants.committed
    assert first.walk.cluster.now_ms == second.walk.cluster.now_ms
