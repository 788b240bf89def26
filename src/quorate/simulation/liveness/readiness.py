"""Checks that a restarted node reports ready only after it has caught up."""

from __future__ import annotations

from quorate.node.admin.health import readyz
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.simulation.harness.cluster import SimulatedCluster
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.violation import Violation


def unready_reason(cluster: SimulatedCluster, node: int) -> str:
    """Return why the node fails `/readyz`, or "" if it passes."""
    if not cluster.is_serving(node):
        return "it is down or starting"
    return "; ".join(readyz(cluster.nodes[node].status())[1]["reasons"])


def is_partitioned_away(cluster: SimulatedCluster, node: int, group_id: int) -> bool:
    """Return whether a node cannot tell a shard from a lost one, as docs/operations/monitor.md allows.

    The node must reach the cluster group's leader and half of its voters. Together with its peers, it must reach no
    quorum of the shard.
    """
    shard, cluster_group = cluster.group(node, group_id), cluster.group(node, CLUSTER_GROUP)
    if shard is None or cluster_group is None:
        return False
    witnesses = {node, *filter(cluster.is_serving, cluster.nodes[node].connectivity.reachable)}
    reached = {peer for each in witnesses for peer in cluster.nodes[each].connectivity.reachable} - {node}
    voters, shard_voters = {*cluster_group.replica.configuration().voters}, {*shard.replica.configuration().voters}
    leader, peers = cluster_group.describe().leader, cluster.nodes[node].connectivity.reachable
    reaches_leader = (voters <= {node} or not voters.isdisjoint(peers)) if leader == node else leader in peers
    return (
        reaches_leader
        and 2 * len(witnesses & voters) >= len(voters)
        and cluster.leader(group_id) not in witnesses
        and len(reached & shard_voters) < shard.election_quorum()
    )


class CatchUpChecker:
    """Compares a node that has become ready with what the other nodes had applied while it was down."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._missed: dict[int, dict[int, tuple[int | None, int]]] = {}
        """For each node that has not been ready since it was down, each group's leader and applied index then."""

    def poll(self) -> None:
        """Raise `Violation` if a node is ready too early."""
        world, cluster = self._world, self._world.cluster
        for node in world.in_service:
            if not cluster.is_up(node):
                self._missed[node] = {
                    group: (cluster.leader(group), max(cluster.applied_index(each, group) for each in world.in_service))
                    for group in world.service_groups()
                }
            elif node in self._missed and not unready_reason(cluster, node):
                world.coverage["catch-ups checked"] += 1
                for group, (leader, index) in self._missed.pop(node).items():
                    # A shard that appears lost is exempt, so that a real loss does not make every node unready.
                    has_kept_leader = leader is not None and leader == cluster.leader(group)
                    is_available = has_kept_leader and not is_partitioned_away(cluster, node, group)
                    if is_available or group not in world.shards.groups().values():
                        self._check(node, group, index)

    def _check(self, node: int, group_id: int, index: int) -> None:
        group = self._world.cluster.group(node, group_id)
        # A replica that has returned to its node is a learner, although its initial configuration names that node.
        if group is not None and group.describe().role != "learner" and group.applied_index < index:
            text = (
                f"node {node} reports ready at index {group.applied_index} of group {group_id}, "
                f"but index {index} was applied before it started"
            )
            raise Violation("readiness", text, f"node-{node}")
