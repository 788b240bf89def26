"""Starts and stops a node's replicas and their frontends, following the group directory in the cluster group.

After a restart, a node first starts the replicas that its WAL lists (see `groups.metadata`). The manager
also decides when the routers (`groups.router_set`) start and stop, and when an epoch (`groups.epoch`) begins.

The *seeds* are the services in the configuration. They decide the groups only at a founding member's first start.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from quorate.common.runtime.memory import WRITES, MemoryBudget
from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import ConsensusProtocol, ReplicaConfig
from quorate.consensus.paxos import flexible
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP, CLUSTER_SERVICE, quorum_sizes
from quorate.node.data_dir import DataDirectory
from quorate.node.groups.catalog import HostedService, ServiceCatalog
from quorate.node.groups.epoch import EpochStarter, describe_replica
from quorate.node.groups.metadata import GroupMetadata
from quorate.node.groups.router_set import RouterSet
from quorate.node.host.environment import NodeEnvironment
from quorate.node.membership.peer_admission import PeerAdmission, describe_role_mismatch
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.decode_check import check_log
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import GroupLimits, ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import PeerFrameDecoder, ReplicaReport
from quorate.node.replication.outbox import Outbox
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.node.runtime import NodeRuntime
from quorate.node.sharding.local_log import first_group_of
from quorate.node.sharding.topology import Topology, shards_by_group, topology_of
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.services.api import Frontend, FrontendConfig
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.frontends import NoFrontend
from quorate.services.membership.directory import (
    FIRST_CREATED_GROUP,
    Epoch,
    GroupDirectory,
    GroupRecord,
)
from quorate.services.membership.store import ClusterStore
from quorate.services.registry import SERVICES
from quorate.services.sharded import ShardedService
from quorate.storage.datadir.metadata import IdentityMismatchError
from quorate.storage.snapshots import SnapshotInfo

_log = logging.getLogger(__name__)

UNKNOWN_SERVICE_PROBLEM: Final = (
    "this node does not know the service, so it holds no replica and blocks membership changes that need its vote; "
    "upgrade or remove the node, or disable the service"
)


@dataclass(frozen=True, slots=True)
class _LoadedReplica:
    """A replica whose snapshot and log have been read and checked, but which is not running yet."""

    record: GroupRecord
    hosted: HostedService
    recovered: RecoveredState
    store: Any
    snapshot: tuple[SnapshotInfo, SnapshotHeader] | None


class GroupManager:
    """Runs the replicas that the group directory places on this node, and deletes the others."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        runtime: NodeRuntime,
        environment: NodeEnvironment,
        data_dir: DataDirectory,
        members: ClusterStore,
        admission: PeerAdmission,
        groups: dict[int, ReplicatedGroup],
        protocols: Mapping[str, ConsensusProtocol],
        catalog: ServiceCatalog,
        metadata: GroupMetadata,
        router_set: RouterSet,
        epochs: EpochStarter,
        host: GroupHost,
        driver: Driver,
        outbox: Outbox,
        frame_decoder: PeerFrameDecoder,
        snapshot_transfers: SnapshotTransfers,
        memory: MemoryBudget,
        quotas: QuotaTracker,
        frontend_config: Callable[[HostedService], FrontendConfig],
    ) -> None:
        """`groups` is kept filled with the running groups."""
        self._node_id = config.node
        self._config = config
        self._runtime = runtime
        self._environment = environment
        self._data_dir = data_dir
        self._members = members
        self._admission = admission
        self._groups = groups
        self._protocols = protocols
        self._catalog = catalog
        self._metadata = metadata
        self._router_set = router_set
        self._epochs = epochs
        self._host = host
        self._driver = driver
        self._outbox = outbox
        self._frame_decoder = frame_decoder
        self._snapshot_transfers = snapshot_transfers
        self._memory = memory
        self._quotas = quotas
        self._frontend_config = frontend_config
        self._cluster_record = GroupRecord(CLUSTER_GROUP, CLUSTER_SERVICE, data_dir.protocols[CLUSTER_SERVICE])
        self._followed_version = 0
        """The newest directory version that this process has acted on."""
        self._open_tasks: dict[int, asyncio.Task[None]] = {}
        self._follow_task: asyncio.Task[None] | None = None
        self._is_following = False

    # --- startup and shutdown ----------------------------------------------------------------

    async def start(self) -> None:
        """Load and start the replicas in the data directory. Raises the errors that `Node.start` lists."""
        data_dir, metadata, router_set = self._data_dir, self._metadata, self._router_set
        cluster = await self._load(self._cluster_record)
        if metadata.topology is not None:
            self._admission.lost_incarnations |= metadata.topology.lost_incarnations
        self._check_role()
        records = self._first_records() if metadata.is_first_start else metadata.sorted_records()
        if self._catalog.has_fixed_services and records:
            self._check_fixed_services(records)
        loaded = [await self._load(record) for record in records]
        await self._load_sharded_service()
        first_shards = [
            (replica.hosted, replica.record.group)
            for replica in loaded
            if replica is not None and metadata.shard_of(replica.record.group) == FIRST_SHARD
        ]
        await router_set.load(data_dir.local_logs, first_shards)
        if router_set.routers:
            self._admission.recovered_members = data_dir.latest_members(self._members)
        # Modify the data directory only after everything has loaded successfully.
        data_dir.enable_writes()
        if metadata.is_first_start:
            metadata.save_first_records(records)
        else:
            metadata.remove_unused_snapshots(
                group for group, log in router_set.local_logs.items() if not log.is_empty()
            )
        for replica in (*loaded, cluster):
            if replica is not None:
                self._run(replica)

    def _first_records(self) -> list[GroupRecord]:
        """Return the service groups of a node that starts its groups for the first time."""
        if self._config.is_data_node or not (self._data_dir.identity.founders or self._catalog.has_fixed_services):
            return []  # This node has just joined, and its configuration may list any services.
        return [
            GroupRecord(hosted.group_id, name, self._data_dir.protocols[name])
            for name, hosted in self._catalog.seeds.items()
            if name != CLUSTER_SERVICE
        ]

    def _check_role(self) -> None:
        """Raise `IdentityMismatchError` if the configuration has another role than this data directory joined with."""
        member = self._data_dir.latest_members(self._members).member(self._node_id)
        is_current = member is not None and member.incarnation == self._data_dir.identity.incarnation
        if member is not None and is_current and member.is_data_node != self._config.is_data_node:
            raise IdentityMismatchError(describe_role_mismatch(member))

    def _check_fixed_services(self, records: Sequence[GroupRecord]) -> None:
        """Raise `IdentityMismatchError` if an embedded node was given the data directory of another application."""
        configured = self._catalog.seeds.keys() - {CLUSTER_SERVICE}
        original = {record.service for record in records if record.group < FIRST_CREATED_GROUP}
        enabled = {record.service for record in (*records, self._metadata.topology) if record is not None}
        if not original <= configured <= enabled:
            raise IdentityMismatchError(
                f"this data directory belongs to a cluster that serves {' and '.join(r.service for r in records)}, "
                f"but this node runs {' and '.join(sorted(configured))}"
            )

    async def open_frontends(self) -> None:
        """Bind the client ports, serve each one once its group has caught up, and start following the directory.

        Raises:
            OSError: The listener of a service in the configuration cannot be opened.
        """
        configured = self._catalog.seeds
        groups = [*self._groups.values()]
        for group in groups:
            if group.service_name in configured and self._router_set.router_of(group.group_id) is None:
                await group.frontend.start()
        await self._router_set.bind_and_open()
        for group in groups:
            self._open(group, is_bound=group.service_name in configured)
        self._is_following = True
        self.on_directory_changed()

    async def stop(self) -> None:
        """Stop all groups and close their frontends."""
        self._is_following = False
        self._epochs.stop()
        self._metadata.cancel_wait()
        if self._follow_task is not None:
            # Do not cancel the task, because it may be closing a frontend.
            await asyncio.wait([self._follow_task])
        for task in self._open_tasks.values():
            task.cancel()
        self._router_set.cancel_opening()
        for group in [*self._groups.values()]:
            group.stop()
            await group.frontend.stop()
        await self._router_set.stop()

    # --- queries -----------------------------------------------------------------------------

    def sorted_groups(self) -> list[ReplicatedGroup]:
        """Return the running groups by ID, with the cluster group last."""
        return sorted(self._groups.values(), key=lambda group: (group.group_id == CLUSTER_GROUP, group.group_id))

    def saved_records(self) -> list[GroupRecord]:
        """Return the records of this node's replicas, including that of the cluster group, by group ID."""
        return [self._cluster_record, *self._metadata.sorted_records()]

    def loading_services(self) -> list[str]:
        """Return the services that the directory places on this node, but that do not run here yet."""
        directory, running = self._current_directory(), self._running_services()
        records = () if directory is None else directory.groups.values()
        return sorted({each.service for each in records if each.service not in running and self._is_placed_here(each)})

    def served(self) -> list[HostedService]:
        """Return the services whose clients this node serves. Until it is a member, these are the seeds."""
        return self._catalog.served(self._running_services())

    def unserved_groups(self) -> list[ReplicatedGroup]:
        """Return the running groups whose service this node cannot serve."""
        problems = self._catalog.problems()
        return [group for group in self._groups.values() if group.service_name in problems] if problems else []

    def describe_replicas(self, directory_version: int) -> tuple[ReplicaReport, ...] | None:
        """Describe the replicas of shards. Return None until this node runs all that the directory version lists."""
        is_busy = self._follow_task is not None and not self._follow_task.done()
        if is_busy or not 0 < directory_version <= self._followed_version:
            return None
        if not self._data_dir.recovered.keys().isdisjoint(shards_by_group(self._members)):
            return None  # This node has a log that it cannot load.
        shards = [group for group in self._groups.values() if group.is_one_of_shards]
        return tuple(
            describe_replica(group, self._metadata.identity_in(self._metadata.records[group.group_id]))
            for group in shards
        )

    def _running_services(self) -> set[str]:
        groups = {group.service_name for group in self._groups.values()}
        return groups | {router.service_name for router in self._router_set.routers.values()}

    # --- following the directory -------------------------------------------------------------

    def on_directory_changed(self) -> None:
        """Start acting on the applied directory and slot map, if they are new."""
        if (directory := self._current_directory()) is not None:
            self._save_version(directory.version, topology_of(self._members))
            if self._metadata.save_schemas(self._members.schemas):
                for router in self._router_set.routers.values():
                    router.set_schemas(self._members.schemas)
        for router in self._router_set.routers.values():
            router.on_topology_change()
        if (self._follow_task is None or self._follow_task.done()) and self._new_directory() is not None:
            self._follow_task = self._runtime.spawn(self._follow_directory(), "follow-directory")

    def _save_version(self, version: int, topology: Topology | None) -> None:
        """Record a directory version and its topology, and route with that topology if it is new."""
        is_new = self._metadata.save_version(version, topology)
        if (
            is_new
            and topology is not None
            and (router := self._router_set.routers.get(topology.first_group)) is not None
        ):
            router.set_topology(topology)
            self._divide_limits(topology.service)

    def _new_directory(self) -> GroupDirectory | None:
        directory = self._current_directory()
        return directory if directory is not None and directory.version > self._followed_version else None

    def _current_directory(self) -> GroupDirectory | None:
        """Return the applied directory, unless it is older than one that this node has acted on."""
        store = self._members
        directory = store.directory
        if not self._is_following or directory.version < self._metadata.version:
            return None
        # A store that does not list this data directory describes a time before it joined or before a recovery.
        member = store.members.get(self._node_id) or store.leaving.get(self._node_id)
        return directory if member is not None and member.incarnation == self._data_dir.identity.incarnation else None

    async def _follow_directory(self) -> None:
        """Delete and create replicas until they match the newest directory. Versions in between may be skipped."""
        while (directory := self._new_directory()) is not None:
            self._save_version(directory.version, topology_of(self._members))
            self._followed_version = directory.version
            shards = shards_by_group(self._members)
            # Delete first, because a new group may need the same port, or be a later replica of the same group.
            for group_id in sorted({*self._groups, *self._metadata.records, *self._data_dir.recovered}):
                if self._is_following and self._is_obsolete(group_id, directory):
                    await self._delete(group_id)
            await self._update_routers(directory)
            for record in directory.groups.values():
                if self._is_following and record.group != CLUSTER_GROUP and self._is_placed_here(record):
                    await self._create_or_update(record, shards.get(record.group, FIRST_SHARD))

    def _is_placed_here(self, record: GroupRecord) -> bool:
        if record.replica_set is None:
            return not self._config.is_data_node
        return record.replica_id(self._node_id) is not None

    def _is_obsolete(self, group_id: int, directory: GroupDirectory) -> bool:
        """Return whether the local replica's group was dropped, or the replica has left this node."""
        record, saved = directory.groups.get(group_id), self._metadata.records.get(group_id)
        if record is None:
            return directory.is_dropped(group_id)
        if self._epochs.pending_epoch(record) is not None:
            return False
        return record.replica_id(self._node_id) != (0 if saved is None else saved.replica_id(self._node_id))

    async def _start_epoch(self, record: GroupRecord, shard: ShardId, epoch: Epoch) -> None:
        """Replace the local replica's log with the first snapshot of an epoch. See `groups.epoch`."""
        _log.warning("shard %d: starting a new epoch at index %d from this node's replica", shard, epoch.first_index)
        group = self._groups.get(record.group)
        log = RecoveredState() if group is None else await self._epochs.read_log(group, shard)
        if log is None:
            return
        await self._stop_replica(record.group)
        hosted = await self._catalog.find(record.service)
        assert hosted is not None and isinstance(hosted.service, ShardedService), "this node has reported its replicas"
        protocol = resolve_protocol(record.protocol, self._protocols)
        await self._epochs.start(record, shard, epoch, log, protocol, hosted.service.create_store(shard))

    async def _create_or_update(self, record: GroupRecord, shard: ShardId) -> None:
        if (epoch := self._epochs.pending_epoch(record)) is not None:
            await self._start_epoch(record, shard, epoch)
            if not self._is_following:
                return
        if record != self._metadata.records.get(record.group):
            self._metadata.save_record(record, shard)
        group = self._groups.get(record.group)
        if group is not None:
            group.set_replica_set(record.replica_set)
            self._address_replicas(record)
        elif (replica := await self._load(record)) is not None and self._is_following:
            _log.info("group %d (%s): starting a replica", record.group, record.service)
            self._open(self._run(replica), is_bound=False)
            self._router_set.open_new()
            # Let the other groups run if there are many to create.
            await asyncio.sleep(0)

    async def _delete(self, group_id: int) -> None:
        """Stop a replica, discard its log durably, and then free its snapshots and WAL segments."""
        _log.info("group %d: deleting this node's replica", group_id)
        await self._stop_replica(group_id)
        if group_id not in self._router_set.routers:
            self._catalog.clear_problem(group_id)
        if self._is_following:
            await self._metadata.discard(group_id)

    async def _stop_replica(self, group_id: int) -> None:
        group = self._groups.pop(group_id, None)
        if group is not None:
            group.stop()
            group.on_removed()
            self._driver.remove_group(group_id)
            self._frame_decoder.remove_group(group_id)
            tasks = self._snapshot_transfers.remove_group(group_id)
            if (open_task := self._open_tasks.pop(group_id, None)) is not None:
                open_task.cancel()
                tasks.append(open_task)
            if tasks:
                await asyncio.wait(tasks)
            await group.frontend.stop()
            for router in self._router_set.routers.values():
                router.stop_waiting_for(group_id)
            self._divide_limits(group.service_name)
            self._release_if_unused(group.service_name)
            self._outbox.replica_ids.pop(group_id, None)

    def _release_if_unused(self, service: str) -> None:
        """Free the budgets of a service that has neither a replica nor a router on this node."""
        if service in self._running_services():
            return
        # A stopped group never frees what still waits for it: late requests, or watches behind a partial entry.
        self._memory.remove_child(service)
        self._quotas.release(service)
        if self._environment.connections is not None:
            self._environment.connections.remove(service)
        self._catalog.unload(service)

    # --- routers -----------------------------------------------------------------------------

    async def _update_routers(self, directory: GroupDirectory) -> None:
        """Stop the routers of disabled services, and start that of the sharded service, which needs no replica."""
        for router in [*self._router_set.routers.values()]:
            if self._is_following and directory.is_dropped(router.group_id):
                await self._router_set.remove(router)
                self._release_if_unused(router.service_name)
        for group_id in [each for each in self._router_set.local_logs if directory.is_dropped(first_group_of(each))]:
            if await self._router_set.remove_local_log(group_id) and self._is_following:
                await self._metadata.discard(group_id)
        self._catalog.clear_dropped_problems(directory)
        await self._load_sharded_service()
        if self._is_following:
            self._router_set.add_for_topology()
            self._router_set.open_new()

    async def _load_sharded_service(self) -> None:
        if (topology := self._metadata.topology) is not None:
            await self._catalog.load(topology.service)

    # --- one replica -------------------------------------------------------------------------

    async def _load(self, record: GroupRecord) -> _LoadedReplica | None:
        """Read a replica's snapshot and check its log. If the service is unknown, keep both and return None."""
        hosted = await self._catalog.load(record.service)
        if hosted is None:
            self._catalog.report_problem(record.group, record.service, UNKNOWN_SERVICE_PROBLEM)
            return None
        service, shard = hosted.service, self._metadata.shard_of(record.group)
        store = service.create_store(shard) if isinstance(service, ShardedService) else service.create_store()
        recovered = self._data_dir.recovered.get(record.group, RecoveredState())
        check_log(record.service, recovered, resolve_protocol(record.protocol, self._protocols), store)
        index = recovered.compacted.index
        snapshot = await self._snapshot_transfers.restore(record.group, store, index) if index else None
        return _LoadedReplica(record, hosted, recovered, store, snapshot)

    def _run(self, replica: _LoadedReplica) -> ReplicatedGroup:
        """Build a loaded replica's group and frontend, and start driving it."""
        record, hosted = replica.record, replica.hosted
        protocol = resolve_protocol(record.protocol, self._protocols)
        shard = self._metadata.shard_of(record.group) if isinstance(hosted.service, ShardedService) else None
        if hosted.problem:
            self._catalog.report_problem(record.group, record.service, hosted.problem)
        create_frontend, memory = self._prepare_frontend(hosted, record.group, shard)
        group = ReplicatedGroup(
            record=record,
            shard=shard,
            protocol=protocol,
            config=self._replica_config(record),
            limits=GroupLimits(
                leader_wait_timeout_ms=self._config.limits.leader_wait_timeout_ms,
                max_log_bytes=self._max_log_bytes(record.service),
                write_budget=memory.for_use(WRITES),
            ),
            recovered=replica.recovered,
            store=replica.store,
            snapshot=replica.snapshot,
            host=self._host,
            environment=self._environment,
            create_frontend=create_frontend,
        )
        self._address_replicas(record)
        self._data_dir.recovered.pop(record.group, None)
        self._groups[record.group] = group
        self._frame_decoder.add_group(record.group, protocol)
        self._driver.add_group(group)
        self._divide_limits(record.service)
        return group

    def _divide_limits(self, service: str) -> None:
        """Divide the limits of one group among the service's shards, so that memory does not multiply."""
        topology = self._metadata.topology
        known = topology if topology is not None and topology.service == service else None
        shards = [group for group in self._groups.values() if group.service_name == service and group.shard is not None]
        for group in shards:
            shard_count = max(len(shards), len(known.shard_map.groups) if known is not None else 1)
            group.set_share(shard_count, self._config.limits.max_uncommitted_bytes // len(shards))

    def _prepare_frontend(
        self, hosted: HostedService, group_id: int, shard: ShardId | None
    ) -> tuple[Callable[[ReplicatedGroup], Frontend], MemoryBudget]:
        """Return the function that creates a new group's frontend, and the memory budget of its listener."""
        service = hosted.service
        if isinstance(service, ShardedService):
            assert shard is not None
            if shard == FIRST_SHARD:
                self._router_set.add(hosted, group_id)
            # There is no router if the shard has been dropped, or this node cannot serve the service.
            if (router := self._router_set.router_of(group_id)) is not None:
                return partial(router.create_frontend, shard), router.config.memory
        # A service has one listen address, so only its oldest group on this node gets a frontend.
        elif not (hosted.problem or (hosted.host and service.name in self._running_services())):
            config = self._frontend_config(hosted)
            return lambda group: service.create_frontend(group.store, group, config), config.memory
        return lambda group: NoFrontend(), MemoryBudget()

    def _max_log_bytes(self, service: str) -> int:
        """Return the memory that a service's log may take. The log must fit into twice the quota, with the data."""
        return self._quotas.quota_of(service).own_limit_bytes // 4 if service in SERVICES else sys.maxsize

    def _replica_config(self, record: GroupRecord) -> ReplicaConfig:
        timing, limits = self._config.timing, self._config.limits
        # All groups share one connection to each peer. This window is fixed, so it uses the planned number of shards.
        known = self._metadata.topology
        shards = max(1, known.count_replicas(self._node_id) if known and known.service == record.service else 1)
        in_flight_bytes = max(limits.max_in_flight_bytes // shards, limits.max_message_bytes)
        initial = record.initial_configuration
        return ReplicaConfig(
            node_id=self._node_id,
            initial_configuration=initial if initial.voters else self._admission.initial_configuration(),
            incarnation=self._metadata.identity_in(record),
            election_timeout_ms=timing.election_timeout_ms,
            max_election_timeout_ms=timing.longest_election_timeout_ms,
            heartbeat_interval_ms=timing.heartbeat_interval_ms,
            max_in_flight_bytes=min(in_flight_bytes, limits.max_in_flight_bytes),
            max_message_bytes=limits.max_message_bytes,
            max_uncommitted_bytes=limits.max_uncommitted_bytes,
            max_log_cache_bytes=min(limits.max_log_cache_bytes, self._max_log_bytes(record.service) // 4),
            group_id=record.group,
        )

    def _address_replicas(self, record: GroupRecord) -> None:
        """Tell the outbox which replica IDs the group's messages must carry."""
        if (replica_set := record.replica_set) is not None:
            self._outbox.replica_ids[record.group] = replica_set.replica_ids[self._node_id], replica_set.replica_ids

    def _open(self, group: ReplicatedGroup, *, is_bound: bool) -> None:
        """Bind the group's port in the background if necessary, and serve clients once the group has caught up."""
        if self._catalog.has_problem(group.group_id):
            return
        if (router := self._router_set.router_of(group.group_id)) is not None:
            opening = router.open_shard(group)
        else:
            open_group = partial(group.open, self._config.timing.longest_election_timeout_ms)
            opening = self._catalog.bind_and_open(
                group.group_id, group.service_name, group.frontend.start, open_group, is_bound=is_bound
            )
        self._open_tasks[group.group_id] = self._runtime.spawn(opening, f"open-{group.service_name}")


def resolve_protocol(name: str, protocols: Mapping[str, ConsensusProtocol]) -> ConsensusProtocol:
    """Return the protocol called `name`. A name with quorum sizes, such as `paxos:4+2`, selects Flexible Paxos."""
    sizes = quorum_sizes(name)
    return protocols[name] if sizes is None or name in protocols else replace(flexible(*sizes), name=name)
