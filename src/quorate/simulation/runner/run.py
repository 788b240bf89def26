"""Executes one simulated run: starts a cluster, runs workloads under faults, heals it and checks the results.

```python
result = run(generate_plan(seed=7, options=PlanOptions(faults=("crash", "partition-isolation"))))
```

The cluster hosts one or several services. Each has its own group, clients and checkers, and they share the nodes' WAL.

The *safety phase* lasts from 0 to `plan.duration_s`. Clients run their workload while faults are injected. Operations
may fail, but no invariant may be violated.

In the *healing phase*, all faults end and the cluster must recover: it must have a leader, every client must make
progress, and all members must converge to the same state. Finally, the histories that the clients recorded are checked.
A disk that hangs forever still does while the clients must make progress. Its node is restarted only for the rest.

In the *liveness phase*, the plan's outages spare only a healthy core, which must serve clients while they last. See
`liveness.phase`. Afterwards, the cluster is healed and must converge again.

The protocol invariants and the agreement between stores are checked throughout, and the first violation ends the run.

A run depends only on its plan, so the same plan always gives the same `RunResult.digest`.
"""

from __future__ import annotations

import gc
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any, cast

from quorate.consensus.api.replica import Message, NodeId
from quorate.consensus.registry import PROTOCOLS
from quorate.node.config.config import MAX_CORE_NODES, StorageConfig
from quorate.node.config.protocols import CLUSTER_GROUP, format_protocols, parse_protocols, quorum_sizes
from quorate.node.groups.replica_factory import resolve_protocol
from quorate.services.sharded import SHARDED_SERVICE, AnyService, ShardedService
from quorate.simulation.faults import FAULTS, FaultContext
from quorate.simulation.faults.agents import AgentFaults
from quorate.simulation.faults.crashes import Rollout
from quorate.simulation.faults.disks import PersistentSlowDisk
from quorate.simulation.faults.groups import choose_late_service
from quorate.simulation.faults.hung_disk import can_serve_without
from quorate.simulation.faults.shards import MIN_NODES_FOR_RECOVERY, RecoverShards
from quorate.simulation.harness.cluster import (
    LATE_SERVICE_GROUP,
    PEER_PORT,
    ClusterSettings,
    SimulatedCluster,
    client_port,
    node_host,
    service_group_ids,
)
from quorate.simulation.harness.operator import members_of
from quorate.simulation.harness.release_operator import is_last_schema_running
from quorate.simulation.harness.workload import CheckedStore, SimulatedService, Workload, is_variant_seed
from quorate.simulation.harness.world import World
from quorate.simulation.invariants.observer import InvariantObserver
from quorate.simulation.invariants.registry import PROTOCOL_COVERAGE_KEYS
from quorate.simulation.invariants.shards import SHARDS_RECOVERED_KEY, ShardInvariants
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.liveness.outages import ROUND_TRIPS_MS, ZONES, generate_outages, generate_shard_outage
from quorate.simulation.liveness.phase import LivenessPhase
from quorate.simulation.liveness.shard_outages import SHARD_OUTAGE_WEIGHTS, ShardOutage
from quorate.simulation.runner.campaign import FULL_COVERAGE_MIN_RUNS
from quorate.simulation.runner.fault_generator import generate_injections
from quorate.simulation.runtime.cpu_cost import CpuCostModel
from quorate.simulation.runtime.gc_control import isolated_run
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.message_faults import MessageFaults
from quorate.simulation.runtime.network import Address
from quorate.simulation.runtime.plan import Plan, RunResult, service_names
from quorate.simulation.runtime.scheduler import DeadlockError, Simulation
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.tracing.labels import TrafficLabeler
from quorate.simulation.tracing.trace import FAULTS_PLACE, Trace
from quorate.simulation.workloads.objects.observed_store import ObservedStore
from quorate.simulation.workloads.registry import SERVICES

