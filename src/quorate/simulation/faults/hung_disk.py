"""Simulator faults that make disks hang, and a check of how the cluster reacts while they do.

The other faults are judged after they have ended, but the cluster must cope with these while they last. `HungDisk`
outlasts all of the nodes' timeouts, and then the disks respond again. With `PersistentHungDisk`, they never do.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from random import Random

from quorate.node.admin.health import readyz
from quorate.node.config.protocols import CLUSTER_GROUP, quorum_sizes
from quorate.simulation.faults.base import Fault, FaultContext, combine_undos
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.disk import SYNC_LATENCY_S
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.plan import Injection
from quorate.simulation.runtime.violation import Violation

THREADED_SYNC_S = 0.04
"""Syncs of up to this duration make a node sync in a thread."""
CHECK_FROM_S, CHECK_UNTIL_S = 8.0, 11.0
"""The cluster must have reacted at some moment in this period after the disks began to hang."""
CHECK_INTERVAL_S = 0.25


class HungDisk(Fault):
    """A simulator fault that keeps the syncs of the target nodes from returning.

    For the first `amount` seconds, the disks are only slow, so that the hang hits a sync in a thread. Otherwise, it
    blocks the event loop of a node that is busy.
    """

    name = "hung-disk"
    description = "syncs do not return for longer than any timeout"
    amount_range = (0.0, 100.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        slow_s = random.choice([0.0, 1.0, 1.0])
        # Unlike "majority", a pair may consist of followers.
        pair = ",".join(map(str, random.sample(range(context.nodes), min(2, context.nodes))))
        target = pair if random.random() < 0.3 else context.random_victims(random)
        return [context.random_injection(random, self.name, (12.5, 16.0), target, slow_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes, simulation = world.target_nodes(injection), world.simulation
        world.record_fault(injection, f"{nodes}, after {injection.amount:g} s")
        check = _HungDiskCheck(world, nodes) if _is_undisturbed(world) else None
        end_s = simulation.now_s + injection.for_s
        undos = [world.fault_state.slow_syncs(node, THREADED_SYNC_S) for node in nodes if injection.amount]
        active = [True]

        def hang() -> None:
            if active:
                undos.extend(world.fault_state.hang_syncs(node, end_s) for node in nodes)
                if check is not None:
                    simulation.after(CHECK_FROM_S, check.start)

        def undo() -> None:
            active.clear()
            if (undo_all := combine_undos(undos)) is not None:
                undo_all()
            for node in nodes:
                # A blocked sync has already been charged its whole duration, so an earlier end takes a reboot.
                if simulation.now_s + 1 < end_s and _is_blocked(world, node, end_s - simulation.now_s - 1):
                    world.crash(node)()

        simulation.after(injection.amount, hang)
        return undo


class PersistentHungDisk(Fault):
    """A simulator fault that keeps the syncs of the target nodes from ever returning. Only a restart repairs a disk.

    The hang continues in the healing phase, so all clients must make progress without these nodes. `amount` is as in
    `HungDisk`.
    """

    name = "persistent-hung-disk"
    description = "syncs never return until the node is killed, even after all other faults have ended"
    amount_range = (0.0, 100.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        # It starts late, because the next crash of the node ends it.
        at_s = max(context.begin_s, context.end_s - random.uniform(2.0, 15.0))
        target, slow_s = context.random_victim(random), random.choice([0.0, 1.0, 1.0])
        return [Injection(self.name, at_s, context.end_s - at_s, target, slow_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes = [node for node in world.target_nodes(injection) if world.cluster.is_up(node)]
        if nodes:
            world.record_fault(injection, f"{nodes}, after {injection.amount:g} s")

        def hang(node: int, machine: Machine) -> None:
            if machine.alive:
                world.until_restart(node, world.fault_state.hang_syncs(node, math.inf))

        for node in nodes:
            world.until_restart(node, world.fault_state.slow_syncs(node, THREADED_SYNC_S if injection.amount else 0.0))
            world.simulation.after(injection.amount, hang, node, world.cluster.machine(node))
        return None


def can_serve_without(world: World, hung: Collection[int], group_id: int | None = None) -> bool:
    """Return whether the other nodes form every quorum, in each configuration that a replica of any group has.

    With `group_id`, only that group counts.
    """
    cluster = world.cluster
    for node in cluster.nodes:
        if node in cluster.starting:
            continue
        for group in cluster.nodes[node].groups():
            configuration = group.replica.configuration()
            working = [
                voter
                for voter, incarnation in (configuration.voters | configuration.old_voters).items()
                if voter not in hung
                and cluster.group(voter, group.group_id) is not None
                and incarnation.startswith(cluster.nodes[voter].local_identity().incarnation)
            ]
            sizes = quorum_sizes(group.protocol.name)
            has_quorum = configuration.quorum().is_quorum(working) if sizes is None else len(working) >= max(sizes)
            if configuration.voters and not has_quorum and group_id in (None, group.group_id):
                return False
    return True


def _is_undisturbed(world: World) -> bool:
    """Return whether no fault is active, and all nodes serve."""
    cluster = world.cluster
    return not (world.has_active_faults() or world.hung_nodes()) and all(
        cluster.is_serving(node) and cluster.disks[node].sync_s == SYNC_LATENCY_S for node in world.in_service
    )


def _is_blocked(world: World, node: int, for_s: float = 0.0) -> bool:
    """Return whether the node's event loop stays blocked for more than `for_s`."""
    return world.cluster.is_up(node) and world.cluster.machine(node).busy_until_s > world.simulation.now_s + for_s


