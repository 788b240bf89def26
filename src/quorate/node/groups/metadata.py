"""The WAL metadata from which a node starts its replicas, before its cluster group has a leader.

After a restart, the cluster store is behind until a leader confirms its log again. The node must neither wait for that
nor repeat old changes, so it keeps two kinds of metadata in the WAL, where they are ordered with the votes:

- Each replica's `GroupRecord` precedes its first vote, together with its shard ID. A restart needs nothing else to
  start the replica.
- The cluster group's metadata is the newest directory version that the node has acted on. Older versions are ignored,
  because they could delete a replica that has voted, or create one again without its votes. Once a service is sharded,
  the metadata includes the `Topology`, with which the node routes requests until the cluster group has caught up. It
  also has the registered schemas, so that a node can run its user code without a quorum.

A node writes both kinds when it first starts its groups, and disaster recovery writes them for the new cluster.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable

import msgspec

from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.data_dir import DataDirectory
from quorate.node.replication.decode_check import decoding
from quorate.node.replication.driver import Driver
from quorate.node.sharding.topology import Topology, shards_by_group, topology_of
from quorate.services.common.schema_registry import SchemaRegistry
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.membership.directory import GroupRecord, replica_identity
from quorate.services.membership.store import ClusterStore
from quorate.storage.wal.format import DiscardGroup, SaveMetadata

_log = logging.getLogger(__name__)


class SavedRecord(GroupRecord, frozen=True):
    """The WAL metadata of a replica: its `GroupRecord` and its shard."""

    shard: ShardId = FIRST_SHARD


class SavedDirectory(msgspec.Struct, frozen=True, array_like=True):
    """The WAL metadata of the cluster group."""

    version: int
    topology: Topology | None
    schemas: SchemaRegistry | None


def _encode_record(record: GroupRecord, shard: ShardId) -> bytes:
    """Return the WAL metadata of a replica."""
    return msgspec.msgpack.encode(SavedRecord(**msgspec.structs.asdict(record), shard=shard))


def initial_metadata(members: ClusterStore, groups: Iterable[int]) -> dict[int, bytes]:
    """Return the metadata by group ID for a rebuilt data directory, which holds `groups` of the cluster `members`."""
    directory, shards = members.directory, shards_by_group(members)
    metadata = {group: _encode_record(directory.groups[group], shards.get(group, FIRST_SHARD)) for group in groups}
    saved = SavedDirectory(directory.version, topology_of(members), members.schemas)
    return metadata | {CLUSTER_GROUP: msgspec.msgpack.encode(saved)}


class GroupMetadata:
    """Reads and writes the metadata of one node, and deletes the logs and snapshots of its former replicas.

    Other code may read the attributes but must not modify them.
    """

    def __init__(self, data_dir: DataDirectory, driver: Driver) -> None:
        """Decode the metadata that was recovered from the WAL. Raises `UnknownFormatError`."""
        self._data_dir = data_dir
        self._driver = driver
        self._durable: asyncio.Future[None] | None = None
        self.is_first_start = CLUSTER_GROUP not in data_dir.metadata
        """Whether no earlier process has started groups in this data directory."""
        self.records: dict[int, GroupRecord] = {}
        """The records of the local replicas, by group ID. The cluster group has none."""
        self._shards: dict[int, ShardId] = {}
        saved = SavedDirectory(0, None, None)
        with decoding("the list of groups in the WAL"):
            for group_id, data in data_dir.metadata.items():
                if group_id == CLUSTER_GROUP:
                    saved = msgspec.msgpack.decode(data, type=SavedDirectory)
                else:
                    *fields, shard = msgspec.structs.astuple(msgspec.msgpack.decode(data, type=SavedRecord))
                    self.records[group_id], self._shards[group_id] = GroupRecord(*fields), shard
        self.version = saved.version
        """The newest directory version that this node has acted on, before or after a restart."""
        self.topology = saved.topology
        """The newest topology that this node has seen, before or after a restart."""
        self.schemas = saved.schemas
        """The newest registry of schemas that this node has seen, before or after a restart."""

    def sorted_records(self) -> list[GroupRecord]:
        return [self.records[group_id] for group_id in sorted(self.records)]

    def shard_of(self, group_id: int) -> ShardId:
        """Return the shard of a local replica. A service that is not sharded has only the first shard."""
        return self._shards.get(group_id, FIRST_SHARD)

    def identity_in(self, record: GroupRecord) -> str:
        """Return the name under which the group's configurations list this node's replica."""
        identity = self._data_dir.identity
        return replica_identity(identity.incarnation, record.replica_id(identity.node) or 0)

    def save_first_records(self, records: Iterable[GroupRecord]) -> None:
        """Record the groups with which the node starts for the first time."""
        for record in records:
            self.save_record(record, FIRST_SHARD)
        self._save_directory()  # This comes last, so that a restart finds either all records or a first start.

    def save_record(self, record: GroupRecord, shard: ShardId) -> None:
        self.records[record.group], self._shards[record.group] = record, shard
        self._driver.persist(record.group, [SaveMetadata(_encode_record(record, shard))])

    def save_version(self, version: int, topology: Topology | None) -> bool:
        """Record a directory version and its topology. Return False if this node has seen them or newer ones."""
        known = self.topology
        if version > self.version or (topology is not None and (known is None or topology.version > known.version)):
            self.version, self.topology = version, topology
            self._save_directory()
            return True
        return False

    def save_schemas(self, schemas: SchemaRegistry) -> bool:
        """Record the registered schemas. Return False if this node has seen them or newer ones."""
        if self.schemas is not None and schemas.version <= self.schemas.version:
            return False
        self.schemas = schemas
        if schemas.version:
            self._save_directory()
        return True

    def _save_directory(self) -> None:
        saved = SavedDirectory(self.version, self.topology, self.schemas)
        self._driver.persist(CLUSTER_GROUP, [SaveMetadata(msgspec.msgpack.encode(saved))])

    async def discard(self, group_id: int) -> None:
        """Discard a log that is no longer written, with its record, and then delete its snapshots."""
        for by_group in (self.records, self._shards, self._data_dir.recovered):
            by_group.pop(group_id, None)
        self._driver.persist(group_id, [DiscardGroup()])
        # Until the record is durable, a restart would load the replica, and need its snapshot.
        await self.wait_until_durable()
        self._remove_snapshots(group_id)
        if self._data_dir.wal.release_segments():
            self._driver.persist(CLUSTER_GROUP, [])

    def remove_unused_snapshots(self, local_groups: Iterable[int]) -> None:
        """At startup, delete the snapshots that a crash during `discard` left. `local_groups` have a local log."""
        kept = {*self.records, *self._data_dir.recovered, *local_groups, CLUSTER_GROUP}
        for group_id in self._data_dir.snapshots.groups() - kept:
            self._remove_snapshots(group_id)

    def _remove_snapshots(self, group_id: int) -> None:
        try:
            self._data_dir.snapshots.remove_all(group_id)
        except OSError as error:
            _log.warning("cannot remove the snapshots of group %d until the next start: %s", group_id, error)

    async def wait_until_durable(self) -> None:
        """Wait until everything that was saved so far is durable. Only one task may wait at a time."""
        durable = self._durable = asyncio.get_running_loop().create_future()
        self._driver.when_durable(lambda: None if durable.done() else durable.set_result(None))
        await durable

    def cancel_wait(self) -> None:
        """Cancel `wait_until_durable`, which would never return once the driver has halted."""
        if self._durable is not None:
            self._durable.cancel()
