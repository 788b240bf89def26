"""The `Node` class, which assembles a node's components and starts and stops them in the right order.

`Node.__init__` builds the components in four stages: storage, peers, replication and administration. Each component
receives the ones before it. It reaches a later one only through an event handler of `Node`, after `Node.start`.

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
)
from quorate.consensus.registry import PROTOCOLS
from quorate.net.peer.connection import Direction
from quorate.net.peer.handshake import Handshake, LocalIdentity
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.shared_secret_auth import SharedSecret
from quorate.net.peer.snapshot_transfer import SnapshotOffer, SnapshotTransferHandler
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
from quorate.node.data_dir import open_data_dir, schedule_quarantine
from quorate.node.dispatcher import MessageDispatcher
from quorate.node.format_recorder import FormatRecorder
from quorate.node.groups.catalog import HostedService, ServiceCatalog, ServiceFinder
from quorate.node.groups.epoch import EpochStarter
from quorate.node.groups.manager import GroupManager
from quorate.node.groups.metadata import GroupMetadata
from quorate.node.groups.replica_factory import ReplicaFactory
from quorate.node.groups.replica_runner import ReplicaRunner
from quorate.node.groups.router_set import RouterSet
from quorate.node.host.environment import NodeEnvironment
from quorate.node.host.fd_limit import extra_peer_fds
from quorate.node.host.memory_limit import client_memory_bytes
from quorate.node.leaders.placement import LeaderPlacement
from quorate.node.leaders.transfer import LeaderTransfer
from quorate.node.membership.peer_admission import JoinState, PeerAdmission
from quorate.node.membership.peer_status import PeerTracker, find_unrelated_peers
from quorate.node.membership.reconciler import MembershipReconciler
from quorate.node.monitor import NodeMonitor
from quorate.node.monitoring.diagnostics import DiagnosticsReporter
from quorate.node.monitoring.metrics import PrometheusExporter
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import (
    BackupRequest,
    BackupResponse,
    PayloadCodec,
    PeerFrameDecoder,
    Stopping,
)
from quorate.node.replication.outbox import Outbox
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
        self._environment = environment
        self._loop = asyncio.get_running_loop()
        started_s = self._loop.time()
        runtime = self._runtime = NodeRuntime(environment)
        self.failed = runtime.failed
        security = self._security = security or SecurityContext(Authorizer(config))
        memory = self.memory = MemoryBudget(client_memory_bytes(config, environment.memory_limit_bytes))
        members = self.members = ClusterStore()
        """The cluster's membership, as far as this node has applied it."""
        cluster = HostedService(CLUSTER_GROUP, Service(CLUSTER_SERVICE, lambda: members, self._create_cluster_frontend))
        catalog = self._catalog = ServiceCatalog(
            [*services, cluster], find_service, has_real_ports=environment.process_id != 0
        )
        monitor = self._monitor = NodeMonitor(config, [*catalog.seeds], runtime.now_ms, runtime.wall_ms)
        self.event_log, self.loop_lag = monitor.event_log, monitor.loop_lag
        # These stay empty until the node belongs to a cluster. `ReplicaRunner` and `RouterSet` then fill them.
        groups: dict[int, ReplicatedGroup] = {}
        local_logs: dict[int, HostedLocalLog] = {}
        self._groups = groups
        self.cluster_frontend: ClusterFrontend | None = None
        """Accepts membership changes. None until this node belongs to a cluster."""
        self._reconciler: MembershipReconciler | None = None
        self._tick_handle: asyncio.TimerHandle | None = None
        self._save_members_task: asyncio.Task[None] | None = None
        self._backup_task: asyncio.Task[None] | None = None
        self._serving = False
        self._next_link_update_ms = 0

        # Stage 1: storage.
        data_dir = self._data_dir = open_data_dir(environment.disk, config, catalog.seeds.keys(), self._random_hex)
        identity, wal, snapshots = data_dir.identity, data_dir.wal, data_dir.snapshots
        self._identity, self._wal, self._snapshots = identity, wal, snapshots
        quotas = self.quotas = QuotaTracker(config, environment.memory_limit_bytes, groups)

        # Stage 2: peers.
        admission = self._admission = PeerAdmission(
            config=config,
            identity=identity,
            store=members,
            services=[hosted.service.name for hosted in services],
            release=__version__,
            joining=has_quarantined_member(environment.disk),
            now_ms=runtime.now_ms,
            on_member=self._on_became_member,
            on_removed=runtime.fail,
            cluster_leader=self._cluster_leader,
            has_fixed_services=catalog.has_fixed_services,
            is_disk_hung=monitor.stall_detector.is_disk_hung,
        )
        secret_auth = SharedSecret(security.secret, environment.random) if security.secret is not None else None
        handshake = self.handshake = Handshake(admission, secret_auth, security.tls.get("peer"))
        links = self._links = PeerTransport(
            handshake=handshake, events=self, max_frame_bytes=MAX_PEER_FRAME_BYTES, random=environment.random
        )
        if environment.connections is not None:
            environment.connections.reserved = lambda: extra_peer_fds(len(links.links) + 1)
        payload_codec = PayloadCodec()
        frame_decoder = PeerFrameDecoder(protocols.values(), payload_codec)
        audit = security.audit
        listener = self._listener = PeerListener(
            handshake=handshake,
            events=self,
            transfers=SnapshotTransferHandler(
                snapshots=snapshots,
                service_of=self._service_of,
                on_received=self._on_snapshot_received,
                is_member=admission.is_member,
            ),
            decode_items=frame_decoder.read,
            max_frame_bytes=MAX_PEER_FRAME_BYTES,
            input_scheduler=InputScheduler(runtime.scheduler, memory.child("peer")),
            on_rejected=None if audit is None else partial(audit.record_rejected_connection, "peer"),
        )
        connectivity = self.connectivity = Connectivity(
            node_id=config.node,
            timing=config.timing,
            links=links,
            last_received_s=listener.last_received_s,
            on_change=self._notify_routers,
            on_one_way=self._on_one_way_link,
        )
        outbox = self._outbox = Outbox(links, runtime.clock)

        # Stage 3: replication.
        driver = self._driver = Driver(
            runtime=runtime,
            wal=wal,
            outbox=outbox,
            stall_detector=monitor.stall_detector,
            timing=config.timing,
            links=links,
            connectivity=connectivity,
            unrelated_peers=partial(find_unrelated_peers, config.node, members, groups),
        )
        quiescence = self._quiescence = driver.quiescence
        formats = self.format_recorder = FormatRecorder(
            identity=identity, runtime=runtime, on_attempted=driver.schedule
        )
        disk_space = self.disk_space = DiskSpace(
            disk=environment.disk,
            wal=wal,
            snapshots=snapshots,
            links=links,
            groups=groups,
            estimate_local_snapshots=lambda: [log.estimate_snapshot() for log in local_logs.values()],
            schedule=driver.schedule,
        )
        snapshotter = self.snapshotter = Snapshotter(
            groups=groups,
            snapshots=snapshots,
            wal=wal,
            space=disk_space,
            driver=driver,
            scheduler=runtime.scheduler,
            clock=runtime.clock,
            threshold_bytes=config.storage.snapshot_threshold_bytes,
        )
        snapshot_transfers = self.snapshot_transfers = SnapshotTransfers(
            groups=groups,
            snapshotter=snapshotter,
            snapshots=snapshots,
            wal=wal,
            space=disk_space,
            driver=driver,
            outbox=outbox,
            links=links,
            handshake=handshake,
            metrics=monitor.metrics,
            scheduler=runtime.scheduler,
            on_failure=runtime.fail,
        )
        peer_status = self.peer_status = PeerTracker(
            driver=driver,
            outbox=outbox,
            formats=formats,
            space=disk_space,
            admission=admission,
            store=members,
            links=links,
            listener=listener,
            groups=groups,
            awake_groups=quiescence.awake,
            quotas=quotas,
            on_stopping=monitor.event_log.on_peer_stopping,
        )
        leader_transfer = self.leader_transfer = LeaderTransfer(
            runtime=runtime,
            groups=groups,
            driver=driver,
            outbox=outbox,
            links=links,
            on_transferred=self._on_leadership_transferred,
            max_election_timeout_ms=config.timing.longest_election_timeout_ms,
        )
        metadata = GroupMetadata(data_dir, driver)
        router_set = self._router_set = RouterSet(
            runtime=runtime,
            catalog=catalog,
            metadata=metadata,
            local_logs=local_logs,
            storage=LocalStorage(
                wal=wal,
                snapshots=snapshots,
                driver=driver,
                space=disk_space,
                runtime=runtime,
                snapshot_threshold_bytes=config.storage.snapshot_threshold_bytes,
                had_torn_tail=data_dir.torn_tail is not None,
            ),
            environment=RouterEnvironment(
                node_id=config.node,
                random=environment.random,
                timing=config.timing,
                runtime=runtime,
                driver=driver,
                outbox=outbox,
                connectivity=connectivity,
                peers=admission.addresses,
                members=admission.known_members,
                voters=admission.known_voters,
                data_nodes=admission.known_data_nodes,
                incarnations=admission.known_incarnations,
                zone_of=admission.known_zone,
                is_leaving=admission.is_leaving,
                exclusion_reason=admission.exclusion_reason,
                cluster_frontend=self._get_cluster_frontend,
            ),
            frontend_config=self._create_frontend_config,
        )
        host = GroupHost(
            runtime=runtime,
            driver=driver,
            outbox=outbox,
            payload_codec=payload_codec,
            formats=formats,
            space=disk_space,
            snapshots=snapshot_transfers,
            peers=peer_status,
            leader_transfer=leader_transfer,
            monitor=monitor,
            on_diverged=self._on_diverged,
        )
        factory = ReplicaFactory(
            config=config,
            environment=environment,
            data_dir=data_dir,
            admission=admission,
            protocols=protocols,
            catalog=catalog,
            metadata=metadata,
            router_set=router_set,
            host=host,
            snapshot_transfers=snapshot_transfers,
            memory=memory,
            quotas=quotas,
            frontend_config=self._create_frontend_config,
        )
        runner = ReplicaRunner(
            config=config,
            runtime=runtime,
            groups=groups,
            catalog=catalog,
            metadata=metadata,
            router_set=router_set,
            factory=factory,
            driver=driver,
            outbox=outbox,
            frame_decoder=frame_decoder,
            snapshot_transfers=snapshot_transfers,
        )
        epochs = EpochStarter(
            runtime=runtime,
            data_dir=data_dir,
            metadata=metadata,
            driver=driver,
            snapshotter=snapshotter,
            snapshot_transfers=snapshot_transfers,
        )
        manager = self._group_manager = GroupManager(
            config=config,
            runtime=runtime,
            data_dir=data_dir,
            members=members,
            admission=admission,
            catalog=catalog,
            metadata=metadata,
            router_set=router_set,
            epochs=epochs,
            factory=factory,
            runner=runner,
        )

        # Stage 4: administration.
        self.cluster_listeners = ClusterListeners(
            config=config,
            store=members,
            admission=admission,
            links=links,
            served=lambda: [hosted.service.name for hosted in manager.served()],
        )
        leader_placement = self.leader_placement = LeaderPlacement(
            node_id=config.node,
            runtime=runtime,
            store=members,
            connectivity=connectivity,
            leader_transfer=leader_transfer,
            routers=router_set.routers,
            driver=driver,
            outbox=outbox,
            groups=groups,
            disks=disk_space,
            service_problems=catalog.problems,
        )
        placement = self._placement = PlacementController(
            config=config,
            store=members,
            cluster_frontend=self._get_cluster_frontend,
            leader_placement=leader_placement,
            peer_status=peer_status,
            quotas=quotas,
            driver=driver,
            outbox=outbox,
            groups=groups,
            disks=disk_space,
            live_peers=quiescence.live_peers,
        )
        service_operations = self._service_operations = ServiceOperations(
            config=config,
            runtime=runtime,
            members=members,
            cluster_frontend=self._get_cluster_frontend,
            admission=admission,
            links=links,
            driver=driver,
            group_manager=manager,
            routers=router_set.routers,
            catalog=catalog,
            leader_placement=leader_placement,
            leader_transfer=leader_transfer,
            cluster_listeners=self.cluster_listeners,
            random=environment.random,
        )
        self._recovery = RecoveryCoordinator(
            runtime=runtime,
            store=members,
            cluster_frontend=self._get_cluster_frontend,
            routers=router_set.routers,
            health=placement.health,
            collect_reports=service_operations.collect_replica_reports,
        )
        self.shard_operations = ShardOperations(
            frontend=self._get_cluster_frontend,
            health=placement.health,
            collect_reports=service_operations.collect_replica_reports,
        )
        """The operations that reshard the cluster and move replicas."""
        self._shard_routes = ShardRoutes(
            config=config,
            members=members,
            routers=router_set.routers,
            shard_operations=self.shard_operations,
            service_operations=service_operations,
        )
        backup_coordinator = self.backup_coordinator = BackupCoordinator(
            members=members,
            random=environment.random,
            send=self._send_for_backup,
            is_reachable=lambda node: node == config.node or outbox.is_connected(node),
        )
        operations = self.operations = AdminOperations(
            config=config,
            runtime=runtime,
            members=members,
            cluster_frontend=self._get_cluster_frontend,
            admission=admission,
            handshake=handshake,
            peer_status=peer_status,
            leader_transfer=leader_transfer,
            group_manager=manager,
            routers=router_set.routers,
            local_logs=local_logs,
            snapshotter=snapshotter,
            backup_coordinator=backup_coordinator,
            shard_operations=self.shard_operations,
            service_operations=service_operations,
            loop_lag=monitor.loop_lag,
        )
        """The administrative operations, which the admin listener and the client ports share."""
        backup_schedule = self._backup_schedule = BackupSchedule(
            config=config,
            cluster_id=lambda: identity.cluster_id,
            is_leader=lambda: self._serving and groups[CLUSTER_GROUP].is_ready_leader(),
            open_backup=partial(operations.backup, None),
            wall_ms=runtime.wall_ms,
            random=environment.random,
        )
        reporter = self._reporter = StatusReporter(
            config=config,
            runtime=runtime,
            members=members,
            peer_status=peer_status,
            connectivity=connectivity,
            memory=memory,
            quotas=quotas,
            disk_space=disk_space,
            environment=environment,
            data_dir=data_dir,
            sync_policy=driver.sync_policy,
            admission=admission,
            group_manager=manager,
            catalog=catalog,
            router_set=router_set,
            backup_schedule=backup_schedule,
            security=security,
            monitor=monitor,
            started_s=started_s,
        )
        status_stream = self.status_stream = StatusStream(
            node=config.node,
            local_status=reporter.console_status,
            event_log=monitor.event_log,
            links=links,
            schedule_flush=driver.schedule,
        )
        self._dispatcher = MessageDispatcher(
            node_id=config.node,
            runtime=runtime,
            peer_status=peer_status,
            snapshot_transfers=snapshot_transfers,
            leader_transfer=leader_transfer,
            leader_placement=leader_placement,
            status_stream=status_stream,
            backup_coordinator=backup_coordinator,
            connectivity=connectivity,
            groups=groups,
            routers=router_set.routers,
            driver=driver,
            disk_space=disk_space,
            quiescence=quiescence,
            admission=admission,
            service_operations=service_operations,
            placement=placement,
            backup_participant=BackupParticipant(
                groups=groups, snapshotter=snapshotter, spawn=runtime.spawn, send=self._send_for_backup
            ),
        )
        self.admin_router = self._build_admin_router()
        self._admin = AdminListener(self.admin_router, runtime.scheduler, memory.child("admin"))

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
            **self._shard_routes.routes(),
            **TaskRoutes(self._router_set.routers).routes(),
            ("POST", "/schemas/check"): partial(check_schema, self._router_set.routers),
            ("GET", "/diagnostics"): diagnostics.respond,
            ("POST", "/put"): console.put,
            ("POST", "/delete"): console.delete,
            ("POST", "/unlock"): console.unlock,
        }
        return AdminRouter(routes, authorizer, audit, console, connections)

    def _service_of(self, group_id: int) -> str | None:
        group = self._groups.get(group_id)
        return None if group is None else group.service_name

    def _random_hex(self) -> str:
        return f"{self._environment.random.getrandbits(128):032x}"

    def _cluster_leader(self) -> int | None:
        return self.cluster_frontend.leadership.leader if self.cluster_frontend is not None else None

    def _get_cluster_frontend(self) -> ClusterFrontend | None:
        return self.cluster_frontend

    # --- components that need a cluster ------------------------------------------------------

    def _build_reconciler(self) -> MembershipReconciler:
        assert self.cluster_frontend is not None
        return MembershipReconciler(
            driver=self._driver,
            config=self.config,
            identity=self._identity,
            admission=self._admission,
            store=self.members,
            frontend=self.cluster_frontend,
            groups=self._groups,
            quiescence=self._quiescence,
            founding_records=self._group_manager.saved_records(),
            connected_incarnation=self._listener.incarnation_of,
            newest_membership_version=lambda: self.peer_status.newest_membership_version,
            runs_groups=self.peer_status.runs_groups,
            metrics=self._monitor.metrics,
        )

    def _create_cluster_frontend(self, store: ClusterStore, group: Group, config: FrontendConfig) -> ClusterFrontend:
        frontend = self.cluster_frontend = ClusterFrontend(store, group, config)
        frontend.change_listeners.append(self._on_members_changed)
        return frontend

    def _create_cluster_api(self, service: str) -> ClusterApi:
        return ClusterApi(
            service=service,
            authorizer=self._security.authorizer,
            members=self.members,
            cluster_frontend=self._get_cluster_frontend,
            admission=self._admission,
            handshake=self.handshake,
            peer_status=self.peer_status,
            leader_transfer=self.leader_transfer,
            group_manager=self._group_manager,
            snapshotter=self.snapshotter,
            operations=self.operations,
        )

    def _create_frontend_config(self, hosted: HostedService) -> FrontendConfig:
        config, budget = self.config, self._environment.connections
        connections = budget.add(hosted.service.name) if budget is not None and hosted.host else ConnectionShare()
        if self._security.audit is not None and hosted.host:
            self._security.audit.add_service(hosted.service.name, connections)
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
            cluster=self._create_cluster_api(hosted.service.name),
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
            self._backup_task = self._runtime.spawn(self._backup_schedule.run(), "backup-schedule")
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
            self._runtime.spawn(self._start_after_join(), "start-groups")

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
        self._runtime.begin_stop()
        self.format_recorder.stop()
        if self._backup_task is not None:
            self._backup_task.cancel()
        if self._serving and not self.failed.done():
            for link in self._links.links.values():
                link.on_local_node_stopping()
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
                self._runtime.spawn(self._transfer_for_full_disk(group, successor), "leader-transfer")
        except Exception as error:
            self._runtime.fail(error)

    async def _transfer_for_full_disk(self, group: ReplicatedGroup, successor: int) -> None:
        await self.leader_transfer.transfer(group, "full", "the disk is full", successor)

    def _check_stalls(self, now_ms: int, ticked_groups: list[ReplicatedGroup]) -> None:
        advice = self._monitor.tick(now_ms, [group for group in ticked_groups if group.is_ready_leader()])
        if advice is not None:
            led_groups = [group for group in self._groups.values() if group.is_ready_leader()]
            self._runtime.spawn(self._monitor.transfer_all(advice, led_groups, self.leader_transfer), "leader-transfer")
        if self._monitor.stall_detector.is_disk_hung():
            self.peer_status.disconnect_all()
        elif self._monitor.stall_detector.is_probe_due():
            self._runtime.spawn(self._monitor.probe_disk(self._environment.disk), "disk-probe")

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
        if pause_s * 1000 >= self._monitor.stall_detector.dangerous_ms and not self._runtime.is_stopping:
            await self._transfer_leaderships("gc", "a long garbage collection is due")

    # --- membership --------------------------------------------------------------------------

    def _on_members_changed(self) -> None:
        """Persist the new membership and update the components that depend on it."""
        self._admission.on_membership_change()
        self.peer_status.fence(self.members.sharding.lost_incarnations)
        self._quiescence.wake_all()
        if self._save_members_task is None or self._save_members_task.done():
            self._save_members_task = self._runtime.spawn(self._admission.save_members(), "save-members")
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
                self._admission.set_recovered_members(None)
                self._notify_routers()

    def request_leader_transfer(self, group: ReplicatedGroup, leader: int, target: int) -> bool:
        """Ask `leader` to transfer the group's leadership to `target`. Return False if `leader` is not connected."""
        return self.leader_transfer.request(group, leader, target)

    # --- events from replication -------------------------------------------------------------

    def _on_leadership_transferred(self, group: ReplicatedGroup, trigger: str) -> None:
        self._monitor.on_leadership_transferred(group, trigger)
        self.leader_placement.on_leadership_transferred(group, trigger)

    def _on_diverged(self, reason: str) -> None:
        """Fail the node and schedule a quarantine, if possible, because its data differs from that of a quorum."""
        if schedule_quarantine(self._environment.disk, self._identity.protocol, reason):
            self._runtime.fail(CorruptDataError(reason))

    # --- events from peers (see `PeerEventHandler`) ------------------------------------------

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

    async def _on_snapshot_received(self, peer: int, offer: SnapshotOffer) -> None:
        await self.snapshot_transfers.on_snapshot_received(peer, offer)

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

    def _send_for_backup(self, node: int, message: BackupRequest | BackupResponse) -> bool:
        """Send a message to a member, which may be this node. Return False if it is not connected."""
        if node == self.config.node:
            self._loop.call_soon(self._dispatcher.dispatch_node_message, node, "", None, message)
            return True
        self._driver.schedule()
        return self._outbox.send(CLUSTER_GROUP, node, message)

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run a background task. If it raises an exception, the node fails."""
        return self._runtime.spawn(coroutine, name)

    # --- admin -------------------------------------------------------------------------------

    def groups(self) -> list[ReplicatedGroup]:
        """Return the consensus groups by ID, with the cluster group last. A non-member has none."""
        return self._group_manager.sorted_groups()

    def routers(self) -> list[HostedRouter]:
        """Return the routers of the sharded services."""
        return [*self._router_set.routers.values()]

    def served(self) -> list[HostedService]:
        """Return the services whose clients this node serves."""
        return self._group_manager.served()

    def start_snapshots(self) -> None:
        """Start a snapshot of each group that has changed since its last one."""
        self.snapshotter.request_all()

    def remember_addresses(self, addresses: Mapping[int, str]) -> None:
        """Store the peer addresses from a quarantined data directory, unless the new directory already has some."""
        if not self._identity.addresses:
            self._identity.save_members(addresses, [])

    def local_identity(self) -> LocalIdentity:
        return self._admission.local_identity()

    def status(self) -> NodeStatus:
        """Return the status document that `GET /status` serves (see docs/reference/admin-api.md)."""
        return self._reporter.status()
