"""Runs a seeded random walk of Multi-Paxos with its invariant checker."""

from __future__ import annotations

from dataclasses import dataclass

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import ConsensusProtocol
from quorate.consensus.common.state import QuorumFactory
from quorate.consensus.paxos import PROTOCOL
from tests.support.consensus.paxos_invariants import PaxosChecker
from tests.support.consensus.random_walk import RandomWalk
from tests.support.consensus.sim_cluster import SimCluster


@dataclass(frozen=True, slots=True)
class WalkResult:
    """A finished walk and its invariant checker."""

    walk: RandomWalk
    invariants: PaxosChecker

    @property
    def coverage(self) -> dict[str, int]:
        return self.walk.coverage | {
            "leadership transfers": self.invariants.protocol_invariants.counts["leadership transfers"]
        }


def run_walk(
    nodes: int,
    seed: int,
    steps: int,
    protocol: ConsensusProtocol = PROTOCOL,
    quorum_of: QuorumFactory = Configuration.quorum,
) -> WalkResult:
    checkers: list[PaxosChecker] = []

    def make_checker(cluster: SimCluster) -> PaxosChecker:
        checkers.append(PaxosChecker(cluster, quorum_of))
        return checkers[0]

    walk = RandomWalk(protocol, nodes, seed, make_checker)
    walk.run(steps)
    return WalkResult(walk, checkers[0])
