"""Runs the liveness phase: moves the zones apart, starts the probes, and checks their stalls during each outage.

The idea is from TigerBeetle's "Simulation Testing For Liveness" (2023). A fault that ends by itself hides every bug in
which the system merely waits for a repair. So the faults outside a healthy core stay until the checks have passed.

The phase starts from a settled cluster, after the histories have been checked. The members are then fixed, so that a
core stays one, and only the sparse probes run, so that minutes of simulated time are affordable.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import permutations
from random import Random
from types import MappingProxyType
from typing import Final

from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.services.sharded import SHARDED_SERVICE
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.operator import members_of
from quorate.simulation.harness.probe import Probe
from quorate.simulation.harness.workload import Workload
from quorate.simulation.harness.world import World
from quorate.simulation.liveness.outages import SLOW_KINDS, OutageFaults
from quorate.simulation.liveness.readiness import CatchUpChecker, unready_reason
from quorate.simulation.runtime.plan import Outage, OutageKind, Plan
from quorate.simulation.runtime.violation import Violation, format_error

MAX_STALL_S: Final = 4.0
MAX_STALL_ROUND_TRIPS: Final = 25
"""A call may stall for `MAX_STALL_S` and this many round trips between zones, which allows for a split vote."""
EXTRA_STALL_S: Final[Mapping[OutageKind, float]] = MappingProxyType(
    {"hung-disks": 8.0, "slow-disks": 12.0, "slow-links": 12.0, "slow-restart": 8.0}
)
"""A node that still responds takes longer to rule out than a silent one. Such a stall can cost a lock."""
CORE_RECOVERY_S: Final = 5.0
"""The additional stall after faults in the core, whose nodes have to restart and reconnect."""
MAX_LEADER_CHANGES: Final = 8
"""More changes of one group's leader during one outage count as oscillation."""
ISOLATING_KINDS: Final = ("silent-nodes", "silent-zone", "isolation")
READINESS_DELAY_S: Final = 15.0
"""After this long, the readiness of every node must reflect an outage of these kinds."""
PROBES_PER_SERVICE: Final = 2
PREFERRED_ZONE_PROBABILITY: Final = 0.3
WARM_UP_S: Final = 3.0
"""The time for the nodes and clients to measure the round trips before an outage."""
SLOW_WARM_UP_S: Final = 30.0
"""The time for the timeouts to shrink again after nodes have been slow."""
SETTLE_TIMEOUT_S: Final = 60.0
MIN_PAUSE_S, MAX_PAUSE_S = 1.0, 30.0
POLL_INTERVAL_S: Final = 0.1


