"""Builds a node's status document from the state of its components."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple

from msgspec.structs import asdict, replace

from quorate._version import __version__
from quorate.common.runtime import format_version
from quorate.common.runtime.memory import MemoryBudget
from quorate.common.security.required_credentials import ADMIN_LOGIN
from quorate.consensus.api.replica import Leadership
from quorate.net.wire.admin import (
    ConsoleStatus,
    DirectoryStatus,
    GroupStatus,
    HealthCheck,
    MembershipStatus,
    NodeStatus,
    RouterStatus,
)
from quorate.node.backup.schedule import BackupSchedule
from quorate.node.config.access import listener_protections
from quorate.node.config.config import NodeConfig, redacted_settings
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.data_dir import DataDirectory
from quorate.node.groups.catalog import ServiceCatalog
from quorate.node.groups.manager import GroupManager
from quorate.node.groups.router_set import RouterSet
from quorate.node.host.environment import NodeEnvironment
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.membership.peer_status import PeerTracker
from quorate.node.monitor import NodeMonitor
from quorate.node.monitoring.conditions import find_conditions
from quorate.node.monitoring.connection_limits import ConnectionLimitMonitor
from quorate.node.monitoring.readiness import ELECTION_GRACE_MS
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.runtime import NodeRuntime
from quorate.node.security.context import SecurityContext
from quorate.node.security.credential_rule import CredentialRule
from quorate.node.storage.disk_space import DiskSpace
from quorate.node.storage.space_policy import SpaceState
from quorate.services.membership.store import ClusterStore
from quorate.services.registry import SERVICES
from quorate.storage.wal.sync_policy import SyncPolicy

READINESS_MAX_AGE_S: Final = 0.1
"""Probes on the client ports share one measurement for this long, because every waiting client sends them."""


class _Readiness(NamedTuple):
    """A result of `unready_reason`, which is valid until it expires or a group has another leadership."""

    reason: str | None
    expires_s: float
    leaderships: list[Leadership]


class StatusReporter:
    """Builds the status document for the admin API, the metrics and the web console."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        runtime: NodeRuntime,
        members: ClusterStore,
        peer_status: PeerTracker,
        connectivity: Connectivity,
        memory: MemoryBudget,
        quotas: QuotaTracker,
        disk_space: DiskSpace,
        environment: NodeEnvironment,
        data_dir: DataDirectory,
        sync_policy: SyncPolicy,
        admission: PeerAdmission,
        group_manager: GroupManager,
        catalog: ServiceCatalog,
        router_set: RouterSet,
        backup_schedule: BackupSchedule,
        security: SecurityContext,
        credential_rule: CredentialRule,
        monitor: NodeMonitor,
        started_s: float,
    ) -> None:
        self._config = config
        self._runtime = runtime
        self._members = members
        self._peer_status = peer_status
        self._connectivity = connectivity
        self._memory = memory
        self._quotas = quotas
        self._disk_space = disk_space
        self._environment = environment
        self._data_dir = data_dir
        self._sync_policy = sync_policy
        self._admission = admission
        self._group_manager = group_manager
        self._catalog = catalog
        self._router_set = router_set
        self._backup_schedule = backup_schedule
        self._security = security
        self._credential_rule = credential_rule
        self._monitor = monitor
        self._connection_limits = ConnectionLimitMonitor(
            environment.connections, config.limits.max_connections, runtime.now_ms
        )
        self._loop = asyncio.get_running_loop()
        self._started_s = started_s
        """The event loop's time when the node was created."""
        self._readiness: dict[str, _Readiness] = {}

    @cached_property
    def _settings(self) -> dict[str, Any]:
        return redacted_settings(self._config)

    def status(self) -> NodeStatus:
        """Return the current status document."""
        routers = tuple(router.describe() for router in self._router_set.routers.values())
        status = self._measure(self._group_manager.sorted_groups(), routers, with_stats=True)
        return replace(status, conditions=find_conditions(status))

    def unready_reason(self, service: str) -> str | None:
        """See `FrontendConfig.unready_reason`. This skips the other services, which may have hundreds of shards."""
        groups = [group for group in self._group_manager.sorted_groups() if group.service_name == service]
        leaderships, now_s = [group.leadership for group in groups], self._loop.time()
        last = self._readiness.get(service)
        if last is not None and now_s < last.expires_s and last.leaderships == leaderships:
            return last.reason
        status = self._measure(groups, (), with_stats=False)
        # The emulated probes report a missing leader at once, as the original servers do.
        status = replace(status, groups=tuple(replace(group, is_electing=False) for group in status.groups))
        conditions = (each for each in find_conditions(status) if each.subject in ("", service))
        reason = next((each.code for each in conditions if HealthCheck.READY in each.fails), None)
        self._readiness[service] = _Readiness(reason, now_s + READINESS_MAX_AGE_S, leaderships)
        return reason

    def _describe_groups(self, groups: Sequence[ReplicatedGroup], *, with_stats: bool) -> Iterator[GroupStatus]:
        """Describe replicas, and add what the peers and the slot map say about their groups."""
        statuses = [group.describe(with_stats=with_stats) for group in groups]
        is_map_current = any(each.group == CLUSTER_GROUP and each.has_applied_read_index for each in statuses)
        new_shards = self._groups_awaiting_slots() if is_map_current else set()
        for group, status in zip(groups, statuses, strict=True):
            described = replace(status, awaits_slots=status.group in new_shards)
            timer = self._peer_status.lag_timer(group)
            if status.leader is None:
                leader, unheard = self._find_leader(group, status), sum(map(self._is_unheard, status.voters))
                quorum, reached = group.election_quorum(), sum(map(self._connectivity.reaches, status.voters))
                is_recent = status.has_applied_read_index and group.now_ms() < timer.current_ms + ELECTION_GRACE_MS
                described = replace(described, reported_leader=leader, has_unheard_quorum=unheard >= quorum)
                described = replace(described, is_electing=is_recent and reached >= quorum)
            if timer.is_lagging:
                all_voters_lag = self._peer_status.are_all_lagging(status.voters)
                described = replace(described, lagging=True, all_voters_lag=all_voters_lag)
            yield described

    def _groups_awaiting_slots(self) -> set[int]:
        if (shard_map := self._members.shard_map) is None or not shard_map.target:
            return set()
        shards = {slots.shard for slots in shard_map.target} - {slots.shard for slots in shard_map.ranges}
        return {group for shard, group in shard_map.groups.items() if shard in shards}

    def _find_leader(self, group: ReplicatedGroup, status: GroupStatus) -> int | None:
        """Return another node that leads the group according to a reachable peer, which still reaches that node."""
        connectivity = self._connectivity
        # Reports lag behind elections. A replica that has caught up would follow a reachable node if that still led.
        deposed = connectivity.reachable if status.has_applied_read_index else ()
        for peer in sorted(connectivity.reachable):
            leader = self._peer_status.reported_leader(group.group_id, peer)
            outdated = (None, group.node_id, *(connectivity.unreachable_from(peer) or ()))
            if leader not in outdated and leader not in deposed and group.has_replica_on(peer):
                return leader
        return None

    def _is_unheard(self, node: int) -> bool:
        """Return whether another node is running, but this node does not know which leaders it follows."""
        connectivity = self._connectivity
        if connectivity.reaches(node):
            return node != self._config.node and not self._peer_status.has_reported_leaders(node)
        reports = (connectivity.unreachable_from(peer) or () for peer in connectivity.reachable)
        return any(node not in unreachable for unreachable in reports) and node in self._admission.addresses()

    def _measure(
        self, replicas: Sequence[ReplicatedGroup], routers: tuple[RouterStatus, ...], *, with_stats: bool
    ) -> NodeStatus:
        """Return a status document that has no conditions yet."""
        admission, manager = self._admission, self._group_manager
        config, store, directory = self._config, self._members, self._members.directory
        identity, wal, tls = self._data_dir.identity, self._data_dir.wal, self._security.tls
        described = self._describe_groups(replicas, with_stats=with_stats)
        groups = tuple(_with_router_stats(group, routers) for group in described)
        pending_groups = {str(group): version for group, version in store.pending_groups().items()}
        services = config.services if config.is_data_node else directory.filter_services(SERVICES) or config.services
        credentials = self._credential_rule.describe()
        required = credentials.required if self._security.authorizer.is_open else {*credentials.required, ADMIN_LOGIN}
        protections = listener_protections(dataclasses.replace(config, services=services), required)
        # A node without groups only performs handshakes, and gets no heartbeats.
        connected = {config.node, *self._connectivity.reachable} if groups else self._peer_status.connected_nodes()
        return NodeStatus(
            version=__version__,
            cluster=config.cluster,
            cluster_id=identity.cluster_id,
            recovered=bool(identity.recovered_from),
            state=admission.state.value,
            waiting_for=admission.waiting_for(),
            exclusion=admission.exclusion_reason(),
            node=config.node,
            incarnation=identity.incarnation,
            protocol=identity.protocol,
            format=identity.format,
            readable_formats=(format_version.OLDEST, format_version.NEWEST),
            membership=MembershipStatus(store.version, pending_groups, store.cluster_id),
            failure=str(self._runtime.failed.result()) if self._runtime.failed.done() else None,
            stopping=self._runtime.is_stopping,
            pid=self._environment.process_id,
            uptime_s=round(self._loop.time() - self._started_s, 3),
            role=groups[0].role if groups else admission.state.value,
            leader=groups[0].leader if groups else None,
            term=groups[0].term if groups else 0,
            ready=groups[0].ready if groups else False,
            protocol_state=groups[0].protocol_state if groups else {},
            members=admission.describe_members(connected),
            groups=groups,
            routers=routers,
            loading_services=tuple(manager.loading_services()),
            service_problems=self._catalog.problems(),
            quotas=self._quotas.describe({part.service for parts in (groups, routers) for part in parts}),
            memory_limit_bytes=self._environment.memory_limit_bytes,
            client_memory_bytes=self._memory.limit_bytes,
            wal_bytes=wal.size_bytes(),
            wal_segments=len(wal.segments()),
            disk_available_bytes=self._disk_space.available_bytes(),
            disk_needed_bytes=self._disk_space.needed_bytes(),
            disk_low=self._disk_space.state() is not SpaceState.NORMAL and not wal.lacks_descriptors,
            disk_full=self._disk_space.is_full() and not wal.lacks_descriptors,
            out_of_descriptors=wal.lacks_descriptors,
            peers_out_of_descriptors=tuple(sorted({*self._disk_space.peers_without_descriptors()} & {*connected})),
            reached_connection_limits=self._connection_limits.reached_limits(),
            disk_hung=self._monitor.stall_detector.is_disk_hung(),
            wal_fsync_ms=round(self._sync_policy.estimate_ms, 3),
            wal_fsync_in_thread=self._sync_policy.use_thread,
            directory=DirectoryStatus(tuple(directory.groups), directory.next_group if directory.version else 0),
            backup=self._backup_schedule.describe(),
            settings=self._settings,
            protections={listener: tuple(mechanisms) for listener, mechanisms in protections.items()},
            credentials=credentials,
            trusted_cas={listener: tuple(files.trusted_cas) for listener, files in tls.items()},
            crls=self._security.crl_status(),
            certificate_expiry_s={listener: files.expiry_s for listener, files in tls.items()},
            issuer_expiries_s={listener: files.issuer_expiries_s for listener, files in tls.items()},
            ca_expiries_s={listener: files.ca_expiries_s for listener, files in tls.items()},
            tls_errors={listener: files.error for listener, files in tls.items() if files.error},
            event_loop_max_stall_ms=round(self._monitor.loop_lag.max_stall_ms, 3),
            event_loop_recent_stalls=self._monitor.loop_lag.recent_stalls,
            endpoints={
                "peer": str(config.listen.peer),
                "admin": str(config.listen.admin),
                **{
                    hosted.service.name: config.advertise.get(hosted.service.name) or str(hosted.addresses[0])
                    for hosted in manager.served()
                },
            },
        )

    def console_status(self) -> ConsoleStatus:
        """Return the status for the web console. This consumes the write latencies that the groups have recorded."""
        fsyncs = self._monitor.metrics.wal_fsync
        latencies_ms = sorted(
            ms for group in self._group_manager.sorted_groups() for ms in group.proposals.take_latencies_ms()
        )
        count = len(latencies_ms)
        status, since_ms = self.status(), self._monitor.event_log.leaderless_since_ms
        return ConsoleStatus(
            **asdict(status),
            at_ms=self._environment.wall_ms(),
            syncs=fsyncs.count,
            sync_s=fsyncs.sum_s,
            writes_ms=(latencies_ms[count // 2], latencies_ms[count * 99 // 100]) if count else None,
            cpu_s=time.process_time() if self._environment.process_id else 0.0,
            leaderless_since_ms={group.name: since_ms[group.name] for group in status.groups if group.name in since_ms},
        )


def _with_router_stats(group: GroupStatus, routers: Sequence[RouterStatus]) -> GroupStatus:
    """Add the router's statistics to the only group of an unsharded service, so that it reports all of them."""
    for router in routers:
        if router.group == group.group and not router.map_version:
            return replace(group, frontend={**group.frontend, **router.frontend})
    return group
