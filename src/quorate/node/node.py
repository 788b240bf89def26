"""The `Node` class, which assembles a node's components and starts and stops them in the right order.

A node that does not belong to a cluster yet has no groups and only performs peer handshakes. It starts its groups once
it has met the other initial members or an existing member has admitted it (see `membership.peer_admission`).

A running node is driven by peer messages (see `dispatcher`), client requests and a periodic tick. Consensus events go
through the `Driver`, which persists, sends and applies their effects. An unexpected exception halts the driver and
completes `Node.failed`, because a node in an unknown state must not acknowledge anything.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Mapping
from functools import partial
from typing import Any

from quorate._version import __version__
from quorate.common.runtime.memory import MemoryBudget
from quorate.consensus.api.replica import (
    ConsensusProtocol,
    Message,
    PeerDisconnected,
    Role,
    SendSnapshot,
)
from quorate.consensus.registry import PROTOCOLS
from quorate.net.peer.connection import Direction
from quorate.net.peer.handshake import Handshake, LocalIdentity
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.shared_secret_auth import SharedSecret
from quorate.net.peer.snapshot_transfer import SnapshotTransferHandler
from quorate.net.peer.transport import PeerTransport
from quorate.net.server.connection_budget import ConnectionShare
from quorate.net.server.errors import ContainedError
from quorate.net.server.input_scheduler import InputScheduler
from quorate.net.wire.admin import NodeStatus
from quorate.node.admin.cluster_api import ClusterApi
from quorate.node.admin.console import Console
from quorate.node.admin.operations import AdminOperations
from quorate.node.admin.schemas import check_schema
from quorate.node.admin.server import AdminListener, AdminRouter, CachedResponse, Handler, Route, read_only_routes
from quorate.node.admin.services import ServiceOperations
from quorate.node.admin.shards import ShardRoutes
from quorate.node.admin.status_stream import StatusStream
from quorate.node.admin.tasks import TaskRoutes
from quorate.node.backup.coordinator import BackupCoordinator
from quorate.node.backup.participant import BackupParticipant
from quorate.node.backup.schedule import BackupSchedule
from quorate.node.config.address import NO_ADDRESS, format_addresses
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP, CLUSTER_SERVICE, commit_quorums
from quorate.node.data_dir import DataDirectory, FormatRecorder, open_data_dir, schedule_quarantine
from quorate.node.dispatcher import MessageDispatcher
from quorate.node.groups.catalog import HostedService, ServiceCatalog, ServiceFinder
from quorate.node.groups.epoch import EpochStarter
from quorate.node.groups.manager import GroupManager
from quorate.node.groups.metadata import GroupMetadata
from quorate.node.groups.router_set import RouterSet
from quorate.node.host.environment import NodeEnvironment
from quorate.node.host.fd_limit import extra_peer_fds
from quorate.node.host.memory_limit import client_memory_bytes
from quorate.node.leaders.placement import LeaderPlacement
from quorate.node.leaders.transfer import LeaderTransfer
from quorate.node.membership.peer_admission import JoinState, PeerAdmission
from quorate.node.membership.peer_status import PeerTracker
from quorate.node.membership.reconciler import MembershipReconciler
from quorate.node.monitor import NodeMonitor
from quorate.node.monitoring.diagnostics import DiagnosticsReporter
from quorate.node.monitoring.metrics import PrometheusExporter
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import (
    BackupRequest,
    BackupResponse,
    PayloadCodec,
    PeerFrameDecoder,
    ServiceReport,
    Stopping,
    TransferRequest,
)
from quorate.node.replication.outbox import Outbox
from quorate.node.replication.quiescence import Quiescence
from quorate.node.runtime import NodeRuntime
from quorate.node.security.authorizer import Authorizer
from quorate.node.security.cluster_listeners import ClusterListeners
from quorate.node.security.context import SecurityContext
from quorate.node.sharding.controller import PlacementController
from quorate.node.sharding.hosted_router import HostedRouter, RouterEnvironment
from quorate.node.sharding.local_log import HostedLocalLog, LocalStorage
from quorate.node.sharding.operations import ShardOperations
from quorate.node.sharding.recovery import RecoveryCoordinator
from quorate.node.status import StatusReporter
from quorate.node.storage.disk_space import DiskSpace
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.node.storage.snapshotter import CorruptDataError, Snapshotter
from quorate.services.api import FrontendConfig, Group, Service
from quorate.services.membership.frontend import ClusterFrontend
from quorate.services.membership.store import ClusterStore
from quorate.storage.datadir.quarantine import has_quarantined_member
from quorate.storage.disk.api import DiskFullError

_log = logging.getLogger(__name__)

TICK_INTERVAL_S = 0.05
LINK_UPDATE_INTERVAL_MS = 250
SHUTDOWN_TRANSFER_TIMEOUT_MS = 800
MAX_PEER_FRAME_BYTES = 256 << 20
"""Larger than the most that one flush can send to a peer, which is `limits.max_in_flight_bytes` plus one entry."""


class Node:
    """One server of a cluster, which hosts the consensus groups, peer connections and admin API.

    Create it inside a running event loop. Call `start`, wait until `failed` completes or you want to shut down, and
    then call `stop`.

    Args:
        config: The node's validated configuration.
        environment: The disk, clocks and random generator, which are either real or simulated.
        services: The services with which a new cluster is formed. The node adds the cluster group itself. Later, the
            cluster's group directory decides which services run.
        protocols: The available consensus protocols, by name.
        security: TLS files, secrets and the audit log. The default only checks access to the admin API.
        find_service: Provides any other service that the cluster enables. Without it, the node refuses data
            directories and peers with other services.

    Example:
        ```python
        node = Node(config, environment, [build_service("etcd", config)])
        try:
            await node.start()
            error = await node.failed
        finally:
            await node.stop()
        ```
    """

    def __init__(
        self,
        config: NodeConfig,
        environment: NodeEnvironment,
        services: list[HostedService],
        protocols: Mapping[str, ConsensusProtocol] = PROTOCOLS,
        *,
        security: SecurityContext | None = None,
        find_service: ServiceFinder | None = None,
    ) -> None:
        self.config = config
        runtime = self._runtime = NodeRuntime(environment)
        self.failed = runtime.failed
        self._environment = environment
        security = self._security = security or SecurityContext(Authorizer(config))
        self._loop = asyncio.get_running_loop()
        self._started_s = self._loop.time()
        cluster = Service(CLUSTER_SERVICE, lambda: self.members, self._create_cluster_frontend)
        seeds = [*services, HostedService(CLUSTER_GROUP, cluster)]
        seed_names = [hosted.service.name for hosted in seeds]
        self._monitor = NodeMonitor(config, seed_names, self._runtime.now_ms, environment.wall_ms)
        self.memory = MemoryBudget(client_memory_bytes(config, environment.memory_limit_bytes))
        self._tick_handle: asyncio.TimerHandle | None = None
        self._save_members_task: asyncio.Task[None] | None = None
        self._serving = self.is_stopping = False
        self._next_link_update_ms = 0
        data_dir = self._data_dir = open_data_dir(environment.disk, config, seed_names, self._random_hex)
        self._identity, self._wal, self._snapshots = data_dir.identity, data_dir.wal, data_dir.snapshots
        self.members = ClusterStore()
        """The cluster's membership, as far as this node has applied it."""
        self._admission = self._build_peer_admission(services, has_fixed_services=find_service is None)
        secret_auth = SharedSecret(security.secret, environment.random) if security.secret is not None else None
        handshake = self.handshake = Handshake(self._admission, secret_auth, security.tls.get("peer"))
        self._links = PeerTransport(handshake, self, MAX_PEER_FRAME_BYTES, environment.random)
        self.cluster_listeners = ClusterListeners(
            config, self.members, self._admission, self._links, lambda: [each.service.name for each in self.served()]
        )
        self.connectivity: Connectivity = self._build_connectivity()
        outbox = Outbox(self._links, environment.clock)
        self._quiescence = self._build_quiescence()
        driver = self._driver = self._build_driver(outbox)
        runtime.halt_on_failure(driver.halt)
        self._groups: dict[int, ReplicatedGroup] = {}
        self.quotas = QuotaTracker(config, environment.memory_limit_bytes, self._groups)
        self.disk_space = self._build_disk_space()
        self.format_recorder = FormatRecorder(data_dir, self._runtime.now_ms, self.spawn, driver.schedule)
        self._host = _NodeGroupHost(self, data_dir, driver, outbox, self.disk_space, self._monitor, environment)
        self.cluster_frontend: ClusterFrontend | None = None
        """Accepts membership changes. None until this node belongs to a cluster."""
        self._reconciler: MembershipReconciler | None = None
        self.leader_transfer = LeaderTransfer(
            self._host, self._links, self._on_leadership_transferred, config.timing.longest_election_timeout_ms
        )
        self.snapshotter = self._build_snapshotter()
        self.snapshot_transfers = self._build_snapshot_transfers(outbox)
        self.backup_coordinator = self._build_backup_coordinator(outbox)
        self._backup_schedule = self._build_backup_schedule()
        self._backup_task: asyncio.Task[None] | None = None
        catalog = self._catalog = ServiceCatalog(seeds, find_service, has_real_ports=environment.process_id != 0)
        frame_decoder = PeerFrameDecoder(protocols.values(), self._host.payload_codec)
        metadata = GroupMetadata(data_dir, driver)
        self._router_set = self._build_router_set(metadata, outbox)
        manager = self._group_manager = self._build_group_manager(metadata, frame_decoder, protocols, outbox)
        transfers = SnapshotTransferHandler(
            self._snapshots, self._service_of, self.snapshot_transfers.on_snapshot_received, self._admission.is_member
        )
        peer_input = InputScheduler(self._runtime.scheduler, self.memory.child("peer"))
        self._listener = PeerListener(handshake, self, transfers, frame_decoder.read, MAX_PEER_FRAME_BYTES, peer_input)
        event_log = self.event_log = self._monitor.event_log
        self.loop_lag = self._monitor.loop_lag
        self.peer_status: PeerTracker = self._build_peer_tracker()
        reporter = self._reporter = self._build_status_reporter()
        if environment.connections is not None:
            environment.connections.reserved = lambda: extra_peer_fds(len(self._links.links) + 1)
        self.status_stream = StatusStream(config.node, reporter.console_status, event_log, self._links, driver.schedule)
        self._service_operations = ServiceOperations(
            self, self._links, driver.schedule, manager, catalog, environment.random
        )
        self.leader_placement = LeaderPlacement(self, self._groups, self._host, self.disk_space, catalog.problems)
        self._placement = self._build_placement_controller()
        self._recovery = RecoveryCoordinator(
            self, self._placement.health, self._service_operations.collect_replica_reports
        )
        self._dispatcher = self._build_dispatcher()
        self.admin_router = self._build_admin_router()
        self._admin = AdminListener(self.admin_router, self._runtime.scheduler, self.memory.child("admin"))

    def _build_peer_admission(self, services: list[HostedService], *, has_fixed_services: bool) -> PeerAdmission:
        return PeerAdmission(
            self.config,
            self._identity,
            self.members,
            [hosted.service.name for hosted in services],
            __version__,
            has_quarantined_member(self._environment.disk),
            self._runtime.now_ms,
            self._on_became_member,
            self._runtime.fail,
            lambda: self.cluster_frontend.leadership.leader if self.cluster_frontend is not None else None,
            has_fixed_services=has_fixed_services,
            is_disk_hung=self._monitor.stall_detector.is_disk_hung,
        )

    def _build_admin_router(self) -> AdminRouter:
        authorizer, audit = self._security.authorizer, self._security.audit
        if self.config.listen.admin == NO_ADDRESS:
            return AdminRouter({}, authorizer)  # avoids the slow import of prometheus-client
        self._monitor.metrics.peer_round_trips = self._links.round_trips
        # A simulated node has no process metrics.
        metrics = PrometheusExporter(
            self.status,
            self._monitor.metrics,
            self._runtime.scheduler,
            self.memory,
            include_process_metrics=self._environment.process_id != 0,
        )
        node_info = {"node": self.config.node, "cluster": self.config.cluster, "version": __version__}
        connections = ConnectionShare()
        console = Console(
            authorizer,
            self.status_stream,
            self.groups,
            self.routers,
            node_info,
            self._runtime.now_ms,
            audit,
            connections,
        )
        diagnostics = DiagnosticsReporter(self._environment, self._quiescence.live_peers)
        routes: dict[Route, Handler] = {
            **read_only_routes(self.status, CachedResponse(metrics.render, self._runtime.now_ms)),
            **self.operations.routes(),
            **self._service_operations.routes(),
            **ShardRoutes(self, self.shard_operations).routes(),
            **TaskRoutes(self).routes(),
            ("POST", "/schemas/check"): partial(check_schema, self),
            ("GET", "/diagnostics"): diagnostics.respond,
            ("POST", "/put"): console.put,
            ("POST", "/delete"): console.delete,
            ("POST", "/unlock"): console.unlock,
        }
        return AdminRouter(routes, authorizer, audit, console, connections)

    @property
    def operations(self) -> AdminOperations:
        """The administrative operations, which the admin listener and the client ports share."""
        return AdminOperations(self)

    @property
    def shard_operations(self) -> ShardOperations:
        """The operations that reshard the cluster and move replicas."""
        collect_reports = self._service_operations.collect_replica_reports
        return ShardOperations(lambda: self.cluster_frontend, self._placement.health, collect_reports)

    def _on_leadership_transferred(self, group: ReplicatedGroup, trigger: str) -> None:
        self._monitor.on_leadership_transferred(group, trigger)
        self.leader_placement.on_leadership_transferred(group, trigger)

    def _service_of(self, group_id: int) -> str | None:
        group = self._groups.get(group_id)
        return None if group is None else group.service_name

    def _random_hex(self) -> str:
        return f"{self._environment.random.getrandbits(128):032x}"

    # --- construction ------------------------------------------------------------------------

    def _build_connectivity(self) -> Connectivity:
        return Connectivity(
            self.config.node,
            self.config.timing,
            self._links,
            lambda peer: self._listener.last_received_s(peer),
            self._on_connectivity_changed,
            self._on_one_way_link,
        )

    def _build_quiescence(self) -> Quiescence:
        return Quiescence(
            self.config.timing,
            self._links,
            self.connectivity,
            lambda: self._host,
            lambda: self.peer_status.unrelated_peers(),
        )

    def _build_driver(self, outbox: Outbox) -> Driver:
        stall_detector, clock = self._monitor.stall_detector, self._environment.clock
        return Driver(
            self._wal, outbox, self._quiescence, stall_detector, clock, self._send_snapshot, self._runtime.fail
        )

    def _build_peer_tracker(self) -> PeerTracker:
        return PeerTracker(
            self._admission,
            self.members,
            self._links,
            self._listener,
            self._groups,
            self._quiescence.awake,
            self._host,
            self.quotas,
            self.event_log.on_peer_stopping,
        )

    def _build_disk_space(self) -> DiskSpace:
        return DiskSpace(
            disk=self._environment.disk,
            wal=self._wal,
            snapshots=self._snapshots,
            links=self._links,
            groups=self._groups,
            estimate_local_snapshots=lambda: [log.estimate_snapshot() for log in self.local_logs()],
            schedule=self._driver.schedule,
        )

    def _build_snapshotter(self) -> Snapshotter:
        return Snapshotter(
            groups=self._groups,
            snapshots=self._snapshots,
            wal=self._wal,
            space=self.disk_space,
            driver=self._driver,
            scheduler=self._runtime.scheduler,
            clock=self._environment.clock,
            threshold_bytes=self.config.storage.snapshot_threshold_bytes,
        )

    def _build_snapshot_transfers(self, outbox: Outbox) -> SnapshotTransfers:
        return SnapshotTransfers(
            groups=self._groups,
            snapshotter=self.snapshotter,
            snapshots=self._snapshots,
            wal=self._wal,
            space=self.disk_space,
            driver=self._driver,
            outbox=outbox,
            links=self._links,
            handshake=self.handshake,
            metrics=self._monitor.metrics,
            scheduler=self._runtime.scheduler,
            on_failure=self._runtime.fail,
        )

    def _build_backup_coordinator(self, outbox: Outbox) -> BackupCoordinator:
        return BackupCoordinator(
            self.members,
            self._environment.random,
            self._send_for_backup,
            lambda node: node == self.config.node or outbox.is_connected(node),
        )

    def _build_backup_schedule(self) -> BackupSchedule:
        return BackupSchedule(
            self.config,
            lambda: self._identity.cluster_id,
            lambda: self._serving and self._groups[CLUSTER_GROUP].is_ready_leader(),
            lambda: self.operations.backup(None),
            self.wall_ms,
            self._environment.random,
        )

    def _build_router_set(self, metadata: GroupMetadata, outbox: Outbox) -> RouterSet:
        admission = self._admission
        return RouterSet(
            runtime=self._runtime,
            catalog=self._catalog,
            metadata=metadata,
            storage=LocalStorage(
                wal=self._wal,
                snapshots=self._snapshots,
                driver=self._driver,
                host=self._host,
                scheduler=self._runtime.scheduler,
                snapshot_threshold_bytes=self.config.storage.snapshot_threshold_bytes,
                had_torn_tail=self._data_dir.torn_tail is not None,
            ),
            environment=RouterEnvironment(
                node_id=self.config.node,
                random=self._environment.random,
                timing=self.config.timing,
                host=self._host,
                outbox=outbox,
                connectivity=self.connectivity,
                peers=admission.addresses,
                members=admission.known_members,
                voters=admission.known_voters,
                data_nodes=admission.known_data_nodes,
                incarnations=admission.known_incarnations,
                zone_of=admission.known_zone,
                is_leaving=admission.is_leaving,
                exclusion_reason=admission.exclusion_reason,
                cluster_frontend=lambda: self.cluster_frontend,
                fail=self._runtime.fail,
            ),
            frontend_config=self.frontend_config,
        )

    def _build_group_manager(
        self,
        metadata: GroupMetadata,
        frame_decoder: PeerFrameDecoder,
        protocols: Mapping[str, ConsensusProtocol],
        outbox: Outbox,
    ) -> GroupManager:
        epochs = EpochStarter(
            runtime=self._runtime,
            data_dir=self._data_dir,
            metadata=metadata,
            driver=self._driver,
            snapshotter=self.snapshotter,
            snapshot_transfers=self.snapshot_transfers,
        )
        return GroupManager(
            config=self.config,
            runtime=self._runtime,
            environment=self._environment,
            data_dir=self._data_dir,
            members=self.members,
            admission=self._admission,
            groups=self._groups,
            protocols=protocols,
            catalog=self._catalog,
            metadata=metadata,
            router_set=self._router_set,
            epochs=epochs,
            host=self._host,
            driver=self._driver,
            outbox=outbox,
            frame_decoder=frame_decoder,
            snapshot_transfers=self.snapshot_transfers,
            memory=self.memory,
            quotas=self.quotas,
            frontend_config=self.frontend_config,
        )

    def _build_placement_controller(self) -> PlacementController:
        live_peers = self._quiescence.live_peers
        return PlacementController(self, self._groups, self._host, self.disk_space, live_peers)

    def _build_status_reporter(self) -> StatusReporter:
        return StatusReporter(
            self,
            self._environment,
            self._data_dir,
            self._driver.sync_policy,
            self._admission,
            self._group_manager,
            self._catalog,
            self._router_set,
            self._backup_schedule,
            self._security,
            self._monitor,
            self._started_s,
        )

    def _build_dispatcher(self) -> MessageDispatcher:
        return MessageDispatcher(
            self,
            self._groups,
            self._router_set.routers,
            self._driver,
            self.disk_space,
            self._quiescence,
            self._admission,
            self._service_operations,
            self._placement,
            BackupParticipant(self._groups, self.snapshotter, self.spawn, self._send_for_backup),
        )

    def _build_reconciler(self) -> MembershipReconciler:
        assert self.cluster_frontend is not None
        return MembershipReconciler(
            self.config,
            self._identity,
            self._admission,
            self.members,
            self.cluster_frontend,
            self._groups,
            self._quiescence,
            self._group_manager.saved_records(),
            self._host,
            self._listener.incarnation_of,
            lambda: self.peer_status.newest_membership_version,
            self.peer_status.runs_groups,
            self._monitor.metrics,
        )

    def _create_cluster_frontend(self, store: ClusterStore, group: Group, config: FrontendConfig) -> ClusterFrontend:
        frontend = self.cluster_frontend = ClusterFrontend(store, group, config)
        frontend.change_listeners.append(self._on_members_changed)
        return frontend

    def frontend_config(self, hosted: HostedService) -> FrontendConfig:
        config, budget = self.config, self._environment.connections
        connections = budget.add(hosted.service.name) if budget is not None and hosted.host else ConnectionShare()
        if self._security.audit is not None and hosted.host:
            self._security.audit.listeners[hosted.service.name] = connections
        return FrontendConfig(
            host=hosted.host,
            port=hosted.port,
            secondary_addresses=hosted.secondary_addresses,
            advertised_address=config.advertise.get(hosted.service.name, ""),
            is_own_host=self._security.authorizer.is_own_host,
            extra_addresses=hosted.extra_addresses,
            admin_address=str(config.listen.admin),
            limits=config.limits,
            lease_margin_ms=2 * config.timing.election_timeout_ms,
            cluster_id=self._identity.cluster_id,
            cluster_name=config.cluster,
            cluster=ClusterApi(self, hosted.service.name, self._security.authorizer),
            metrics=self._monitor.metrics,
            request_metrics=self._monitor.metrics.requests[hosted.service.name],
            scheduler=self._runtime.scheduler,
            memory=self.memory.child(hosted.service.name),
            quota=self.quotas.quota_of(hosted.service.name),
            connections=connections,
            credentials=self._security.credentials(hosted.service.name),
            reload_credentials=self._security.reload,
            outbound_policy=self.cluster_listeners.policy,
            audit=self._security.audit,
            data_dir=str(config.data),
            wal_size_bytes=self._wal.size_bytes,
            is_disk_hung=self._monitor.stall_detector.is_disk_hung,
            unready_reason=partial(self._reporter.unready_reason, hosted.service.name),
            heartbeat_interval_ms=config.timing.heartbeat_interval_ms,
            election_timeout_ms=config.timing.election_timeout_ms,
        )

    # --- lifecycle ---------------------------------------------------------------------------

    async def start(self) -> None:
        """Load the data, open the listeners and start serving.

        A node that does not belong to a cluster yet returns without waiting, and starts serving clients once it has
        joined.

        Raises:
            OSError: A listener could not be opened, or disk I/O failed.
            IdentityMismatchError: The data directory belongs to a node with another role or other fixed services.
            UnknownFormatError: This release cannot read the data.
            CorruptDataError: Data is missing.
            CorruptSnapshotError: A snapshot is corrupt.
        """
        if self._environment.owns_loop:
            self._loop.set_exception_handler(self._handle_loop_exception)
        self._admission.tick(self._runtime.now_ms())
        is_member = self._admission.state is JoinState.MEMBER
        if is_member:
            await self._start_groups()
        listen = self.config.listen
        if self._security.audit is not None:
            self._listener.on_rejected = partial(self._security.audit.record_rejected_connection, "peer")
        if listen.peer != NO_ADDRESS:
            await self._listener.start(*listen.peer, listen.secondary.get("peer", ()))
        if listen.admin != NO_ADDRESS:
            credentials = self._security.credentials("admin")
            await self._admin.listener.bind(*listen.admin, credentials, secondary=listen.secondary.get("admin", ()))
        if is_member:
            await self._group_manager.open_frontends()
        else:
            _log.info("%s: %s", self._admission.state.value, self._admission.waiting_for())
        self._links.start()
        self.peer_status.update_links()
        if self.handshake.tls is not None:
            self.handshake.tls.credentials.change_callbacks[self._links.reconnect_all] = None
        if self._environment.monitor_loop_lag:
            self.loop_lag.start()
        self._tick()
        if self.config.backup.destination:
            self._backup_task = self.spawn(self._backup_schedule.run(), "backup-schedule")
        if self._admission.state is JoinState.MEMBER and not is_member:
            # The node became a member while the listeners were opening.
            await self._start_after_join()

    async def _start_groups(self) -> None:
        """Load each group's snapshot and log, and start the groups. A peer may send messages as soon as it connects."""
        await self._group_manager.start()
        self._reconciler = self._build_reconciler()
        self._on_members_changed()
        self._serving = True

    def _on_became_member(self) -> None:
        """Start the groups after joining a cluster. `PeerAdmission` calls this from a handshake or a tick."""
        if self._tick_handle is not None:
            # A new member has nothing to load, so the task creates the groups in its first step, before any message can
            # arrive.
            self.spawn(self._start_after_join(), "start-groups")

    async def _start_after_join(self) -> None:
        if self._groups:
            return
        await self._start_groups()
        self.peer_status.force_reconnect()
        await self._group_manager.open_frontends()
        served = [
            f"{hosted.service.name} on {format_addresses(hosted.addresses)}" for hosted in self._group_manager.served()
        ]
        _log.info("joined the cluster: serving %s", ", ".join(served) or "the services that it has enabled")

    async def stop(self) -> None:
        """Shut down gracefully: transfer leadership, then close client connections, peer connections and the WAL."""
        if self._serving and not self.failed.done():
            for hosted in self.routers():
                await hosted.router.finish_side_effects()
        self.is_stopping = True
        self.format_recorder.stop()
        if self._backup_task is not None:
            self._backup_task.cancel()
        if self._serving and not self.failed.done():
            for link in self._links.links.values():
                link.is_local_node_stopping = True
                link.enqueue((CLUSTER_GROUP, Stopping()))
            # Flush immediately, because a node that leads no group closes its links right away.
            self._links.flush()
            await self._transfer_leaderships("stop", "this node is shutting down")
        if self._tick_handle is not None:
            self._tick_handle.cancel()
        self.loop_lag.stop()
        await self.snapshotter.stop()
        await self.snapshot_transfers.stop()
        await self._group_manager.stop()
        await self._driver.stop()
        for save_task in (self._save_members_task, self.format_recorder.task):
            if save_task is not None:
                await asyncio.wait([save_task])
        if self.handshake.tls is not None:
            self.handshake.tls.credentials.change_callbacks.pop(self._links.reconnect_all, None)
        self._runtime.cancel_tasks()
        await self._links.stop()
        await self._listener.stop()
        self.status_stream.stop()
        await self._admin.stop()
        if self._security.audit is not None:
            await self._security.audit.close()
        try:
            self._wal.close()
        except DiskFullError:
            _log.warning("the disk is full, so the last records were not written; none of them had been acknowledged")

    async def _transfer_leaderships(self, reason_label: str, reason: str) -> None:
        multi_voter_groups = [group for group in self._groups.values() if len(group.replica.configuration().voters) > 1]
        # The timeout is short because no successor is available when all nodes stop at the same time.
        await asyncio.gather(
            *(
                self.leader_transfer.give_up(group, reason_label, reason, SHUTDOWN_TRANSFER_TIMEOUT_MS)
                for group in multi_voter_groups
                if group.leadership.role is Role.LEADER or group.is_transferring
            )
        )

    def _tick(self) -> None:
        """Run the periodic work of all components, and schedule the next tick."""
        now_ms = self._driver.now_ms()
        self._tick_handle = self._loop.call_later(TICK_INTERVAL_S, self._tick)
        try:
            groups = self._quiescence.tick(now_ms)
            for group in groups:
                group.tick(now_ms)
            for router in self.routers():
                router.tick(now_ms)
            if now_ms >= self._next_link_update_ms:
                self._next_link_update_ms = now_ms + LINK_UPDATE_INTERVAL_MS
                self._forget_recovered_members()
                if not self.failed.done():
                    self._admission.review_exclusion()
                self.peer_status.update_links()
                self.peer_status.send_bootstrap_peers()
            if self._reconciler is None:
                self._admission.tick(now_ms)
            else:
                self._reconciler.tick(now_ms)
                self._service_operations.tick(now_ms)
                self.leader_placement.tick(now_ms)
                self._placement.tick(now_ms)
                self._recovery.tick(now_ms)
                self.peer_status.tick(now_ms)
                self._check_stalls(now_ms, groups)
                self._monitor.record_sample(now_ms, groups, self.routers())
            self.disk_space.tick(now_ms)
            self.snapshotter.tick(now_ms, groups)
            self.snapshot_transfers.tick(now_ms)
            for local_log in self._router_set.local_logs.values():
                local_log.tick(now_ms)
            for group, successor in self.disk_space.due_transfers(now_ms):
                self.spawn(self._transfer_for_full_disk(group, successor), "leader-transfer")
        except Exception as error:
            self._runtime.fail(error)

    async def _transfer_for_full_disk(self, group: ReplicatedGroup, successor: int) -> None:
        await self.leader_transfer.transfer(group, "full", "the disk is full", successor)

    def _check_stalls(self, now_ms: int, ticked_groups: list[ReplicatedGroup]) -> None:
        advice = self._monitor.tick(now_ms, [group for group in ticked_groups if group.is_ready_leader()])
        if advice is not None:
            led_groups = [group for group in self._groups.values() if group.is_ready_leader()]
            self.spawn(self._monitor.transfer_all(advice, led_groups, self.leader_transfer), "leader-transfer")
        if self._monitor.stall_detector.is_disk_hung():
            self.peer_status.disconnect_all()
        elif self._monitor.stall_detector.is_probe_due():
            self.spawn(self._monitor.probe_disk(self._environment.disk), "disk-probe")

    def _handle_loop_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Log an uncaught exception, then close the affected connection or stop the node.

        A callback that raised has abandoned its work halfway, often on behalf of many clients.  If the node kept
        running, their streams would stay open and never receive another message.
        """
        loop.default_exception_handler(context)
        error, transport = context.get("exception"), context.get("transport")
        if transport is not None:
            transport.abort()
        elif "handle" in context and error is not None and not isinstance(error, ContainedError):
            self._runtime.fail(error)

    async def prepare_for_pause(self, pause_s: float) -> None:
        """Transfer leadership if blocking the event loop for this long could cause an election."""
        if pause_s * 1000 >= self._monitor.stall_detector.dangerous_ms and not self.is_stopping:
            await self._transfer_leaderships("gc", "a long garbage collection is due")

    # --- membership --------------------------------------------------------------------------

    def _on_members_changed(self) -> None:
        """Persist the new membership and update the components that depend on it."""
        self._admission.on_membership_change()
        self.peer_status.fence(self.members.sharding.lost_incarnations)
        self._quiescence.wake_all()
        if self._save_members_task is None or self._save_members_task.done():
            self._save_members_task = self.spawn(self._admission.save_members(), "save-members")
        voters = tuple(self.members.voters)
        self._monitor.event_log.on_members_changed(
            {node: member.voter for node, member in self.members.members.items()}
        )
        protocol_names = sorted({group.protocol.name for group in self._groups.values()})
        self.disk_space.set_voters(voters, commit_quorums(protocol_names, voters))
        self._group_manager.on_directory_changed()
        self.peer_status.update_links()

    def _forget_recovered_members(self) -> None:
        """Rely on the store alone once the log has been applied, because a leader may have replaced its last change."""
        if self._admission.recovered_members is not None:
            group = self._groups[CLUSTER_GROUP]
            if group.applied_index >= group.replica.status().last_index:
                self._admission.recovered_members = None
                self._notify_routers()

    def start_leader_transfer(self, group_id: int, reason: str) -> None:
        """Start a leadership transfer that a service has requested (see `GroupHost.transfer_leadership`)."""

        async def transfer() -> None:
            if (group := self._groups.get(group_id)) is not None:
                await self.leader_transfer.transfer(group, "code", reason)

        self.spawn(transfer(), "leader-transfer")

    def request_leader_transfer(self, group: ReplicatedGroup, leader: int, target: int) -> bool:
        """Ask `leader` to transfer the group's leadership to `target`. Return False if `leader` is not connected."""
        sent = self._host.send(group.group_id, leader, TransferRequest(target))
        self._driver.schedule()
        return sent

    def quarantine_data(self, reason: str) -> None:
        """Fail the node and schedule a quarantine, if possible, because its data diverges.

        See `GroupHost.on_diverged`.
        """
        if schedule_quarantine(self._environment.disk, self._identity.protocol, reason):
            self._runtime.fail(CorruptDataError(reason))

    # --- PeerEventHandler ------------------------------------------------------------------------------

    def on_messages(self, peer: int, items: list[tuple[int, Message]]) -> None:
        incarnation = self._listener.incarnation_of(peer) or ""
        try:
            for group_id, message in items:
                self._dispatcher.dispatch(peer, incarnation, group_id, message)
        except Exception as error:
            self._runtime.fail(error)

    def on_batch_end(self, peer: int) -> None:
        self._driver.flush_now()

    def on_connected(self, peer: int) -> None:
        self._monitor.event_log.on_peer_connected(peer)
        self.connectivity.update()
        self._quiescence.wake_groups_on(peer)
        self._driver.schedule()
        self._notify_routers()

    def on_accepted(self, peer: int) -> None:
        """Update the outgoing links after an incoming peer connection has been admitted."""
        self._quiescence.wake_groups_on(peer)
        self.peer_status.update_links()

    def on_disconnected(self, peer: int, direction: Direction) -> None:
        self._on_connection_closed(peer, direction, is_renewal=False)

    def on_connection_replaced(self, peer: int, direction: Direction) -> None:
        self._on_connection_closed(peer, direction, is_renewal=True)

    def _on_connection_closed(self, peer: int, direction: Direction, *, is_renewal: bool) -> None:
        try:
            self.disk_space.on_peer_lost(peer)
            self._quiescence.on_peer_lost(peer)
            self.peer_status.on_peer_lost(peer)
            if not is_renewal and direction is Direction.OUTGOING:
                self._monitor.event_log.on_peer_lost(peer)
                self.connectivity.update()
            elif not is_renewal:
                self.connectivity.on_incoming_closed(peer)
            for group_id, group in self._groups.items():
                group.on_peer_lost(peer, direction)
                # When a connection is replaced (`is_renewal`), a leader must resend messages that may have been
                # dropped, but a follower has not lost its leader.
                if (not is_renewal or group.leadership.role is Role.LEADER) and group.has_replica_on(peer):
                    self._driver.step(group_id, PeerDisconnected(peer))
        except Exception as error:
            self._runtime.fail(error)
        self._notify_routers()

    def _on_connectivity_changed(self) -> None:
        self._notify_routers()

    def _on_one_way_link(self, peer: int) -> None:
        for group_id, group in self._groups.items():
            if group.has_replica_on(peer):
                self._driver.step(group_id, PeerDisconnected(peer))

    def _notify_routers(self) -> None:
        """Tell the routers and pending requests that a connection has changed, once the link has updated its state."""
        for router in self.routers():
            self._loop.call_soon(router.on_topology_change)
        self._loop.call_soon(self._service_operations.queries.on_links_changed)
        self._loop.call_soon(self.backup_coordinator.requests.on_links_changed)

    def on_peer_error(self, peer: int) -> None:
        self._monitor.metrics.peer_failures["link"] += 1

    # --- tasks -------------------------------------------------------------------------------

    def _send_snapshot(self, group_id: int, effect: SendSnapshot) -> None:
        self.spawn(self.snapshot_transfers.send(group_id, effect), f"snapshot-to-{effect.to}")

    def _send_for_backup(self, node: int, message: BackupRequest | BackupResponse) -> bool:
        """Send a message to a member, which may be this node. Return False if it is not connected."""
        if node == self.config.node:
            self._loop.call_soon(self._dispatcher.dispatch_node_message, node, "", None, message)
            return True
        self._driver.schedule()
        return self._host.send(CLUSTER_GROUP, node, message)

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run a background task. If it raises an exception, the node fails."""
        return self._runtime.spawn(coroutine, name)

    # --- admin -------------------------------------------------------------------------------

    def groups(self) -> list[ReplicatedGroup]:
        """Return the consensus groups by ID, with the cluster group last. A non-member has none."""
        return sorted(self._groups.values(), key=lambda group: (group.group_id == CLUSTER_GROUP, group.group_id))

    def local_logs(self) -> list[HostedLocalLog]:
        """See `AdministeredNode`."""
        return [*self._router_set.local_logs.values()]

    def routers(self) -> list[HostedRouter]:
        """Return the routers of the sharded services."""
        return [*self._router_set.routers.values()]

    def served(self) -> list[HostedService]:
        """Return the services whose clients this node serves."""
        return self._group_manager.served()

    async def find_missing_replicas(self) -> dict[str, list[int]]:
        """See `AdministeredNode`."""
        return await self._service_operations.find_missing_replicas()

    async def collect_reports(self) -> dict[int, ServiceReport | None]:
        """See `AdministeredNode`."""
        return await self._service_operations.collect_reports()

    def start_snapshots(self) -> dict[str, Any]:
        """Start a snapshot of each group that has changed since its last one, and return the JSON response."""
        return {"started": self.snapshotter.request_all()}

    def remember_addresses(self, addresses: Mapping[int, str]) -> None:
        """Store the peer addresses from a quarantined data directory, unless the new directory already has some."""
        if not self._identity.addresses:
            self._identity.save_members(addresses, [])

    def local_identity(self) -> LocalIdentity:
        return self._admission.local_identity()

    def admin_address(self, node: int) -> str:
        return str(self.config.listen.admin) if node == self.config.node else self._admission.admin_address(node)

    def listen_addresses(self, node: int, listener: str) -> list[str]:
        stated = (
            self.cluster_listeners.own if node == self.config.node else self._admission.peer_listeners.get(node, {})
        )
        return stated[listener].split(",") if stated.get(listener) else []

    def wall_ms(self) -> int:
        return self._environment.wall_ms()

    def reset_max_stall(self) -> dict[str, Any]:
        """Reset the longest recorded event loop stall, and return a JSON response with its previous value."""
        max_ms = self.loop_lag.max_stall_ms
        self.loop_lag.reset()
        return {"event_loop_max_stall_ms": max_ms}

    def status(self) -> NodeStatus:
        """Return the status document that `GET /status` serves (see docs/reference/admin-api.md)."""
        return self._reporter.status()


class _NodeGroupHost:
    """Implements `GroupHost`, the interface through which groups use their node, by delegating to its components."""

    def __init__(
        self,
        node: Node,
        data_dir: DataDirectory,
        driver: Driver,
        outbox: Outbox,
        disk_space: DiskSpace,
        monitor: NodeMonitor,
        environment: NodeEnvironment,
    ) -> None:
        self.payload_codec = PayloadCodec()
        self.now_ms = driver.now_ms
        self.wall_ms = environment.wall_ms
        self.clock = environment.clock
        self.step = driver.step
        self.mark_ready = driver.mark_ready
        self.schedule = driver.schedule
        self.schedule_in = driver.schedule_in
        self.expedite_commit_notifications = outbox.expedite_commit_notifications
        self.when_durable = driver.when_durable
        self.send = outbox.send
        self.send_applied_indexes = lambda to: node.peer_status.send_applied_indexes(to)
        self.have_applied = lambda group_id, index, nodes: node.peer_status.have_applied(
            group_id, index, {*nodes} - disk_space.full_peers()
        )
        self.reported_index = lambda group_id, peer: node.peer_status.reported_index(group_id, peer)
        self.install_snapshot = lambda group_id, index: node.snapshot_transfers.install(group_id, index)
        self.on_leadership_change = monitor.on_leadership_change
        self.transfer_leadership = node.start_leader_transfer
        self.on_diverged = node.quarantine_data
        self.format = data_dir.format
        self.request_format = node.format_recorder.request
        self.record_format = data_dir.upgrade_format
        self.space_limits = disk_space.limits
