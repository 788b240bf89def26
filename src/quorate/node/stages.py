"""The four stages in which a node builds its components: base, peers, replication and administration.

A stage receives the earlier stages, and passes each component only the parts that it uses. No component receives a
stage. A component reaches a later one only through the callbacks in its stage's signature. These are methods of `Node`,
and are not called before `Node.start`.

Some constructors draw random numbers, so reordering them changes the run of every simulator seed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Mapping
from functools import partial
from typing import Any

from quorate._version import __version__
from quorate.common.runtime.memory import MemoryBudget
from quorate.consensus.api.replica import ConsensusProtocol
from quorate.net.peer.connection import PeerEventHandler
from quorate.net.peer.handshake import Handshake
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.shared_secret_auth import SharedSecret
from quorate.net.peer.snapshot_transfer import SnapshotOffer, SnapshotTransferHandler
from quorate.net.peer.transport import PeerTransport
from quorate.net.server.connection_budget import ConnectionShare
from quorate.net.server.input_scheduler import InputScheduler
from quorate.node.admin.cluster_api import ClusterApi
from quorate.node.admin.console import Console
from quorate.node.admin.objects import object_routes
from quorate.node.admin.operations import AdminOperations
from quorate.node.admin.schemas import check_schema, confirm_access, roll_back_schema
from quorate.node.admin.server import AdminListener, AdminRouter, CachedResponse, Handler, Route, read_only_routes
from quorate.node.admin.services import ServiceOperations
from quorate.node.admin.shards import ShardRoutes
from quorate.node.admin.status_stream import StatusStream
from quorate.node.admin.tasks import TaskRoutes
from quorate.node.backup.coordinator import BackupCoordinator
from quorate.node.backup.participant import BackupParticipant
from quorate.node.backup.schedule import BackupSchedule, describe_access_control
from quorate.node.config.address import NO_ADDRESS
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP, CLUSTER_SERVICE
from quorate.node.data_dir import open_data_dir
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
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.membership.peer_links import PeerLinks
from quorate.node.membership.peer_reports import PeerReports
from quorate.node.membership.peer_status import PeerTracker, find_unrelated_peers
from quorate.node.monitor import NodeMonitor
from quorate.node.monitoring.diagnostics import DiagnosticsReporter
from quorate.node.monitoring.metrics import PrometheusExporter
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import BackupRequest, BackupResponse, PayloadCodec, PeerFrameDecoder
from quorate.node.replication.outbox import Outbox
from quorate.node.runtime import NodeRuntime
from quorate.node.security.authorizer import Authorizer
from quorate.node.security.cluster_listeners import ClusterListeners
from quorate.node.security.context import SecurityContext
from quorate.node.security.credential_rule import CredentialRule
from quorate.node.sharding.controller import PlacementController
from quorate.node.sharding.hosted_router import RouterEnvironment
from quorate.node.sharding.local_log import HostedLocalLog, LocalStorage
from quorate.node.sharding.operations import ShardOperations
from quorate.node.sharding.recovery import CollectReports, RecoveryCoordinator
from quorate.node.status import StatusReporter
from quorate.node.storage.disk_space import DiskSpace
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.node.storage.snapshotter import Snapshotter
from quorate.services.api import FrontendConfig, Group, Service
from quorate.services.membership.frontend import ClusterFrontend
from quorate.services.membership.store import ClusterStore
from quorate.services.monitoring import GaugeSamples, GaugeSource
from quorate.storage.datadir.quarantine import has_quarantined_member

MAX_PEER_FRAME_BYTES = 256 << 20
"""Larger than the most that one flush can send to a peer, which is `replication.max_in_flight_bytes` plus one entry."""


class BaseStage:
    """The components that need no network: the runtime, the budgets, the monitor and the open data directory."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        environment: NodeEnvironment,
        services: list[HostedService],
        security: SecurityContext | None,
        find_service: ServiceFinder | None,
        create_cluster_frontend: Callable[[ClusterStore, Group, FrontendConfig], ClusterFrontend],
    ) -> None:
        self.config = config
        self.environment = environment
        self.started_s = asyncio.get_running_loop().time()
        runtime = self.runtime = NodeRuntime(environment)
        self.security = security or SecurityContext(Authorizer(config))
        self.memory = MemoryBudget(client_memory_bytes(config, environment.memory_limit_bytes))
        members = self.members = ClusterStore()
        """The cluster's membership, as far as this node has applied it."""
        cluster = HostedService(CLUSTER_GROUP, Service(CLUSTER_SERVICE, lambda: members, create_cluster_frontend))
        catalog = self.catalog = ServiceCatalog(
            [*services, cluster], find_service, has_real_ports=environment.process_id != 0
        )
        self.monitor = NodeMonitor(config, [*catalog.seeds], runtime.now_ms, runtime.wall_ms)
        # These stay empty until the node belongs to a cluster. `ReplicaRunner` and `RouterSet` then fill them.
        self.groups: dict[int, ReplicatedGroup] = {}
        self.local_logs: dict[int, HostedLocalLog] = {}
        self.data_dir = open_data_dir(environment.disk, config, catalog.seeds.keys(), self._random_hex)
        self.credential_rule = CredentialRule(config, members, self.groups)
        self.security.authorizer.protected_listeners = self.credential_rule.protected_listeners
        self.quotas = QuotaTracker(config, environment.memory_limit_bytes, self.groups)

    def service_of(self, group_id: int) -> str | None:
        group = self.groups.get(group_id)
        return None if group is None else group.service_name

    def is_shard(self, group_id: int) -> bool:
        group = self.groups.get(group_id)
        return group is not None and group.replica_set is not None

    def _random_hex(self) -> str:
        return f"{self.environment.random.getrandbits(128):032x}"


