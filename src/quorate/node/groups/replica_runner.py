"""Connects a node's replicas to the driver, the peers and the clients, and disconnects them again."""

from __future__ import annotations

import asyncio
from functools import partial

from quorate.node.config.config import NodeConfig
from quorate.node.groups.catalog import ServiceCatalog
from quorate.node.groups.metadata import GroupMetadata
from quorate.node.groups.replica_factory import LoadedReplica, ReplicaFactory
from quorate.node.groups.router_set import RouterSet
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import PeerFrameDecoder
from quorate.node.replication.outbox import Outbox
from quorate.node.runtime import NodeRuntime
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.services.membership.directory import GroupRecord


class ReplicaRunner:
    """Starts and stops single replicas when `GroupManager` asks for it. Only this class changes `groups`."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        runtime: NodeRuntime,
        groups: dict[int, ReplicatedGroup],
        catalog: ServiceCatalog,
        metadata: GroupMetadata,
        router_set: RouterSet,
        factory: ReplicaFactory,
        driver: Driver,
        outbox: Outbox,
        frame_decoder: PeerFrameDecoder,
        snapshot_transfers: SnapshotTransfers,
    ) -> None:
        self._config = config
        self._runtime = runtime
        self.groups = groups
        self._catalog = catalog
        self._metadata = metadata
        self._router_set = router_set
        self._factory = factory
        self._driver = driver
        self._outbox = outbox
        self._frame_decoder = frame_decoder
        self._snapshot_transfers = snapshot_transfers
        self._open_tasks: dict[int, asyncio.Task[None]] = {}

    def start(self, replica: LoadedReplica) -> ReplicatedGroup:
        """Build a loaded replica's group, and start driving it."""
        record = replica.record
        group = self._factory.build(replica, is_service_running=record.service in self.running_services())
        self._address_replicas(record)
        self.groups[record.group] = group
        self._frame_decoder.add_group(record.group, group.protocol)
        self._driver.add_group(group)
        self.divide_limits(record.service)
        return group

    def open(self, group: ReplicatedGroup, *, is_bound: bool) -> None:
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

    def update(self, record: GroupRecord) -> None:
        """Give a running group the replica set of its new record."""
        self.groups[record.group].set_replica_set(record.replica_set)
        self._address_replicas(record)

    async def stop(self, group_id: int) -> None:
        """Stop one replica if it is running. Its data is kept."""
        group = self.groups.pop(group_id, None)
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
            self.divide_limits(group.service_name)
            self.release_if_unused(group.service_name)
            self._outbox.remove_group(group_id)

    async def stop_all(self) -> None:
        """Stop all groups and close their frontends, because the node is shutting down."""
        for task in self._open_tasks.values():
            task.cancel()
        self._router_set.cancel_opening()
        for group in [*self.groups.values()]:
            group.stop()
            await group.frontend.stop()

    def release_if_unused(self, service: str) -> None:
        """Free the budgets of a service, unless it still has a replica or a router on this node."""
        if service not in self.running_services():
            self._factory.release(service)

    def running_services(self) -> set[str]:
        groups = {group.service_name for group in self.groups.values()}
        return groups | {router.service_name for router in self._router_set.routers.values()}

    def divide_limits(self, service: str) -> None:
        """Divide the limits of one group among the service's shards, so that memory does not multiply."""
        topology = self._metadata.topology
        known = topology if topology is not None and topology.service == service else None
        shards = [group for group in self.groups.values() if group.service_name == service and group.shard is not None]
        for group in shards:
            shard_count = max(len(shards), len(known.shard_map.groups) if known is not None else 1)
            group.set_share(shard_count, self._config.replication.max_uncommitted_bytes // len(shards))

    def _address_replicas(self, record: GroupRecord) -> None:
        """Tell the outbox which replica IDs the group's messages must carry."""
        if (replica_set := record.replica_set) is not None:
            replica_ids = replica_set.replica_ids
            self._outbox.set_replica_ids(record.group, replica_ids[self._config.node], replica_ids)
