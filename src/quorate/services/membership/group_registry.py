"""The part of the cluster store that creates and drops groups, changes their replica sets and tracks their progress."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, Protocol

from msgspec.structs import replace

from quorate.consensus.api.membership import Configuration
from quorate.consensus.registry import PROTOCOLS
from quorate.services.common.shard_map import FIRST_SHARD, ShardMap
from quorate.services.membership.commands import (
    CreateGroup,
    DropGroup,
    InvalidChangeError,
    Member,
    SetReplicas,
    VersionReached,
)
from quorate.services.membership.directory import (
    FIRST_CREATED_GROUP,
    MAX_GROUPS,
    Epoch,
    GroupDirectory,
    GroupRecord,
    ReplicaSet,
    replica_identity,
)

CLUSTER_GROUP: Final = 0
_SERVICE_NAME_PATTERN: Final = re.compile(r"[a-z0-9_]{1,32}")
"""A service's name is part of the names of its snapshot files."""


class Membership(Protocol):
    """The parts of `ClusterStore` that the group registry reads. Its methods document themselves there."""

    version: int
    members: dict[int, Member]

    @property
    def shard_map(self) -> ShardMap | None: ...

    def target_configuration(self, nodes: Collection[int] | None = None) -> Configuration: ...

    def is_promotion_pending(self, node: int) -> bool: ...

    def require_member(self, node: int) -> Member: ...

    def check_formed(self) -> None: ...

    def check_no_pending_change(self) -> None: ...


