"""The `snapshot` fault, which makes nodes take snapshots at arbitrary moments."""

from __future__ import annotations

from random import Random

from quorate.node.node import Node
from quorate.simulation.faults.base import Fault, FaultContext
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection


class ForcedSnapshot(Fault):
    """A simulator fault that makes the target nodes take a snapshot of all their groups."""

    name = "snapshot"
    description = "nodes take a snapshot, as if requested with POST /snapshot"

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [
            context.random_injection(
                random, self.name, (0.0, 0.0), random.choice(["all", context.random_victim(random)])
            )
        ]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        cluster = world.cluster
        for node_id in world.target_nodes(injection):
            node = cluster.nodes.get(node_id)
            if node is not None and node_id not in cluster.starting:
                cluster.machine(node_id).loop.call_soon(_request_snapshot, world, injection, node_id, node)
        return None


def _request_snapshot(world: World, injection: Injection, node_id: int, node: Node) -> None:
    if node.snapshotter.request_all():
        world.record_fault(injection, f"node-{node_id}")
