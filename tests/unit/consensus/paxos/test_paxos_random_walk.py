"""Multi-Paxos under everything that a network and a disk may do to it, from seeds."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.quorums import FlexibleQuorum, PhasedQuorum
from quorate.consensus.api.replica import ConsensusProtocol
from quorate.consensus.common.state import QuorumFactory
from quorate.consensus.paxos import PROTOCOL, flexible
from tests.support.consensus.lab import Lab
from tests.support.consensus.paxos_invariants import PaxosInLab
from tests.support.consensus.random_walk import CLIMATES, Walk, walk_until_passed
from tests.support.marks import thorough


@dataclass(frozen=True, slots=True)
class Explored:
    walk: Walk
    invariants: PaxosInLab

    @property
    def passed(self) -> dict[str, int]:
        return self.walk.passed | {"hand-overs": self.invariants.own.counts["hand-overs"]}


def explore(
    nodes: int,
    seed: int,
    steps: int,
    protocol: ConsensusProtocol = PROTOCOL,
    quorum_of: QuorumFactory = Configuration.quorum,
) -> Explored:
    watching: list[PaxosInLab] = []

    def watch(lab: Lab) -> PaxosInLab:
        watching.append(PaxosInLab(lab, quorum_of))
        return watching[0]

    walk = Walk(protocol, nodes, seed, watch)
    walk.run(steps)
    return Explored(walk, watching[0])


@pytest.mark.parametrize("nodes", [3, *thorough(5)])
@pytest.mark.parametrize("climate", range(len(CLIMATES)))
def test_every_invariant_holds_on_a_walk(nodes: int, climate: int) -> None:
    wanted = {"leaderships": 4, "commits": 20, "barriers": 1}
    wanted |= {"changes": 4} if CLIMATES[climate].change else {}
    wanted |= {"hand-overs": 2} if CLIMATES[climate].hand_over else {}
    seeds = range(climate, 15 * len(CLIMATES), len(CLIMATES))
    walk_until_passed((explore(nodes, seed, steps=3000).passed for seed in seeds), wanted, at_least=3)


@pytest.mark.parametrize(
    ("nodes", "phase_1_size", "phase_2_size"), [(4, 3, 2), *thorough((3, 3, 1), (5, 4, 2), (5, 2, 4))]
)
def test_every_invariant_holds_with_flexible_quorums(nodes: int, phase_1_size: int, phase_2_size: int) -> None:
    def quorum_of(configuration: Configuration) -> PhasedQuorum:
        return FlexibleQuorum(tuple(configuration.voters), phase_1_size, phase_2_size)

    protocol = flexible(phase_1_size, phase_2_size)
    seeds = [seed for seed, climate in enumerate(CLIMATES) if not climate.change]
    walks = (explore(nodes, seed, 1000, protocol, quorum_of).passed for seed in seeds)
    walk_until_passed(walks, {"leaderships": 4, "commits": 20}, at_least=len(seeds))


def test_the_same_seed_walks_the_same_way() -> None:
    first, second = (explore(3, seed=5, steps=1500) for _ in range(2))
    assert first.invariants.committed == second.invariants.committed
    assert first.walk.lab.now_ms == second.walk.lab.now_ms
