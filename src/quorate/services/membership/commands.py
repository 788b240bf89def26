"""The commands of the membership state machine, and the record that it keeps for each member.

`expected_version` is the membership version that the caller saw, or 0 to accept any version. It keeps an operator who
reviewed one list of members from changing a different one. Commands that nodes submit automatically omit it if they are
idempotent.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.services.common.schema_registry import SchemaChange
from quorate.services.common.shard_map import ShardId, SlotMove, SlotSpans
from quorate.services.membership.directory import GroupRecord

NO_NODE: Final = -1
"""The placeholder for an absent node ID."""


class InvalidChangeError(Exception):
    """A membership command is invalid in the current state. It is raised before anything has been changed."""


class Member(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The replicated record of one cluster member: its addresses, incarnation and voting status."""

    node: int
    address: str
    """The host:port at which other nodes reach the member, as given in its configuration."""
    admin: str
    """The host:port of the member's admin listener. It is empty until the member has first joined."""
    incarnation: str
    """The incarnation of the member's current data directory. It is empty until the member has first joined."""
    voter: bool
    """Whether the member's replicas vote. A data node's replica of the cluster group never does."""
    auto_promote: bool = False
    """Whether the learner is promoted as soon as possible, because it voted under an earlier incarnation or was added
    as a voter.
    """
    replaces: int = NO_NODE
    """The member that leaves when this one becomes a voter."""
    voter_since_version: int = 0
    """The version that made the member a voter. Its promotion is in progress until every group has reached that
    version.
    """
    name: str = ""
    """The display name from the member's configuration. It is empty until the member has reported it."""
    client_addresses: tuple[tuple[str, str], ...] = ()
    """Pairs of the name of a service's listener and the host:port at which clients reach it on this member."""
    is_data_node: bool = False
    """Whether the member hosts only shards, and follows the cluster group as a learner. This never changes."""