SPARE_NODES = 2
CLIENTS_START_S = 0.5
FAULTS_START_S = 1.0
PROGRESS_TIMEOUT_S = 40.0
"""The time for all clients to make progress after the faults end. Sessions may have to expire and clients to
reconnect.
"""
HUNG_NODE_WAIT_S = 10.0
"""The time after the faults end by which a hung node has disconnected, and the other nodes have started."""
FINISH_TIMEOUT_S = 40.0
MEMBERSHIP_TIMEOUT_S = 40.0
"""The time for membership changes to finish. Several nodes may have to resync, one after another."""
CONVERGENCE_TIMEOUT_S = 20.0
PENDING_READS_TIMEOUT_S = 5.0
"""The time for pending reads to finish. It is generous, because by then all clients have stopped and there is a
leader.
"""
GRACE_OPERATIONS = 40.0
"""Client timeouts are extended by the time that a client takes for this many operations, which is long at low rates."""
SLOW_DISK_TIMEOUT_FACTOR = 3.0
"""The timeouts above are multiplied by this factor when disks are permanently slow."""
SLOW_OBJECTS_STORAGE = StorageConfig(segment_bytes=1 << 18, snapshot_threshold_bytes=1 << 19)
"""The storage settings for the objects service on permanently slow disks.

Each segment repeats the schemas, which fill the simulator's usual 16 KiB. Most writes would then block the event loop
while they allocate a segment, which does not happen with a real segment size.
"""
MAX_LEADERLESS_S = 30.0
"""The longest that a group may have no leader after the faults end, even with slow disks."""
POLL_INTERVAL_S = 0.25
REQUIRED_COVERAGE = (
    "elections",
    "step downs",
    "snapshots sent",
    "snapshots installed",
    "reads confirmed",
    "reads failed",
    "messages dropped",
    "messages delayed",
    "messages duplicated",
    "connections reset",
    "crashes",
    "power losses",
    "torn writes",
    "partitions",
    "directories quarantined",
    "configuration changes",
    "joint configurations",
    "learners promoted",
    "members removed",
    "leaders removed",
    "resyncs",
    "transfers completed",
    "transfers aborted",
    "removed nodes exited",
    "wipe",
    "checksums compared",
    "groups created",
    "groups dropped",
    "replicas removed",
    "replicas returned",
    "writes to created groups",
)
"""The coverage counters that a campaign with all faults must hit, in addition to those of its protocols and service.

A check proves nothing if the situation that it checks never occurs.
"""
LATE_SHARDING_PROBABILITY = 0.3
"""The fraction of sharded runs that are first resharded when they already have data, up to a third into the run."""
DATA_NODES_PROBABILITY = 0.4
"""The fraction of sharded runs with five to nine nodes in which some are data nodes."""
RARE_SCENARIO_COVERAGE = (
    "elections in joint configuration",
    "stale term responses",
    "read responses after restart",
)
"""The coverage counters that the scenarios in `faults.scenarios.rare_paths` hit with every protocol."""
SNAPSHOT_TRUNCATION_KEY = "truncations by snapshot"
LATE_SERVICE_KEY = "services enabled"
RARE_COVERAGE = (
    "gaps filled",
    "void entries",
    "configurations learned in phase 1",
    SNAPSHOT_TRUNCATION_KEY,
    LATE_SERVICE_KEY,
    *RARE_SCENARIO_COVERAGE,
)
"""The coverage counters that only long campaigns are required to hit."""
MAX_TRACE_EVENTS = 50_000
"""The number of events that a trace keeps. It is far more than a report shows, but still bounds memory use."""


@dataclass(frozen=True, slots=True)
class PlanOptions:
    """The parameters from which a simulator `Plan` is generated for each seed. The fields are as in `Plan`."""

    protocol: str | None = None
    service: str = "zookeeper"
    nodes: int = 3
    clients: int = 10
    operations_per_s: float = 100.0
    duration_s: float = 60.0
    faults: tuple[str, ...] = tuple(FAULTS)
    shards: int = 1
    liveness: bool = False


def impossible_faults(plan: Plan) -> tuple[str, ...]:
    """Return the faults that cannot occur with a plan's nodes, shards and services."""
    has_objects = SHARDED_SERVICE in service_names(plan.service)
    return (
        *(name for name, fault in FAULTS.items() if fault.needs_shards and plan.shards == 1),
        *(name for name, fault in FAULTS.items() if fault.needs_objects and not has_objects),
        *(() if "consul" in service_names(plan.service) else [AgentFaults.name]),
        *(() if has_objects and plan.nodes >= MIN_NODES_FOR_RECOVERY else [RecoverShards.name]),
    )


