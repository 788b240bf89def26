"""ZAB under everything that a network and a disk may do to it, from seeds."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from quorate.consensus.zab import PROTOCOL
from tests.support.consensus.invariants import Invariants
from tests.support.consensus.random_walk import CLIMATES, Walk, walk_until_passed
from tests.support.consensus.zab_invariants import ZabInLab
from tests.support.marks import thorough


@dataclass(frozen=True, slots=True)
class Explored:
    walk: Walk
    zab: ZabInLab

    @property
    def invariants(self) -> Invariants:
        return self.walk.invariants

    @property
    def passed(self) -> dict[str, int]:
        installed = self.invariants.group.counts.snapshots_installed
        return self.walk.passed | self.zab.own.counts | {"snapshots installed": installed}


def explore(nodes: int, seed: int, steps: int) -> Explored:
    walk = Walk(PROTOCOL, nodes, seed)
    zab = ZabInLab(walk.lab, walk.invariants)
    walk.run(steps)
    return Explored(walk, zab)


@pytest.mark.parametrize(("nodes", "seeds", "steps"), [(3, 3, 2500), *thorough((5, 2, 3500))])
@pytest.mark.parametrize("climate", range(len(CLIMATES)))
def test_every_invariant_holds_on_a_walk(nodes: int, seeds: int, steps: int, climate: int) -> None:
    wanted = {"leaderships": 2, "commits": 4}
    wanted |= {"changes": 4} if CLIMATES[climate].change else {}
    walks = (explore(nodes, seed, steps).passed for seed in range(climate, 15 * len(CLIMATES), len(CLIMATES)))
    walk_until_passed(walks, wanted, at_least=seeds)


def test_the_walks_come_to_everything_that_a_leader_does() -> None:
    wanted = {"TRUNC": 4, "snapshots installed": 4, "histories accepted": 40, "hand-overs": 4, "barriers": 40}
    walk_until_passed((explore(3, seed, steps=2500).passed for seed in range(1, 100)), wanted, at_least=4)


def test_the_same_seed_walks_the_same_way() -> None:
    first, second = (explore(3, seed=5, steps=1500) for _ in range(2))
    assert first.invariants.committed == second.invariants.committed
    assert first.walk.lab.now_ms == second.walk.lab.now_ms


@pytest.mark.parametrize(("nodes", "seed"), [(3, 525), (3, 731), (5, 590), (5, 22)])
def test_walks_that_once_found_something(nodes: int, seed: int) -> None:
    assert explore(nodes, seed, steps=3000).invariants.committed