class PeerStage:
    """The components that admit peers and exchange messages with them."""

    def __init__(
        self,
        base: BaseStage,
        *,
        services: list[HostedService],
        protocols: Mapping[str, ConsensusProtocol],
        events: PeerEventHandler,
        cluster_leader: Callable[[], int | None],
        on_became_member: Callable[[], None],
        admit_snapshot: Callable[[SnapshotOffer], bool],
        on_snapshot_received: Callable[[int, SnapshotOffer], Coroutine[Any, Any, None]],
        on_connectivity_changed: Callable[[], None],
        on_one_way_link: Callable[[int], None],
    ) -> None:
        config, runtime = base.config, base.runtime
        admission = self.admission = PeerAdmission(
            config=config,
            identity=base.data_dir.identity,
            store=base.members,
            services=[hosted.service.name for hosted in services],
            release=__version__,
            joining=has_quarantined_member(base.environment.disk),
            now_ms=runtime.now_ms,
            on_member=on_became_member,
            on_removed=runtime.fail,
            cluster_leader=cluster_leader,
            has_fixed_services=base.catalog.has_fixed_services,
            is_disk_hung=base.monitor.stall_detector.is_disk_hung,
            own_credentials=base.credential_rule.for_handshake,
            on_peer_credentials=base.credential_rule.on_handshake,
        )
        secret_auth = (
            SharedSecret(base.security.secret, base.environment.random) if base.security.secret is not None else None
        )
        handshake = self.handshake = Handshake(
            admission, secret_auth, base.security.tls.get("peer"), base.security.has_data_certificate
        )
        links = self.links = PeerTransport(
            handshake=handshake, events=events, max_frame_bytes=MAX_PEER_FRAME_BYTES, random=base.environment.random
        )
        if base.environment.connections is not None:
            base.environment.connections.reserved = lambda: extra_peer_fds(len(links.links) + 1)
        self.payload_codec = PayloadCodec()
        self.frame_decoder = PeerFrameDecoder(protocols.values(), self.payload_codec)
        audit = base.security.audit
        listener = self.listener = PeerListener(
            handshake=handshake,
            events=events,
            transfers=SnapshotTransferHandler(
                snapshots=base.data_dir.snapshots,
                service_of=base.service_of,
                on_received=on_snapshot_received,
                is_member=admission.is_member,
                admit=admit_snapshot,
                is_shard=base.is_shard,
            ),
            decode_items=self.frame_decoder.read,
            max_frame_bytes=MAX_PEER_FRAME_BYTES,
            input_scheduler=InputScheduler(runtime.scheduler, base.memory.child("peer")),
            on_rejected=None if audit is None else partial(audit.record_rejected_connection, "peer"),
        )
        self.connectivity = Connectivity(
            node_id=config.node,
            timing=config.timing,
            links=links,
            last_received_s=listener.last_received_s,
            has_partial_frame=listener.has_partial_frame,
            on_change=on_connectivity_changed,
            on_one_way=on_one_way_link,
        )
        self.outbox = Outbox(links, runtime.clock)