def required_coverage(plan: Plan, runs: int) -> tuple[str, ...]:
    """Return the coverage counters that a campaign of `runs` plans like this one must hit if all faults are enabled."""
    protocols = _protocols_of(plan.protocol, plan.service)
    protocol_keys = dict.fromkeys(
        name for protocol in sorted(protocols) for name in PROTOCOL_COVERAGE_KEYS[protocol.partition(":")[0]]
    )
    services = _services_of(plan.service)
    service_keys = dict.fromkeys(name for service in services for name in service.required_coverage)
    required = (*REQUIRED_COVERAGE, *RARE_SCENARIO_COVERAGE, *protocol_keys, *service_keys)
    if plan.shards > 1:
        required += tuple(name for service in services for name in service.sharded_coverage)
    if RecoverShards.name not in impossible_faults(plan):
        required += (SHARDS_RECOVERED_KEY,)
    if len(services) > 1:
        required += (LATE_SERVICE_KEY,)
    if not any(service.supports_write_burst for service in services):
        # Only clients that write without waiting for responses leave such a long uncommitted tail on an isolated
        # leader.
        required = tuple(name for name in required if name != SNAPSHOT_TRUNCATION_KEY)
    return required if runs >= FULL_COVERAGE_MIN_RUNS else tuple(name for name in required if name not in RARE_COVERAGE)


def generate_plan(seed: int, options: PlanOptions, *, service: SimulatedService | None = None) -> Plan:
    """Generate the plan for a seed.

    A protocol with explicit quorum sizes does not support membership changes, so faults that need them are omitted.

    Args:
        seed: Determines the fault schedule and all other random choices of the run.
        options: The cluster size, workload and enabled faults.
        service: A custom service to use instead of those in `options.service`.

    Raises:
        KeyError: `options.faults` names an unknown fault.
    """
    for name in options.faults:
        if name not in FAULTS:
            raise KeyError(name)
    protocols = _protocols_of(options.protocol, options.service)
    base_protocols = frozenset(name.partition(":")[0] for name in protocols)
    clients_can_restart = any(each.clients_can_restart for each in _services_of(options.service, service))
    setting = FaultContext(
        options.nodes, options.clients, FAULTS_START_S, options.duration_s, base_protocols, clients_can_restart
    )
    has_objects = service is None and "objects" in service_names(options.service)
    has_consul = service is None and "consul" in service_names(options.service)
    setting = replace(setting, is_sharded=options.shards > 1, has_objects=has_objects, has_consul=has_consul)
    faults = options.faults
    if any(quorum_sizes(name) is not None for name in protocols):
        faults = tuple(name for name in faults if not FAULTS[name].changes_membership)
    shard_outages = (generate_shard_outage(seed),) if options.shards > 1 else ()
    injections = generate_injections(seed, setting, faults)
    if "releases" in service_names(options.service):
        # Its checks excuse no lost data, and its code lacks the classes that a shard outage calls.
        injections, shard_outages = tuple(each for each in injections if each.fault != RecoverShards.name), ()
    return Plan(
        seed=seed,
        protocol=options.protocol,
        service=",".join(service_names(options.service)),
        nodes=options.nodes,
        clients=options.clients,
        operations_per_s=options.operations_per_s,
        duration_s=options.duration_s,
        faults=faults,
        injections=injections,
        shards=options.shards,
        core_nodes=_choose_core_nodes(seed, options),
        liveness=options.liveness,
        outages=generate_outages(seed) + shard_outages if options.liveness else (),
        zones=ZONES if options.liveness else 0,
        round_trip_ms=Random(f"{seed}/round trip").choice(ROUND_TRIPS_MS) if options.liveness else 1,
    )


def _choose_core_nodes(seed: int, options: PlanOptions) -> int | None:
    random = Random(f"{seed}/data nodes")
    if options.shards > 1 and 5 <= options.nodes <= MAX_CORE_NODES and random.random() < DATA_NODES_PROBABILITY:
        return random.randint(3, options.nodes - 2)
    return None


