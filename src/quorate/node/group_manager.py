"""Starts and stops a node's replicas and their frontends, following the group directory in the cluster group.

After a restart, the cluster store is behind until a leader confirms its log again. The node must neither wait for that
nor repeat old changes, so it keeps two kinds of metadata in the WAL, where they are ordered with the votes:

- Each replica's `GroupRecord` precedes its first vote. A restart needs nothing else to start the replica.
- The cluster group's metadata is the newest directory version that the node has acted on. Older versions are ignored,
  because they could delete a replica that has voted, or create one again without its votes.

Until a cluster has a directory, its groups are the *seeds*: the services in the configuration.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol, TypeAlias

import msgspec

from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import ConsensusProtocol, ReplicaConfig
from quorate.consensus.paxos import flexible
from quorate.node.config.address import Address
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP, CLUSTER_SERVICE, quorum_sizes
from quorate.node.data_dir import DataDirectory
from quorate.node.host.environment import NodeEnvironment
from quorate.node.host.port_check import address_problem
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.replication.decode_check import check_log, decoding
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import PeerFrameDecoder
from quorate.node.replication.outbox import Outbox
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.node.replication.snapshotter import Snapshotter
from quorate.runtime.memory import WRITES, MemoryBudget
from quorate.services.api import FrontendConfig, Service
from quorate.services.frontends import NoFrontend
from quorate.services.membership.directory import FIRST_CREATED_GROUP, GroupDirectory, GroupRecord, replica_identity
from quorate.services.membership.store import ClusterStore
from quorate.storage.datadir.metadata import IdentityMismatchError
from quorate.storage.snapshots import SnapshotInfo
from quorate.storage.wal.format import DiscardGroup, SaveMetadata

_log = logging.getLogger(__name__)

UNKNOWN_SERVICE_PROBLEM: Final = (
    "this node does not know the service, so it holds no replica and blocks membership changes that need its vote; "
    "upgrade or remove the node, or disable the service"
)


@dataclass(frozen=True, slots=True)
class HostedService:
    """A service that a node can run, with its frontend's listen address, if any."""

    group_id: int
    """The ID of the service's group if the cluster is formed with it. The directory assigns the IDs of later groups."""
    service: Service
    host: str = ""
    port: int = 0
    problem: str = ""
    """Why this node cannot serve the service's clients. It then only replicates, and creates no frontend."""


ServiceFinder: TypeAlias = Callable[[str], Awaitable[HostedService | None]]
"""Returns a service that is not among a node's seeds, given its name, or None if the node does not know it."""