class ReplicationStage:
    """The components that create and drive the consensus groups, and keep their logs and snapshots."""

    def __init__(
        self,
        base: BaseStage,
        peers: PeerStage,
        *,
        protocols: Mapping[str, ConsensusProtocol],
        cluster_frontend: Callable[[], ClusterFrontend | None],
        frontend_config: Callable[[HostedService], FrontendConfig],
        on_leadership_transferred: Callable[[ReplicatedGroup, str], None],
        best_successors: Callable[[ReplicatedGroup, Collection[int]], list[int]],
        collect_reports: CollectReports,
        on_diverged: Callable[[str], None],
    ) -> None:
        config, runtime = base.config, base.runtime
        driver = self.driver = Driver(
            runtime=runtime,
            wal=base.data_dir.wal,
            outbox=peers.outbox,
            stall_detector=base.monitor.stall_detector,
            timing=config.timing,
            links=peers.links,
            connectivity=peers.connectivity,
            unrelated_peers=partial(find_unrelated_peers, config.node, base.members, base.groups),
        )
        quiescence = self.quiescence = driver.quiescence
        formats = self.format_recorder = FormatRecorder(
            identity=base.data_dir.identity, runtime=runtime, on_attempted=driver.schedule
        )
        disk_space = self.disk_space = DiskSpace(
            disk=base.environment.disk,
            wal=base.data_dir.wal,
            snapshots=base.data_dir.snapshots,
            links=peers.links,
            connectivity=peers.connectivity,
            groups=base.groups,
            estimate_local_snapshots=lambda: [log.estimate_snapshot() for log in base.local_logs.values()],
            schedule=driver.schedule,
            now_ms=runtime.now_ms,
        )
        snapshotter = self.snapshotter = Snapshotter(
            groups=base.groups,
            snapshots=base.data_dir.snapshots,
            wal=base.data_dir.wal,
            space=disk_space,
            driver=driver,
            scheduler=runtime.scheduler,
            clock=runtime.clock,
            threshold_bytes=config.storage.snapshot_threshold_bytes,
        )
        snapshot_transfers = self.snapshot_transfers = SnapshotTransfers(
            groups=base.groups,
            snapshotter=snapshotter,
            snapshots=base.data_dir.snapshots,
            wal=base.data_dir.wal,
            space=disk_space,
            driver=driver,
            outbox=peers.outbox,
            links=peers.links,
            handshake=peers.handshake,
            metrics=base.monitor.metrics,
            scheduler=runtime.scheduler,
            on_failure=runtime.fail,
        )
        peer_status = self.peer_status = PeerTracker(
            driver=driver,
            outbox=peers.outbox,
            space=disk_space,
            admission=peers.admission,
            store=base.members,
            links=peers.links,
            groups=base.groups,
            awake_groups=quiescence.awake,
            on_stopping=base.monitor.event_log.on_peer_stopping,
        )
        self.peer_links = PeerLinks(driver, peers.admission, peers.links, peers.listener)
        self.peer_reports = PeerReports(
            driver=driver,
            admission=peers.admission,
            links=peers.links,
            groups=base.groups,
            peer_status=peer_status,
            formats=formats,
            quotas=base.quotas,
        )
        self.leader_transfer = LeaderTransfer(
            driver=driver,
            outbox=peers.outbox,
            links=peers.links,
            on_transferred=on_leadership_transferred,
            best_successors=best_successors,
            max_election_timeout_ms=config.timing.longest_election_timeout_ms,
        )
        metadata = GroupMetadata(base.data_dir, driver)
        router_set = self.router_set = RouterSet(
            runtime=runtime,
            catalog=base.catalog,
            metadata=metadata,
            local_logs=base.local_logs,
            storage=LocalStorage(
                wal=base.data_dir.wal,
                snapshots=base.data_dir.snapshots,
                driver=driver,
                space=disk_space,
                runtime=runtime,
                snapshot_threshold_bytes=config.storage.snapshot_threshold_bytes,
                had_torn_tail=base.data_dir.torn_tail is not None,
            ),
            environment=RouterEnvironment(
                node_id=config.node,
                random=base.environment.random,
                timing=config.timing,
                runtime=runtime,
                driver=driver,
                outbox=peers.outbox,
                connectivity=peers.connectivity,
                admission=peers.admission,
                cluster_frontend=cluster_frontend,
            ),
            frontend_config=frontend_config,
        )
        host = GroupHost(
            runtime=runtime,
            driver=driver,
            outbox=peers.outbox,
            payload_codec=peers.payload_codec,
            formats=formats,
            space=disk_space,
            snapshots=snapshot_transfers,
            peers=peer_status,
            monitor=base.monitor,
            on_diverged=on_diverged,
        )
        factory = ReplicaFactory(
            config=config,
            environment=base.environment,
            data_dir=base.data_dir,
            admission=peers.admission,
            protocols=protocols,
            catalog=base.catalog,
            metadata=metadata,
            router_set=router_set,
            host=host,
            snapshot_transfers=snapshot_transfers,
            memory=base.memory,
            quotas=base.quotas,
            frontend_config=frontend_config,
        )
        runner = ReplicaRunner(
            config=config,
            runtime=runtime,
            groups=base.groups,
            catalog=base.catalog,
            metadata=metadata,
            router_set=router_set,
            factory=factory,
            driver=driver,
            outbox=peers.outbox,
            frame_decoder=peers.frame_decoder,
            snapshot_transfers=snapshot_transfers,
        )
        epochs = EpochStarter(
            runtime=runtime,
            data_dir=base.data_dir,
            metadata=metadata,
            driver=driver,
            snapshotter=snapshotter,
            snapshot_transfers=snapshot_transfers,
        )
        self.group_manager = GroupManager(
            config=config,
            runtime=runtime,
            data_dir=base.data_dir,
            members=base.members,
            admission=peers.admission,
            catalog=base.catalog,
            metadata=metadata,
            router_set=router_set,
            epochs=epochs,
            factory=factory,
            runner=runner,
            collect_reports=collect_reports,
            on_members_recovered=lambda members: base.credential_rule.on_recovered(members.credentials),
        )