def _services_of(spec: str, custom: SimulatedService | None = None) -> list[SimulatedService]:
    return [custom] if custom is not None else [SERVICES[name] for name in service_names(spec)]


def _protocols_of(protocol: str | None, service: str) -> frozenset[str]:
    """Return the names of all protocols that some group uses."""
    return frozenset(parse_protocols(protocol, service_names(service)).values())


def run(plan: Plan, *, record: bool = False, service: SimulatedService | None = None) -> RunResult:
    """Execute a plan and return its result. A violation is returned in the result, not raised.

    Args:
        plan: The run to execute.
        record: Whether to include a trace in the result. Tracing does not affect the run.
        service: A custom service to use instead of those in `plan.service`.
    """
    result = RunResult(plan)
    with isolated_run():
        simulated_run = _Run(plan, _services_of(plan.service, service), record)
        try:
            simulated_run.execute()
        except Violation as violation:
            result.violation = violation
            result.violated_at_s = simulated_run.simulation.now_s
            simulated_run.record_final_violation(violation)
            _clear_tracebacks(violation)
        result.coverage = simulated_run.coverage()
        result.digest = simulated_run.simulation.digest()
        result.simulated_s = simulated_run.simulation.now_s
        result.longest_stall_s = simulated_run.liveness.longest_stall_s
        result.longest_stall = simulated_run.liveness.longest_stall
        result.trace = simulated_run.simulation.trace
        simulated_run.close()
        del simulated_run
        gc.collect(0)  # No collection ran during the run, so all of its objects are in the youngest generation.
        gc.collect(1)  # They all survive the first pass if a coroutine's `finally` block creates a reference to one.
    return result


