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

from collections.abc import Iterable

import msgspec

from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.sharding.topology import Topology, shards_by_group, topology_of
from quorate.services.common.schema_registry import SchemaRegistry
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.store import ClusterStore


class SavedRecord(GroupRecord, frozen=True):
    """The WAL metadata of a replica: its `GroupRecord` and its shard."""

    shard: ShardId = FIRST_SHARD


class SavedDirectory(msgspec.Struct, frozen=True, array_like=True):
    """The WAL metadata of the cluster group."""

    version: int
    topology: Topology | None
    schemas: SchemaRegistry | None


def encode_record(record: GroupRecord, shard: ShardId) -> bytes:
    """Return the WAL metadata of a replica."""
    return msgspec.msgpack.encode(SavedRecord(**msgspec.structs.asdict(record), shard=shard))


def initial_metadata(members: ClusterStore, groups: Iterable[int]) -> dict[int, bytes]:
    """Return the metadata by group ID for a rebuilt data directory, which holds `groups` of the cluster `members`."""
    directory, shards = members.directory, shards_by_group(members)
    metadata = {group: encode_record(directory.groups[group], shards.get(group, FIRST_SHARD)) for group in groups}
    saved = SavedDirectory(directory.version, topology_of(members), members.schemas)
    return metadata | {CLUSTER_GROUP: msgspec.msgpack.encode(saved)}