class GroupRegistry:
    """Holds the group directory and each group's membership version, and applies the commands that change them.

    Args:
        cluster: The members, against which commands are checked.
        on_progress: Called after a group has reached a new version or was removed, which may complete a change.
        on_shards_dropped: Called after all groups of the sharded service were dropped.
    """

    def __init__(
        self, cluster: Membership, on_progress: Callable[[], None], on_shards_dropped: Callable[[], None]
    ) -> None:
        self.directory = GroupDirectory()
        self.versions: dict[int, int] = {}
        """The membership version that each group has committed."""
        self._cluster = cluster
        self._on_progress = on_progress
        self._on_shards_dropped = on_shards_dropped

    def reset(self, directory: GroupDirectory, versions: dict[int, int]) -> None:
        """Replace the state, when a snapshot is loaded."""
        self.directory, self.versions = directory, versions

    # --- commands ----------------------------------------------------------------------------

    def create_group(self, command: CreateGroup) -> int:
        directory, cluster = self.directory, self._require_record(CLUSTER_GROUP)
        if not _SERVICE_NAME_PATTERN.fullmatch(command.service) or command.service == cluster.service:
            raise InvalidChangeError(f"{command.service[:40]!r} is not a valid name for a service")
        # Explicit quorum sizes are safe only for fixed voters, which the cluster has if its own group uses such sizes.
        if command.protocol not in PROTOCOLS and (command.protocol != cluster.protocol or command.nodes is not None):
            raise InvalidChangeError(f"a new group must use {', '.join(PROTOCOLS)}, not {command.protocol[:40]!r}")
        if command.is_exclusive and directory.groups_of(command.service):
            raise InvalidChangeError(f"the service {command.service} is already enabled")
        if len(directory.groups) >= MAX_GROUPS:
            raise InvalidChangeError(f"the cluster has {len(directory.groups)} groups, which is the maximum")
        # A pending change may have promoted a node that never arrives, without which the group might have no quorum.
        self._cluster.check_no_pending_change()
        nodes = None if command.nodes is None else self.check_replica_nodes(command.nodes, ())
        return self.add_group(command.service, command.protocol, nodes)

    def drop_group(self, command: DropGroup) -> None:
        record = self._require_record(command.group)
        if command.group == CLUSTER_GROUP:
            raise InvalidChangeError("the cluster group cannot be dropped")
        groups = [command.group]
        is_shard = self._cluster.shard_map is not None and command.group in self._cluster.shard_map.groups.values()
        if self._cluster.shard_map is not None and is_shard:
            if command.group != self._cluster.shard_map.groups[FIRST_SHARD]:
                raise InvalidChangeError(f"group {command.group} is a shard: use `quorate shard reshard` to remove it")
            groups = [group for group in self._cluster.shard_map.groups.values() if group in self.directory.groups]
        if self.directory.groups.keys() == {CLUSTER_GROUP, *groups}:
            raise InvalidChangeError(f"{record.service} is the cluster's last service: enable another one first")
        for group in groups:
            self.remove_group(group)
        if is_shard:
            self._on_shards_dropped()

    def set_replicas(self, command: SetReplicas) -> None:
        record = self._require_record(command.group)
        current = record.replica_set
        if current is None:
            raise InvalidChangeError(f"group {record.group} runs on all members: change the membership instead")
        self.change_replica_set(record.group, self.check_replica_nodes(command.nodes, current.nodes))

    def record_version_reached(self, command: VersionReached) -> None:
        self._cluster.check_formed()
        if self.directory.is_dropped(command.group):
            return
        current_version = self.versions.get(command.group)
        if current_version is None:
            raise InvalidChangeError(
                f"there is no group {command.group}; the groups are {format_ids(sorted(self.versions))}"
            )
        if command.version > self._cluster.version:
            raise InvalidChangeError(
                f"group {command.group} cannot have reached version {command.version}: the membership is at version "
                f"{self._cluster.version}"
            )
        self._record_replica_set_reached(command.group, command.replica_set_version)
        if command.version > current_version:
            self.versions[command.group] = command.version
            self._on_progress()

    def _record_replica_set_reached(self, group: int, version: int) -> None:
        """Release the former replicas of a group, once it has committed a configuration that does not need them."""
        record = self.directory.groups.get(group)
        current = None if record is None else record.replica_set
        if current is not None and current.is_changing and version == current.version:
            replica_ids = {node: current.replica_ids[node] for node in current.nodes}
            replica_set = ReplicaSet(current.nodes, replica_ids, version, version, current.epoch)
            self.directory = self.directory.with_record(replace(self.directory.groups[group], replica_set=replica_set))

    # --- steps of other commands -------------------------------------------------------------

    def form(self, records: Sequence[GroupRecord]) -> None:
        """Create the directory of a new cluster from its founding groups. Only commands may call this."""
        groups = {
            record.group: GroupRecord(record.group, record.service, record.protocol)
            for record in sorted(records, key=lambda record: record.group)
        }
        self.directory = GroupDirectory(1, max(FIRST_CREATED_GROUP, max(groups) + 1), groups)
        self.versions = dict.fromkeys(groups, self._cluster.version)

    def add_group(self, service: str, protocol: str, nodes: tuple[int, ...] | None) -> int:
        """Add a group that has been validated to the directory, and return its ID. Only commands may call this."""
        directory = self.directory
        replica_set = None if nodes is None else ReplicaSet(nodes, dict.fromkeys(nodes, 0))
        group, initial = directory.next_group, self.configuration_for(replica_set)
        self.directory = directory.with_record(GroupRecord(group, service, protocol, initial, replica_set))
        self.versions[group] = self._cluster.version
        return group

    def remove_group(self, group: int) -> None:
        """Remove a group from the directory. Only commands may call this."""
        self.directory = self.directory.without(group)
        del self.versions[group]
        self._on_progress()

    def make_replica_set_explicit(self, group: int) -> None:
        """Give a group that runs on all core nodes a replica set that lists them."""
        # Every core node holds a replica with the ID 0 so far, and keeps it until the group has left it behind.
        everywhere = tuple(sorted(node for node, member in self._cluster.members.items() if not member.is_data_node))
        replica_set = ReplicaSet(everywhere, dict.fromkeys(everywhere, 0))
        self.directory = self.directory.with_record(replace(self.directory.groups[group], replica_set=replica_set))

    def change_replica_set(self, group: int, nodes: Iterable[int]) -> None:
        """Give an explicit replica set new nodes, which have been validated. Only commands may call this."""
        record, nodes = self.directory.groups[group], tuple(sorted(nodes))
        current = record.replica_set
        assert current is not None
        if nodes == current.nodes:
            return
        version = current.version + 1
        # A node whose removal is still in progress has kept its replica, and with it its replica ID.
        added = [node for node in nodes if current.replica_ids.get(node, -1) < current.first_replica_id]
        replica_ids = dict(sorted((current.replica_ids | dict.fromkeys(added, version)).items()))
        replica_set = ReplicaSet(nodes, replica_ids, version, current.reached_version, current.epoch)
        self.directory = self.directory.with_record(replace(record, replica_set=replica_set))

    def start_epoch(self, group: int, epoch: Epoch, incarnation: str, nodes: Sequence[int]) -> None:
        """Make the epoch's source the only voter of a group, which then moves to `nodes`. Only commands may call this.

        The other survivors keep their old replicas until the group has reported the new version.
        """
        record, version = self.directory.groups[group], epoch.first_replica_id
        current = record.replica_set
        assert current is not None and version == current.version + 1
        replica_ids = dict(sorted((current.replica_ids | dict.fromkeys([epoch.source, *nodes], version)).items()))
        replica_set = ReplicaSet(tuple(sorted(nodes)), replica_ids, version, current.reached_version, epoch)
        voters = {epoch.source: replica_identity(incarnation, version)}
        initial = Configuration.make(self.configuration_for(replica_set).version - 1, voters)
        self.directory = self.directory.with_record(
            replace(record, initial_configuration=initial, replica_set=replica_set)
        )

    def advance_unaffected_groups(self, previous_version: int, previous_members: dict[int, Member]) -> None:
        """Count groups whose members have not changed as up to date, so that they block nothing without a quorum."""

        def role(member: Member | None) -> tuple[bool, str] | None:
            return None if member is None else (member.voter, member.incarnation)

        for group, replica_set in self.directory.replica_sets().items():
            if self.versions[group] == previous_version and all(
                role(previous_members.get(node)) == role(self._cluster.members.get(node))
                for node in replica_set.replica_ids
            ):
                self.versions[group] = self._cluster.version

    def on_recovered(self, survivor: int) -> None:
        """Move all groups to the surviving member."""
        directory = self.directory
        # The survivor has a new incarnation, so its replica IDs can start again.
        alone = ReplicaSet((survivor,), {survivor: 0})
        records = {
            # Explicit quorum sizes, as in paxos:4+2, were valid only for the former voters.
            group: replace(
                record,
                protocol=record.protocol.partition(":")[0],
                replica_set=None if record.replica_set is None else alone,
            )
            for group, record in directory.groups.items()
        }
        self.directory = GroupDirectory(directory.version + 1, directory.next_group, records)
        self.versions = dict.fromkeys(records, self._cluster.version)

    # --- queries and checks ------------------------------------------------------------------

    def configuration_for(self, replica_set: ReplicaSet | None) -> Configuration:
        """Return the target configuration of a group with this replica set. None stands for all core nodes."""
        if replica_set is None:
            return self._cluster.target_configuration()
        target = self._cluster.target_configuration(replica_set.nodes)
        voters, learners = (
            {
                node: replica_identity(incarnation, replica_set.replica_ids[node])
                for node, incarnation in incarnations.items()
            }
            for incarnations in (target.voters, target.learners)
        )
        # Neither version ever decreases, so their sum identifies the pair.
        return Configuration.make(self._cluster.version + replica_set.version, voters, learners)

    def check_replica_nodes(self, nodes: Sequence[int], current: Sequence[int]) -> tuple[int, ...]:
        """Check the nodes of a replica set that consists of `current` so far, and return them sorted."""
        replaced = {member.replaces for member in self._cluster.members.values()}
        for node in nodes:
            member = self._cluster.require_member(node)
            if node in current:
                continue
            if not member.voter or self._cluster.is_promotion_pending(node):
                raise InvalidChangeError(f"node {node} is not a voter yet, so it cannot take a replica")
            if node in replaced:
                raise InvalidChangeError(f"node {node} is being replaced, so it cannot take a replica")
        if not any(self._cluster.members[node].voter for node in nodes):
            raise InvalidChangeError("a replica set needs at least one voter")
        return tuple(sorted(set(nodes)))

    def check_in_no_replica_set(self, node: int) -> None:
        """Reject the removal of a node that an explicit replica set lists. Shards are exempt: they can be drained."""
        shard_groups = set() if self._cluster.shard_map is None else {*self._cluster.shard_map.groups.values()}
        by_group = self.directory.replica_sets()
        groups = [group for group in by_group if node in by_group[group].nodes and group not in shard_groups]
        if groups:
            services = ", ".join(sorted({self.directory.groups[group].service for group in groups}))
            raise InvalidChangeError(
                f"node {node} is in the explicit replica set of groups {format_ids(groups)} ({services}): the program "
                f"that created them must first submit SetReplicas without node {node}, which works while that node is "
                "down if the group has a quorum; or delete their data with `quorate service disable`"
            )

    def _require_record(self, group: int) -> GroupRecord:
        self._cluster.check_formed()
        record = self.directory.groups.get(group)
        if record is None:
            raise InvalidChangeError(f"there is no group {group}")
        return record


def format_ids(ids: Sequence[int]) -> str:
    """Return node, group or shard IDs as a list for a message."""
    return ", ".join(map(str, ids)) or "none"
