"""Runs the router of a sharded service on one node, and implements the `RouterHost` through which it uses the node.

The router starts before the frontends of the local shards and stops after them. Its listener opens once the replicas
that the node had at that time have caught up. If there are several shards, it waits for a limited time, because one
slow shard must not keep clients from the others.

Routers exchange `ServiceMessage`s under the ID of the first shard's group, without a replica envelope.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import NodeId
from quorate.net.wire.admin import RouterStatus
from quorate.node.config.config import TimingConfig
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import EventualReport, ServiceMessage
from quorate.node.replication.outbox import Outbox
from quorate.node.runtime import NodeRuntime
from quorate.node.sharding.local_log import HostedLocalLog
from quorate.node.sharding.topology import Topology
from quorate.services.api import Frontend, FrontendConfig
from quorate.services.common.schema_registry import SchemaChange, SchemaRegistry
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap, SlotMove
from quorate.services.membership.commands import AnyCommand, ChangeSchemas, FinishSlotMove
from quorate.services.membership.frontend import ChangeRejectedError, ClusterFrontend, OutcomeUnknownError
from quorate.services.membership.sharding import remaining_slot_count
from quorate.services.sharded import ShardedService

_log = logging.getLogger(__name__)

IDLE_TICK_INTERVAL_MS: Final = 250
SIDE_EFFECT_PAUSE_MS: Final = 10_000
CONGESTED_BYTES: Final = 1 << 20
SHARD_WAIT_ELECTION_TIMEOUTS: Final = 3
"""How long the listener waits for its replicas if there are several shards. It is enough for an ordinary election."""


@dataclass(frozen=True, slots=True)
class RouterEnvironment:
    """The parts of a node that its routers use."""

    node_id: NodeId
    random: RandomSource
    timing: TimingConfig
    runtime: NodeRuntime
    driver: Driver
    outbox: Outbox
    connectivity: Connectivity
    admission: PeerAdmission
    """Knows the members even while the cluster group has no quorum."""
    cluster_frontend: Callable[[], ClusterFrontend | None]


class HostedRouter:
    """The router of one sharded service on one node. It implements `quorate.services.sharded.RouterHost`."""

    def __init__(
        self,
        service: ShardedService,
        config: FrontendConfig,
        group_id: int,
        topology: Topology | None,
        local_log: HostedLocalLog,
        environment: RouterEnvironment,
    ) -> None:
        """`group_id` is the group of the first shard. `topology` is None if the service was never resharded."""
        self.service_name = service.name
        self.config = config
        self.group_id = group_id
        self.node_id = environment.node_id
        self.random = environment.random
        self.local_log: Final = local_log
        self.is_open = False
        """Whether the listener serves clients."""
        self._paused_until_ms: int | None = None
        self._environment = environment
        self._shard_map = ShardMap({FIRST_SHARD: group_id})
        self._replicas: dict[ShardId, tuple[NodeId, ...]] = {}
        self._incoming: dict[ShardId, tuple[NodeId, ...]] = {}
        self._next_shard = FIRST_SHARD + 1
        self._schemas: SchemaRegistry | None = None
        if topology is not None:
            self.set_topology(topology)
        self._bound = asyncio.Event()
        self._opened = asyncio.Event()
        self._catching_up: dict[int, asyncio.Future[None]] = {}
        """The replicas that the listener waits for, by group ID."""
        self._next_idle_tick_ms = 0
        self._is_stopped = False
        self.router = service.create_router(self, config)

    # --- lifecycle ---------------------------------------------------------------------------

    def create_frontend(self, shard: ShardId, group: ReplicatedGroup) -> Frontend:
        """Return the frontend of a local replica. The caller must then run `open_shard`."""
        if not self.is_open:
            self._catching_up[group.group_id] = asyncio.get_running_loop().create_future()
        return self.router.create_frontend(shard, group.store, group)

    async def start(self) -> None:
        """Load the local state if necessary, and bind the listening address. Raises `OSError`."""
        await self.local_log.load(self.router)
        await self.router.start()
        self._bound.set()

    async def open(self) -> None:
        """Serve clients once the local replicas have caught up. Raises `OSError`."""
        limit_s = SHARD_WAIT_ELECTION_TIMEOUTS * self._environment.timing.election_timeout_ms / 1000
        while self._catching_up:
            await asyncio.wait([*self._catching_up.values()], timeout=limit_s)
            if len(self._shard_map.groups) > 1:
                break
        await self.router.open()
        self.is_open = True
        self._opened.set()

    async def open_shard(self, group: ReplicatedGroup) -> None:
        """Open a replica's frontend once it has caught up. The group counts as open when the listener is open too."""
        await self._bound.wait()
        await group.frontend.start()
        await group.catch_up(self._environment.timing.longest_election_timeout_ms)
        await group.frontend.open()
        self.stop_waiting_for(group.group_id)
        await self._opened.wait()
        group.mark_opened()

    def stop_waiting_for(self, group_id: int) -> None:
        """Let the listener open without this replica, which has caught up or was deleted."""
        if (caught_up := self._catching_up.pop(group_id, None)) is not None:
            caught_up.set_result(None)

    async def stop(self) -> None:
        self._is_stopped, self.is_open = True, False
        await self.router.stop()

    def _is_running(self) -> bool:
        return not self._is_stopped and (self.local_log.is_loaded or self.local_log.is_empty())

    # --- events ------------------------------------------------------------------------------

    def set_topology(self, topology: Topology) -> None:
        """Route with a newer topology. The caller must then call `on_topology_change`."""
        self._shard_map, self._replicas, self._next_shard = topology.shard_map, topology.replicas, topology.next_shard
        self._incoming = topology.incoming

    def set_schemas(self, registry: SchemaRegistry) -> None:
        """Use a newer registry, which may be that of a disabled service. Then call `on_topology_change`."""
        self._schemas = registry if registry.group == self.group_id else SchemaRegistry(registry.version)

    def on_topology_change(self) -> None:
        if self._is_running():
            self.router.on_topology_change()

    def receive(self, sender: NodeId, message: bytes) -> None:
        if not self._is_running():
            return
        try:
            self.router.on_message(sender, message)
        except ValueError as error:
            _log.error("%s: cannot decode a service message from node %d: %s", self.service_name, sender, error)

    def tick(self, now_ms: int) -> None:
        if self._is_running() and (now_ms >= self._next_idle_tick_ms or not self.router.is_idle()):
            self._next_idle_tick_ms = now_ms + IDLE_TICK_INTERVAL_MS
            self.router.tick(now_ms)

    def describe(self) -> RouterStatus:
        """Return this router's part of the node status."""
        return RouterStatus(
            service=self.service_name,
            group=self.group_id,
            serving=self.is_open,
            map_version=self._shard_map.version,
            shards={str(shard): group for shard, group in self._shard_map.groups.items()},
            remaining_slots=remaining_slot_count(self._shard_map),
            frontend=self.router.stats(),
            schemas=self.router.describe_schemas(),
            eventual=self.router.describe_eventual(),
        )

    def pause_side_effects(self) -> None:
        """Keep the router from starting activities. The pause expires, in case the removal is abandoned."""
        self._paused_until_ms = self.now_ms() + SIDE_EFFECT_PAUSE_MS

    def eventual_report(self) -> EventualReport | None:
        """Return the state of eventual replication, or None if the router has no such classes or data."""
        if (eventual := self.router.describe_eventual()) is None:
            return None
        shards = self._shard_map.groups if self._shard_map.version else ()
        return EventualReport(
            eventual.lag_ms,
            eventual.divergent_slots,
            eventual.handoff_slots,
            sum(self.node_id in self.replicas(shard) for shard in shards),
        )

    # --- services.sharded.RouterHost ---------------------------------------------------------

    def shard_map(self) -> ShardMap:
        return self._shard_map

    def replicas(self, shard: ShardId) -> Sequence[NodeId]:
        nodes = self._replicas.get(shard)
        if nodes is not None:
            return nodes
        return self.members() if shard in self._shard_map.groups else ()

    def voters(self, shard: ShardId) -> Sequence[NodeId]:
        voters, incoming = self._environment.admission.known_voters(), self._incoming.get(shard, ())
        replicas = self.replicas(shard)
        return [node for node in replicas if node in voters and node not in incoming] or replicas

    def incarnations(self) -> Mapping[NodeId, str]:
        incarnations = self._environment.admission.known_incarnations()
        return {node: incarnations[node] for node in self._with_router(incarnations)}

    def peers(self) -> Collection[NodeId]:
        return self._with_router(self._environment.admission.addresses())

    def members(self) -> Sequence[NodeId]:
        return self._with_router(self._environment.admission.known_members())

    def _with_router(self, nodes: Collection[NodeId]) -> list[NodeId]:
        """Return those of the nodes that run a router. Data nodes start theirs with the first reshard."""
        idle = () if self._shard_map.version else self._environment.admission.known_data_nodes()
        return [node for node in nodes if node not in idle]

    def zone_of(self, node: NodeId) -> str:
        return self._environment.admission.known_zone(node)

    def is_leaving(self) -> bool:
        return self._environment.admission.is_leaving()

    def is_about_to_leave(self) -> bool:
        return self._paused_until_ms is not None and (self.now_ms() < self._paused_until_ms or self.is_leaving())

    def exclusion_reason(self) -> str | None:
        return self._environment.admission.exclusion_reason()

    def is_dropped(self, shard: ShardId) -> bool:
        return shard not in self._shard_map.groups and shard < self._next_shard

    def is_connected(self, node: NodeId) -> bool:
        return node == self.node_id or self._environment.outbox.is_connected(node)

    def is_reachable(self, node: NodeId) -> bool:
        return self._environment.connectivity.reaches(node)

    def broken_links(self) -> Collection[NodeId]:
        return self._environment.connectivity.broken_links(self.now_ms())

    def is_congested(self, node: NodeId) -> bool:
        return self._environment.outbox.unsent_bytes(node) > CONGESTED_BYTES

    def send_message(self, node: NodeId, message: bytes) -> None:
        if node == self.node_id:
            asyncio.get_running_loop().call_soon(self.receive, node, message)
        elif self._environment.outbox.send_to_node(self.group_id, node, ServiceMessage(message)):
            self._environment.driver.schedule()

    async def finish_slot_move(self, move: SlotMove) -> bool:
        return await self._submit(FinishSlotMove(move))

    def schema_registry(self) -> SchemaRegistry | None:
        return self._schemas

    async def refresh_schemas(self) -> bool:
        frontend = self._environment.cluster_frontend()
        if frontend is None or self._is_stopped:
            return False
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        frontend.group.read_index(lambda is_confirmed: None if confirmed.done() else confirmed.set_result(is_confirmed))
        return await confirmed

    async def change_schemas(self, expected_version: int, change: SchemaChange) -> bool:
        return await self._submit(ChangeSchemas(self.group_id, expected_version, change))

    def fail(self, error: Exception) -> None:
        self._environment.runtime.fail(error)

    async def _submit(self, command: AnyCommand) -> bool:
        frontend = self._environment.cluster_frontend()
        if frontend is None or self._is_stopped:
            return False
        try:
            return (await frontend.submit(command)).problem is None
        except ChangeRejectedError, OutcomeUnknownError:
            return False

    def now_ms(self) -> int:
        return self._environment.runtime.now_ms()

    def wall_ms(self) -> int:
        return self._environment.runtime.wall_ms()
