"""Runs a seeded random walk of ZAB with its invariant checker."""

from __future__ import annotations

from dataclasses import dataclass

from quorate.consensus.zab import PROTOCOL
from tests.support.consensus.invariants import InvariantChecker
from tests.support.consensus.random_walk import RandomWalk
from tests.support.consensus.zab_invariants import ZabChecker


@dataclass(frozen=True, slots=True)
class WalkResult:
    """A finished walk and its ZAB invariant checker."""

    walk: RandomWalk
    zab: ZabChecker

    @property
    def invariants(self) -> InvariantChecker:
        return self.walk.invariants

    @property
    def coverage(self) -> dict[str, int]:
        installed = self.invariants.group.counts.snapshots_installed
        return self.walk.coverage | self.zab.protocol_invariants.counts | {"snapshots installed": installed}


def run_walk(nodes: int, seed: int, steps: int) -> WalkResult:
    walk = RandomWalk(PROTOCOL, nodes, seed)
    zab = ZabChecker(walk.cluster, walk.invariants)
    walk.run(steps)
    return WalkResult(walk, zab)
