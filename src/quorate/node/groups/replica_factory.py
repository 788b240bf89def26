"""Loads a replica from the data directory, and builds its group and frontend."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from quorate.common.runtime.memory import WRITES, MemoryBudget
from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import ConsensusProtocol, ReplicaConfig
from quorate.consensus.paxos import flexible
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import quorum_sizes
from quorate.node.data_dir import DataDirectory
from quorate.node.groups.catalog import HostedService, ServiceCatalog
from quorate.node.groups.metadata import GroupMetadata
from quorate.node.groups.router_set import RouterSet
from quorate.node.host.environment import NodeEnvironment
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.decode_check import check_log
from quorate.node.replication.group import GroupLimits, ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.services.api import Frontend, FrontendConfig
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.frontends import NoFrontend
from quorate.services.membership.directory import GroupRecord
from quorate.services.registry import SERVICES
from quorate.services.sharded import ShardedService
from quorate.storage.snapshots import SnapshotInfo

UNKNOWN_SERVICE_PROBLEM: Final = (
    "this node does not know the service, so it holds no replica and blocks membership changes that need its vote; "
    "upgrade or remove the node, or disable the service"
)


@dataclass(frozen=True, slots=True)
class LoadedReplica:
    """A replica whose snapshot and log have been read and checked, but which is not running yet."""

    record: GroupRecord
    hosted: HostedService
    recovered: RecoveredState
    store: Any
    snapshot: tuple[SnapshotInfo, SnapshotHeader] | None


class ReplicaFactory:
    """Builds the groups of a node, with their limits and budgets. `ReplicaRunner` then runs them."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        environment: NodeEnvironment,
        data_dir: DataDirectory,
        admission: PeerAdmission,
        protocols: Mapping[str, ConsensusProtocol],
        catalog: ServiceCatalog,
        metadata: GroupMetadata,
        router_set: RouterSet,
        host: GroupHost,
        snapshot_transfers: SnapshotTransfers,
        memory: MemoryBudget,
        quotas: QuotaTracker,
        frontend_config: Callable[[HostedService], FrontendConfig],
    ) -> None:
        self._config = config
        self._environment = environment
        self._data_dir = data_dir
        self._admission = admission
        self._protocols = protocols
        self._catalog = catalog
        self._metadata = metadata
        self._router_set = router_set
        self._host = host
        self._snapshot_transfers = snapshot_transfers
        self._memory = memory
        self._quotas = quotas
        self._frontend_config = frontend_config

    def protocol_of(self, record: GroupRecord) -> ConsensusProtocol:
        return resolve_protocol(record.protocol, self._protocols)

    async def load(self, record: GroupRecord) -> LoadedReplica | None:
        """Read a replica's snapshot and check its log. If the service is unknown, keep both and return None."""
        hosted = await self._catalog.load(record.service)
        if hosted is None:
            self._catalog.report_problem(record.group, record.service, UNKNOWN_SERVICE_PROBLEM)
            return None
        service, shard = hosted.service, self._metadata.shard_of(record.group)
        store = service.create_store(shard) if isinstance(service, ShardedService) else service.create_store()
        recovered = self._data_dir.recovered.get(record.group, RecoveredState())
        check_log(record.service, recovered, self.protocol_of(record), store)
        index = recovered.compacted.index
        snapshot = await self._snapshot_transfers.restore(record.group, store, index) if index else None
        return LoadedReplica(record, hosted, recovered, store, snapshot)

    def build(self, replica: LoadedReplica, *, is_service_running: bool) -> ReplicatedGroup:
        """Build a loaded replica's group and frontend.

        `is_service_running` says whether this node already runs another group or a router of the same service.
        """
        record, hosted = replica.record, replica.hosted
        protocol = self.protocol_of(record)
        shard = self._metadata.shard_of(record.group) if isinstance(hosted.service, ShardedService) else None
        if hosted.problem:
            self._catalog.report_problem(record.group, record.service, hosted.problem)
        create_frontend, memory = self._prepare_frontend(hosted, record.group, shard, is_service_running)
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
        self._data_dir.recovered.pop(record.group, None)
        return group

    def release(self, service: str) -> None:
        """Free the budgets of a service that has neither a replica nor a router on this node."""
        # A stopped group never frees what still waits for it: late requests, or watches behind a partial entry.
        self._memory.remove_child(service)
        self._quotas.release(service)
        if self._environment.connections is not None:
            self._environment.connections.remove(service)
        self._catalog.unload(service)

    def _prepare_frontend(
        self, hosted: HostedService, group_id: int, shard: ShardId | None, is_service_running: bool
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
        elif not (hosted.problem or (hosted.host and is_service_running)):
            config = self._frontend_config(hosted)
            return lambda group: service.create_frontend(group.store, group, config), config.memory
        return lambda group: NoFrontend(), MemoryBudget()

    def _max_log_bytes(self, service: str) -> int:
        """Return the memory that a service's log may take. The log must fit into twice the quota, with the data."""
        return self._quotas.quota_of(service).own_limit_bytes // 4 if service in SERVICES else sys.maxsize

    def _replica_config(self, record: GroupRecord) -> ReplicaConfig:
        timing, replication = self._config.timing, self._config.replication
        # All groups share one connection to each peer. This window is fixed, so it uses the planned number of shards.
        known = self._metadata.topology
        shards = max(1, known.count_replicas(self._config.node) if known and known.service == record.service else 1)
        in_flight_bytes = max(replication.max_in_flight_bytes // shards, replication.max_message_bytes)
        initial = record.initial_configuration
        return ReplicaConfig(
            node_id=self._config.node,
            initial_configuration=initial if initial.voters else self._admission.initial_configuration(),
            incarnation=self._metadata.identity_in(record),
            election_timeout_ms=timing.election_timeout_ms,
            max_election_timeout_ms=timing.longest_election_timeout_ms,
            heartbeat_interval_ms=timing.heartbeat_interval_ms,
            max_in_flight_bytes=min(in_flight_bytes, replication.max_in_flight_bytes),
            max_message_bytes=replication.max_message_bytes,
            max_uncommitted_bytes=replication.max_uncommitted_bytes,
            max_log_cache_bytes=min(replication.max_log_cache_bytes, self._max_log_bytes(record.service) // 4),
            group_id=record.group,
        )


def resolve_protocol(name: str, protocols: Mapping[str, ConsensusProtocol]) -> ConsensusProtocol:
    """Return the protocol called `name`. A name with quorum sizes, such as `paxos:4+2`, selects Flexible Paxos."""
    sizes = quorum_sizes(name)
    return protocols[name] if sizes is None or name in protocols else replace(flexible(*sizes), name=name)