class LivenessPhase:
    """Runs the outages of a plan on a settled cluster, and raises `Violation` if the core does not serve."""

    def __init__(self, world: World, plan: Plan, workloads: Sequence[Workload]) -> None:
        self.longest_stall_s = 0.0
        self.longest_stall = ""
        """Describes the call and the outage of `longest_stall_s`."""
        self._world = world
        self._simulation = world.simulation
        self._plan = plan
        self._workloads = workloads
        self._random = Random(f"{plan.seed}/liveness")
        self._members: list[int] = []
        self._probes: list[Probe] = []
        self._catch_up = CatchUpChecker(world)
        self._changed_at_s = 0.0
        """When the faults last started or ended, or the probes were woken."""

    def run(self, outages: Sequence[Outage]) -> None:
        world = self._world
        self._members = sorted(members_of(world.operator.latest_members()))
        self._changed_at_s = self._simulation.now_s
        was_slow = world.repair_slow_disks()
        self._start_probes()
        self._separate_zones()
        for outage in outages:
            self._run_for(SLOW_WARM_UP_S if was_slow else WARM_UP_S)
            self._wait_until_served()
            self._run_outage(outage)
            was_slow = outage.kind in SLOW_KINDS
        self._wait_until_served()
        for probe in self._probes:
            probe.stopping = True
            probe.wake()
        self._wait(lambda: next((f"{probe.name} has not finished" for probe in self._probes if probe.is_running), ""))

    # --- setup -------------------------------------------------------------------------------

    def _start_probes(self) -> None:
        for workload in self._workloads:
            if workload.probe is None:
                continue
            excluded = () if workload.service_name == SHARDED_SERVICE else self._world.cluster.data_nodes
            servers = [workload.servers[node] for node in self._members if node not in excluded]
            for number in range(PROBES_PER_SERVICE):
                machine = self._simulation.boot(f"10.0.3.{len(self._probes) + 1}", f"{workload.service_name}-{number}")
                probe = Probe(machine, servers, self._pause_s)
                self._probes.append(probe)
                task = self._simulation.start(machine, workload.probe(probe), "probe")
                task.add_done_callback(partial(_on_probe_done, probe))

    def _pause_s(self) -> float:
        """Return the probes' pause, which grows while nothing changes. That saves CPU time, and lets groups go idle."""
        return min(max(MIN_PAUSE_S, (self._simulation.now_s - self._changed_at_s) / 3), MAX_PAUSE_S)

    def _separate_zones(self) -> None:
        """Put each probe into the zone of a random node, delay the links between zones, and sometimes prefer a zone."""
        cluster = self._world.cluster
        zones = {node_host(node): cluster.zone(node) for node in self._members}
        zones |= {probe.machine.host: cluster.zone(self._random.choice(self._members)) for probe in self._probes}
        delay_s = self._plan.round_trip_ms / 2000
        for source, target in permutations(zones, 2):
            if zones[source] != zones[target]:
                self._simulation.network.link(source, target).delay_s = (0.9 * delay_s, delay_s)
        preferred = cluster.config(self._random.choice(self._members)).placement.zone
        if preferred and self._random.random() < PREFERRED_ZONE_PROBABILITY:
            self._world.record_trace("fault", f"the operator prefers leaders in {preferred}")
            self._world.shards.request(lambda operations: operations.set_leader_zone(preferred))

    # --- outages -----------------------------------------------------------------------------

    def _run_outage(self, outage: Outage) -> None:
        world = self._world
        faults = OutageFaults(world, outage, self._members, [probe.machine.host for probe in self._probes])
        extra_s = EXTRA_STALL_S.get(outage.kind, 0.0) + (CORE_RECOVERY_S if outage.core_faults_s else 0.0)
        limit_s = MAX_STALL_S + MAX_STALL_ROUND_TRIPS * self._plan.round_trip_ms / 1000 + extra_s
        for probe in self._probes:
            probe.must_keep_sessions = not extra_s
        core_undos = faults.disturb_core() if outage.core_faults_s else []
        self._run_for(outage.core_faults_s)
        faults.start()
        for undo in core_undos:
            undo()
        world.coverage[f"{outage.kind} outages"] += bool(faults.faulty)
        world.record_trace("fault", f"{faults}; the healthy core is {faults.core}")
        self._changed_at_s = self._simulation.now_s
        leaders = _LeaderChanges(world)
        end_s = self._changed_at_s + outage.for_s
        # A stall can start late, or have a limit beyond the end. The repair must not rescue such a call.
        while self._simulation.now_s < end_s or self._has_call_waiting_since(end_s - MAX_STALL_S):
            self._step()
            self._check_stalls(faults, limit_s)
            leaders.poll(faults)
            for probe in self._probes:
                probe.uses_deadlines = outage.kind not in SLOW_KINDS or leaders.are_among(faults.core)
        if outage.kind in ISOLATING_KINDS and outage.for_s >= READINESS_DELAY_S:
            self._check_readiness(faults)
        faults.end()
        world.record_trace("fault", f"{outage.kind} ends")
        self._changed_at_s = self._simulation.now_s

    def _has_call_waiting_since(self, time_s: float) -> bool:
        calls = (call for probe in self._probes for call in probe.calls)
        return any(call.waiting_since_s is not None and call.waiting_since_s <= time_s for call in calls)

    def _check_stalls(self, faults: OutageFaults, limit_s: float) -> None:
        for probe in self._probes:
            for call in probe.calls:
                if call.waiting_since_s is None:
                    continue
                stall_s = self._simulation.now_s - max(call.waiting_since_s, self._changed_at_s)
                if stall_s > self.longest_stall_s:
                    self.longest_stall_s, self.longest_stall = stall_s, f"{call.name} of {probe.name} during {faults}"
                if stall_s > limit_s + call.extra_s:
                    leaders = {group: self._world.leader(group) for group in self._world.service_groups()}
                    text = (
                        f"{call.name} of {probe.name} have stalled for {stall_s:.1f} s during {faults}, although nodes "
                        f"{faults.core} are a healthy core; round trip: {self._plan.round_trip_ms:g} ms; "
                        f"leaders by group: {leaders}; last error: {call.last_error or 'none'}"
                    )
                    raise Violation("stall", text, probe.name)

    def _check_readiness(self, faults: OutageFaults) -> None:
        """Check that a load balancer would choose the nodes of the core, and no isolated node."""
        cluster = self._world.cluster
        for node in faults.faulty:
            if not unready_reason(cluster, node):
                raise Violation("readiness", f"node {node} reports ready during {faults}", f"node-{node}")
        self._wait(partial(self._find_unready, faults.core))

    # --- waiting -----------------------------------------------------------------------------

    def _wait_until_served(self) -> None:
        """Wait until every node is ready, no replica is moving, and every call has succeeded again."""
        for probe in self._probes:
            probe.wake()
        self._changed_at_s = self._simulation.now_s
        self._run_for(MIN_PAUSE_S)
        started_s = self._simulation.now_s

        def find_problem() -> str:
            for probe in self._probes:
                if not probe.calls:
                    return f"{probe.name} has not started"
                for call in probe.calls:
                    if call.waiting_since_s is not None and (call.waiting_since_s <= started_s or not call.successes):
                        return f"{call.name} of {probe.name} still fail: {call.last_error or 'no response'}"
            replica_sets = self._world.operator.latest_directory().replica_sets().values()
            if any(each.is_changing for each in replica_sets):
                return "replicas are still moving"
            return self._find_unready(self._members)

        self._wait(find_problem)

    def _find_unready(self, nodes: Sequence[int]) -> str:
        for node in nodes:
            if reason := unready_reason(self._world.cluster, node):
                return f"the healthy node {node} is not ready: {reason}"
        return ""

    def _wait(self, find_problem: Callable[[], str]) -> None:
        deadline_s = self._simulation.now_s + SETTLE_TIMEOUT_S
        while problem := find_problem():
            if self._simulation.now_s > deadline_s:
                raise Violation("liveness", f"after waiting {SETTLE_TIMEOUT_S:g} s in the liveness phase, {problem}")
            self._step()

    def _run_for(self, duration_s: float) -> None:
        for _ in range(round(duration_s / POLL_INTERVAL_S)):
            self._step()

    def _step(self) -> None:
        self._simulation.run_until(self._simulation.now_s + POLL_INTERVAL_S)
        self._catch_up.poll()