class ManagedNode(Protocol):
    """The parts of a node that its `GroupManager` uses."""

    config: NodeConfig
    members: ClusterStore
    memory: MemoryBudget
    snapshotter: Snapshotter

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
        self._services = {hosted.service.name: hosted for hosted in seeds}
        self.seed_records = [
            GroupRecord(hosted.group_id, name, data_dir.protocols[name]) for name, hosted in self._services.items()
        ]
        """The directory as the configuration describes it."""
        self.frame_decoder = PeerFrameDecoder(protocols.values(), host.payload_codec)
        self._saved: dict[int, GroupRecord] = {}
        """The records in the WAL, by group ID. The cluster group has none."""
        self._version = 0
        """The newest directory version that this node has acted on, before or after a restart."""
        self._followed_version = 0
        """The newest directory version that this process has acted on."""
        self._problems: dict[int, tuple[str, str]] = {}
        """The service's name and the reason, for each group that this node cannot serve."""
        self._open_tasks: dict[int, asyncio.Task[None]] = {}
        self._follow_task: asyncio.Task[None] | None = None
        self._durable: asyncio.Future[None] | None = None
        self._is_following = False

    # --- startup and shutdown ----------------------------------------------------------------

    async def start(self) -> None:
        """Load and start the replicas in the data directory. Raises the errors that `Node.start` lists."""
        data_dir = self._data_dir
        with decoding("the list of groups in the WAL"):
            for group_id, data in data_dir.metadata.items():
                if group_id == CLUSTER_GROUP:
                    self._version = msgspec.msgpack.decode(data, type=int)
                else:
                    self._saved[group_id] = msgspec.msgpack.decode(data, type=GroupRecord)
        [cluster_record] = [record for record in self.seed_records if record.group == CLUSTER_GROUP]
        cluster = await self._load(cluster_record)
        records = self._records_at_startup()
        if self._find_service is None and records:
            self._check_fixed_services(records)
        loaded = [await self._load(record) for record in records]
        # Modify the data directory only after everything has loaded successfully.
        data_dir.enable_writes()
        if self._version:
            # A crash may have come between discarding a group's log and deleting its snapshots.
            for group_id in data_dir.snapshots.groups() - {*self._saved, *data_dir.recovered, CLUSTER_GROUP}:
                self._remove_snapshots(group_id)
        for replica in (*loaded, cluster):
            if replica is not None:
                self._run(replica)

    def _records_at_startup(self) -> list[GroupRecord]:
        """Return the service groups that can start before the cluster group has a leader."""
        data_dir = self._data_dir
        unsaved = sorted(data_dir.recovered.keys() - self._saved.keys() - {CLUSTER_GROUP})
        if self._version and not unsaved:
            return sorted(self._saved.values(), key=lambda record: record.group)
        latest = data_dir.latest_members(self._node.members)
        if self._version or latest.directory.version:
            # Disaster recovery leaves logs without records, and so does a crash just after the directory was seeded.
            # These entries may be uncommitted, but a group that has a log was certainly created.
            known = [latest.directory.groups[group] for group in unsaved if group in latest.directory.groups]
            records = [*self._saved.values(), *(record for record in known if record.replica_id(self._node_id) == 0)]
            return sorted(records, key=lambda record: record.group)
        if self._admission.local_identity().follows_directory() and not data_dir.identity.founders and not unsaved:
            return []  # This node has just joined, and its configuration may list any services.
        seeds = [record for record in self.seed_records if record.group != CLUSTER_GROUP]
        data_dir.check_services(latest, {record.group: record.service for record in seeds})
        return seeds

    def _check_fixed_services(self, records: Sequence[GroupRecord]) -> None:
        """Raise `IdentityMismatchError` if an embedded node was given the data directory of another application."""
        configured = {record.service for record in self.seed_records if record.group != CLUSTER_GROUP}
        original = {record.service for record in records if record.group < FIRST_CREATED_GROUP}
        if not original <= configured <= {record.service for record in records}:
            raise IdentityMismatchError(
                f"this data directory belongs to a cluster that serves {' and '.join(r.service for r in records)}, "
                f"but this node runs {' and '.join(sorted(configured))}"
            )

    async def open_frontends(self) -> None:
        """Bind the client ports, serve each one once its group has caught up, and start following the directory.

        Raises:
            OSError: The listener of a service in the configuration cannot be opened.
        """
        configured = {record.service for record in self.seed_records}
        groups = [*self._groups.values()]
        for group in groups:
            if group.service_name in configured:
                await group.frontend.start()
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
        for task in self._open_tasks.values():
            task.cancel()
        for group in [*self._groups.values()]:
            group.stop()
            await group.frontend.stop()

    # --- queries -----------------------------------------------------------------------------

    def problems(self) -> dict[str, str]:
        """Return the reason for each enabled service that this node cannot serve."""
        return dict(self._problems.values())

    async def hosting_problem(self, name: str) -> str | None:
        """Return why this node could not serve a service that is about to be enabled, or None if it could."""
        hosted = await self._find(name)
        if hosted is None:
            return f"its release or its program does not include the service {name}"
        if hosted.problem or not hosted.host or not self._environment.process_id:  # A simulated node has no real ports.
            return hosted.problem or None
        address = Address(hosted.host, hosted.port)
        if problem := await asyncio.to_thread(address_problem, address):
            return f"listen.{name} = {address} {problem}"
        return await hosted.service.find_problem() if hosted.service.find_problem is not None else None

    def served(self) -> list[HostedService]:
        """Return the services whose clients this node serves. Until it is a member, these are the seeds."""
        running = {group.service_name for group in self._groups.values()} or self._services.keys()
        names = running - self.problems().keys() - {CLUSTER_SERVICE}
        return [hosted for name, hosted in self._services.items() if name in names]

    def unserved_groups(self) -> list[ReplicatedGroup]:
        """Return the running groups whose service this node cannot serve."""
        return [self._groups[group_id] for group_id in self._problems if group_id in self._groups]

    # --- following the directory -------------------------------------------------------------

    def on_directory_changed(self) -> None:
        """Start acting on the applied directory, if it is new."""
        if (self._follow_task is None or self._follow_task.done()) and self._new_directory() is not None:
            self._follow_task = self._node.spawn(self._follow_directory(), "follow-directory")

    def _new_directory(self) -> GroupDirectory | None:
        store = self._node.members
        directory = store.directory
        if not self._is_following or directory.version <= self._followed_version or directory.version < self._version:
            return None
        # A store that does not list this data directory describes a time before it joined or before a recovery.
        member = store.members.get(self._node_id) or store.leaving.get(self._node_id)
        return directory if member is not None and member.incarnation == self._data_dir.identity.incarnation else None

    async def _follow_directory(self) -> None:
        """Delete and create replicas until they match the newest directory. Versions in between may be skipped."""
        while (directory := self._new_directory()) is not None:
            if directory.version > self._version:
                self._driver.persist(CLUSTER_GROUP, [SaveMetadata(msgspec.msgpack.encode(directory.version))])
            self._version = self._followed_version = directory.version
            # Delete first, because a new group may need the same port, or be a later replica of the same group.
            for group_id in sorted({*self._groups, *self._saved, *self._data_dir.recovered}):
                if self._is_following and self._is_obsolete(group_id, directory):
                    await self._delete(group_id)
            for record in directory.groups.values():
                if self._is_following and record.group != CLUSTER_GROUP and self._is_placed_here(record):
                    await self._create_or_update(record)

    def _is_placed_here(self, record: GroupRecord) -> bool:
        return record.replica_id(self._node_id) is not None

    def _is_obsolete(self, group_id: int, directory: GroupDirectory) -> bool:
        """Return whether the local replica's group was dropped, or the replica has left this node."""
        record, saved = directory.groups.get(group_id), self._saved.get(group_id)
        if record is None:
            return directory.is_dropped(group_id)
        return record.replica_id(self._node_id) != (0 if saved is None else saved.replica_id(self._node_id))

    async def _create_or_update(self, record: GroupRecord) -> None:
        if record != self._saved.get(record.group):
            self._saved[record.group] = record
            self._driver.persist(record.group, [SaveMetadata(msgspec.msgpack.encode(record))])
        group = self._groups.get(record.group)
        if group is not None:
            self._set_replica_set(group, record)
        elif (replica := await self._load(record)) is not None and self._is_following:
            _log.info("group %d (%s): starting a replica", record.group, record.service)
            self._open(self._run(replica), is_bound=False)
            # Let the other groups run if there are many to create.
            await asyncio.sleep(0)

    async def _delete(self, group_id: int) -> None:
        """Stop a replica, discard its log durably, and then free its snapshots and WAL segments."""
        _log.info("group %d: deleting this node's replica", group_id)
        group = self._groups.pop(group_id, None)
        if group is not None:
            group.stop()
            self._driver.remove_group(group_id)
            self.frame_decoder.remove_group(group_id)
            tasks = self._node.snapshotter.remove_group(group_id)
            if (open_task := self._open_tasks.pop(group_id, None)) is not None:
                open_task.cancel()
                tasks.append(open_task)
            if tasks:
                await asyncio.wait(tasks)
            await group.frontend.stop()
            if all(other.service_name != group.service_name for other in self._groups.values()):
                # A stopped group never frees what still waits for it: late requests, or watches behind a partial entry.
                self._node.memory.remove_child(group.service_name)
                if self._environment.connections is not None:
                    self._environment.connections.remove(group.service_name)
                if all(record.service != group.service_name for record in self.seed_records):
                    # Find it again if it is enabled again, because the operator may have fixed its files by then.
                    del self._services[group.service_name]
            self._outbox.replica_ids.pop(group_id, None)
        for by_group in (self._saved, self._problems, self._data_dir.recovered):
            by_group.pop(group_id, None)
        if not self._is_following:
            return
        self._driver.persist(group_id, [DiscardGroup()])
        # Until the record is durable, a restart would load the replica, and need its snapshot.
        durable = self._durable = asyncio.get_running_loop().create_future()
        self._driver.when_durable(lambda: None if durable.done() else durable.set_result(None))
        await durable
        self._remove_snapshots(group_id)
        if self._data_dir.wal.release_segments():
            self._driver.persist(CLUSTER_GROUP, [])

    def _remove_snapshots(self, group_id: int) -> None:
        try:
            self._data_dir.snapshots.remove_all(group_id)
        except OSError as error:
            _log.warning("cannot remove the snapshots of group %d until the next start: %s", group_id, error)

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
        store = hosted.service.create_store()
        recovered = self._data_dir.recovered.get(record.group, RecoveredState())
        check_log(record.service, recovered, resolve_protocol(record.protocol, self._protocols), store)
        index = recovered.compacted.index
        snapshot = await self._node.snapshotter.restore(record.group, store, index) if index else None
        return _LoadedReplica(record, hosted, recovered, store, snapshot)

    def _run(self, replica: _LoadedReplica) -> ReplicatedGroup:
        """Build a loaded replica's group and frontend, and start driving it."""
        record, hosted = replica.record, replica.hosted
        # A service has one listen address, so only its oldest group on this node gets a frontend.
        is_secondary = bool(hosted.host) and any(g.service_name == record.service for g in self._groups.values())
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
        if hosted.problem:
            self._report(record.group, record.service, hosted.problem)
        if hosted.problem or is_secondary:
            group.attach(NoFrontend())
        else:
            config = self._node.frontend_config(hosted)
            group.proposals.admission.budget = config.memory.for_use(WRITES)
            group.attach(hosted.service.create_frontend(replica.store, group, config))
        if replica.snapshot is not None:
            group.on_snapshot_loaded(*replica.snapshot)
        self._set_replica_set(group, record)
        self._data_dir.recovered.pop(record.group, None)
        self._groups[record.group] = group
        self.frame_decoder.add_group(record.group, protocol)
        self._driver.add_group(group)
        return group

    def _replica_config(self, record: GroupRecord) -> ReplicaConfig:
        timing, limits = self._node.config.timing, self._node.config.limits
        initial = record.initial_configuration
        return ReplicaConfig(
            node_id=self._node_id,
            initial_configuration=initial if initial.voters else self._admission.initial_configuration(),
            incarnation=replica_identity(self._data_dir.identity.incarnation, record.replica_id(self._node_id) or 0),
            election_timeout_ms=timing.election_timeout_ms,
            max_election_timeout_ms=timing.longest_election_timeout_ms,
            heartbeat_interval_ms=timing.heartbeat_interval_ms,
            max_in_flight_bytes=limits.max_in_flight_bytes,
            max_message_bytes=limits.max_message_bytes,
            max_uncommitted_bytes=limits.max_uncommitted_bytes,
            max_log_cache_bytes=limits.max_log_cache_bytes,
            group_id=record.group,
        )

    def _set_replica_set(self, group: ReplicatedGroup, record: GroupRecord) -> None:
        group.replica_set = replica_set = record.replica_set
        if replica_set is not None:
            self._outbox.replica_ids[record.group] = replica_set.replica_ids[self._node_id], replica_set.replica_ids

    def _open(self, group: ReplicatedGroup, *, is_bound: bool) -> None:
        """Bind the group's port in the background if necessary, and serve clients once the group has caught up."""

        async def bind_and_open() -> None:
            try:
                if not is_bound:
                    await group.frontend.start()
                await group.open(self._node.config.timing.longest_election_timeout_ms)
            except OSError as error:
                if is_bound:
                    raise  # A configured service that fails at startup stops the node, as in `open_frontends`.
                self._report(group.group_id, group.service_name, f"{error}; fix that and restart this node")

        if group.group_id not in self._problems:
            self._open_tasks[group.group_id] = self._node.spawn(bind_and_open(), f"open-{group.service_name}")

    def _report(self, group_id: int, service: str, problem: str) -> None:
        if self.problems().get(service) != problem:
            _log.error("cannot serve %s: %s", service, problem)
        self._problems[group_id] = service, problem


def resolve_protocol(name: str, protocols: Mapping[str, ConsensusProtocol]) -> ConsensusProtocol:
    """Return the protocol called `name`. A name with quorum sizes, such as `paxos:4+2`, selects Flexible Paxos."""
    sizes = quorum_sizes(name)
    return protocols[name] if sizes is None or name in protocols else replace(flexible(*sizes), name=name)