class _HungDiskCheck:
    """Checks that hung nodes fail their readiness check, and that each group either commits or has no leader.

    The check is abandoned if another fault starts. It skips a group whose members change.
    """

    def __init__(self, world: World, hung: Sequence[int]) -> None:
        self._world = world
        self._hung = hung
        self._injection_count = world.injection_count
        self._deadline_s = 0.0
        self._configurations = {}
        self._last_indexes: dict[int, int] = {}
        """The index that each group must commit."""
        for group_id in (CLUSTER_GROUP, *world.service_groups()):
            leader = world.cluster.leader(group_id)
            group = None if leader is None else world.cluster.group(leader, group_id)
            if group is None or quorum_sizes(group.protocol.name) is not None:
                continue
            status = group.replica.status()
            if group.replica.committed_config_version() >= 0 and {*status.voters} <= {leader, *status.caught_up}:
                self._configurations[group_id] = group.replica.configuration()

    def start(self) -> None:
        cluster = self._world.cluster
        self._deadline_s = self._world.simulation.now_s + CHECK_UNTIL_S - CHECK_FROM_S
        for group_id in self._configurations:
            leader = cluster.leader(group_id)
            if leader is not None and (group := cluster.group(leader, group_id)) is not None:
                self._last_indexes[group_id] = group.replica.status().last_index
        self._poll()

    def _poll(self) -> None:
        world = self._world
        if world.injection_count != self._injection_count or not world.has_active_faults():
            return
        for group_id in [*self._configurations]:
            if self._find_group_problem(group_id) is None:
                del self._configurations[group_id]
        problems = [*self._node_problems(), *filter(None, map(self._find_group_problem, self._configurations))]
        if not problems:
            world.coverage["hung disks checked"] += 1
        elif world.simulation.now_s < self._deadline_s:
            world.simulation.after(CHECK_INTERVAL_S, self._poll)
        else:
            text = f"the disks of nodes {self._hung} have hung for {CHECK_UNTIL_S:g} s, but {'; '.join(problems)}"
            world.on_violation(Violation("hung disk", text))

    def _node_problems(self) -> Iterator[str]:
        for node in self._hung:
            # A blocked node fails every check by not responding.
            if self._world.cluster.is_serving(node) and not _is_blocked(self._world, node):
                status = self._world.cluster.nodes[node].status()
                if not status.disk_hung or readyz(status)[0]:
                    yield f"node {node} does not report it"

    def _find_group_problem(self, group_id: int) -> str | None:
        cluster, configuration = self._world.cluster, self._configurations[group_id]
        groups = {node: cluster.group(node, group_id) for node in configuration.voters}
        replicas = {node: group for node, group in groups.items() if group is not None}
        if len(replicas) < len(groups) or any(g.replica.configuration() != configuration for g in replicas.values()):
            return None
        working = {node: group for node, group in replicas.items() if node not in self._hung}
        if len(replicas) > 1:
            for node in sorted(replicas.keys() - working.keys()):
                if not _is_blocked(self._world, node) and replicas[node].leadership.leader is not None:
                    return f"node {node} reports a leader of group {group_id}, so its clients stay"
        if not configuration.quorum().is_quorum(working):
            misled = [node for node, group in working.items() if group.leadership.leader is not None]
            return f"nodes {misled} report a leader of group {group_id}, which cannot commit" if misled else None
        leader = cluster.leader(group_id)
        if leader is None or leader not in working:
            return f"none of the other nodes leads group {group_id}"
        if working[leader].applied_index < self._last_indexes.get(group_id, 0):
            return f"group {group_id} commits nothing"
        return None