class _LeaderChanges:
    """Detects a leadership that keeps moving, for example between a preferred zone and a better connected node."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._leaders = {group: world.cluster.leader(group) for group in (CLUSTER_GROUP, *world.service_groups())}
        self._counts = Counter[int]()

    def are_among(self, nodes: Sequence[int]) -> bool:
        """Return whether the latest leader of every service group is one of these nodes."""
        return all(leader in nodes for group, leader in self._leaders.items() if group != CLUSTER_GROUP)

    def poll(self, faults: OutageFaults) -> None:
        cluster = self._world.cluster
        for group_id, previous in self._leaders.items():
            if previous is not None and (group := cluster.group(previous, group_id)) and group.is_ready_leader():
                continue
            if (leader := cluster.leader(group_id)) is not None:
                self._leaders[group_id] = leader
                self._counts[group_id] += 1
                if self._counts[group_id] > MAX_LEADER_CHANGES:
                    text = f"the leader of group {group_id} has changed {self._counts[group_id]} times during {faults}"
                    raise Violation("leader oscillation", text)


def _on_probe_done(probe: Probe, task: asyncio.Task[None]) -> None:
    probe.is_running = False
    if not task.cancelled() and (error := task.exception()) is not None:
        probe.fail("client failed", f"{probe.name}: {format_error(error)}")
