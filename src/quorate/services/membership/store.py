"""The replicated state machine that validates membership changes and tracks each until all groups have adopted it.

The store records the *target* membership. Each group moves to it one version at a time (see
docs/internals/membership.md) and reports its progress with `VersionReached`. A change is *pending* until every group
has reached its version.

No other change is accepted while one is pending, because two concurrent changes would each be validated against members
that the other is about to change. There are two exceptions. A change that waits for a node that may never join or catch
up can always be cancelled, and a learner or a data node can join at any time.

*Core nodes* hold the groups without an explicit replica set. *Data nodes* hold only shards, and are learners of the
cluster group. No change waits for a data node to catch up, because it receives its replicas through ordinary moves.

The store also holds the group directory (see `group_registry`). A change of one group's replica set does not affect the
other groups or the membership version. A member cannot leave while an explicit replica set lists it, and a
membership change waits only for the explicit sets that contain a changed member. Shards are in `sharding`, and
their recovery, which does not wait for a pending change, is in `recovery`.
The schemas of the user's code are in `quorate.services.common.schema_registry`, and the credentials that the
cluster requires are in `credentials`.

A rejected command changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final, Self
from zlib import crc32

import msgspec
from msgspec.structs import replace

from quorate.common.runtime import format_version
from quorate.consensus.api.membership import Configuration
from quorate.services.api import SnapshotChunks
from quorate.services.common.schema_registry import RunSchema, SchemaRegistry
from quorate.services.common.shard_map import ShardId, ShardMap
from quorate.services.common.snapshot_loaders import BlobLoader
from quorate.services.membership.addresses import normalize_address
from quorate.services.membership.commands import (
    NO_NODE,
    Add,
    AnyCommand,
    BindIncarnation,
    CancelReshard,
    ChangeSchemas,
    CreateGroup,
    Drain,
    DropGroup,
    FenceNodes,
    FinishRecovery,
    FinishSlotMove,
    FormCluster,
    IncrementVersion,
    InvalidChangeError,
    JoinDataNode,
    MarkBalanced,
    Member,
    PlaceShard,
    Promote,
    Rebalance,
    Recover,
    Remove,
    ReportCredentials,
    RequireCredentials,
    Resync,
    SetLabels,
    SetLeaderZone,
    SetReplicas,
    StartEpoch,
    StartReshard,
    Swap,
    UpdateAddresses,
    VersionReached,
    decode,
)
from quorate.services.membership.credentials import CredentialState
from quorate.services.membership.directory import (
    GroupDirectory,
    GroupRecord,
    ReplicaSet,
)
from quorate.services.membership.group_registry import CLUSTER_GROUP, GroupRegistry, format_ids
from quorate.services.membership.recovery import RecoveryCommands
from quorate.services.membership.sharding import ShardingCommands, ShardingState, replica_sets

MAX_CORE_NODES: Final = 9
MAX_MEMBERS: Final = 100
"""Both limits exclude members that are about to be replaced. The node configuration has the same limits."""
MAX_NODE_ID: Final = 999_999_999


class MembershipResult(msgspec.Struct, frozen=True):
    """The result of a membership command: the resulting version, or the reason why the command was rejected."""

    version: int
    """The membership version after the command."""
    problem: str | None = None
    """The reason why the command was rejected, or None if it succeeded or had already taken effect."""
    changed: bool = False
    """Whether the command changed the state."""
    group: int | None = None
    """The ID of the group that `CreateGroup` created."""


class _MembershipState(msgspec.Struct, frozen=True, array_like=True):
    """The serialized form of the whole membership state, with the fields in encoding order."""

    format: int
    """This is the first field in every format."""
    cluster_id: str
    version: int
    members: list[Member]
    leaving: list[Member]
    removed: dict[str, int]
    group_versions: dict[int, int]
    directory: GroupDirectory
    sharding: ShardingState
    schemas: SchemaRegistry


class _StateWithCredentials(_MembershipState, frozen=True):
    """The layout from the first report of credentials onward. A release that would ignore them refuses it."""

    credentials: CredentialState = CredentialState()


_FORMAT: Final = 2
_FORMAT_WITH_CREDENTIALS: Final = 3


class ClusterStore:
    """The replicated state machine that records the cluster's members and each group's membership version.

    It implements `quorate.services.api.Store`. Other code may read its attributes but must not modify them.
    """

    format: Final = _FORMAT

    def __init__(self) -> None:
        self.cluster_format = format_version.FIRST
        self.cluster_id = ""
        """This is empty until the cluster has been formed."""
        self.version = 0
        self.members: dict[int, Member] = {}
        self.leaving: dict[int, Member] = {}
        """Removed members that may still be needed for a quorum, because some group has not reached the current
        version.
        """
        self.removed: dict[str, int] = {}
        """The permanently retired incarnations, each with the ID of the node that it belonged to."""
        self.sharding = ShardingState()
        self.schemas = SchemaRegistry()
        self.credentials = CredentialState()
        shards = self._shards = ShardingCommands(self)
        registry = GroupRegistry(self, self._finish_change_if_complete, shards.on_service_dropped)
        self.group_registry: GroupRegistry = registry
        recovery = RecoveryCommands(self, shards.finish_slot_move)
        self._handlers: Final[dict[type[AnyCommand], Callable[..., int | None]]] = {
            FormCluster: self._form,
            Add: self._add,
            Promote: self._promote,
            Remove: self._remove,
            Swap: self._swap,
            IncrementVersion: self._keep_members,
            BindIncarnation: self._bind,
            JoinDataNode: self._join_data_node,
            Resync: self._resync,
            UpdateAddresses: self._update_addresses,
            VersionReached: registry.record_version_reached,
            Recover: self._recover,
            CreateGroup: registry.create_group,
            DropGroup: registry.drop_group,
            SetReplicas: registry.set_replicas,
            StartReshard: shards.start_reshard,
            CancelReshard: shards.cancel_reshard,
            FinishSlotMove: shards.finish_slot_move,
            PlaceShard: shards.place_shard,
            Drain: shards.drain,
            Rebalance: shards.rebalance,
            MarkBalanced: shards.mark_balanced,
            SetLabels: shards.set_labels,
            SetLeaderZone: shards.set_leader_zone,
            FenceNodes: recovery.fence_nodes,
            StartEpoch: recovery.start_epoch,
            FinishRecovery: recovery.finish_recovery,
            ChangeSchemas: self._change_schemas,
            ReportCredentials: self._report_credentials,
            RequireCredentials: self._require_credentials,
        }

    # --- queries -----------------------------------------------------------------------------

    @property
    def directory(self) -> GroupDirectory:
        """The records of all groups."""
        return self.group_registry.directory

    @property
    def group_versions(self) -> Mapping[int, int]:
        """The membership version that each group has committed."""
        return self.group_registry.versions

    @property
    def groups(self) -> list[int]:
        """The IDs of all groups, sorted."""
        return sorted(self.group_versions)

    @property
    def core_members(self) -> dict[int, Member]:
        """The members that are not data nodes."""
        return {node: member for node, member in self.members.items() if not member.is_data_node}

    @property
    def data_nodes(self) -> set[int]:
        """The IDs of the data nodes, including those that are leaving."""
        return {node for node, member in (self.leaving | self.members).items() if member.is_data_node}

    @property
    def voters(self) -> list[int]:
        """The IDs of the core nodes that vote in the target membership, sorted."""
        return sorted(node for node, member in self.core_members.items() if member.voter)

    @property
    def shard_voters(self) -> list[int]:
        """The IDs of the core nodes and data nodes whose replicas of shards vote, sorted."""
        return sorted(node for node, member in self.members.items() if member.voter)

    @property
    def shard_map(self) -> ShardMap | None:
        """The slot map of the sharded service, or None until its first reshard."""
        return self.sharding.shard_map

    def member(self, node: int) -> Member | None:
        """Return the member with this ID, or None if it is unknown or leaving."""
        return self.members.get(node)

    def target_configuration(self, nodes: Collection[int] | None = None) -> Configuration:
        """Return the configuration of a group on `nodes`, or on all core nodes. It omits those that have not joined."""
        members = self.core_members if nodes is None else {n: self.members[n] for n in nodes if n in self.members}
        voters = {node: member.incarnation for node, member in members.items() if member.voter}
        learners = {
            node: member.incarnation for node, member in members.items() if not member.voter and member.incarnation
        }
        return Configuration.make(self.version, voters, learners)

    def replica_set(self, group: int) -> ReplicaSet | None:
        """Return the group's explicit replica set, or None if it has none."""
        record = self.directory.groups.get(group)
        return None if record is None else record.replica_set

    def group_configuration(self, group: int) -> Configuration:
        """Return the configuration that a group should reach."""
        target = self.group_registry.configuration_for(self.replica_set(group))
        if group != CLUSTER_GROUP:
            return target
        learners = {n: m.incarnation for n, m in self.members.items() if m.incarnation and n not in target.voters}
        return Configuration.make(target.version, target.voters, learners)

    def group_configuration_version(self, group: int) -> int:
        """Return the version of `group_configuration`, without building it."""
        replica_set = self.replica_set(group)
        return self.version + (0 if replica_set is None else replica_set.version)

    def progress_report(self, group: int) -> VersionReached | None:
        """Return the command that reports that a group has committed `group_configuration`, unless that is known."""
        replica_set = self.replica_set(group)
        if self.group_versions[group] == self.version and (replica_set is None or not replica_set.is_changing):
            return None
        return VersionReached(group, self.version, 0 if replica_set is None else replica_set.version)

    def pending_groups(self) -> dict[int, int]:
        """Return the version of each group that has not reached the current membership version."""
        return {group: version for group, version in sorted(self.group_versions.items()) if version < self.version}

    def is_promotion_pending(self, node: int) -> bool:
        """Return whether the node has been promoted, but some group may not count it as a voter yet."""
        member = self.members.get(node)
        return (
            member is not None
            and member.voter
            and any(version < member.voter_since_version for version in self.group_versions.values())
        )

    def shards_to_drain(self, node: int) -> list[ShardId]:
        """Return the shards that must finish moving off a member before it can be removed."""
        member = self.members.get(node)
        if member is None or (self.is_promotion_pending(node) and member.replaces in self.leaving):
            return []  # Cancelling a replacement returns the replicas to the replaced member.
        return [shard for shard, replica_set in replica_sets(self).items() if node in replica_set.replica_ids]

    def removal_reason(self, incarnation: str) -> str | None:
        """Return why this incarnation is permanently rejected.

        Return None if it is not retired or its member is still leaving.
        """
        node = self.removed.get(incarnation)
        if node is None or any(member.incarnation == incarnation for member in self.leaving.values()):
            return None
        member = self.members.get(node)
        if member is not None and not member.incarnation:
            return (
                f"this data directory belongs to an earlier membership of node {node}, which was removed from the "
                "cluster and added again: start it with an empty data directory"
            )
        if member is not None:
            return f"this data directory of node {node} is obsolete: the node has since joined with a different one"
        return (
            f"node {node} was removed from the cluster; to rejoin, it must be added again with an empty data directory"
        )

    def next_automatic_command(self, is_ready: Callable[[int], bool] = lambda node: True) -> AnyCommand | None:
        """Return the swap or promotion of a ready learner that the cluster group's leader should submit now, if any."""
        if self.pending_groups():
            return None
        for node, member in sorted(self.members.items()):
            if not member.voter and member.incarnation and is_ready(node):
                if member.replaces != NO_NODE:
                    return Swap(self.version, node)
                if member.auto_promote:
                    return Promote(self.version, node)
        return None

    # --- services.api.Store ------------------------------------------------------------------

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[MembershipResult]:
        """Apply a batch and return one result for each command."""
        return [self.execute(decode(data)) for data in commands]

    def is_cleanup(self, command: bytes) -> bool:
        """Implement `ShrinkableStore`. All changes are small, and only these two begin work that needs much space."""
        try:
            return not isinstance(decode(command), CreateGroup | StartReshard)
        except ValueError:
            return False

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Raise `UndecodableCommandError` if a command does not decode."""
        for data in commands:
            decode(data)

    def execute(self, command: AnyCommand) -> MembershipResult:
        """Apply one decoded command."""
        before, version, members = self.serialize(), self.version, dict(self.members)
        try:
            group = self._handlers[type(command)](command)
        except InvalidChangeError as error:
            return MembershipResult(self.version, str(error))
        if self.version != version:
            self.group_registry.advance_unaffected_groups(version, members)
        self._prune_schemas()
        self.credentials = self.credentials.settled(self.members)
        return MembershipResult(self.version, None, self.serialize() != before, group)

    def serialize(self) -> bytes:
        """Encode the whole state. Equal states produce equal bytes."""
        fields = (
            self.cluster_id,
            self.version,
            [self.members[node] for node in sorted(self.members)],
            [self.leaving[node] for node in sorted(self.leaving)],
            dict(sorted(self.removed.items())),
            dict(sorted(self.group_versions.items())),
            self.directory,
            self.sharding,
            self.schemas,
        )
        if self.credentials == CredentialState():
            return msgspec.msgpack.encode(_MembershipState(_FORMAT, *fields))
        return msgspec.msgpack.encode(_StateWithCredentials(_FORMAT_WITH_CREDENTIALS, *fields, self.credentials))

    @classmethod
    def deserialize(cls, data: bytes, cluster_format: int = format_version.FIRST) -> Self:
        """Create a new store from the output of `serialize`. Raises the same exceptions as `load`."""
        store = cls()
        store.load(data)
        store.cluster_format = cluster_format
        return store

    def load(self, data: bytes) -> None:
        """Replace the state with the output of `serialize`. The state is unchanged if this fails.

        Raises:
            ValueError: The data is malformed.
            UnknownFormatError: This release cannot read the data's format.
        """
        format_version.check_array_item("the list of members", data, 0, _FORMAT, _FORMAT_WITH_CREDENTIALS)
        try:
            state = msgspec.msgpack.decode(data, type=_StateWithCredentials)
        except (msgspec.DecodeError, ValueError) as error:
            raise ValueError(f"invalid membership state: {error}") from error
        self.cluster_id, self.version = state.cluster_id, state.version
        self.members = {member.node: member for member in state.members}
        self.leaving = {member.node: member for member in state.leaving}
        self.removed, self.sharding = state.removed, state.sharding
        self.schemas, self.credentials = state.schemas, state.credentials
        self.group_registry.reset(state.directory, state.group_versions)

    def snapshot(self) -> SnapshotChunks:
        """Return a snapshot with a single chunk, which is encoded during this call."""
        return (chunk for chunk in [self.serialize()])

    def restore(self) -> BlobLoader:
        return BlobLoader(self.load)

    def checksum_parts(self) -> Iterator[bytes]:
        """Yield a single part, which covers the whole state."""
        yield b""

    def checksum(self, part: bytes) -> int:
        return crc32(self.serialize())

    def stats(self) -> dict[str, int]:
        voters = len(self.voters)
        return {
            "version": self.version,
            "voters": voters,
            "learners": len(self.members) - voters,
            "leaving": len(self.leaving),
            "pending_groups": len(self.pending_groups()),
        }

    # --- commands from operators -------------------------------------------------------------

    def _add(self, command: Add) -> None:
        self._check_version(command.expected_version)
        node = command.node
        self._check_new_member(node, command.address, is_replacement=command.replaces != NO_NODE)
        replaced = {member.replaces for member in self.members.values()} & self.members.keys()
        if command.replaces != NO_NODE:
            replaced_member = self.require_member(command.replaces)
            if replaced_member.is_data_node:
                raise InvalidChangeError(
                    f"node {replaced_member.node} is a data node, so it needs no replacement: start another data "
                    "node, and then remove this one"
                )
            if not replaced_member.voter:
                raise InvalidChangeError(
                    f"node {replaced_member.node} is not a voter, so it needs no replacement: remove it and add "
                    "another node"
                )
            if replaced_member.node in replaced:
                raise InvalidChangeError(f"node {replaced_member.node} is already being replaced")
            self.group_registry.check_in_no_replica_set(replaced_member.node)
            replaced.add(replaced_member.node)
        if len(self.core_members) + 1 - len(replaced) > MAX_CORE_NODES:
            raise InvalidChangeError(
                f"the cluster has {len(self.core_members)} core nodes; the maximum is {MAX_CORE_NODES}. Start further "
                'nodes with role = "data"'
            )
        self.check_no_pending_change()
        self.members[node] = Member(
            node, command.address, "", "", voter=False, auto_promote=command.auto_promote, replaces=command.replaces
        )
        self._increment_version()

    def _promote(self, command: Promote) -> None:
        self._check_version(command.expected_version)
        member = self._require_promotable(command.node)
        self.check_no_pending_change()
        self._set_voter(replace(member, replaces=NO_NODE))
        self._increment_version()

    def _swap(self, command: Swap) -> None:
        self._check_version(command.expected_version)
        member = self._require_promotable(command.node)
        if member.replaces == NO_NODE:
            raise InvalidChangeError(f"node {member.node} does not replace another member: promote it instead")
        self.check_no_pending_change()
        self._remove_member(self.members[member.replaces])
        # Keep `replaces` until every group has reached this version, because the swap can be cancelled until then.
        self._set_voter(member)
        self._shards.on_member_replaced(member.replaces, member.node)
        self._increment_version()

    def _remove(self, command: Remove) -> None:
        self._check_version(command.expected_version)
        member = self.require_member(command.node)
        self.group_registry.check_in_no_replica_set(member.node)
        if shards := self.shards_to_drain(member.node):
            raise InvalidChangeError(f"node {member.node} must be drained first: it holds shards {format_ids(shards)}")
        cancels_promotion = self.is_promotion_pending(member.node)
        reinstated = self.leaving.get(member.replaces) if cancels_promotion else None
        if member.voter:
            if self.voters == [member.node] and reinstated is None:
                raise InvalidChangeError(f"node {member.node} is the last voter and cannot be removed")
            if not cancels_promotion:
                self.check_no_pending_change()
        self._remove_member(member)
        if reinstated is not None:
            self._reinstate(reinstated)
            self._shards.on_member_replaced(member.node, reinstated.node)
        self._increment_version()

    def _keep_members(self, command: IncrementVersion) -> None:
        self._check_version(command.expected_version)
        self.check_no_pending_change()
        self._increment_version()

    # --- commands from nodes -----------------------------------------------------------------

    def _bind(self, command: BindIncarnation) -> None:
        member = self.require_member(command.node)
        if member.voter:
            raise InvalidChangeError(
                f"node {member.node} is a voter: it must be resynced before it can use a different data directory"
            )
        self._check_previous_incarnation(command, member)
        self._check_directory(command)
        self.members[member.node] = replace(
            member, incarnation=command.incarnation, address=command.address, admin=command.admin
        )
        if command.incarnation != member.incarnation:
            if member.incarnation:
                # No configuration counts the old incarnation any more, so it must never be admitted again either.
                self.removed[member.incarnation] = member.node
            self._increment_version()

    def _join_data_node(self, command: JoinDataNode) -> None:
        if (member := self.member(command.node)) is not None and member.incarnation == command.incarnation:
            return  # Each member that the node has contacted submits the command.
        self.check_data_node(command)
        self.members[command.node] = Member(
            command.node, command.address, command.admin, command.incarnation, voter=True, is_data_node=True
        )
        self._increment_version()

    def _resync(self, command: Resync) -> None:
        member = self.require_member(command.node)
        if command.incarnation == member.incarnation:
            return
        if not member.voter:
            raise InvalidChangeError(f"node {member.node} is not a voter: its new data directory needs no resync")
        self._check_previous_incarnation(command, member)
        self._check_directory(command)
        cancels_promotion = self.is_promotion_pending(member.node)
        reinstated = self.leaving.get(member.replaces) if cancels_promotion else None
        if self.voters == [member.node] and reinstated is None:
            raise InvalidChangeError(f"node {member.node} is the last voter: there is no other voter to resync it from")
        if not cancels_promotion:
            # A pending promotion of this node is exempt, because it would wait forever for the lost data directory.
            self.check_no_pending_change()
        if reinstated is None:
            self._shards.check_resync(member.node)
        self.removed[member.incarnation] = member.node
        self.members[member.node] = Member(
            member.node,
            command.address,
            command.admin,
            command.incarnation,
            voter=False,
            auto_promote=reinstated is None,
            replaces=NO_NODE if reinstated is None else reinstated.node,
            is_data_node=member.is_data_node,
        )
        if reinstated is not None:
            # The other voters may have no quorum without the replaced member, so reinstate it and restart the swap.
            self._reinstate(reinstated)
            self._shards.on_member_replaced(member.node, reinstated.node)
        self._shards.on_member_resynced(member.node)
        self._increment_version()

    def _update_addresses(self, command: UpdateAddresses) -> None:
        member = self.require_member(command.node)
        if command.incarnation != member.incarnation:
            raise InvalidChangeError(f"node {member.node} is registered with a different data directory")
        self._check_address(member.node, command.address)
        self.members[member.node] = replace(
            member,
            address=command.address,
            admin=command.admin,
            name=command.name,
            client_addresses=command.client_addresses,
        )

    def _report_credentials(self, command: ReportCredentials) -> None:
        if command.incarnation != self.require_member(command.node).incarnation:
            raise InvalidChangeError(f"node {command.node} is registered with a different data directory")
        self.credentials = self.credentials.with_report(command.node, command.report)

    def _require_credentials(self, command: RequireCredentials) -> None:
        self.check_formed()
        self.credentials = self.credentials.with_required(command.names)

    def _change_schemas(self, command: ChangeSchemas) -> None:
        change = command.change
        if command.registry_version != self.schemas.version:
            raise InvalidChangeError(
                f"the schemas are at version {self.schemas.version}, not {command.registry_version}"
            )
        if command.group not in self.group_versions:
            raise InvalidChangeError(f"there is no group {command.group}")
        if isinstance(change, RunSchema) and change.node is not None and change.node not in self.leaving:
            self.require_member(change.node)
        self.schemas = self.schemas.with_change(command.group, change)

    def _prune_schemas(self) -> None:
        """Forget the schemas of a disabled service, and which schemas the former members ran."""
        if self.schemas.group and self.directory.is_dropped(self.schemas.group):
            self.schemas = SchemaRegistry(self.schemas.version + 1)
        self.schemas = self.schemas.with_only_members({*self.members, *self.leaving})

    # --- cluster formation and recovery ------------------------------------------------------

    def _form(self, command: FormCluster) -> None:
        if self.version:
            if command.cluster_id != self.cluster_id:
                raise InvalidChangeError(f"this is cluster {self.cluster_id}, not {command.cluster_id}")
            return
        self._reset_members(command.cluster_id, command.members, command.records, 1)

    def _recover(self, command: Recover) -> None:
        survivor = replace(command.member, voter=True, auto_promote=False, replaces=NO_NODE, is_data_node=False)
        if self.version and command.cluster_id == self.cluster_id:
            raise InvalidChangeError("a recovered cluster needs a new id, so that its former members cannot rejoin")
        if survivor.incarnation in self.removed:
            raise InvalidChangeError(f"the data directory of node {survivor.node} was removed from the cluster")
        removed = {
            member.incarnation: member.node
            for member in self.members.values()
            if member.incarnation and member.incarnation != survivor.incarnation
        }
        version = max(self.version + 1, command.version)
        self._reset_members(command.cluster_id, [survivor], command.founding_records, version)
        self.removed |= removed
        self.credentials = self.credentials.after_recovery()
        # The new cluster may be started with any code. Its shards have no fence, so they must log it again.
        self.schemas = self.schemas.with_only_members(()).after_recovery()
        self._shards.on_recovered(max(self.sharding.revision_floor, command.revision_floor))
        self.group_registry.on_recovered(survivor.node)

    def _reset_members(
        self, cluster_id: str, members: Sequence[Member], founding_records: Sequence[GroupRecord], version: int
    ) -> None:
        """Validate `members` and make them the entire membership. A new cluster also gets its group directory."""
        if not cluster_id:
            raise InvalidChangeError("a cluster needs an id")
        is_new = not self.version
        if is_new and not founding_records:
            raise InvalidChangeError("a cluster needs at least one group")
        _check_initial_members(members)
        self.cluster_id, self.version = cluster_id, version
        self.members = {
            member.node: replace(
                member, auto_promote=False, replaces=NO_NODE, voter_since_version=version if member.voter else 0
            )
            for member in sorted(members, key=lambda member: member.node)
        }
        self.leaving = {}
        if is_new:
            self.group_registry.form(founding_records)

    # --- state changes -----------------------------------------------------------------------

    def _set_voter(self, member: Member) -> None:
        self.members[member.node] = replace(
            member, voter=True, auto_promote=False, voter_since_version=self.version + 1
        )

    def _remove_member(self, member: Member) -> None:
        del self.members[member.node]
        if member.incarnation:
            self.leaving[member.node] = member
            self.removed[member.incarnation] = member.node
        for other in list(self.members.values()):
            # Clear references to the removed ID, because it may be reused for a different node.
            if other.replaces == member.node and not other.voter:
                self.members[other.node] = replace(other, replaces=NO_NODE)

    def _reinstate(self, member: Member) -> None:
        """Restore a leaving member as a voter."""
        del self.leaving[member.node]
        del self.removed[member.incarnation]
        self._set_voter(member)

    def _increment_version(self) -> None:
        self.version += 1

    def _finish_change_if_complete(self) -> None:
        """Drop the leaving members and complete any replacements once every group has reached the current version."""
        if self.pending_groups():
            return
        self.leaving = {}
        self._shards.on_members_left()
        for member in list(self.members.values()):
            if member.voter and member.replaces != NO_NODE:
                self.members[member.node] = replace(member, replaces=NO_NODE)

    # --- checks ------------------------------------------------------------------------------

    def check_formed(self) -> None:
        """Raise `InvalidChangeError` if the cluster has not been formed."""
        if not self.version:
            raise InvalidChangeError("the cluster has not been formed yet: its founding members have not all met")

    def _check_version(self, expected_version: int) -> None:
        self.check_formed()
        if expected_version not in (0, self.version):
            raise InvalidChangeError(
                f"the membership has changed: it is at version {self.version}, not {expected_version}; review the "
                "members and retry"
            )

    def require_member(self, node: int) -> Member:
        """Return the member with this ID, or raise `InvalidChangeError`."""
        self.check_formed()
        member = self.members.get(node)
        if member is None:
            if node in self.leaving:
                raise InvalidChangeError(f"node {node} is already leaving: {self._describe_pending_groups()}")
            raise InvalidChangeError(f"there is no node {node}; the members are {format_ids(sorted(self.members))}")
        return member

    def _check_new_member(self, node: int, address: str, *, is_replacement: bool = False) -> None:
        if not 0 <= node <= MAX_NODE_ID:
            raise InvalidChangeError(f"a node id must be an integer from 0 to {MAX_NODE_ID}, not {node}")
        if node in self.members:
            raise InvalidChangeError(f"node {node} is already a member, at {self.members[node].address}")
        if node in self.leaving:
            raise InvalidChangeError(f"node {node} is still leaving: {self._describe_pending_groups()}")
        self._check_address(node, address)
        count = sum(member.replaces not in self.members for member in self.members.values())
        if count >= MAX_MEMBERS and not is_replacement:
            raise InvalidChangeError(f"the cluster has {count} members; the maximum is {MAX_MEMBERS}")

    def check_data_node(self, command: JoinDataNode) -> None:
        """Raise `InvalidChangeError` unless the data node can join now."""
        self.check_formed()
        self._check_new_member(command.node, command.address)
        self._check_directory(command)
        # A shard recovery drops a leaving member before its shards have released its replicas.
        if any(command.node in each.replica_ids for each in self.directory.replica_sets().values()):
            raise InvalidChangeError(f"a former node {command.node} is still leaving its shards")

    def _require_promotable(self, node: int) -> Member:
        member = self.require_member(node)
        if member.voter:
            raise InvalidChangeError(f"node {node} is already a voter")
        if not member.incarnation:
            raise InvalidChangeError(f"node {node} has not joined yet: start it at {member.address} first")
        return member

    def check_no_pending_change(self) -> None:
        """Raise `InvalidChangeError` if a membership change is in progress."""
        if self.pending_groups():
            raise InvalidChangeError(f"another membership change is in progress: {self._describe_pending_groups()}")

    def _describe_pending_groups(self) -> str:
        """Describe the groups that are behind, for an error message. There must be at least one."""
        groups = ", ".join(f"group {group} is at version {version}" for group, version in self.pending_groups().items())
        return f"{groups}, and the membership is at version {self.version}"

    def _check_address(self, node: int, address: str) -> None:
        try:
            normalized = normalize_address(address)
        except ValueError as error:
            raise InvalidChangeError(str(error)) from error
        for other in (*self.members.values(), *self.leaving.values()):
            if other.node != node and normalize_address(other.address) == normalized:
                raise InvalidChangeError(f"{address} is already the address of node {other.node}")

    def _check_previous_incarnation(self, command: BindIncarnation | Resync, member: Member) -> None:
        """Reject a command that was based on an outdated incarnation.

        The directory that such a command proposes may be gone too.
        """
        if command.incarnation != member.incarnation and command.previous_incarnation not in (None, member.incarnation):
            raise InvalidChangeError(
                f"node {member.node} has since joined with a different data directory: it must reconnect"
            )

    def _check_directory(self, command: BindIncarnation | JoinDataNode | Resync) -> None:
        """Check that the node may use the command's incarnation and address."""
        if not command.incarnation:
            raise InvalidChangeError(f"node {command.node} has no incarnation")
        if command.incarnation in self.removed:
            raise InvalidChangeError(
                f"the data directory of node {command.node} was removed from the cluster: start it with an empty one"
            )
        for other in self.members.values():
            if other.node != command.node and other.incarnation == command.incarnation:
                raise InvalidChangeError(f"node {command.node} is using the data directory of node {other.node}")
        self._check_address(command.node, command.address)


def _check_initial_members(members: Sequence[Member]) -> None:
    """Raise `InvalidChangeError` unless a cluster can be formed or recovered with these members."""
    if not any(member.voter for member in members) or len(members) > MAX_CORE_NODES:
        raise InvalidChangeError(f"a cluster needs 1 to {MAX_CORE_NODES} members, including at least one voter")
    if invalid_ids := [member.node for member in members if not 0 <= member.node <= MAX_NODE_ID]:
        raise InvalidChangeError(f"a node id must be an integer from 0 to {MAX_NODE_ID}, not {invalid_ids[0]}")
    if unbound_ids := [member.node for member in members if not member.incarnation]:
        raise InvalidChangeError(f"nodes {format_ids(unbound_ids)} have no incarnation")
    try:
        addresses = {normalize_address(member.address) for member in members}
    except ValueError as error:
        raise InvalidChangeError(str(error)) from error
    for field_name, values in (
        ("id", {member.node for member in members}),
        ("address", addresses),
        ("incarnation", {member.incarnation for member in members}),
    ):
        if len(values) != len(members):
            raise InvalidChangeError(f"two members have the same {field_name}")