def _clear_tracebacks(error: BaseException | None) -> None:
    """Clear the local variables in an exception's tracebacks, which would otherwise keep the whole simulation alive."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__cause__ or error.__context__


class _ServiceReplicas:
    """Creates one service for each start of a node, and compares the stores of its replicas."""

    def __init__(
        self, service: SimulatedService, seed: int, simulation: Simulation, on_violation: Callable[[Violation], None]
    ) -> None:
        cpu_cost = CpuCostModel(simulation.running_machine, on_violation)
        self.checker = StateHashChecker(on_violation, cpu_cost.record_changes)
        self.stores: dict[NodeId, CheckedStore] = {}
        self.starts: dict[str, tuple[NodeId, float, int]] = {}
        """Maps each host to (node, time of its last start, highest state version of any store at that time)."""
        self.shard_invariants: ShardInvariants | None = None
        """Set if the service is going to be sharded. `stores` and `starts` then stay empty."""
        self._create = (service.create_variant if is_variant_seed(seed) else None) or service.create
        self._simulation = simulation

    def create_service(self, node: NodeId) -> AnyService:
        service: Any = self._create(node, self.checker)

        def create_store(*shard: int) -> CheckedStore:
            store: CheckedStore = service.create_store(*shard)
            if self.shard_invariants is not None:
                assert isinstance(store, ObservedStore)
                store.shard_invariants, store.is_observed = self.shard_invariants, False
                return store
            max_version = max((other.applied_count for other in self.stores.values()), default=0)
            self.starts[node_host(node)] = node, self._simulation.now_s, max_version
            self.stores[node] = store
            return store

        observed: AnyService = replace(service, create_store=create_store)
        if self.shard_invariants is None:
            return observed
        assert isinstance(observed, ShardedService)
        return replace(observed, create_router=partial(self._create_router, node, observed.create_router))

    def _create_router(self, node: NodeId, create: Callable[..., Any], *arguments: object) -> Any:
        """Return a router that starts observing each store when it becomes part of a replica."""
        router = create(*arguments)
        create_frontend = router.create_frontend

        def attach(shard: int, store: ObservedStore, group: object) -> Any:
            assert self.shard_invariants is not None
            store.is_observed, self.shard_invariants.replicas[shard][node] = True, store
            return create_frontend(shard, store, group)

        router.create_frontend = attach
        return router


class _Run:
    """Connects the simulation, cluster, faults, workloads and checkers of one run, and drives its phases."""

    def __init__(self, plan: Plan, services: Sequence[SimulatedService], record: bool) -> None:
        self.plan = plan
        self.simulation = Simulation(plan.seed)
        self._fault_coverage = Counter[str]()
        simulation = self.simulation
        cluster_protocol, late_position = plan.protocol, None
        if (late := choose_late_service(plan, len(services))) is not None:
            by_service = parse_protocols(plan.protocol, [service.name for service in services])
            name = services[late.position].name
            simulation.at(late.at_s, self._enable_service, name, by_service.pop(name))
            cluster_protocol, late_position = format_protocols(by_service), late.position
        by_group = dict(zip(service_group_ids(len(services), late_position), services, strict=True))
        if record:
            simulation.trace = Trace(MAX_TRACE_EVENTS)
            labelers = {client_port(group_id): service.describe for group_id, service in by_group.items()}
            simulation.network.describe = TrafficLabeler(PEER_PORT, labelers)
        simulation.on_unhandled = self._on_unhandled_error
        message_faults = MessageFaults(Random(f"{plan.seed}/mailbox"))
        members = range(plan.core_count())
        # A group that is created during the run may use any protocol.
        names = sorted({*PROTOCOLS, *_protocols_of(plan.protocol, plan.service)})
        protocols = {name: resolve_protocol(name, PROTOCOLS) for name in names}
        self._observer = InvariantObserver(
            members, self._on_violation, message_faults, self._trace if record else None, protocols
        )
        self._replicas = {
            group_id: _ServiceReplicas(service, plan.seed, simulation, self._on_violation)
            for group_id, service in by_group.items()
        }
        simulation.network.on_listening = self._on_listening
        self._violation: Violation | None = None
        self._leaderless_since_s: dict[int, float] = {}
        self._has_slow_disks = any(injection.fault == PersistentSlowDisk.name for injection in plan.injections)
        self._has_tasks = any(service.name == SHARDED_SERVICE for service in by_group.values())
        settings = ClusterSettings(
            plan.core_count(),
            self._create_services(0),
            cluster_protocol,
            SPARE_NODES,
            late_position=late_position,
            shards=plan.shards,
            data_nodes=plan.nodes - plan.core_count(),
            zones=plan.zones,
        )
        if self._has_slow_disks and self._has_tasks:
            settings = replace(settings, storage=SLOW_OBJECTS_STORAGE)
        for service in services:
            settings = replace(settings, storage=service.storage or settings.storage, quota_bytes=service.quota_bytes)
        self._cluster = SimulatedCluster(
            simulation, settings, protocols=self._observed_protocols, services=self._create_services
        )
        self._world = World(
            simulation,
            self._cluster,
            self._observer,
            plan.clients,
            self._on_violation,
            message_faults=message_faults,
            coverage=self._fault_coverage,
        )
        for group_id, service in by_group.items():
            if plan.shards > 1 and service.name == SHARDED_SERVICE:
                self._replicas[group_id].shard_invariants = self._world.shards.invariants
        self._workloads = [
            Workload(
                simulation,
                self._cluster.client_addresses(group_id),
                plan,
                service,
                self._replicas[group_id].checker,
                position,
                len(services),
                world=self._world,
            )
            for position, (group_id, service) in enumerate(by_group.items())
        ]
        self.liveness = LivenessPhase(self._world, plan, self._workloads)

    # --- callbacks -------------------------------------------------------------------------------------

    def _observed_protocols(self, node: NodeId) -> Any:
        def receive(sender: NodeId, items: list[tuple[int, Message]]) -> None:
            self._cluster.nodes[node].on_messages(sender, items)

        return self._observer.protocols(node, self._cluster.machine(node).true_s, receive)

    def _create_services(self, node: NodeId) -> list[AnyService]:
        return [replicas.create_service(node) for replicas in self._replicas.values()]

    def _enable_service(self, name: str, protocol: str) -> None:
        self._world.record_trace("fault", f"the operator enables {name}")
        self._world.groups.enable_service(name, protocol)

    def _on_listening(self, address: Address) -> None:
        """Check that a node accepts clients only after catching up to the state at its start, or after timing out."""
        host, port = address
        replicas = next((each for group_id, each in self._replicas.items() if client_port(group_id) == port), None)
        if replicas is None or host not in replicas.starts:
            return
        node, started_s, max_version = replicas.starts[host]
        version = replicas.stores[node].applied_count
        election_timeout_s = self._cluster.config(node).timing.longest_election_timeout_ms / 1000
        # Require only half of the timeout, because the node's clock may run fast.
        if version < max_version and self.simulation.now_s - started_s < election_timeout_s / 2:
            text = (
                f"node {node} started serving clients at state version {version}, before catching up to {max_version}"
            )
            self._on_violation(Violation("serving before catch-up", text))

    def _on_unhandled_error(self, machine: Machine, context: dict[str, Any]) -> None:
        error = context.get("exception")
        text = f"{machine.name}: {context.get('message')}: {error!r}"
        self.simulation.stop(Violation("unhandled error", text, machine.name).caused_by(error))

    def _on_violation(self, violation: Violation) -> None:
        """Stop the run because a checker found a violation.

        It is attributed to the running machine, if there is one.
        """
        machine = self.simulation.running_machine()
        if not violation.place and machine is not None:
            violation.place = machine.name
        self._record_violation(violation, self.simulation.now_s if machine is None else machine.true_s())
        self.simulation.stop(violation)

    def _trace(self, node: NodeId, kind: str, text: str) -> None:
        assert self.simulation.trace is not None
        self.simulation.trace.note(f"node-{node}", self._cluster.machine(node).true_s(), kind, text)

    def record_final_violation(self, violation: Violation) -> None:
        """Add the violation that ended the run to the trace, unless one has already been recorded."""
        self._record_violation(violation, self.simulation.now_s)

    def _record_violation(self, violation: Violation, time_s: float) -> None:
        trace = self.simulation.trace
        if trace is not None and self._violation is None:
            trace.note(violation.place or FAULTS_PLACE, time_s, "violation", str(violation))
        self._violation = self._violation or violation

    # --- phases ------------------------------------------------------------------------------

    def execute(self) -> None:
        """Run the safety, healing and liveness phases. Raise `Violation` if a check fails."""
        plan, simulation, workloads = self.plan, self.simulation, self._workloads
        try:
            self._world.start()
            for workload in workloads:
                simulation.at(CLIENTS_START_S, workload.start)
            if plan.shards > 1:
                random = Random(f"{plan.seed}/first reshard")
                at_s = random.uniform(0, plan.duration_s / 3) if random.random() < LATE_SHARDING_PROBABILITY else 0.0
                simulation.at(at_s, self._world.shards.start_sharding, plan.shards)
            self._world.schedule(plan.injections, FAULTS)
            simulation.run_until(plan.duration_s)
            self._world.heal()
            grace_s = GRACE_OPERATIONS * plan.clients / plan.operations_per_s
            if self._world.hung_nodes():
                self._serve_without_hung_nodes(PROGRESS_TIMEOUT_S + grace_s)
            for workload in workloads:
                workload.require_progress()
            self._wait_for(self._has_progress, PROGRESS_TIMEOUT_S + grace_s, "all clients to make progress")
            for workload in workloads:
                workload.stop()
            if self._has_tasks:
                self._world.shards.synchronize_clocks()
            self._wait_for_workloads(FINISH_TIMEOUT_S + grace_s)
            self._settle()
            for workload in workloads:
                for violation in workload.violations():
                    raise violation
            self._run_outages()
            if any(injection.fault == Rollout.name for injection in plan.injections):
                self._wait_for(
                    lambda: is_last_schema_running(self._world), PROGRESS_TIMEOUT_S, "a rollback", check="releases"
                )
        except DeadlockError as error:
            raise Violation("deadlock", str(error)) from error

    def _wait_for_workloads(self, timeout_s: float) -> None:
        """Wait until all clients have finished. A workload's limit restarts when its `count_finished_work` grows."""
        workloads, counted_s = self._workloads, dict[tuple[Workload, int], float]()

        def find_oldest_progress_s() -> float:
            return min(
                counted_s.setdefault((workload, workload.count_finished_work()), self.simulation.now_s)
                for workload in workloads
                if not workload.is_done()
            )

        self._wait_for(
            lambda: all(map(Workload.is_done, workloads)),
            timeout_s,
            "all clients to finish",
            find_start_s=find_oldest_progress_s,
        )

    def _run_outages(self) -> None:
        """Run the liveness phase: first the outages that spare a healthy core, and then those of single shards."""
        plan, servers = self.plan, {each.service_name: each.servers for each in self._workloads}
        with_core = [outage for outage in plan.outages if outage.kind not in SHARD_OUTAGE_WEIGHTS]
        if with_core:
            self.liveness.run(with_core)
            self._leaderless_since_s.clear()
            self._settle()
        for outage in plan.outages:
            if outage not in with_core and plan.shards > 1:
                ShardOutage(self._world, outage, servers[SHARDED_SERVICE]).run()
                self._leaderless_since_s.clear()
                self._settle()

    def _settle(self) -> None:
        """Wait until the healed cluster has converged, and compare the replicas."""
        self._wait_for(self._is_membership_settled, MEMBERSHIP_TIMEOUT_S, "all membership changes to finish")
        self._wait_for(self._are_groups_settled, MEMBERSHIP_TIMEOUT_S, "all changes to groups to finish")
        self._wait_for(self._are_shards_settled, MEMBERSHIP_TIMEOUT_S, "all slot moves and transactions to finish")
        self._wait_for(self._has_converged, CONVERGENCE_TIMEOUT_S, "all nodes to reach the same state version")
        self._wait_for(self._are_workloads_settled, CONVERGENCE_TIMEOUT_S, "anti-entropy and handoffs to finish")
        self._wait_for(self._has_no_pending_reads, PENDING_READS_TIMEOUT_S, "all pending read index requests to finish")
        # Run the check as a simulation step, so that a violation stops the simulation and is raised here.
        self.simulation.after(0.0, self._check_final_state)
        self.simulation.run_until(self.simulation.now_s)

    def _serve_without_hung_nodes(self, timeout_s: float) -> None:
        """Require progress while disks still hang, unless a quorum needs their nodes. Then restart these nodes."""
        world = self._world
        self.simulation.run_until(self.simulation.now_s + HUNG_NODE_WAIT_S)
        for workload in self._workloads:
            workload.require_progress()
        self._wait_for(
            lambda: (
                self._has_progress() or world.operator.is_recovering or not can_serve_without(world, world.hung_nodes())
            ),
            timeout_s,
            f"all clients to make progress without the hung nodes {world.hung_nodes()}",
        )
        world.coverage["served without hung nodes"] += bool(world.hung_nodes()) and self._has_progress()
        for node in world.hung_nodes():
            world.crash(node)()
        self._leaderless_since_s.clear()

    def _check_final_state(self) -> None:
        for stores in self._stores_by_group():
            for store in stores:
                store.check_state()
        for node in self._members():
            for group in self._cluster.nodes[node].groups():
                if divergent := group.corruption_checker.divergent_voters():
                    text = f"node {node} reports that the data of nodes {divergent} differs in group {group.group_id}"
                    self._on_violation(Violation("false corruption alarm", text))

    def _wait_for(
        self,
        condition: Callable[[], bool],
        timeout_s: float,
        description: str,
        check: str = "liveness",
        find_start_s: Callable[[], float] | None = None,
    ) -> None:
        """Run the simulation until `condition` holds, or raise a violation of `check` after `timeout_s`.

        The time counts from this call, or else from the latest result of `find_start_s`.
        """
        if self._has_slow_disks:
            timeout_s *= SLOW_DISK_TIMEOUT_FACTOR
        called_s = self.simulation.now_s
        while not condition():
            if self.simulation.now_s >= (find_start_s() if find_start_s else called_s) + timeout_s:
                raise Violation(
                    check,
                    f"timed out after {timeout_s:.0f} s waiting for {description} after the faults ended: "
                    f"{self._describe()}",
                )
            self._check_elections()
            self.simulation.run_until(self.simulation.now_s + POLL_INTERVAL_S)

    def _check_elections(self) -> None:
        """Detect an election livelock. The other limits are so generous that a lucky election would hide one."""
        now_s = self.simulation.now_s
        for group in (CLUSTER_GROUP, *self._world.service_groups()):
            if group == LATE_SERVICE_GROUP and self._world.groups.is_service_missing():
                continue  # A membership change delays its creation.
            # A shard that has lost its quorum waits for the operator and the recovery, not for an election.
            may_lack_quorum = self._world.operator.is_recovering and group in self._world.shards.groups().values()
            if may_lack_quorum or self._cluster.leader(group) is not None:
                self._leaderless_since_s.pop(group, None)
            elif now_s - self._leaderless_since_s.setdefault(group, now_s) > MAX_LEADERLESS_S:
                text = f"group {group} has had no leader for {MAX_LEADERLESS_S:.0f} s since the faults ended"
                raise Violation("liveness", f"{text}: {self._describe()}")

    def _has_progress(self) -> bool:
        has_leaders = all(self._cluster.leader(group_id) is not None for group_id in self._world.service_groups())
        return has_leaders and all(workload.has_progressed() for workload in self._workloads)

    def _has_converged(self) -> bool:
        members = self._members()
        if self._world.operator.unsettled_reason() or not members:
            return False
        return all(len({store.applied_count for store in stores}) == 1 for stores in self._stores_by_group())

    def _stores_by_group(self) -> list[list[CheckedStore]]:
        """Return the members' stores for each unsharded service and for each shard."""
        members = self._members()
        by_group = [
            [each.stores[node] for node in members if node not in self._cluster.data_nodes]
            for each in self._replicas.values()
            if each.shard_invariants is None
        ]
        for group_id in self._world.shards.groups().values():
            groups = [self._cluster.group(node, group_id) for node in members]
            by_group.append([cast(CheckedStore, group.store) for group in groups if group is not None])
        return by_group

    def _members(self) -> list[NodeId]:
        return sorted(members_of(self._world.operator.latest_members()))

    def _is_membership_settled(self) -> bool:
        return not self._world.operator.unsettled_reason()

    def _are_groups_settled(self) -> bool:
        return not self._world.groups.unsettled_reason()

    def _are_shards_settled(self) -> bool:
        return not self._world.shards.unsettled_reason()

    def _are_workloads_settled(self) -> bool:
        return not any(workload.unsettled_reason() for workload in self._workloads)

    def _has_no_pending_reads(self) -> bool:
        """Return whether every read has been confirmed or failed.

        A client would wait for a pending one until it disconnects.
        """
        return not any(
            self._observer.groups[group_id].pending_read_ids(node)
            for group_id in self._world.service_groups()
            for node in self._members()
            if self._cluster.group(node, group_id) is not None
        )

    def _describe(self) -> str:
        nodes = "; ".join(
            f"group {group_id} on node {node}: {role} in term {term}, leader {leader}, applied {applied}"
            for group_id in self._world.service_groups()
            for node, (role, leader, term, applied) in sorted(self._cluster.describe(group_id).items())
        )
        unsettled = self._world.operator.unsettled_reason() or self._world.groups.unsettled_reason()
        members = f"; members: {unsettled}" if unsettled else ""
        if unsettled := self._world.shards.unsettled_reason():
            members += f"; shards: {unsettled}"
        for unsettled in filter(None, map(Workload.unsettled_reason, self._workloads)):
            members += f"; replicas: {unsettled}"
        return f"{nodes}{members}; {self._completed()} operations completed in total"

    def _completed(self) -> int:
        return sum(workload.completed() for workload in self._workloads)

    # --- results and cleanup ---------------------------------------------------------------------------

    def coverage(self) -> Counter[str]:
        coverage = Counter[str]()
        for workload in self._workloads:
            coverage.update(workload.coverage)
        coverage.update(self._fault_coverage)
        coverage.update({name.replace("_", " "): count for name, count in self._observer.coverage().items()})
        coverage["connections reset"] += self.simulation.network.connections_reset
        coverage["operations"] = self._completed()
        coverage["checksums compared"] = sum(each.checker.checksums_compared for each in self._replicas.values())
        return coverage

    def close(self) -> None:
        """Kill all simulated machines, so that none outlives the run."""
        for host in list(self.simulation.machines):
            self.simulation.kill(host)
