"""Starts and stops a node's replicas and their frontends, following the group directory in the cluster group.

After a restart, a node first starts the replicas that its WAL lists (see `group_metadata`).

A sharded service has a router on every member, with or without a local replica (see `sharding.hosted_router`). The
router's local log belongs to the service, and is deleted only when the service is disabled (see `sharding.local_log`).

The *seeds* are the services in the configuration. They decide the groups only at a founding member's first start.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Protocol, TypeAlias

import msgspec

from quorate.common.runtime.memory import WRITES, MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.consensus.api.records import RecoveredState, SaveState
from quorate.consensus.api.replica import ConsensusProtocol, ReplicaConfig
from quorate.consensus.paxos import flexible
from quorate.node.config.address import Address
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP, CLUSTER_SERVICE, quorum_sizes
from quorate.node.data_dir import DataDirectory
from quorate.node.group_metadata import SavedDirectory, SavedRecord, encode_record
from quorate.node.host.environment import NodeEnvironment
from quorate.node.host.port_check import listener_problems
from quorate.node.membership.peer_admission import PeerAdmission, describe_role_mismatch
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.decode_check import check_log, decoding
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import PeerFrameDecoder, ReplicaReport
from quorate.node.replication.outbox import Outbox
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.node.sharding.epoch import describe_replica, replay_log, write_first_snapshot
from quorate.node.sharding.hosted_router import HostedRouter, RouterEnvironment
from quorate.node.sharding.local_log import HostedLocalLog, LocalStorage, first_group_of, local_group_of
from quorate.node.sharding.topology import Topology, shards_by_group, topology_of
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.node.storage.snapshotter import Snapshotter
from quorate.services.api import Frontend, FrontendConfig
from quorate.services.common.schema_registry import SchemaRegistry
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.frontends import NoFrontend
from quorate.services.membership.directory import (
    FIRST_CREATED_GROUP,
    Epoch,
    GroupDirectory,
    GroupRecord,
    replica_identity,
)
from quorate.services.membership.frontend import ClusterFrontend
from quorate.services.membership.store import ClusterStore
from quorate.services.registry import SERVICES
from quorate.services.sharded import AnyService, ShardedService
from quorate.storage.datadir.metadata import IdentityMismatchError
from quorate.storage.snapshots import SnapshotInfo
from quorate.storage.wal.format import DiscardGroup, SaveMetadata

_log = logging.getLogger(__name__)

EPOCH_RETRY_DELAY_S: Final = 1.0
UNKNOWN_SERVICE_PROBLEM: Final = (
    "this node does not know the service, so it holds no replica and blocks membership changes that need its vote; "
    "upgrade or remove the node, or disable the service"
)


@dataclass(frozen=True, slots=True)
class HostedService:
    """A service that a node can run, with its frontend's listen address, if any."""

    group_id: int
    """The ID of the service's group if the cluster is formed with it. The directory assigns the IDs of later groups."""
    service: AnyService
    host: str = ""
    port: int = 0
    problem: str = ""
    """Why this node cannot serve the service's clients. It then only replicates, and creates no frontend."""
    extra_addresses: Mapping[str, tuple[Address, ...]] = field(default_factory=dict)
    """The addresses of the service's further listeners, by name."""
    secondary_addresses: tuple[Address, ...] = ()
    """The frontend's listen addresses after the first."""

    @property
    def addresses(self) -> tuple[Address, ...]:
        return Address(self.host, self.port), *self.secondary_addresses


ServiceFinder: TypeAlias = Callable[[str], Awaitable[HostedService | None]]
"""Returns a service that is not among a node's seeds, given its name, or None if the node does not know it."""