class NodeLabels(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The failure domains of a member, from its configuration. An empty label is not set."""

    host: str = ""
    zone: str = ""


class CredentialReport(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member's account of its credentials. The names are those of `common.security.required_credentials`, sorted."""

    required: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()
    """Those that its configuration declares to be optional, as opposed to merely lacking them."""
    unchecked: tuple[str, ...] = ()
    """Those without which it has served callers since the cluster last required them."""
    protected_services: tuple[str, ...] = ()
    """The services in which clients have stored users or ACLs. A data node has no replica to learn that from."""


class Command(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The base class of all membership commands."""


class FormCluster(Command, frozen=True, tag="FormCluster"):
    """A command that creates version 1 of the membership and of the group directory.

    The handshake ensures that the founding members run the same services and protocols, so every leader submits the
    same records.
    """

    cluster_id: str
    members: list[Member]
    records: list[GroupRecord]


class Add(Command, frozen=True, tag="Add"):
    """A membership command that adds a learner, which takes over the vote of `replaces` if that is set."""

    expected_version: int
    node: int
    address: str
    replaces: int = NO_NODE
    auto_promote: bool = False
    """Whether to promote the learner as soon as possible, without replacing another member."""


class Promote(Command, frozen=True, tag="Promote"):
    """A membership command that promotes a learner to a voter."""

    expected_version: int
    node: int


class Remove(Command, frozen=True, tag="Remove"):
    """A membership command that removes a member, and cancels its pending promotion or replacement of another."""

    expected_version: int
    node: int


class Swap(Command, frozen=True, tag="Swap"):
    """A membership command that promotes a learner and removes the voter that it replaces, in a single version."""

    expected_version: int
    node: int


class IncrementVersion(Command, frozen=True, tag="IncrementVersion"):
    """Starts a new version with the same members, which invalidates the commands that expect the previous one."""

    expected_version: int


class BindIncarnation(Command, frozen=True, tag="BindIncarnation"):
    """Records the incarnation of a learner that has joined for the first time or with a new data directory."""

    node: int
    incarnation: str
    address: str
    admin: str
    previous_incarnation: str | None = None
    """The incarnation that this one replaces. A node may lose its data directory twice before the group learns of the
    first loss, and then only one of the two new directories exists. None matches any incarnation.
    """


class JoinDataNode(Command, frozen=True, tag="JoinDataNode"):
    """Adds a data node that has asked to join. It holds no replica yet, so it needs no promotion."""

    node: int
    incarnation: str
    address: str
    admin: str


class Resync(Command, frozen=True, tag="Resync"):
    """Demotes a voter that has returned with a new data directory to a learner, until it has caught up again."""

    node: int
    incarnation: str
    address: str
    admin: str
    previous_incarnation: str | None = None
    """See `BindIncarnation.previous_incarnation`."""


class UpdateAddresses(Command, frozen=True, tag="UpdateAddresses"):
    """Updates a member's addresses and name, without changing the membership version.

    A member submits it for itself. An operator submits it with an empty incarnation, which matches only until the
    member has joined.
    """

    node: int
    incarnation: str
    address: str
    admin: str
    name: str = ""
    client_addresses: tuple[tuple[str, str], ...] = ()


class VersionReached(Command, frozen=True, tag="VersionReached"):
    """A command that records that a consensus group has committed the configuration of a membership version."""

    group: int
    version: int
    replica_set_version: int = 0
    """The version of the group's explicit replica set in that configuration."""


class Recover(Command, frozen=True, tag="Recover"):
    """Makes one surviving member the whole cluster, under a new cluster ID, after the quorum is permanently lost."""

    cluster_id: str
    member: Member
    founding_records: list[GroupRecord]
    """The groups of the new cluster if the old one was never formed, as in an import. Otherwise the groups are kept."""
    version: int = 0
    """The minimum new version, in case another group's log has a later version than the cluster group."""
    revision_floor: int = 0
    """The revision to which the shards were advanced, if they were. See `ShardingState.revision_floor`."""


class CreateGroup(Command, frozen=True, tag="CreateGroup"):
    """Adds a group to the directory. The result holds its ID."""

    service: str
    protocol: str
    nodes: tuple[int, ...] | None = None
    """The explicit replica set, or None for all members, including future ones."""
    is_exclusive: bool = True
    """Whether to reject the command if the service already has a group. This makes it safe to retry."""


class DropGroup(Command, frozen=True, tag="DropGroup"):
    """Removes a group from the directory. Every node then deletes the group's data."""

    group: int


class SetReplicas(Command, frozen=True, tag="SetReplicas"):
    """Changes the nodes of a group's explicit replica set. It supersedes a change that is still in progress."""

    group: int
    nodes: tuple[int, ...]


class StartReshard(Command, frozen=True, tag="StartReshard"):
    """Creates the groups of new shards, and sets the target of the slot map. The two versions are those of the plan."""

    map_version: int
    directory_version: int
    service: str
    shard_count: int
    replica_count: int
    placements: dict[ShardId, tuple[int, ...]]
    """The nodes of each new shard, and in the first reshard also those of shard 0."""


class CancelReshard(Command, frozen=True, tag="CancelReshard"):
    """Makes the current batch of slots the last one of the reshard in progress."""


class FinishSlotMove(Command, frozen=True, tag="FinishSlotMove"):
    """Records that slots have moved, and drops the shards that are left without slots. It is idempotent."""

    move: SlotMove


class PlaceShard(Command, frozen=True, tag="PlaceShard"):
    """Changes the nodes of a shard's replicas, unless the directory has changed since the move was planned."""

    directory_version: int
    shard: ShardId
    nodes: tuple[int, ...]
    is_pinned: bool = False
    """Whether an operator chose the nodes, so that automatic balancing must leave the shard alone."""


class Drain(Command, frozen=True, tag="Drain"):
    """Requests that all replicas of shards move off a node, or withdraws that request."""

    node: int
    is_draining: bool = True


class Rebalance(Command, frozen=True, tag="Rebalance"):
    """Requests that the replica counts of all nodes are evened out, even if that undoes the moves of an operator."""


class MarkBalanced(Command, frozen=True, tag="MarkBalanced"):
    """Records which nodes have their share of replicas, unless the sharding state has changed in the meantime."""

    sharding_version: int
    nodes: tuple[int, ...]


class SetLabels(Command, frozen=True, tag="SetLabels"):
    """Records a member's host and zone."""

    node: int
    incarnation: str
    labels: NodeLabels


class SetLeaderZone(Command, frozen=True, tag="SetLeaderZone"):
    """Sets the zone in which the leaders of all groups are kept. An empty zone removes the preference."""

    zone: str


class FenceNodes(Command, frozen=True, tag="FenceNodes"):
    """Starts a shard recovery, or extends the one in progress, by retiring the data directories of lost nodes."""

    incarnations: dict[int, str]
    """The lost incarnation of each node."""
    revision_bump: int


class StartEpoch(Command, frozen=True, tag="StartEpoch"):
    """Makes `source` the only voter of a shard that has lost its quorum. The two versions are those of the plan."""

    membership_version: int
    replica_set_version: int
    shard: ShardId
    source: int
    first_index: int
    term: int


class FinishRecovery(Command, frozen=True, tag="FinishRecovery"):
    """Ends a shard recovery, and gives the slot map the version with which the shards were reconciled."""

    map_version: int
    move: SlotMove | None = None
    """The slot move that turned out to be complete, if any."""
    lost_slots: SlotSpans = ()


class ChangeSchemas(Command, frozen=True, tag="ChangeSchemas"):
    """Changes the registry of schemas, unless it has changed since the node checked its code."""

    group: int
    """The group of the service's first shard."""
    registry_version: int
    change: SchemaChange


class ReportCredentials(Command, frozen=True, tag="ReportCredentials"):
    """Records a member's credentials, from format 27."""

    node: int
    incarnation: str
    report: CredentialReport


class RequireCredentials(Command, frozen=True, tag="RequireCredentials"):
    """Makes a restored cluster require credentials that its backup does not record, from format 27."""

    names: tuple[str, ...]


AnyCommand: TypeAlias = (
    FormCluster
    | Add
    | Promote
    | Remove
    | Swap
    | IncrementVersion
    | BindIncarnation
    | JoinDataNode
    | Resync
    | UpdateAddresses
    | VersionReached
    | Recover
    | CreateGroup
    | DropGroup
    | SetReplicas
    | StartReshard
    | CancelReshard
    | FinishSlotMove
    | PlaceShard
    | Drain
    | Rebalance
    | MarkBalanced
    | SetLabels
    | SetLeaderZone
    | FenceNodes
    | StartEpoch
    | FinishRecovery
    | ChangeSchemas
    | ReportCredentials
    | RequireCredentials
)

_DECODER: Final = msgspec.msgpack.Decoder(AnyCommand)


def encode(command: AnyCommand) -> bytes:
    return msgspec.msgpack.encode(command)


def decode(data: bytes) -> AnyCommand:
    """Decode a command. Raises `UndecodableCommandError` if the bytes are not a valid command."""
    try:
        command: AnyCommand = _DECODER.decode(data)
    except (msgspec.DecodeError, ValueError) as error:
        raise UndecodableCommandError(f"invalid membership command: {error}") from error
    return command
