"""A cluster of real nodes on simulated machines, with operations to start, stop, kill and inspect them.

Each node has its own machine and disk. The node's code is unaware of the simulation: it gets an event loop, an
`NodeEnvironment` and a configuration, as in production.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from quorate.consensus.api.replica import ConsensusProtocol
from quorate.consensus.registry import PROTOCOLS
from quorate.node.config.address import Address
from quorate.node.config.config import (
    MAX_CORE_NODES,
    LimitsConfig,
    ListenConfig,
    NodeConfig,
    PlacementConfig,
    ReplicationConfig,
    StorageConfig,
)
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.groups.catalog import HostedService
from quorate.node.host.environment import ApplyLimits, NodeEnvironment
from quorate.node.node import Node
from quorate.node.rejoin import start_node
from quorate.node.replication.group import ReplicatedGroup
from quorate.services.membership.directory import FIRST_CREATED_GROUP
from quorate.services.sharded import AnyService
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation
from quorate.storage.datadir.atomic_rename import REASON_FILE_NAME

CLIENT_PORT, PEER_PORT, ADMIN_PORT = 2181, 3181, 4181
SERVICE_GROUP = 1
"""The group of the first service. Further services get the following group IDs and client ports."""
LATE_SERVICE_GROUP = FIRST_CREATED_GROUP
"""The group of a service that is enabled during the run. No other group may be created before it."""
ZONE_COUNTS = (0, 0, 2, 3, 4)
REBUILD_DELAYS_S = (2, 5, 300)
"""Each sharded run picks a number of zones and a delay. With a short one, ordinary faults make replicas move."""
LARGE_CLUSTER_ZONES = 3
APPLY_BATCH_SIZE = 4
"""Small, so that many other events interleave with the application of one entry."""


def node_host(node: int) -> str:
    return f"10.0.0.{node + 1}"


def client_port(group_id: int) -> int:
    return CLIENT_PORT + group_id - SERVICE_GROUP


def service_group_ids(count: int, late_position: int | None) -> list[int]:
    """Return the group ID of each of `count` services, of which the one at `late_position` is enabled later."""
    if late_position is None:
        return [*range(SERVICE_GROUP, SERVICE_GROUP + count)]
    group_ids = service_group_ids(count - 1, None)
    group_ids.insert(late_position, LATE_SERVICE_GROUP)
    return group_ids


def _reject_lost_history(report: str) -> None:
    raise Violation("false history alarm", f"no disk was rolled back: {report}")


def client_host(client: int) -> str:
    return f"10.0.1.{client + 1}"


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """The size, services, protocol and storage settings of a simulated cluster.

    Segments and snapshot thresholds are small, so that short runs produce many segments and snapshots. The log cache is
    small, so that a follower which is down for a few seconds needs a snapshot.
    """

    nodes: int
    """Number of core nodes that form the cluster."""
    services: Sequence[AnyService]
    protocol: str | None = "raft"
    """Consensus protocol as in `NodeConfig`."""
    spares: int = 0
    """Number of additional nodes, which are not members until they are added."""
    replication: ReplicationConfig = field(default_factory=lambda: ReplicationConfig(max_log_cache_bytes=1 << 11))
    storage: StorageConfig = field(
        default_factory=lambda: StorageConfig(segment_bytes=1 << 14, snapshot_threshold_bytes=1 << 16)
    )
    late_position: int | None = None
    """The position in `services` of one that the cluster is formed without, and that can be enabled later."""
    shards: int = 1
    """The number of shards that the objects service will get. With 1, it is never resharded."""
    data_nodes: int = 0
    """Number of data nodes that join at the start. If there are any, the first spare is a data node too."""
    zones: int = 0
    """Number of zones of an unsharded cluster. With 0, the nodes name no zone."""
    quota_bytes: int | None = None


class SimulatedCluster:
    """Starts, stops, kills and inspects the nodes of a simulated cluster by ID.

    The methods do not advance time, so run the simulation between calls.
    """

    def __init__(
        self,
        simulation: Simulation,
        settings: ClusterSettings,
        *,
        protocols: Callable[[int], Mapping[str, ConsensusProtocol]] | None = None,
        services: Callable[[int], Sequence[AnyService]] | None = None,
    ) -> None:
        self.simulation = simulation
        self.settings = settings
        self.nodes: dict[int, Node] = {}
        """Nodes whose process is running. A node that is still starting is also in `starting`."""
        self.starting: dict[int, asyncio.Task[None]] = {}
        self.initial_members = range(settings.nodes)
        """IDs of the nodes that bootstrap the cluster."""
        self.initial_nodes = range(settings.nodes + settings.data_nodes)
        """IDs of the initial members, followed by those of the data nodes that start with them."""
        self.all_node_ids = range(len(self.initial_nodes) + settings.spares)
        """IDs of the initial nodes, followed by those of the spares."""
        self.data_nodes = self.all_node_ids[settings.nodes : len(self.initial_nodes) + bool(settings.data_nodes)]
        """IDs of the nodes that are configured as data nodes."""
        self.service_groups = service_group_ids(len(settings.services), settings.late_position)
        """IDs of the groups of `settings.services`."""
        self.is_sharded = settings.shards > 1
        self.disks = {node: SimulatedDisk(f"{simulation.seed}/{node}") for node in self.all_node_ids}
        self.releases: dict[int, tuple[str, ...]] = {}
        """The release that each node runs from its next start, unless that is the first. See `release_operator`."""
        self.served_release: tuple[str, ...] = ()
        """The latest release that a node has accepted and that is not rolled back, so that clients may rely on it."""
        self.release_count = 0
        self.on_exit: Callable[[int, BaseException, bool], None] | None = None
        """Called when a node's process exits on its own, with the node, the error and whether it had started serving.

        If this is not set, such an exit ends the run.
        """
        self.on_power_loss: Callable[[int, int], None] | None = None
        """Called when a node loses power during an operation, with the node and the number of unsynced changes."""
        self.on_quarantine: Callable[[int, str], None] | None = None
        """Called with the node and the reason when a node quarantines its corrupt data directory and starts again."""
        self.on_lost_history: Callable[[str], None] = _reject_lost_history
        """Called with each report of lost or conflicting history. A test that rolls back a disk must replace it."""
        self.find_service: Callable[[int, str], HostedService | None] = lambda node, name: None
        """Returns a service that the cluster enables at run time, given the node and the service's name."""
        self._random = Random(f"{simulation.seed}/cluster")
        self._protocols = protocols or (lambda _: PROTOCOLS)
        self._services = services or (lambda _: settings.services)
        for node in self.all_node_ids:
            # The host is powered although no node runs yet, so connections are refused immediately.
            simulation.powered_hosts[node_host(node)] = None

    def config(self, node: int) -> NodeConfig:
        """Return the configuration of `node`. A spare is configured to join the initial members."""
        host = node_host(node)
        member_ids = sorted({*self.initial_members, node})
        members = {member: Address(node_host(member), PEER_PORT) for member in member_ids}
        listen = ListenConfig(
            Address(host, PEER_PORT), Address(host, ADMIN_PORT), {"zookeeper": Address(host, CLIENT_PORT)}
        )
        services = zip(self.settings.services, self.service_groups, strict=True)
        # Clients of objects discover the other nodes, and send each request to its shard's leader.
        advertise = {each.name: f"{host}:{client_port(group)}" for each, group in services if each.name == "objects"}
        return NodeConfig(
            "simulated",
            node,
            Path("unused"),
            members,
            listen,
            protocol=self.settings.protocol,
            join=node not in self.initial_members or None,
            advertise=advertise,
            replication=self.settings.replication,
            storage=self.settings.storage,
            limits=LimitsConfig(quota_bytes=self.settings.quota_bytes),
            placement=self._placement(node),
            role="data" if node in self.data_nodes else "core",
        )

    def _placement(self, node: int) -> PlacementConfig:
        """Return the node's zone and the rebuild delay, which the seed chooses in a sharded run."""
        if not self.is_sharded:
            return PlacementConfig(zone=f"zone-{node % self.settings.zones}" if self.settings.zones else "")
        random = Random(f"{self.simulation.seed}/placement")
        zone_count, rebuild_delay_s = random.choice(ZONE_COUNTS), random.choice(REBUILD_DELAYS_S)
        if len(self.initial_nodes) > MAX_CORE_NODES:
            zone_count = LARGE_CLUSTER_ZONES
        return PlacementConfig(zone=f"zone-{node % zone_count}" if zone_count else "", rebuild_delay_s=rebuild_delay_s)

    def zone(self, node: int) -> str:
        """Return the node's zone. A node that names none is a zone of its own."""
        return self._placement(node).zone or node_host(node)

    def client_addresses(self, group_id: int = SERVICE_GROUP) -> list[str]:
        """Return a service's addresses on all nodes including spares, so that clients survive membership changes."""
        return [f"{node_host(node)}:{client_port(group_id)}" for node in self.all_node_ids]

    def peer_address(self, node: int) -> str:
        return f"{node_host(node)}:{PEER_PORT}"

    # --- lifecycle -------------------------------------------------------------------------------------

    def start(self, node: int) -> None:
        """Boot the node's machine. The node starts serving a little later."""
        machine = self.simulation.boot(node_host(node), f"node-{node}")
        machine.release = self.releases.get(node, ())
        machine.on_death = lambda: self._on_machine_death(node)
        self.disks[node].attach(machine)
        task = self.simulation.start(machine, self._run_startup(node, machine), "node")
        self.starting[node] = task
        task.add_done_callback(lambda done: self._on_startup_done(node, machine, done))

    async def _run_startup(self, node: int, machine: Machine) -> None:
        random = Random(self._random.getrandbits(64))
        # Virtual time does not pass within an iteration, so use a zero budget to apply one batch per iteration.
        apply_limits = ApplyLimits(batch_size=APPLY_BATCH_SIZE, time_budget_s=0.0)
        environment = NodeEnvironment(
            self.disks[node],
            machine.wall_ms,
            machine.clock,
            random,
            monitor_loop_lag=False,
            apply_limits=apply_limits,
            on_lost_history=lambda report: self.on_lost_history(f"node {node}, {report}"),
        )
        hosted = [
            HostedService(group_id, service, node_host(node), client_port(group_id))
            for group_id, service in zip(self.service_groups, self._services(node), strict=True)
        ]
        late_position = self.settings.late_position
        late = None if late_position is None else hosted.pop(late_position)
        attempts: list[int] = []

        async def find_service(name: str) -> HostedService | None:
            return late if late is not None and late.service.name == name else self.find_service(node, name)

        def create_node(config: NodeConfig) -> Node:
            if attempts and self.on_quarantine is not None:
                self.on_quarantine(node, self._last_quarantine_reason(node))
            attempts.append(node)
            instance = self.nodes[node] = Node(
                config, environment, hosted, self._protocols(node), find_service=find_service
            )
            instance.failed.add_done_callback(
                lambda failed: self._on_failure(node, machine, failed.result(), was_serving=True)
            )
            return instance

        await start_node(self.config(node), self.disks[node], create_node)

    def _on_startup_done(self, node: int, machine: Machine, task: asyncio.Task[None]) -> None:
        if self.starting.get(node) is task:
            del self.starting[node]
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._on_failure(node, machine, error, was_serving=False)

    def _last_quarantine_reason(self, node: int) -> str:
        disk = self.disks[node]
        directories = [name for name in disk.list("") if name.startswith("damaged-")]
        newest = max(directories, key=lambda name: int(name.removeprefix("damaged-")))
        return disk.read(f"{newest}/{REASON_FILE_NAME}").decode(errors="replace").strip()

    def stop(self, node: int, on_stopped: Callable[[], None]) -> None:
        """Stop a node gracefully as SIGTERM does, and call `on_stopped` when its process has exited."""
        machine = self.machine(node)
        task = self.simulation.start(machine, self._run_shutdown(node), "stop")
        task.add_done_callback(
            lambda stop_task: self.simulation.after(0.0, self._on_shutdown_done, node, machine, stop_task, on_stopped)
        )

    async def _run_shutdown(self, node: int) -> None:
        starting = self.starting.get(node)
        if starting is not None:
            await asyncio.wait([starting])
        await self.nodes[node].stop()

    def _on_shutdown_done(
        self, node: int, machine: Machine, task: asyncio.Task[None], on_stopped: Callable[[], None]
    ) -> None:
        error = task.exception()
        if error is not None:
            self._exit_process(node, machine, error, was_serving=True)
        elif machine.alive:
            self.kill(node)
            on_stopped()

    def _on_failure(self, node: int, machine: Machine, error: BaseException, *, was_serving: bool) -> None:
        """End the process of a node that hit a fatal error, as `quorate node` does."""
        if not machine.alive:
            return
        self.simulation.after(0.0, lambda: self._exit_process(node, machine, error, was_serving=was_serving))

    def _exit_process(self, node: int, machine: Machine, error: BaseException, *, was_serving: bool) -> None:
        if not machine.alive:
            return
        self.kill(node)
        if self.on_exit is None:
            raise error
        self.on_exit(node, error, was_serving)

    def _on_machine_death(self, node: int) -> None:
        """Handle a power loss that occurred in the middle of an operation."""
        unsynced_count = self.clean_up_dead_node(node, power_loss=True)
        if self.on_power_loss is not None:
            self.on_power_loss(node, unsynced_count)

    def is_up(self, node: int) -> bool:
        return node_host(node) in self.simulation.machines

    def machine(self, node: int) -> Machine:
        return self.simulation.machines[node_host(node)]

    def kill(self, node: int, *, power_loss: bool = False) -> int:
        """Kill a node with SIGKILL or a power loss, and return the number of unsynced changes put at risk."""
        self.simulation.kill(node_host(node), power_loss=power_loss)
        return self.clean_up_dead_node(node, power_loss=power_loss)

    def clean_up_dead_node(self, node: int, *, power_loss: bool) -> int:
        """Remove a node whose machine is dead, and detach its disk.

        Return the number of unsynced changes after a power loss, and 0 otherwise.
        """
        self.nodes.pop(node, None)
        self.starting.pop(node, None)
        if power_loss:
            return self.disks[node].lose_power(self._random)
        self.disks[node].detach()
        return 0

    def wipe(self, node: int) -> None:
        """Erase the disk of a node that is down, so that it restarts without any state."""
        assert not self.is_up(node), f"cannot wipe node {node} while it is running"
        self.disks[node].wipe()

    # --- inspection ------------------------------------------------------------------------------------

    def group(self, node: int, group_id: int = SERVICE_GROUP) -> ReplicatedGroup | None:
        """Return a group of `node`, or None if the node is down, starting or not in a cluster."""
        running = self.nodes.get(node)
        if running is None or node in self.starting:
            return None
        return next((group for group in running.groups() if group.group_id == group_id), None)

    def is_serving(self, node: int) -> bool:
        """Return whether the node runs as a member. In a sharded cluster, it may hold no replica of any service."""
        return self.group(node, CLUSTER_GROUP if self.is_sharded else SERVICE_GROUP) is not None

    def leader(self, group_id: int = SERVICE_GROUP) -> int | None:
        """Return the group's leader if it is ready and a quorum of voters recognizes it."""
        groups = {node: group for node in self.nodes if (group := self.group(node, group_id)) is not None}
        for node, group in groups.items():
            if group.is_ready_leader():
                agreeing = [other for other, other_group in groups.items() if other_group.leadership.leader == node]
                if group.replica.configuration().quorum().is_quorum(agreeing):
                    return node
        return None

    def applied_index(self, node: int, group_id: int = SERVICE_GROUP) -> int:
        """Return the node's applied index in a group, or 0 if the node is down or not in a cluster yet."""
        group = self.group(node, group_id)
        return group.applied_index if group is not None else 0

    def describe(self, group_id: int = SERVICE_GROUP) -> dict[int, tuple[str, int | None, int, int]]:
        """Return the role, leader, term and applied index of each running node in a group."""
        described: dict[int, tuple[str, int | None, int, int]] = {}
        for node, running in self.nodes.items():
            if (group := self.group(node, group_id)) is None:
                described[node] = running.status().state, None, 0, 0
            else:
                leadership = group.leadership
                described[node] = leadership.role.value, leadership.leader, leadership.term, group.applied_index
        return described
