"""The group directory: the replicated record of which consensus groups exist, and which nodes hold their replicas.

A *replica set* is either all core nodes or an explicit set of nodes. A node can leave an explicit set and
return without changing its data directory. It deletes its votes in between, so each stay has its own *replica ID*, and
configurations list a replica under its node's incarnation together with that ID (see `replica_identity`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration

FIRST_CREATED_GROUP: Final = 100
"""The first ID that `CreateGroup` assigns. Lower IDs are reserved for the groups with which a cluster is formed."""
MAX_GROUPS: Final = 1_024


class Epoch(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The start of a shard's current history, after a recovery (see `node.sharding.recovery`)."""

    first_replica_id: int
    """The ID of the source's new replica. Lower IDs belong to earlier epochs."""
    source: int
    """The node from whose replica the epoch continues."""
    first_index: int
    """The log index of the epoch's first snapshot. Revisions continue from this number too."""
    term: int
    map_version: int
    """The `ShardRecovery.map_version` at the start of the epoch."""


class ReplicaSet(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The nodes that hold the replicas of a group which does not run on all core nodes."""

    nodes: tuple[int, ...]
    """The target nodes, sorted."""
    replica_ids: dict[int, int]
    """The replica ID on each target node, and on each former one until the group has committed its removal. It is the
    `version` that added the node.
    """
    version: int = 0
    """The number of changes so far."""
    reached_version: int = 0
    """The version that the group has committed."""
    epoch: Epoch | None = None
    """None unless the group has been recovered."""

    @property
    def first_replica_id(self) -> int:
        """The lowest replica ID of the current epoch."""
        return 0 if self.epoch is None else self.epoch.first_replica_id

    @property
    def is_starting_epoch(self) -> bool:
        """Whether the survivors of a recovery still keep their old replicas, in case the epoch's source is lost too."""
        return self.reached_version < self.first_replica_id

    @property
    def is_changing(self) -> bool:
        return self.reached_version < self.version

    @property
    def reached_nodes(self) -> tuple[int, ...]:
        """The nodes of `reached_version`."""
        return tuple(node for node, replica_id in self.replica_ids.items() if replica_id <= self.reached_version)

    def is_current(self, sender: int, sender_replica: int, recipient: int, recipient_replica: int) -> bool:
        """Return whether a message is for the recipient's replica, and is not from a replica that has left.

        The sender may have been added by a later version than this one. A replica of an earlier epoch takes no part.
        """
        if self.epoch is not None and min(sender_replica, recipient_replica) < self.epoch.first_replica_id:
            return False
        return recipient_replica == self.replica_ids.get(recipient) and (
            sender_replica == self.replica_ids.get(sender) or sender_replica > self.version
        )


class GroupRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The entry of one consensus group in the group directory."""

    group: int
    service: str
    protocol: str
    initial_configuration: Configuration = NO_CONFIGURATION
    """The configuration before the group's first log entry. It is recorded at creation, because replicas start at
    different times and must agree on it. A group with which the cluster was formed has none here: its initial voters
    are the founding members.
    """
    replica_set: ReplicaSet | None = None
    """None if every core node holds a replica."""

    def replica_id(self, node: int) -> int | None:
        """Return the ID of the replica that the member `node` must hold, or None if it must hold none."""
        return 0 if self.replica_set is None else self.replica_set.replica_ids.get(node)


class GroupDirectory(msgspec.Struct, frozen=True, array_like=True):
    """The records of all consensus groups, including the cluster group. Every change creates a new instance."""

    version: int = 0
    """Increases with every change. It is 0 until this node has applied `FormCluster`."""
    next_group: int = FIRST_CREATED_GROUP
    """The ID of the next group. IDs are never reused, so that a late message cannot reach a different group."""
    groups: dict[int, GroupRecord] = {}
    """The records by group ID, in ascending order."""

    def groups_of(self, service: str) -> list[GroupRecord]:
        """Return the records of a service's groups, oldest first."""
        return [record for record in self.groups.values() if record.service == service]

    def filter_services(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return those of the services that have a group."""
        return tuple(name for name in names if any(record.service == name for record in self.groups.values()))

    def is_dropped(self, group: int) -> bool:
        """Return whether the group is gone for good, as opposed to existing or being created by a later change."""
        return self.version > 0 and group < self.next_group and group not in self.groups

    def replica_sets(self) -> dict[int, ReplicaSet]:
        """Return the explicit replica sets by group ID."""
        return {group: record.replica_set for group, record in self.groups.items() if record.replica_set is not None}

    def with_record(self, record: GroupRecord) -> GroupDirectory:
        """Return the next version, in which `record` is added or replaces the group's previous record."""
        next_group = max(self.next_group, record.group + 1)
        return GroupDirectory(self.version + 1, next_group, {**self.groups, record.group: record})

    def without(self, group: int) -> GroupDirectory:
        """Return the next version, in which the group is dropped."""
        groups = {other: record for other, record in self.groups.items() if other != group}
        return GroupDirectory(self.version + 1, self.next_group, groups)


def replica_identity(incarnation: str, replica_id: int) -> str:
    """Return the name under which configurations list a replica, and under which its votes count."""
    return f"{incarnation}/{replica_id}" if replica_id else incarnation


def incarnation_of(identity: str) -> str:
    """Return the incarnation from which `replica_identity` formed `identity`."""
    return identity.partition("/")[0]