class AdminStage:
    """The components for placement, backups, status and the admin API.

    The dispatcher of peer messages is built here too, because it delivers to the components of all stages.
    """

    def __init__(
        self,
        base: BaseStage,
        peers: PeerStage,
        replication: ReplicationStage,
        *,
        cluster_frontend: Callable[[], ClusterFrontend | None],
        is_cluster_leader: Callable[[], bool],
        send_for_backup: Callable[[int, BackupRequest | BackupResponse], bool],
    ) -> None:
        self._base, self._peers, self._replication = base, peers, replication
        self._cluster_frontend = cluster_frontend
        config, runtime = base.config, base.runtime
        self.cluster_listeners = ClusterListeners(
            config=config,
            store=base.members,
            admission=peers.admission,
            links=peers.links,
            served=lambda: [hosted.service.name for hosted in replication.group_manager.served()],
        )
        leader_placement = self.leader_placement = LeaderPlacement(
            node_id=config.node,
            runtime=runtime,
            store=base.members,
            connectivity=peers.connectivity,
            leader_transfer=replication.leader_transfer,
            groups=base.groups,
            disks=replication.disk_space,
            stalls=base.monitor.stall_detector,
        )
        placement = self.placement = PlacementController(
            config=config,
            store=base.members,
            cluster_frontend=cluster_frontend,
            leader_placement=leader_placement,
            routers=replication.router_set.routers,
            peer_status=replication.peer_status,
            quotas=base.quotas,
            driver=replication.driver,
            outbox=peers.outbox,
            disks=replication.disk_space,
            live_peers=replication.quiescence.live_peers,
        )
        service_operations = self.service_operations = ServiceOperations(
            config=config,
            runtime=runtime,
            members=base.members,
            cluster_frontend=cluster_frontend,
            admission=peers.admission,
            links=peers.links,
            driver=replication.driver,
            group_manager=replication.group_manager,
            routers=replication.router_set.routers,
            catalog=base.catalog,
            credential_problem=base.credential_rule.problem_of,
            cluster_listeners=self.cluster_listeners,
            random=base.environment.random,
        )
        self.recovery = RecoveryCoordinator(
            runtime=runtime,
            store=base.members,
            cluster_frontend=cluster_frontend,
            routers=replication.router_set.routers,
            health=placement.health,
            collect_reports=service_operations.collect_replica_reports,
        )
        self.shard_operations = ShardOperations(
            frontend=cluster_frontend,
            health=placement.health,
            plan=placement.plan,
            collect_reports=service_operations.collect_replica_reports,
        )
        """The operations that reshard the cluster and move replicas."""
        self.shard_routes = ShardRoutes(
            config=config,
            members=base.members,
            routers=replication.router_set.routers,
            shard_operations=self.shard_operations,
            service_operations=service_operations,
        )
        backup_coordinator = self.backup_coordinator = BackupCoordinator(
            members=base.members,
            random=base.environment.random,
            send=send_for_backup,
            is_reachable=lambda node: node == config.node or peers.outbox.is_connected(node),
        )
        operations = self.operations = AdminOperations(
            config=config,
            runtime=runtime,
            members=base.members,
            cluster_frontend=cluster_frontend,
            admission=peers.admission,
            handshake=peers.handshake,
            peer_status=replication.peer_status,
            leader_transfer=replication.leader_transfer,
            group_manager=replication.group_manager,
            routers=replication.router_set.routers,
            local_logs=base.local_logs,
            snapshotter=replication.snapshotter,
            backup_coordinator=backup_coordinator,
            shard_operations=self.shard_operations,
            service_operations=service_operations,
            loop_lag=base.monitor.loop_lag,
        )
        """The administrative operations, which the admin listener and the client ports share."""
        backup_schedule = self.backup_schedule = BackupSchedule(
            config=config,
            cluster_id=lambda: base.data_dir.identity.cluster_id,
            is_leader=is_cluster_leader,
            open_backup=partial(operations.backup, None),
            access_control=partial(describe_access_control, base.members, base.groups.values()),
            wall_ms=runtime.wall_ms,
            random=base.environment.random,
        )
        reporter = self.reporter = StatusReporter(
            config=config,
            runtime=runtime,
            members=base.members,
            peer_status=replication.peer_status,
            connectivity=peers.connectivity,
            memory=base.memory,
            quotas=base.quotas,
            disk_space=replication.disk_space,
            environment=base.environment,
            data_dir=base.data_dir,
            sync_policy=replication.driver.sync_policy,
            admission=peers.admission,
            group_manager=replication.group_manager,
            catalog=base.catalog,
            router_set=replication.router_set,
            backup_schedule=backup_schedule,
            security=base.security,
            credential_rule=base.credential_rule,
            monitor=base.monitor,
            started_s=base.started_s,
        )
        status_stream = self.status_stream = StatusStream(
            node=config.node,
            local_status=reporter.console_status,
            event_log=base.monitor.event_log,
            links=peers.links,
            schedule_flush=replication.driver.schedule,
        )
        self.dispatcher = MessageDispatcher(
            node_id=config.node,
            runtime=runtime,
            members=base.members,
            peer_status=replication.peer_status,
            peer_reports=replication.peer_reports,
            snapshot_transfers=replication.snapshot_transfers,
            leader_transfer=replication.leader_transfer,
            leader_placement=leader_placement,
            status_stream=status_stream,
            backup_coordinator=backup_coordinator,
            connectivity=peers.connectivity,
            groups=base.groups,
            routers=replication.router_set.routers,
            driver=replication.driver,
            disk_space=replication.disk_space,
            quiescence=replication.quiescence,
            admission=peers.admission,
            service_operations=service_operations,
            placement=placement,
            backup_participant=BackupParticipant(
                groups=base.groups, snapshotter=replication.snapshotter, spawn=runtime.spawn, send=send_for_backup
            ),
        )
        self.router = self._build_router()
        self.server = AdminListener(
            self.router, runtime.scheduler, base.memory.child("admin"), lambda: base.data_dir.identity.cluster_id
        )

    def _build_router(self) -> AdminRouter:
        base, peers, replication = self._base, self._peers, self._replication
        authorizer, audit = base.security.authorizer, base.security.audit
        if base.config.listen.admin == NO_ADDRESS:
            return AdminRouter({}, authorizer)  # avoids the slow import of prometheus-client
        base.monitor.metrics.peer_round_trips = peers.links.round_trips
        # A simulated node has no process metrics.
        metrics = PrometheusExporter(
            self.reporter.status,
            base.monitor.metrics,
            base.runtime.scheduler,
            base.memory,
            include_process_metrics=base.environment.process_id != 0,
            gauges=self._gauge_samples,
        )
        node_info = {"node": base.config.node, "cluster": base.config.cluster, "version": __version__}
        connections = ConnectionShare()
        console = Console(
            authorizer,
            self.status_stream,
            replication.group_manager.sorted_groups,
            replication.router_set.routers.values,
            node_info,
            base.runtime.now_ms,
            audit,
            connections,
        )
        diagnostics = DiagnosticsReporter(base.environment, replication.quiescence.live_peers)
        routes: dict[Route, Handler] = {
            **read_only_routes(self.reporter.status, CachedResponse(metrics.render, base.runtime.now_ms)),
            **self.operations.routes(),
            **self.service_operations.routes(),
            **self.shard_routes.routes(),
            **object_routes(replication.router_set.routers),
            **TaskRoutes(replication.router_set.routers).routes(),
            ("POST", "/schemas/check"): partial(check_schema, replication.router_set.routers),
            ("POST", "/schemas/rollback"): partial(roll_back_schema, replication.router_set.routers),
            ("POST", "/schemas/confirm-access"): partial(confirm_access, replication.router_set.routers),
            ("GET", "/diagnostics"): diagnostics.respond,
            ("POST", "/put"): console.put,
            ("POST", "/delete"): console.delete,
            ("POST", "/dead-letters/retry"): partial(console.change_dead_letter, "retry"),
            ("POST", "/dead-letters/discard"): partial(console.change_dead_letter, "discard"),
            ("POST", "/unlock"): console.unlock,
        }
        return AdminRouter(
            routes,
            authorizer,
            audit,
            console,
            connections,
            data_nodes=lambda: base.members.data_nodes,
            has_data_certificate=base.security.has_data_certificate,
        )

    def _gauge_samples(self) -> GaugeSamples:
        # Observers may see the names of keys, but the anonymous callers of a protected cluster may not.
        authorizer, samples = self._base.security.authorizer, GaugeSamples()
        for group in self._replication.group_manager.sorted_groups():
            if isinstance(group.frontend, GaugeSource):
                samples |= group.frontend.gauge_samples(
                    authorizer.is_open or not authorizer.allows_anonymous_monitoring
                )
        return samples

    def create_cluster_api(self, service: str) -> ClusterApi:
        """Return the cluster administration that a service offers on its client port."""
        base, peers, replication = self._base, self._peers, self._replication
        return ClusterApi(
            service=service,
            authorizer=base.security.authorizer,
            members=base.members,
            cluster_frontend=self._cluster_frontend,
            admission=peers.admission,
            handshake=peers.handshake,
            peer_status=replication.peer_status,
            leader_transfer=replication.leader_transfer,
            group_manager=replication.group_manager,
            snapshotter=replication.snapshotter,
            operations=self.operations,
        )