class ManagedNode(Protocol):
    """The parts of a node that its `GroupManager` uses."""

    config: NodeConfig
    connectivity: Connectivity
    members: ClusterStore
    cluster_frontend: ClusterFrontend | None
    memory: MemoryBudget
    quotas: QuotaTracker
    snapshotter: Snapshotter
    snapshot_transfers: SnapshotTransfers

    def frontend_config(self, hosted: HostedService) -> FrontendConfig: ...

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]: ...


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
        node: ManagedNode,
        groups: dict[int, ReplicatedGroup],
        seeds: Sequence[HostedService],
        find_service: ServiceFinder | None,
        protocols: Mapping[str, ConsensusProtocol],
        environment: NodeEnvironment,
        data_dir: DataDirectory,
        admission: PeerAdmission,
        host: GroupHost,
        driver: Driver,
        outbox: Outbox,
        scheduler: Scheduler,
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """`groups` is kept filled with the running groups. `seeds` includes the cluster group's service."""
        self._node = node
        self._node_id = node.config.node
        self._groups = groups
        self._find_service = find_service
        self._protocols = protocols
        self._environment = environment
        self._data_dir = data_dir
        self._admission = admission
        self._host = host
        self._driver = driver
        self._outbox = outbox
        self._scheduler = scheduler
        self._services = {hosted.service.name: hosted for hosted in seeds}
        self._seed_records = [
            GroupRecord(hosted.group_id, name, data_dir.protocols[name]) for name, hosted in self._services.items()
        ]
        """The directory as the configuration describes it."""
        [self._cluster_record] = [record for record in self._seed_records if record.group == CLUSTER_GROUP]
        self.frame_decoder = PeerFrameDecoder(protocols.values(), host.payload_codec)
        self._saved: dict[int, GroupRecord] = {}
        """The records in the WAL, by group ID. The cluster group has none."""
        self._shards: dict[int, ShardId] = {}
        """The shard of each local replica, by group ID. A missing one is the first shard, or is not sharded."""
        self._topology: Topology | None = None
        """The newest topology that this node has seen, before or after a restart."""
        self._schemas: SchemaRegistry | None = None
        """The newest registry of schemas that this node has seen, before or after a restart."""
        self.routers: dict[int, HostedRouter] = {}
        """The routers of the sharded services, by the group ID of the first shard."""
        self.local_logs: dict[int, HostedLocalLog] = {}
        """The local logs of the routers, and of the services that cannot run here, by their own group IDs."""
        threshold_bytes, had_torn_tail = node.config.storage.snapshot_threshold_bytes, data_dir.torn_tail is not None
        self._local_storage = LocalStorage(
            data_dir.wal, data_dir.snapshots, driver, host, scheduler, threshold_bytes, had_torn_tail
        )
        self._router_environment = RouterEnvironment(
            self._node_id,
            environment.random,
            node.config.timing,
            host,
            outbox,
            node.connectivity,
            admission.addresses,
            admission.known_members,
            admission.known_voters,
            admission.known_data_nodes,
            admission.known_incarnations,
            admission.known_zone,
            admission.is_leaving,
            admission.exclusion_reason,
            lambda: node.cluster_frontend,
            on_failure,
        )
        self._version = 0
        """The newest directory version that this node has acted on, before or after a restart."""
        self._followed_version = 0
        """The newest directory version that this process has acted on."""
        self._problems: dict[int, tuple[str, str]] = {}
        """The service's name and the reason, for each group that this node cannot serve."""
        self._open_tasks: dict[int, asyncio.Task[None]] = {}
        self._router_tasks: dict[int, asyncio.Task[None]] = {}
        self._follow_task: asyncio.Task[None] | None = None
        self._durable: asyncio.Future[None] | None = None
        self._is_following = False

    # --- startup and shutdown ----------------------------------------------------------------

    async def start(self) -> None:
        """Load and start the replicas in the data directory. Raises the errors that `Node.start` lists."""
        data_dir = self._data_dir
        with decoding("the list of groups in the WAL"):
            self._read_metadata()
        cluster = await self._load(self._cluster_record)
        if self._topology is not None:
            self._admission.lost_incarnations |= self._topology.lost_incarnations
        self._check_role()
        is_first_start = CLUSTER_GROUP not in data_dir.metadata
        records = self._first_records() if is_first_start else [self._saved[group] for group in sorted(self._saved)]
        if self._find_service is None and records:
            self._check_fixed_services(records)
        loaded = [await self._load(record) for record in records]
        await self._find_sharded_service()
        await self._load_routers([replica for replica in loaded if replica is not None])
        # Modify the data directory only after everything has loaded successfully.
        data_dir.enable_writes()
        if is_first_start:
            for record in records:
                self._save_record(record, FIRST_SHARD)
            self._save_metadata()  # This comes last, so that a restart finds either all records or a first start.
        else:
            # A crash may have come between discarding a group's log and deleting its snapshots.
            local_groups = [group_id for group_id, log in self.local_logs.items() if not log.is_empty()]
            kept = {*self._saved, *data_dir.recovered, *local_groups, CLUSTER_GROUP}
            for group_id in data_dir.snapshots.groups() - kept:
                self._remove_snapshots(group_id)
        for replica in (*loaded, cluster):
            if replica is not None:
                self._run(replica)

    async def _load_routers(self, replicas: Sequence[_LoadedReplica]) -> None:
        """Create the routers that are known at startup, and replay their local logs."""
        for group_id in [*self._data_dir.local_logs]:
            recovered = self._data_dir.local_logs.pop(group_id)
            self.local_logs[group_id] = HostedLocalLog(group_id, recovered, self._local_storage)
        self._add_router_for_topology()
        for replica in replicas:
            if self._shards.get(replica.record.group, FIRST_SHARD) == FIRST_SHARD:
                self._add_router(replica.hosted, replica.record.group)
        for router in self.routers.values():
            await router.local_log.load(router.router)
        if self.routers:
            self._admission.recovered_members = self._data_dir.latest_members(self._node.members)

    def _read_metadata(self) -> None:
        for group_id, data in self._data_dir.metadata.items():
            if group_id != CLUSTER_GROUP:
                self._saved[group_id] = msgspec.msgpack.decode(data, type=GroupRecord)
                self._shards[group_id] = msgspec.msgpack.decode(data, type=SavedRecord).shard
            else:
                saved = msgspec.msgpack.decode(data, type=SavedDirectory)
                self._version, self._topology, self._schemas = saved.version, saved.topology, saved.schemas

    def _first_records(self) -> list[GroupRecord]:
        """Return the service groups of a node that starts its groups for the first time."""
        has_fixed_services = self._find_service is None
        if self._node.config.is_data_node or not (self._data_dir.identity.founders or has_fixed_services):
            return []  # This node has just joined, and its configuration may list any services.
        return [record for record in self._seed_records if record.group != CLUSTER_GROUP]

    def _check_role(self) -> None:
        """Raise `IdentityMismatchError` if the configuration has another role than this data directory joined with."""
        member = self._data_dir.latest_members(self._node.members).member(self._node_id)
        is_current = member is not None and member.incarnation == self._data_dir.identity.incarnation
        if member is not None and is_current and member.is_data_node != self._node.config.is_data_node:
            raise IdentityMismatchError(describe_role_mismatch(member))

    def _check_fixed_services(self, records: Sequence[GroupRecord]) -> None:
        """Raise `IdentityMismatchError` if an embedded node was given the data directory of another application."""
        configured = {record.service for record in self._seed_records if record.group != CLUSTER_GROUP}
        original = {record.service for record in records if record.group < FIRST_CREATED_GROUP}
        enabled = {record.service for record in (*records, self._topology) if record is not None}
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
        configured = {record.service for record in self._seed_records}
        groups = [*self._groups.values()]
        for group in groups:
            if group.service_name in configured and self._router_of(group) is None:
                await group.frontend.start()
        for router in self.routers.values():
            if router.service_name in configured:
                await router.start()
        for router in self.routers.values():
            self._open_router(router, is_bound=router.service_name in configured)
        for group in groups:
            self._open(group, is_bound=group.service_name in configured)
        self._is_following = True
        self.on_directory_changed()

    async def stop(self) -> None:
        """Stop all groups and close their frontends."""
        self._is_following = False
        if self._durable is not None:
            self._durable.cancel()
        if self._follow_task is not None:
            # Do not cancel the task, because it may be closing a frontend.
            await asyncio.wait([self._follow_task])
        for task in (*self._open_tasks.values(), *self._router_tasks.values()):
            task.cancel()
        for group in [*self._groups.values()]:
            group.stop()
            await group.frontend.stop()
        for router in self.routers.values():
            await router.stop()
        for local_log in self.local_logs.values():
            await local_log.stop()

    # --- queries -----------------------------------------------------------------------------

    def saved_records(self) -> list[GroupRecord]:
        """Return the records of this node's replicas, including that of the cluster group, by group ID."""
        return [self._cluster_record, *(self._saved[group] for group in sorted(self._saved))]

    def problems(self) -> dict[str, str]:
        """Return the reason for each enabled service that this node cannot serve."""
        return dict(self._problems.values())

    def loading_services(self) -> list[str]:
        """Return the services that the directory places on this node, but that do not run here yet."""
        directory, running = self._current_directory(), self._running_services()
        records = () if directory is None else directory.groups.values()
        return sorted({each.service for each in records if each.service not in running and self._is_placed_here(each)})

    async def hosting_problem(self, name: str) -> str | None:
        """Return why this node could not serve a service that is about to be enabled, or None if it could."""
        try:
            hosted = await self._find(name)
        except Exception as error:  # A broken installation must fail this request, and not every node that is asked.
            _log.exception("cannot load the service %s", name)
            return f"{name} cannot be loaded: {type(error).__name__}: {error}"
        if hosted is None:
            return f"its release or its program does not include the service {name}"
        if hosted.problem or not hosted.host or not self._environment.process_id:  # A simulated node has no real ports.
            return hosted.problem or None
        addresses = {name: hosted.addresses, **hosted.extra_addresses}
        if problems := await asyncio.to_thread(listener_problems, addresses):
            return "; ".join(problems)
        return await hosted.service.find_problem() if hosted.service.find_problem is not None else None

    def served(self) -> list[HostedService]:
        """Return the services whose clients this node serves. Until it is a member, these are the seeds."""
        running = self._running_services() or self._services.keys()
        names = running - self.problems().keys() - {CLUSTER_SERVICE}
        return [hosted for name, hosted in self._services.items() if name in names]

    def unserved_groups(self) -> list[ReplicatedGroup]:
        """Return the running groups whose service this node cannot serve."""
        problems = self.problems()
        return [group for group in self._groups.values() if group.service_name in problems] if problems else []

    def describe_replicas(self, directory_version: int) -> tuple[ReplicaReport, ...] | None:
        """Describe the replicas of shards. Return None until this node runs all that the directory version lists."""
        is_busy = self._follow_task is not None and not self._follow_task.done()
        if is_busy or not 0 < directory_version <= self._followed_version:
            return None
        if not self._data_dir.recovered.keys().isdisjoint(shards_by_group(self._node.members)):
            return None  # This node has a log that it cannot load.
        shards = [group for group in self._groups.values() if group.is_one_of_shards]
        return tuple(describe_replica(group, self._identity_in(self._saved[group.group_id])) for group in shards)

    def _identity_in(self, record: GroupRecord) -> str:
        return replica_identity(self._data_dir.identity.incarnation, record.replica_id(self._node_id) or 0)

    def _running_services(self) -> set[str]:
        groups = {group.service_name for group in self._groups.values()}
        return groups | {router.service_name for router in self.routers.values()}

    # --- following the directory -------------------------------------------------------------

    def on_directory_changed(self) -> None:
        """Start acting on the applied directory and slot map, if they are new."""
        if (directory := self._current_directory()) is not None:
            self._save_version(directory.version, topology_of(self._node.members))
            self._save_schemas(self._node.members.schemas)
        for router in self.routers.values():
            router.on_topology_change()
        if (self._follow_task is None or self._follow_task.done()) and self._new_directory() is not None:
            self._follow_task = self._node.spawn(self._follow_directory(), "follow-directory")

    def _save_version(self, version: int, topology: Topology | None) -> None:
        """Record a directory version and its topology in the WAL, unless this node has seen them or newer ones."""
        known = self._topology
        if version > self._version or (topology is not None and (known is None or topology.version > known.version)):
            self._version, self._topology = version, topology
            self._save_metadata()
            if topology is not None and (router := self.routers.get(topology.first_group)) is not None:
                router.set_topology(topology)
                self._divide_limits(topology.service)

    def _save_schemas(self, schemas: SchemaRegistry) -> None:
        """Record the registered schemas in the WAL, unless this node has seen them or newer ones."""
        if self._schemas is None or schemas.version > self._schemas.version:
            self._schemas = schemas
            if schemas.version:
                self._save_metadata()
            for router in self.routers.values():
                router.set_schemas(schemas)

    def _save_metadata(self) -> None:
        saved = SavedDirectory(self._version, self._topology, self._schemas)
        self._driver.persist(CLUSTER_GROUP, [SaveMetadata(msgspec.msgpack.encode(saved))])

    def _new_directory(self) -> GroupDirectory | None:
        directory = self._current_directory()
        return directory if directory is not None and directory.version > self._followed_version else None

    def _current_directory(self) -> GroupDirectory | None:
        """Return the applied directory, unless it is older than one that this node has acted on."""
        store = self._node.members
        directory = store.directory
        if not self._is_following or directory.version < self._version:
            return None
        # A store that does not list this data directory describes a time before it joined or before a recovery.
        member = store.members.get(self._node_id) or store.leaving.get(self._node_id)
        return directory if member is not None and member.incarnation == self._data_dir.identity.incarnation else None

    async def _follow_directory(self) -> None:
        """Delete and create replicas until they match the newest directory. Versions in between may be skipped."""
        while (directory := self._new_directory()) is not None:
            self._save_version(directory.version, topology_of(self._node.members))
            self._followed_version = directory.version
            shards = shards_by_group(self._node.members)
            # Delete first, because a new group may need the same port, or be a later replica of the same group.
            for group_id in sorted({*self._groups, *self._saved, *self._data_dir.recovered}):
                if self._is_following and self._is_obsolete(group_id, directory):
                    await self._delete(group_id)
            await self._update_routers(directory)
            for record in directory.groups.values():
                if self._is_following and record.group != CLUSTER_GROUP and self._is_placed_here(record):
                    await self._create_or_update(record, shards.get(record.group, FIRST_SHARD))

    def _is_placed_here(self, record: GroupRecord) -> bool:
        if record.replica_set is None:
            return not self._node.config.is_data_node
        return record.replica_id(self._node_id) is not None

    def _is_obsolete(self, group_id: int, directory: GroupDirectory) -> bool:
        """Return whether the local replica's group was dropped, or the replica has left this node."""
        record, saved = directory.groups.get(group_id), self._saved.get(group_id)
        if record is None:
            return directory.is_dropped(group_id)
        if self._epoch_to_start(record) is not None:
            return False
        return record.replica_id(self._node_id) != (0 if saved is None else saved.replica_id(self._node_id))

    def _epoch_to_start(self, record: GroupRecord) -> Epoch | None:
        """Return the epoch that a shard recovery wants this node to start from its replica, if it has not done so."""
        epoch, saved = None if record.replica_set is None else record.replica_set.epoch, self._saved.get(record.group)
        if epoch is None or record.initial_configuration.voters != {self._node_id: self._identity_in(record)}:
            return None
        return epoch if saved is None or saved.replica_id(self._node_id) != epoch.first_replica_id else None

    async def _start_epoch(self, record: GroupRecord, shard: ShardId, epoch: Epoch) -> None:
        """Replace the local replica's log with the first snapshot of an epoch. See `sharding.epoch`."""
        _log.warning("shard %d: starting a new epoch at index %d from this node's replica", shard, epoch.first_index)
        group_id, protocol = record.group, resolve_protocol(record.protocol, self._protocols)
        snapshots, group = self._data_dir.snapshots, self._groups.get(group_id)
        while group is not None and self._node.snapshotter.request_if_evicted(group):
            if not self._is_following:
                return
            if (cause := self._node.snapshotter.last_error) is not None:
                _log.error("shard %d: cannot start its new epoch, will retry: %s", shard, cause)
            await asyncio.sleep(EPOCH_RETRY_DELAY_S)
        log = RecoveredState() if group is None else group.replica.log_after(0)
        await self._stop_replica(group_id)
        hosted = await self._find(record.service)
        assert hosted is not None and isinstance(hosted.service, ShardedService), "this node has reported its replicas"
        store = hosted.service.create_store(shard)
        time_ms = await replay_log(store, group_id, log, protocol, self._node.snapshot_transfers, self._scheduler)
        store.start_epoch(epoch.first_index, epoch.map_version, has_data=bool(log.compacted.index or log.entries))
        while self._is_following:
            try:
                compacted = await write_first_snapshot(
                    store, record, epoch, time_ms, snapshots, self._host.clock, self._scheduler
                )
            except OSError as error:
                _log.error("shard %d: cannot write the snapshot of its new epoch, will retry: %s", shard, error)
                await asyncio.sleep(EPOCH_RETRY_DELAY_S)
                continue
            state = protocol.hard_state_for_term(epoch.term)
            self._data_dir.recovered[group_id] = RecoveredState(state, compacted)
            # The new replica ID comes last, so that it never applies to the old log.
            self._driver.persist(group_id, [SaveState(state), compacted])
            self._save_record(record, shard)
            await self._wait_until_durable()
            with suppress(OSError):  # The next snapshot tries again.
                snapshots.remove_older(group_id, epoch.first_index)
            return

    def _save_record(self, record: GroupRecord, shard: ShardId) -> None:
        self._saved[record.group], self._shards[record.group] = record, shard
        self._driver.persist(record.group, [SaveMetadata(encode_record(record, shard))])

    async def _create_or_update(self, record: GroupRecord, shard: ShardId) -> None:
        if (epoch := self._epoch_to_start(record)) is not None:
            await self._start_epoch(record, shard, epoch)
            if not self._is_following:
                return
        if record != self._saved.get(record.group):
            self._save_record(record, shard)
        group = self._groups.get(record.group)
        if group is not None:
            self._set_replica_set(group, record)
        elif (replica := await self._load(record)) is not None and self._is_following:
            _log.info("group %d (%s): starting a replica", record.group, record.service)
            self._open(self._run(replica), is_bound=False)
            self._open_new_routers()
            # Let the other groups run if there are many to create.
            await asyncio.sleep(0)

    async def _delete(self, group_id: int) -> None:
        """Stop a replica, discard its log durably, and then free its snapshots and WAL segments."""
        _log.info("group %d: deleting this node's replica", group_id)
        await self._stop_replica(group_id)
        for by_group in (self._saved, self._shards, self._data_dir.recovered):
            by_group.pop(group_id, None)
        if group_id not in self.routers:
            self._problems.pop(group_id, None)
        await self._discard(group_id)

    async def _stop_replica(self, group_id: int) -> None:
        group = self._groups.pop(group_id, None)
        if group is not None:
            group.stop()
            self._driver.remove_group(group_id)
            self.frame_decoder.remove_group(group_id)
            tasks = self._node.snapshot_transfers.remove_group(group_id)
            if (open_task := self._open_tasks.pop(group_id, None)) is not None:
                open_task.cancel()
                tasks.append(open_task)
            if tasks:
                await asyncio.wait(tasks)
            await group.frontend.stop()
            for router in self.routers.values():
                router.stop_waiting_for(group_id)
            self._divide_limits(group.service_name)
            self._release_if_unused(group.service_name)
            self._outbox.replica_ids.pop(group_id, None)

    async def _discard(self, group_id: int) -> None:
        """Discard a log that is no longer written, and delete its snapshots."""
        if not self._is_following:
            return
        self._driver.persist(group_id, [DiscardGroup()])
        # Until the record is durable, a restart would load the replica, and need its snapshot.
        await self._wait_until_durable()
        self._remove_snapshots(group_id)
        if self._data_dir.wal.release_segments():
            self._driver.persist(CLUSTER_GROUP, [])

    async def _wait_until_durable(self) -> None:
        durable = self._durable = asyncio.get_running_loop().create_future()
        self._driver.when_durable(lambda: None if durable.done() else durable.set_result(None))
        await durable

    def _release_if_unused(self, service: str) -> None:
        """Free the budgets of a service that has neither a replica nor a router on this node."""
        if service in self._running_services():
            return
        # A stopped group never frees what still waits for it: late requests, or watches behind a partial entry.
        self._node.memory.remove_child(service)
        self._node.quotas.release(service)
        if self._environment.connections is not None:
            self._environment.connections.remove(service)
        if all(record.service != service for record in self._seed_records):
            # Find it again if it is enabled again, because the operator may have fixed its files by then.
            del self._services[service]

    def _remove_snapshots(self, group_id: int) -> None:
        try:
            self._data_dir.snapshots.remove_all(group_id)
        except OSError as error:
            _log.warning("cannot remove the snapshots of group %d until the next start: %s", group_id, error)

    # --- routers -----------------------------------------------------------------------------

    async def _update_routers(self, directory: GroupDirectory) -> None:
        """Stop the routers of disabled services, and start that of the sharded service, which needs no replica."""
        for router in [*self.routers.values()]:
            if self._is_following and directory.is_dropped(router.group_id):
                task = self._router_tasks.pop(router.group_id)
                task.cancel()
                await asyncio.wait([task])
                await router.stop()
                del self.routers[router.group_id]
                self._release_if_unused(router.service_name)
        for group_id in [group_id for group_id in self.local_logs if directory.is_dropped(first_group_of(group_id))]:
            local_log = self.local_logs.pop(group_id)
            await local_log.stop()
            if not local_log.is_empty():
                await self._discard(group_id)
        self._problems = {group: found for group, found in self._problems.items() if not directory.is_dropped(group)}
        await self._find_sharded_service()
        if self._is_following:
            self._add_router_for_topology()
            self._open_new_routers()

    async def _find_sharded_service(self) -> None:
        if (topology := self._topology) is not None and (hosted := await self._find(topology.service)) is not None:
            self._services[topology.service] = hosted

    def _add_router_for_topology(self) -> None:
        if (topology := self._topology) is not None and (hosted := self._services.get(topology.service)) is not None:
            self._add_router(hosted, topology.first_group)

    def _add_router(self, hosted: HostedService, first_group: int) -> None:
        """Create the router of a sharded service, unless it has one. A service has only one listen address."""
        service = hosted.service
        if not isinstance(service, ShardedService):
            return
        if hosted.problem:
            self._report(first_group, service.name, hosted.problem)
        elif all(router.service_name != service.name for router in self.routers.values()):
            known = self._topology
            topology = known if known is not None and known.first_group == first_group else None
            config = self._node.frontend_config(hosted)
            local_group = local_group_of(first_group)
            if local_group not in self.local_logs:
                self.local_logs[local_group] = HostedLocalLog(local_group, RecoveredState(), self._local_storage)
            self.routers[first_group] = HostedRouter(
                service, config, first_group, topology, self.local_logs[local_group], self._router_environment
            )
            if self._schemas is not None:
                self.routers[first_group].set_schemas(self._schemas)

    def _router_of(self, group: ReplicatedGroup) -> HostedRouter | None:
        """Return the router whose slot map lists the group."""
        routers = self.routers.values()
        return next((router for router in routers if group.group_id in router.shard_map().groups.values()), None)

    def _open_new_routers(self) -> None:
        for router in self.routers.values():
            if router.group_id not in self._router_tasks:
                self._open_router(router, is_bound=False)

    def _open_router(self, router: HostedRouter, *, is_bound: bool) -> None:
        opening = self._bind_and_open(router.group_id, router.service_name, router.start, router.open, is_bound)
        self._router_tasks[router.group_id] = self._node.spawn(opening, f"open-{router.service_name}")

    # --- one replica -------------------------------------------------------------------------

    async def _find(self, name: str) -> HostedService | None:
        hosted = self._services.get(name)
        return hosted if hosted is not None or self._find_service is None else await self._find_service(name)

    async def _load(self, record: GroupRecord) -> _LoadedReplica | None:
        """Read a replica's snapshot and check its log. If the service is unknown, keep both and return None."""
        hosted = await self._find(record.service)
        if hosted is None:
            self._report(record.group, record.service, UNKNOWN_SERVICE_PROBLEM)
            return None
        self._services[record.service] = hosted
        service, shard = hosted.service, self._shards.get(record.group, FIRST_SHARD)
        store = service.create_store(shard) if isinstance(service, ShardedService) else service.create_store()
        recovered = self._data_dir.recovered.get(record.group, RecoveredState())
        check_log(record.service, recovered, resolve_protocol(record.protocol, self._protocols), store)
        index = recovered.compacted.index
        snapshot = await self._node.snapshot_transfers.restore(record.group, store, index) if index else None
        return _LoadedReplica(record, hosted, recovered, store, snapshot)

    def _run(self, replica: _LoadedReplica) -> ReplicatedGroup:
        """Build a loaded replica's group and frontend, and start driving it."""
        record, hosted = replica.record, replica.hosted
        protocol = resolve_protocol(record.protocol, self._protocols)
        group = ReplicatedGroup(
            record.group,
            record.service,
            protocol,
            self._replica_config(record),
            replica.recovered,
            replica.store,
            self._host,
            self._environment,
            self._node.config.limits.leader_wait_timeout_ms,
        )
        group.max_log_bytes = self._max_log_bytes(record.service)
        if hosted.problem:
            self._report(record.group, record.service, hosted.problem)
        group.attach(self._create_frontend(hosted, group))
        if replica.snapshot is not None:
            group.on_snapshot_loaded(*replica.snapshot)
        self._set_replica_set(group, record)
        self._data_dir.recovered.pop(record.group, None)
        self._groups[record.group] = group
        self.frame_decoder.add_group(record.group, protocol)
        self._driver.add_group(group)
        self._divide_limits(record.service)
        return group

    def _divide_limits(self, service: str) -> None:
        """Divide the limits of one group among the service's shards, so that memory does not multiply."""
        known = self._topology if self._topology is not None and self._topology.service == service else None
        shards = [group for group in self._groups.values() if group.service_name == service and group.shard is not None]
        for group in shards:
            group.shard_count = max(len(shards), len(known.shard_map.groups) if known is not None else 1)
            group.proposals.set_uncommitted_limit(self._node.config.limits.max_uncommitted_bytes // len(shards))

    def _create_frontend(self, hosted: HostedService, group: ReplicatedGroup) -> Frontend:
        service = hosted.service
        if isinstance(service, ShardedService):
            shard = group.shard = self._shards.get(group.group_id, FIRST_SHARD)
            if shard == FIRST_SHARD:
                self._add_router(hosted, group.group_id)
            if (router := self._router_of(group)) is None:
                return NoFrontend()  # The shard has been dropped, or this node cannot serve the service.
            group.proposals.admission.budget = router.config.memory.for_use(WRITES)
            return router.create_frontend(shard, group)
        # A service has one listen address, so only its oldest group on this node gets a frontend.
        if hosted.problem or (hosted.host and service.name in self._running_services()):
            return NoFrontend()
        config = self._node.frontend_config(hosted)
        group.proposals.admission.budget = config.memory.for_use(WRITES)
        return service.create_frontend(group.store, group, config)

    def _max_log_bytes(self, service: str) -> int:
        """Return the memory that a service's log may take. The log must fit into twice the quota, with the data."""
        return self._node.quotas.quota_of(service).own_limit_bytes // 4 if service in SERVICES else sys.maxsize

    def _replica_config(self, record: GroupRecord) -> ReplicaConfig:
        timing, limits = self._node.config.timing, self._node.config.limits
        # All groups share one connection to each peer. This window is fixed, so it uses the planned number of shards.
        known = self._topology
        shards = max(1, known.count_replicas(self._node_id) if known and known.service == record.service else 1)
        in_flight_bytes = max(limits.max_in_flight_bytes // shards, limits.max_message_bytes)
        initial = record.initial_configuration
        return ReplicaConfig(
            node_id=self._node_id,
            initial_configuration=initial if initial.voters else self._admission.initial_configuration(),
            incarnation=self._identity_in(record),
            election_timeout_ms=timing.election_timeout_ms,
            max_election_timeout_ms=timing.longest_election_timeout_ms,
            heartbeat_interval_ms=timing.heartbeat_interval_ms,
            max_in_flight_bytes=min(in_flight_bytes, limits.max_in_flight_bytes),
            max_message_bytes=limits.max_message_bytes,
            max_uncommitted_bytes=limits.max_uncommitted_bytes,
            max_log_cache_bytes=min(limits.max_log_cache_bytes, self._max_log_bytes(record.service) // 4),
            group_id=record.group,
        )

    def _set_replica_set(self, group: ReplicatedGroup, record: GroupRecord) -> None:
        group.replica_set = replica_set = record.replica_set
        if replica_set is not None:
            self._outbox.replica_ids[record.group] = replica_set.replica_ids[self._node_id], replica_set.replica_ids

    def _open(self, group: ReplicatedGroup, *, is_bound: bool) -> None:
        """Bind the group's port in the background if necessary, and serve clients once the group has caught up."""
        if group.group_id in self._problems:
            return
        if (router := self._router_of(group)) is not None:
            opening = router.open_shard(group)
        else:
            open_group = partial(group.open, self._node.config.timing.longest_election_timeout_ms)
            opening = self._bind_and_open(
                group.group_id, group.service_name, group.frontend.start, open_group, is_bound
            )
        self._open_tasks[group.group_id] = self._node.spawn(opening, f"open-{group.service_name}")

    async def _bind_and_open(
        self,
        group_id: int,
        service: str,
        bind: Callable[[], Awaitable[None]],
        open_listener: Callable[[], Awaitable[None]],
        is_bound: bool,
    ) -> None:
        try:
            if not is_bound:
                await bind()
            await open_listener()
        except OSError as error:
            if is_bound:
                raise  # A configured service that fails at startup stops the node, as in `open_frontends`.
            self._report(group_id, service, f"{error}; fix that and restart this node")

    def _report(self, group_id: int, service: str, problem: str) -> None:
        if self.problems().get(service) != problem:
            _log.error("cannot serve %s: %s", service, problem)
        self._problems[group_id] = service, problem


def resolve_protocol(name: str, protocols: Mapping[str, ConsensusProtocol]) -> ConsensusProtocol:
    """Return the protocol called `name`. A name with quorum sizes, such as `paxos:4+2`, selects Flexible Paxos."""
    sizes = quorum_sizes(name)
    return protocols[name] if sizes is None or name in protocols else replace(flexible(*sizes), name=name)
