"""The interface through which a frontend lists and changes the cluster's members, and transfers leadership.

etcd, ZooKeeper and Consul each have their own requests for these operations. Their frontends translate them into calls
of the `ClusterAdmin` that the node provides in `FrontendConfig.cluster`.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from quorate.common.security.principal import Principal
from quorate.consensus.api.replica import NodeId


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster member, as recorded in the replicated membership."""

    node: NodeId
    address: str
    """The host:port at which other nodes reach the member."""
    is_voter: bool = True
    """Whether the member is a voter, or will be promoted automatically once it has caught up."""
    name: str = ""
    """The member's name. It is empty until the member has first joined."""
    client_address: str = ""
    """The host:port at which clients of the calling service reach the member. It is empty until the member has first
    joined. If the service has `ServiceSpec.advertises_urls`, it may start with a scheme.
    """
    uses_peer_tls: bool = False
    """Whether this node is configured to use TLS with its peers, and so with `address`."""


def client_url(address: str, scheme: str) -> str:
    """Return the URL of a `Member.client_address`, with `scheme` unless the member advertises its own."""
    return address if "://" in address else f"{scheme}://{address}"


@dataclass(frozen=True, slots=True)
class Membership:
    """One version of the replicated membership."""

    version: int
    """This is 0 until the cluster has been formed."""
    members: Sequence[Member]
    voters: Sequence[NodeId]
    """The members that vote in this version, without those that will be promoted automatically."""
    is_changing: bool
    """Whether some group has not adopted this version yet."""


@dataclass(frozen=True, slots=True)
class MembershipChanges:
    """Several membership changes that a client requested together."""

    version: int
    """The version of the membership to change."""
    add: Mapping[NodeId, str]
    """The peer address of each new member."""
    promote: Sequence[NodeId]
    """The learners and new members that become voters."""
    remove: Sequence[NodeId]


class ClusterErrorCode(enum.Enum):
    """The reason why a membership change or a leadership transfer failed."""

    FORBIDDEN = "the change is not allowed for the current members"
    DANGEROUS = "the change would put the quorum at risk"
    CONFLICT = "the membership has changed in the meantime"
    NOT_LEADER = "this node is not the leader"
    UNKNOWN = "the outcome of the change is unknown"


class ClusterChangeError(Exception):
    """A membership change or a leadership transfer failed, or its outcome is unknown.

    Attributes:
        code: The category of the failure.
    """

    def __init__(self, code: ClusterErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class ClusterAdmin(Protocol):
    """Cluster administration for frontends: lists and changes members, and transfers leadership.

    The operations have the same safety checks as those of the admin listener. A method that changes the cluster returns
    once the change has been committed, and otherwise raises `ClusterChangeError`.

    Example:
        ```python
        if cluster.is_authorized(principal):
            node = await cluster.add("10.0.0.4:7400", is_voter=True)
        ```
    """

    def is_authorized(self, principal: Principal, *, is_checked_by_service: bool = False) -> bool:
        """Return whether `principal` may change the membership and transfer leadership.

        `is_checked_by_service` says that the service's own users or ACLs restrict the request. That is enough as long
        as the node has no admin credentials, and the cluster protects no other data.
        """
        ...

    def operator_by_token(self, token: str) -> Principal | None:
        """Return the operator who owns a token of the admin listener, or None if no operator does."""
        ...

    def members(self) -> Sequence[Member]:
        """Return the members as this node knows them. Call `sync_members` first for an up-to-date list."""

    def membership(self) -> Membership:
        """Return `members` together with their version."""
        ...

    def lags(self) -> Mapping[NodeId, int]:
        """Return how many log entries this node and each member that it is connected to have yet to apply."""
        ...

    async def sync_members(self) -> bool:
        """Wait until `members` reflects every change that was committed before this call.

        Returns:
            False if that could not be confirmed.
        """
        ...

    async def add(self, address: str, *, is_voter: bool) -> NodeId:
        """Add a member to the cluster. It starts as a learner.

        Args:
            address: The host:port at which other nodes reach the new member.
            is_voter: Whether to promote the member automatically once it has caught up.

        Returns:
            The ID of the new member.

        Raises:
            ClusterChangeError: The change was rejected, or its outcome is unknown.
        """
        ...

    async def update_address(self, node: NodeId, address: str) -> None:
        """Change the address of a member that has not joined yet.

        Args:
            node: The ID of the member.
            address: The host:port at which other nodes will reach it.

        Raises:
            ClusterChangeError: The change was rejected, or its outcome is unknown.
        """
        ...

    async def promote(self, node: NodeId) -> None:
        """Promote a learner to a voter.

        Args:
            node: The ID of the learner.

        Raises:
            ClusterChangeError: The change was rejected, or its outcome is unknown.
        """
        ...

    async def remove(self, node: NodeId) -> None:
        """Remove a member from the cluster, once its replicas of shards have moved to other nodes.

        Args:
            node: The ID of the member.

        Raises:
            ClusterChangeError: The change was rejected, or its outcome is unknown.
        """

    def check_changes(self, changes: MembershipChanges) -> None:
        """Run the safety checks of `apply_changes` that need no I/O.

        Raises:
            ClusterChangeError: One of the changes would be rejected.
        """

    async def apply_changes(self, changes: MembershipChanges) -> None:
        """Check all changes, make them one at a time, and wait until every group has adopted them.

        The version increases even if there are no changes.

        Raises:
            ClusterChangeError: Nothing was changed, unless the code is `UNKNOWN`.
        """

    async def transfer_leadership(self, node: NodeId) -> None:
        """Transfer the leadership of the frontend's group from this node to another one.

        Args:
            node: The ID of the new leader.

        Raises:
            ClusterChangeError: This node is not the leader, or the transfer failed.
        """
        ...

    def reclaim_wal_space(self) -> bool:
        """Request snapshots, so that the WAL segments that they cover can be deleted.

        Returns:
            False if no group has anything new to snapshot.
        """
        ...
