"""The `Node` class, which starts, ticks and stops a node's components, and passes events between them.

`stages` builds the components. Each one receives those before it, and reaches a later one only through an event
handler of `Node`, after `Node.start`.

A node that does not belong to a cluster yet has no groups and only performs peer handshakes. It starts its groups once
it has met the other initial members or an existing member has admitted it (see `membership.peer_admission`).

A running node is driven by peer messages (see `dispatcher`), client requests and a periodic tick. Consensus events go
through the `Driver`, which persists, sends and applies their effects. An unexpected exception halts the driver and
completes `Node.failed`, because a node in an unknown state must not acknowledge anything.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any

from quorate.consensus.api.replica import ConsensusProtocol, Message, PeerDisconnected, Role
from quorate.consensus.registry import PROTOCOLS
from quorate.net.peer.connection import Direction
from quorate.net.peer.handshake import LocalIdentity
from quorate.net.peer.snapshot_transfer import SnapshotOffer
from quorate.net.server.connection_budget import ConnectionShare
from quorate.net.server.errors import ContainedError
from quorate.net.wire.admin import NodeStatus
from quorate.node.config.address import NO_ADDRESS, format_addresses
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP, commit_quorums
from quorate.node.data_dir import schedule_quarantine
from quorate.node.groups.catalog import HostedService, ServiceFinder
from quorate.node.host.environment import NodeEnvironment
from quorate.node.membership.peer_admission import JoinState
from quorate.node.membership.reconciler import MembershipReconciler
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import BackupRequest, BackupResponse, ServiceReport, Stopping
from quorate.node.security.context import SecurityContext
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.node.stages import AdminStage, BaseStage, PeerStage, ReplicationStage
from quorate.node.storage.snapshotter import CorruptDataError
from quorate.services.api import FrontendConfig, Group
from quorate.services.membership.commands import CredentialReport
from quorate.services.membership.frontend import ClusterFrontend
from quorate.services.membership.store import ClusterStore
from quorate.storage.disk.api import DiskFullError

_log = logging.getLogger(__name__)

TICK_INTERVAL_S = 0.05
LINK_UPDATE_INTERVAL_MS = 250
SHUTDOWN_TRANSFER_TIMEOUT_MS = 800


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
        self.cluster_frontend: ClusterFrontend | None = None
        """Accepts membership changes. None until this node belongs to a cluster."""
        self._reconciler: MembershipReconciler | None = None
        self._tick_handle: asyncio.TimerHandle | None = None
        self._save_members_task: asyncio.Task[None] | None = None
        self._backup_task: asyncio.Task[None] | None = None
        self._serving = False
        self._next_link_update_ms = 0

        base = BaseStage(
            config=config,
            environment=environment,
            services=services,
            security=security,
            find_service=find_service,
            create_cluster_frontend=self._create_cluster_frontend,
        )
        self.failed = base.runtime.failed
        self.memory = base.memory
        self.members = base.members
        self.quotas = base.quotas
        self.event_log = base.monitor.event_log
        self.loop_lag = base.monitor.loop_lag
        self._runtime = base.runtime
        self._security = base.security
        self._credential_rule = base.credential_rule
        self._catalog = base.catalog
        self._monitor = base.monitor
        self._groups = base.groups
        self._identity = base.data_dir.identity
        self._wal = base.data_dir.wal

        peers = PeerStage(
            base,
            services=services,
            protocols=protocols,
            events=self,
            cluster_leader=self._cluster_leader,
            on_became_member=self._on_became_member,
            admit_snapshot=self._admit_snapshot,
            on_snapshot_received=self._on_snapshot_received,
            on_connectivity_changed=self._notify_routers,
            on_one_way_link=self._on_one_way_link,
        )
        self.handshake = peers.handshake
        self.connectivity = peers.connectivity
        self._admission = peers.admission
        self._links = peers.links
        self._listener = peers.listener
        self._outbox = peers.outbox

        replication = ReplicationStage(
            base,
            peers,
            protocols=protocols,
            cluster_frontend=self._get_cluster_frontend,
            frontend_config=self._create_frontend_config,
            on_leadership_transferred=self._on_leadership_transferred,
            best_successors=self._best_successors,
            collect_reports=self._collect_replica_reports,
            on_diverged=self._on_diverged,
        )
        self.format_recorder = replication.format_recorder
        self.disk_space = replication.disk_space
        self.snapshotter = replication.snapshotter
        self.snapshot_transfers = replication.snapshot_transfers
        self.peer_status = replication.peer_status
        self.peer_reports = replication.peer_reports
        self._peer_links = replication.peer_links
        self.leader_transfer = replication.leader_transfer
        self._driver = replication.driver
        self._quiescence = replication.quiescence
        self._router_set = replication.router_set
        self._group_manager = replication.group_manager

        admin = self._admin = AdminStage(
            base,
            peers,
            replication,
            cluster_frontend=self._get_cluster_frontend,
            is_cluster_leader=self._is_cluster_leader,
            send_for_backup=self._send_for_backup,
        )
        self.cluster_listeners = admin.cluster_listeners
        self.leader_placement = admin.leader_placement
        self.operations = admin.operations
        self.shard_operations = admin.shard_operations
        self.backup_coordinator = admin.backup_coordinator
        self.status_stream = admin.status_stream
        self.admin_router = admin.router
        self._service_operations = admin.service_operations
        self._recovery = admin.recovery
        self._reporter = admin.reporter
        self._dispatcher = admin.dispatcher

    def _is_cluster_leader(self) -> bool:
        return self._serving and self._groups[CLUSTER_GROUP].is_ready_leader()

    def _cluster_leader(self) -> int | None:
        return self.cluster_frontend.leadership.leader if self.cluster_frontend is not None else None

    def _get_cluster_frontend(self) -> ClusterFrontend | None:
        return self.cluster_frontend

    # --- components that need a cluster ------------------------------------------------------

    def _build_reconciler(self) -> MembershipReconciler:
        assert self.cluster_frontend is not None
        return MembershipReconciler(
            space=self.disk_space,
            driver=self._driver,
            config=self.config,
            identity=self._identity,
            admission=self._admission,
            store=self.members,
            frontend=self.cluster_frontend,
            quiescence=self._quiescence,
            founding_records=self._group_manager.saved_records(),
            connected_incarnation=self._listener.incarnation_of,
            newest_membership_version=lambda: self.peer_status.newest_membership_version,
            runs_groups=self.peer_status.runs_groups,
            poll_drain=self._service_operations.poll_drain,
            best_successors=self._best_successors,
            due_credential_report=self._due_credential_report,
            metrics=self._monitor.metrics,
        )

    def _due_credential_report(self) -> CredentialReport | None:
        self._update_credentials()
        if (report := self._credential_rule.due_report()) is not None:
            self._admin.backup_schedule.note_access_control()
        return report

    def _update_credentials(self) -> None:
        served = (hosted.service.name for hosted in self._group_manager.served() if hosted.host)
        self._credential_rule.update([*served])

    def _create_cluster_frontend(self, store: ClusterStore, group: Group, config: FrontendConfig) -> ClusterFrontend:
        frontend = self.cluster_frontend = ClusterFrontend(store, group, config)
        frontend.change_listeners.append(self._on_members_changed)
        return frontend

    def _create_frontend_config(self, hosted: HostedService) -> FrontendConfig:
        config, budget = self.config, self._environment.connections
        connections = budget.add(hosted.service.name) if budget is not None and hosted.host else ConnectionShare()
        if self._security.audit is not None and hosted.host:
            self._security.audit.add_service(hosted.service.name, connections)
        self._credential_rule.guard(hosted.service.name, connections)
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
            cluster=self._admin.create_cluster_api(hosted.service.name),
            metrics=self._monitor.metrics,
            request_metrics=self._monitor.metrics.requests[hosted.service.name],
            scheduler=self._runtime.scheduler,
            memory=self.memory.child(hosted.service.name),
            quota=self.quotas.quota_of(hosted.service.name),
            connections=connections,
            credentials=self._security.credentials(hosted.service.name),
            required_credentials=self._credential_rule.required,
            reload_credentials=self._security.reload,
            outbound_policy=self.cluster_listeners.policy,
            audit=self._security.audit,
            data_dir=str(config.data),
            wal_size_bytes=self._wal.size_bytes,
            is_disk_hung=self._monitor.stall_detector.is_disk_hung,
            exclusion_reason=self._admission.exclusion_reason,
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
            self._provide_local_token()
            credentials = self._security.credentials("admin")
            await self._admin.server.listener.bind(
                *listen.admin, credentials, secondary=listen.secondary.get("admin", ())
            )
        if is_member:
            await self._group_manager.open_frontends()
        else:
            _log.info("%s: %s", self._admission.state.value, self._admission.waiting_for())
        self._links.start()
        self._peer_links.update_links()
        if self.handshake.tls is not None:
            self.handshake.tls.credentials.change_callbacks[self._links.reconnect_all] = None
        if self._environment.monitor_loop_lag:
            self.loop_lag.start()
        self._tick()
        if self.config.backup.destination:
            self._backup_task = self._runtime.spawn(self._admin.backup_schedule.run(), "backup-schedule")
        if self._admission.state is JoinState.MEMBER and not is_member:
            # The node became a member while the listeners were opening.
            await self._start_after_join()

    def _provide_local_token(self) -> None:
        if self._environment.process_id:  # A simulated node has no files of its own.
            self._security.authorizer.provide_local_token()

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
        self._peer_links.force_reconnect()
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
        await self._admin.server.stop()
        if self._security.audit is not None:
            await self._security.audit.close()
        try:
            self._wal.close()
        except DiskFullError as error:
            _log.warning("the last records were not written; none of them had been acknowledged: %s", error)

    async def _transfer_leaderships(self, reason_label: str, reason: str) -> None:
        multi_voter_groups = [group for group in self._groups.values() if len(group.replica.configuration().voters) > 1]
        # The timeout is short because no successor is available when all nodes stop at the same time.
        await asyncio.gather(
            *(
                self.leader_transfer.give_up(group, reason_label, reason, SHUTDOWN_TRANSFER_TIMEOUT_MS)
                for group in multi_voter_groups
                if group.leadership.role in (Role.LEADER, Role.CANDIDATE) or group.is_transferring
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
                self._provide_local_token()  # The disk may have been full at startup.
                if not self.failed.done():
                    self._admission.review_exclusion()
                self._peer_links.update_links()
                self._peer_links.send_bootstrap_peers()
            if self._reconciler is None:
                self._admission.tick(now_ms)
            else:
                self._reconciler.tick(now_ms)
                self._check_stalls(now_ms, groups)
                shards = self._admin.placement
                self.leader_placement.tick(now_ms, self._leadership_problems(), shards.reports, shards.live_since_ms)
                shards.tick(now_ms)
                self._recovery.tick(now_ms)
                self.peer_status.tick(now_ms)
                self.peer_reports.tick(now_ms)
                self._monitor.record_sample(now_ms, groups, self.routers())
            self.disk_space.tick(now_ms)
            self.snapshotter.tick(now_ms, groups)
            self.snapshot_transfers.tick(now_ms)
            for local_log in self._router_set.local_logs.values():
                local_log.tick(now_ms)
        except Exception as error:
            self._runtime.fail(error)

    def _leadership_problems(self) -> dict[str, str]:
        """Return the reason for each service whose leader's work, such as running its timers, this node cannot do."""
        problems = {each.service_name: why for each in self.routers() if (why := each.router.leadership_problem())}
        if self._recovery.lacks_router():
            problems[self._groups[CLUSTER_GROUP].service_name] = "it does not run the shards that are being recovered"
        if self._reconciler is not None and self._reconciler.is_membership_stale:
            problems |= {group.service_name: "it receives no membership updates" for group in self._groups.values()}
        return problems | self._catalog.problems()

    def _check_stalls(self, now_ms: int, ticked_groups: list[ReplicatedGroup]) -> None:
        self._monitor.tick(now_ms, [group for group in ticked_groups if group.is_ready_leader()])
        if self._monitor.stall_detector.is_disk_hung():
            self._peer_links.disconnect_all()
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
        self._update_credentials()
        self._admission.on_membership_change()
        self._peer_links.fence(self.members.sharding.lost_incarnations)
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
        self._peer_links.update_links()

    def _forget_recovered_members(self) -> None:
        """Rely on the store alone once the log has been applied, because a leader may have replaced its last change."""
        if self._admission.recovered_members is not None:
            group = self._groups[CLUSTER_GROUP]
            if group.applied_index >= group.replica.status().last_index:
                self._admission.set_recovered_members(None)
                self._notify_routers()

    # --- events from replication -------------------------------------------------------------

    def _on_leadership_transferred(self, group: ReplicatedGroup, trigger: str) -> None:
        self._monitor.on_leadership_transferred(group, trigger)
        self.leader_placement.on_leadership_transferred(group, trigger)

    def _best_successors(self, group: ReplicatedGroup, voters: Collection[int]) -> list[int]:
        return self.leader_placement.best_successors(group, voters)

    async def _collect_replica_reports(self, directory_version: int) -> dict[int, ServiceReport | None]:
        return await self._service_operations.collect_replica_reports(directory_version)

    def _on_diverged(self, reason: str) -> None:
        """Fail the node and schedule a quarantine, if possible, because its data differs from that of a quorum."""
        if schedule_quarantine(self._environment.disk, self._identity.protocol, reason):
            self._runtime.fail(CorruptDataError(reason))

    # --- events from peers (see `PeerEventHandler`) ------------------------------------------

    def on_messages(self, peer: int, items: list[tuple[int, Message]]) -> None:
        incarnation = self._listener.incarnation_of(peer) or ""
        is_data_node = self._listener.principal_of(peer).is_data_node
        try:
            for group_id, message in items:
                self._dispatcher.dispatch(peer, incarnation, group_id, message, is_data_node)
        except Exception as error:
            self._runtime.fail(error)

    def on_batch_end(self, peer: int) -> None:
        self._driver.flush_now()

    def on_connected(self, peer: int) -> None:
        for group in self._groups.values():
            # A summary has checksums of entries, which a data node must not see for other groups.
            if peer in group.replica.configuration().members:
                group.history.send_summary(peer)
        self._monitor.event_log.on_peer_connected(peer)
        self.connectivity.update()
        self._quiescence.on_connected(peer)
        self._driver.schedule()
        self._notify_routers()

    def on_accepted(self, peer: int) -> None:
        """Update the outgoing links after an incoming peer connection has been admitted."""
        self._quiescence.wake_groups_on(peer)
        self._peer_links.update_links()

    def on_disconnected(self, peer: int, direction: Direction) -> None:
        self._on_connection_closed(peer, direction, is_renewal=False)

    def on_connection_replaced(self, peer: int, direction: Direction) -> None:
        self._on_connection_closed(peer, direction, is_renewal=True)

    def _on_connection_closed(self, peer: int, direction: Direction, *, is_renewal: bool) -> None:
        try:
            self._quiescence.on_peer_lost(peer)
            self.peer_status.on_peer_lost(peer)
            if not is_renewal and direction is Direction.OUTGOING:
                self._monitor.event_log.on_peer_lost(peer)
                self.connectivity.update()
            elif not is_renewal:
                self.connectivity.on_incoming_closed(peer)
                self.leader_placement.history.on_disconnected(peer)
            for group_id, group in self._groups.items():
                group.on_peer_lost(peer, direction)
                # When a connection is replaced (`is_renewal`), a leader must resend messages that may have been
                # dropped, but a follower has not lost its leader.
                if (not is_renewal or group.leadership.role is Role.LEADER) and group.has_replica_on(peer):
                    self._driver.step(group_id, PeerDisconnected(peer))
        except Exception as error:
            self._runtime.fail(error)
        self._notify_routers()

    def _admit_snapshot(self, offer: SnapshotOffer) -> bool:
        return self.disk_space.admit_snapshot(offer.group, offer.index, offer.size_bytes)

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

    # --- backups -----------------------------------------------------------------------------

    def _send_for_backup(self, node: int, message: BackupRequest | BackupResponse) -> bool:
        """Send a message to a member, which may be this node. Return False if it is not connected."""
        if node == self.config.node:
            self._loop.call_soon(self._dispatcher.dispatch_node_message, node, "", None, message)
            return True
        self._driver.schedule()
        return self._outbox.send(CLUSTER_GROUP, node, message)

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
