"""Raft under everything that a network and a disk may do to it, from seeds."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from quorate.consensus.registry import PROTOCOLS
from tests.support.consensus.invariants import Invariants
from tests.support.consensus.raft_invariants import RaftInLab
from tests.support.consensus.random_walk import CLIMATES, Walk, walk_until_passed
from tests.support.marks import thorough


@dataclass(frozen=True, slots=True)
class Explored:
    walk: Walk
    handovers: int

    @property
    def invariants(self) -> Invariants:
        return self.walk.invariants

    @property
    def passed(self) -> dict[str, int]:
        return self.walk.passed | {"hand-overs": self.handovers}


def explore(nodes: int, seed: int, steps: int) -> Explored:
    walk = Walk(PROTOCOLS["raft"], nodes, seed)
    watcher = RaftInLab(walk.lab, walk.invariants)
    walk.run(steps)
    return Explored(walk, watcher.raft.counts["hand-overs"])


@pytest.mark.parametrize("nodes", [3, *thorough(5)])
@pytest.mark.parametrize("climate", range(len(CLIMATES)))
def test_every_invariant_holds_on_a_walk(nodes: int, climate: int) -> None:
    wanted = {"leaderships": 4, "commits": 30, "barriers": 4}
    wanted |= {"changes": 8} if CLIMATES[climate].change else {}
    wanted |= {"hand-overs": 4} if CLIMATES[climate].hand_over else {}
    seeds = range(climate, 15 * len(CLIMATES), len(CLIMATES))
    walk_until_passed((explore(nodes, seed, steps=5000).passed for seed in seeds), wanted, at_least=2)


def test_the_same_seed_walks_the_same_way() -> None:
    first, second = (explore(3, seed=5, steps=1500) for _ in range(2))
    assert first.invariants.committed == second.invariants.committed
    assert first.walk.lab.now_ms == second.walk.lab.now_ms
