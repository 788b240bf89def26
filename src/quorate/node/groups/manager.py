"""Decides when a node's replicas start and stop, following the group directory in the cluster group.

After a restart, a node first starts the replicas that its WAL lists (see `groups.metadata`). The manager
also decides when the routers (`groups.router_set`) start and stop, and when an epoch (`groups.epoch`) begins.

The *seeds* are the services in the configuration. They decide the groups only at a founding member's first start.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence

from quorate.consensus.api.records import RecoveredState
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP, CLUSTER_SERVICE
from quorate.node.data_dir import DataDirectory
from quorate.node.groups.catalog import HostedService, ServiceCatalog
from quorate.node.groups.epoch import EpochStarter, describe_replica
from quorate.node.groups.metadata import GroupMetadata
from quorate.node.groups.replica_factory import ReplicaFactory
from quorate.node.groups.replica_runner import ReplicaRunner
from quorate.node.groups.router_set import RouterSet
from quorate.node.membership.peer_admission import PeerAdmission, describe_role_mismatch
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import ReplicaReport, ServiceReport
from quorate.node.runtime import NodeRuntime
from quorate.node.sharding.local_log import first_group_of
from quorate.node.sharding.topology import Topology, shards_by_group, topology_of
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.membership.directory import (
    FIRST_CREATED_GROUP,
    Epoch,
    GroupDirectory,
    GroupRecord,
)
from quorate.services.membership.store import ClusterStore
from quorate.services.sharded import ShardedService
from quorate.storage.datadir.metadata import IdentityMismatchError

_log = logging.getLogger(__name__)

COMPARISON_INTERVAL_S = 0.5
"""The pause between two attempts to compare the replicas of moved shards with their leaders."""


class GroupManager:
    """Runs the replicas that the group directory places on this node, and deletes the others."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        runtime: NodeRuntime,
        data_dir: DataDirectory,
        members: ClusterStore,
        admission: PeerAdmission,
        catalog: ServiceCatalog,
        metadata: GroupMetadata,
        router_set: RouterSet,
        epochs: EpochStarter,
        factory: ReplicaFactory,
        runner: ReplicaRunner,
        collect_reports: Callable[[int], Awaitable[Mapping[int, ServiceReport | None]]],
        on_members_recovered: Callable[[ClusterStore], None],
    ) -> None:
        """`on_members_recovered` receives the cluster store as of the end of the recovered log."""
        self._config = config
        self._runtime = runtime
        self._data_dir = data_dir
        self._members = members
        self._admission = admission
        self._catalog = catalog
        self._metadata = metadata
        self._router_set = router_set
        self._epochs = epochs
        self._factory = factory
        self._runner = runner
        self._collect_reports = collect_reports
        self._on_members_recovered = on_members_recovered
        self._node_id = config.node
        self._groups: Mapping[int, ReplicatedGroup] = runner.groups
        self._cluster_record = GroupRecord(CLUSTER_GROUP, CLUSTER_SERVICE, data_dir.protocols[CLUSTER_SERVICE])
        self._followed_version = 0
        """The newest directory version that this process has acted on."""
        self._follow_task: asyncio.Task[None] | None = None
        self._uncompared: frozenset[int] = frozenset()
        """The groups whose replicas wait for a comparison before they are deleted."""
        self._comparison_task: asyncio.Task[None] | None = None
        self._is_following = False

    # --- startup and shutdown ----------------------------------------------------------------

    async def start(self) -> None:
        """Load and start the replicas in the data directory. Raises the errors that `Node.start` lists."""
        data_dir, metadata, router_set = self._data_dir, self._metadata, self._router_set
        cluster = await self._factory.load(self._cluster_record)
        if metadata.topology is not None:
            self._admission.fence(metadata.topology.lost_incarnations)
        latest_members = data_dir.latest_members(self._members)
        self._check_role(latest_members)
        self._on_members_recovered(latest_members)
        records = self._first_records() if metadata.is_first_start else metadata.sorted_records()
        if self._catalog.has_fixed_services and records:
            self._check_fixed_services(records)
        loaded = [await self._factory.load(record) for record in records]
        await self._load_sharded_service()
        first_shards = [
            (replica.hosted, replica.record.group)
            for replica in loaded
            if replica is not None and metadata.shard_of(replica.record.group) == FIRST_SHARD
        ]
        await router_set.load(data_dir.local_logs, first_shards)
        self._admission.set_recovered_members(latest_members)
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
                self._runner.start(replica)

    def _first_records(self) -> list[GroupRecord]:
        """Return the service groups of a node that starts its groups for the first time."""
        if self._config.is_data_node or not (self._data_dir.identity.founders or self._catalog.has_fixed_services):
            return []  # This node has just joined, and its configuration may list any services.
        return [
            GroupRecord(hosted.group_id, name, self._data_dir.protocols[name])
            for name, hosted in self._catalog.seeds.items()
            if name != CLUSTER_SERVICE
        ]

    def _check_role(self, members: ClusterStore) -> None:
        """Raise `IdentityMismatchError` if the configuration has another role than this data directory joined with."""
        member = members.member(self._node_id)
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
            self._runner.open(group, is_bound=group.service_name in configured)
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
        await self._runner.stop_all()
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
        directory, running = self._current_directory(), self._runner.running_services()
        records = () if directory is None else directory.groups.values()
        return sorted({each.service for each in records if each.service not in running and self._is_placed_here(each)})

    def served(self) -> list[HostedService]:
        """Return the services whose clients this node serves. Until it is a member, these are the seeds."""
        return self._catalog.served(self._runner.running_services())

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
            self._runner.divide_limits(topology.service)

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
            self._uncompared = frozenset(self._uncompared_replicas())
            kept = {*self._uncompared}
            if kept and (self._comparison_task is None or self._comparison_task.done()):
                self._comparison_task = self._runtime.spawn(self._compare_moved_shards(), "compare-moved-shards")
            # Delete first, because a new group may need the same port, or be a later replica of the same group.
            for group_id in sorted({*self._groups, *self._metadata.records, *self._data_dir.recovered} - kept):
                if self._is_following and self._is_obsolete(group_id, directory):
                    group = self._groups.get(group_id)
                    if group is not None and group_id in directory.groups and group.history.is_survivor():
                        _log.error("group %d: keeping this node's conflicting replica", group_id)
                        kept.add(group_id)
                    else:
                        await self._delete(group_id)
            await self._update_routers(directory)
            for record in directory.groups.values():
                if self._is_following and record.group not in (CLUSTER_GROUP, *kept) and self._is_placed_here(record):
                    await self._create_or_update(record, shards.get(record.group, FIRST_SHARD))

    def _uncompared_replicas(self) -> dict[int, ReplicatedGroup]:
        """Return the replicas of shards that have moved away, and whose history no current leader has confirmed.

        After a disk rollback on another node, such a replica may hold the only copy of committed entries.
        """
        if (directory := self._current_directory()) is None:
            return {}
        return {
            group_id: group
            for group_id, replicas in directory.replica_sets().items()
            if (group := self._groups.get(group_id)) and group.is_one_of_shards and group.leadership.leader is None
            if group.replica_set and group.replica_set.epoch == replicas.epoch
            if group.history.matches_leader is None and self._is_obsolete(group_id, directory)
        }

    async def _compare_moved_shards(self) -> None:
        """Ask for the leaders' histories for as long as it takes, and follow the directory again after each result."""
        while self._uncompared and self._is_following:
            reports = await self._collect_reports(self._metadata.version)
            groups = self._uncompared_replicas()
            for node, report in reports.items():
                for replica in (report.replicas if report else None) or ():
                    if replica.is_settled_leader and (group := groups.pop(replica.group, None)):
                        group.history.compare_with_leader(node, replica.identity, replica.summary)
            if groups.keys() != self._uncompared:
                self._followed_version = 0
                self.on_directory_changed()
            await asyncio.sleep(COMPARISON_INTERVAL_S)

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
        await self._runner.stop(record.group)
        hosted = await self._catalog.find(record.service)
        assert hosted is not None and isinstance(hosted.service, ShardedService), "this node has reported its replicas"
        protocol = self._factory.protocol_of(record)
        await self._epochs.start(record, shard, epoch, log, protocol, hosted.service.create_store(shard))

    async def _create_or_update(self, record: GroupRecord, shard: ShardId) -> None:
        if (epoch := self._epochs.pending_epoch(record)) is not None:
            await self._start_epoch(record, shard, epoch)
            if not self._is_following:
                return
        if record != self._metadata.records.get(record.group):
            self._metadata.save_record(record, shard)
        if record.group in self._groups:
            self._runner.update(record)
        elif (replica := await self._factory.load(record)) is not None and self._is_following:
            _log.info("group %d (%s): starting a replica", record.group, record.service)
            self._runner.open(self._runner.start(replica), is_bound=False)
            self._router_set.open_new()
            # Let the other groups run if there are many to create.
            await asyncio.sleep(0)

    async def _delete(self, group_id: int) -> None:
        """Stop a replica, discard its log durably, and then free its snapshots and WAL segments."""
        _log.info("group %d: deleting this node's replica", group_id)
        await self._runner.stop(group_id)
        if group_id not in self._router_set.routers:
            self._catalog.clear_problem(group_id)
        if self._is_following:
            await self._metadata.discard(group_id)

    # --- routers -----------------------------------------------------------------------------

    async def _update_routers(self, directory: GroupDirectory) -> None:
        """Stop the routers of disabled services, and start that of the sharded service, which needs no replica."""
        for router in [*self._router_set.routers.values()]:
            if self._is_following and directory.is_dropped(router.group_id):
                await self._router_set.remove(router)
                self._runner.release_if_unused(router.service_name)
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
