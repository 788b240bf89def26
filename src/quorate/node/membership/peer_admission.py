"""Decides which peers this node admits, tracks their addresses, and bootstraps or joins a cluster.

A node is *forming* until it has met every founding member of a new cluster, or *joining* until a member of an existing
cluster admits it. After that it is a *member* (see docs/internals/membership.md).

A member admits nodes that are being added, and other members whose data directory has the recorded incarnation.
However, a node that has been down for long may know none of the current members, including the leader that could update
it. There is therefore one exception: while this node has no leader in the cluster group, it admits any peer with the
same cluster ID, unless that peer's data directory was removed. Once it has a leader, it quickly learns the current
membership and disconnects non-members.

A peer admitted under this exception cannot influence decisions, because each group counts only the incarnations in its
own configuration (`replica.Message.is_acknowledgement`). Such a peer also cannot write (`ReplicatedGroup.receive`),
exhaust the term numbers (`BaseReplica._is_implausible_term`), or fill the disk with a snapshot
(`SnapshotTransferHandler`).
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NoReturn

from quorate.common.runtime import format_version
from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.consensus.api.replica import NodeId
from quorate.net.peer.handshake import LocalIdentity
from quorate.net.peer.handshake_messages import HandshakeError, PeerIdentity, RejectionCode
from quorate.net.wire.admin import MemberStatus
from quorate.node.config.address import NO_ADDRESS, Address, parse_address
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import fixed_membership_reason
from quorate.services.membership.addresses import normalize_address
from quorate.services.membership.commands import InvalidChangeError, JoinDataNode, Member
from quorate.services.membership.store import MAX_MEMBERS, ClusterStore
from quorate.storage.datadir.metadata import Identity, compute_cluster_id

_log = logging.getLogger(__name__)


SINGLE_NODE_WAIT_MS: Final = 1_500
"""How long a sole founding member waits before it forms a cluster. This is longer than the peers' reconnect
interval.
"""
ADDRESS_ROTATION_MS: Final = 3_000
"""How long to try one address of an unreachable node before switching to its other address."""


class JoinState(enum.Enum):
    """Whether a node is forming a new cluster, joining an existing one, or already a member."""

    FORMING = "forming"
    JOINING = "joining"
    MEMBER = "member"


class RemovedFromClusterError(Exception):
    """This node was permanently removed from its cluster. It exits, and restarting it will not help."""


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """A pending join: a member connected with a data directory that is new or not the one recorded for its ID."""

    node: NodeId
    incarnation: str
    previous_incarnation: str
    """The incarnation that was recorded at the time. It is empty for a learner that has never joined."""
    address: str
    admin: str
    received_ms: int
    is_new_data_node: bool = False


class PeerAdmission:
    """Decides during the handshake which peers to admit, and tracks progress in forming or joining a cluster.

    It implements the admission interface of `quorate.net.peer.handshake`.
    """

    def __init__(
        self,
        config: NodeConfig,
        identity: Identity,
        store: ClusterStore,
        services: Sequence[str],
        release: str,
        joining: bool,
        now_ms: Callable[[], int],
        on_member: Callable[[], None],
        on_removed: Callable[[RemovedFromClusterError], None],
        cluster_leader: Callable[[], NodeId | None],
        has_fixed_services: bool = False,
        is_disk_hung: Callable[[], bool] = lambda: False,
        own_credentials: Callable[[], tuple[str, ...]] = tuple,
        on_peer_credentials: Callable[[NodeId, bool, Collection[str]], None] = lambda peer, is_data_node, names: None,
    ) -> None:
        """`cluster_leader` returns this node's current view of the cluster group's leader."""
        self._config = config
        self._identity = identity
        self._store = store
        self._voters = frozenset[NodeId]()
        self._voters_source: tuple[ClusterStore, int] | None = None
        self._services = tuple(services)
        self._has_fixed_services = has_fixed_services
        self._is_disk_hung = is_disk_hung
        self._own_credentials = own_credentials
        self._on_peer_credentials = on_peer_credentials
        self._release = release
        self._now_ms = now_ms
        self._started_ms = now_ms()
        self._on_member = on_member
        self._on_removed = on_removed
        self._cluster_leader = cluster_leader
        self._admin_addresses: dict[NodeId, str] = {}
        """The admin addresses that peers sent in their handshakes."""
        self.peer_listeners: dict[NodeId, Mapping[str, str]] = {}
        """The listeners that peers sent in their handshakes."""
        self.unknown_peers: dict[NodeId, str] = {}
        """The addresses of peers that are known only from their own handshakes."""
        self._unknown_incarnations: dict[NodeId, str] = {}
        """The last incarnation of each member that was admitted although the membership records another one."""
        self.recovered_members: ClusterStore | None = None
        """The membership at the end of the recovered log, until the cluster group has caught up after a restart.

        Without a quorum, the store stays at its snapshot, but elections and routers must reach the later members.
        """
        self.lost_incarnations: dict[str, NodeId] = {}
        """The data directories that a shard recovery has fenced. Unlike the store, this survives a restart."""
        self.join_requests: dict[NodeId, JoinRequest] = {}
        """The latest attempt of each node that was rejected because of its data directory."""
        self._reported_founders: dict[NodeId, Mapping[NodeId, str]] = {}
        """While forming, the peers that each founding member says it has met, with their incarnations."""
        self._newest_formats: dict[NodeId, int] = {}
        """While forming, the newest format that each founding member can read."""
        self._advertised_addresses: dict[NodeId, str] = {}
        """The peer addresses that admitted peers sent in their handshakes."""
        self._rejections: dict[NodeId, str] = {}
        """Human-readable reasons why peers rejected this node."""
        self._exclusion = identity.exclusion
        if identity.cluster_id:
            self.state = JoinState.MEMBER
        elif joining or config.join or config.is_data_node:
            self.state = JoinState.JOINING
        else:
            self.state = JoinState.FORMING

    def tick(self, now_ms: int) -> None:
        """Form the cluster if this node is its only founding member.

        The node may wait briefly first. If its cluster has since grown and its data directory was lost, the other
        members still know its address, and their handshakes reveal that the cluster exists.
        """
        if self.state is JoinState.FORMING and (
            self._is_certainly_new() or now_ms >= self._started_ms + SINGLE_NODE_WAIT_MS
        ):
            self._form_if_all_met()

    def _is_certainly_new(self) -> bool:
        """Return whether this node cannot be part of a larger cluster.

        This is the case if the configuration says so, or if the node has no admin listener for adding members.
        """
        return self._config.join is False or self._config.listen.admin == NO_ADDRESS

    # --- membership queries ------------------------------------------------------------------

    @property
    def node(self) -> NodeId:
        return self._config.node

    def initial_configuration(self) -> Configuration:
        """Return every group's initial configuration, or `NO_CONFIGURATION` if this node is not a founding member."""
        founders = self._identity.founders
        return Configuration.make(1, founders) if founders else NO_CONFIGURATION

    @property
    def membership_version(self) -> int:
        """The version of the membership that this node has applied."""
        return self._store.version

    def addresses(self) -> dict[NodeId, str]:
        """Return the best known peer address of every other node."""
        store = self._store
        configured = {node: str(address) for node, address in self._config.members.items()}
        if store.version:
            addresses = {node: member.address for node, member in {**store.leaving, **store.members}.items()}
        else:
            addresses = {**configured, **self._identity.addresses}
        if (newest := self._newest_store()) is not store:
            addresses = {node: member.address for node, member in (newest.leaving | newest.members).items()} | addresses
        if self._now_ms() // ADDRESS_ROTATION_MS % 2:
            # Nodes may have moved while this one was down, so alternate between the recorded and the configured
            # addresses.
            addresses.update({node: configured[node] for node in addresses if node in configured})
        addresses.update({node: address for node, address in self._advertised_addresses.items() if node in addresses})
        unknown_addresses = {
            node: address for node, address in self.unknown_peers.items() if self._may_have_newer_membership(node)
        }
        addresses = {**unknown_addresses, **addresses}
        addresses.pop(self.node, None)
        return dict(sorted(addresses.items()))

    def set_recovered_members(self, members: ClusterStore | None) -> None:
        """Use the membership at the end of the recovered log, or with None, rely on the store alone again."""
        self.recovered_members = members

    def fence(self, lost_incarnations: Mapping[str, NodeId]) -> None:
        """Reject all future handshakes of these data directories."""
        self.lost_incarnations.update(lost_incarnations)

    def drop_join_request(self, node: NodeId) -> None:
        del self.join_requests[node]

    def _newest_store(self) -> ClusterStore:
        recovered = self.recovered_members
        return recovered if recovered is not None and recovered.version > self._store.version else self._store

    def is_leaving(self) -> bool:
        """Return whether this node knows that it was removed, or that its replacement has joined."""
        store = self._newest_store()
        if self.node not in store.members:
            return self.node in store.leaving or self.local_identity().incarnation in store.removed
        return any(member.replaces == self.node and member.incarnation for member in store.members.values())

    def exclusion_reason(self) -> str | None:
        """Return why the cluster will never accept this node's data again, or None if this node knows of no reason."""
        return self._exclusion or self._store.removal_reason(self._identity.incarnation)

    def review_exclusion(self) -> None:
        """Disregard a recovery if this node's own cluster has a leader. Otherwise a mistaken one would stop it."""
        if self._exclusion and self._cluster_leader() is not None:
            self._set_exclusion("")

    def _set_exclusion(self, reason: str) -> None:
        self._exclusion = reason
        try:
            self._identity.record_exclusion(reason)
        except OSError as error:
            _log.warning("cannot save whether this node is excluded for the next start: %s", error)

    def known_members(self) -> list[NodeId]:
        """Return this node and the current and leaving members in order, as far as they are known without a quorum."""
        store = self._newest_store()
        return sorted({self.node, *store.members, *store.leaving} if store.version else {self.node, *self.addresses()})

    def known_voters(self) -> frozenset[NodeId]:
        """Return the members whose replicas of shards vote, as far as they are known without a quorum."""
        store = self._newest_store()
        if self._voters_source != (store, store.version):  # A router asks once for each shard.
            self._voters_source, self._voters = (store, store.version), frozenset(store.shard_voters)
        return self._voters

    def known_data_nodes(self) -> set[NodeId]:
        """Return the data nodes, as far as they are known without a quorum."""
        return self._newest_store().data_nodes

    def known_zone(self, node: NodeId) -> str:
        """Return a member's zone as far as it is known without a quorum, or an empty string."""
        # A new label does not change the membership's version, so `_newest_store` may lack it.
        for store in (self._store, self.recovered_members):
            if store is not None and (labels := store.sharding.labels.get(node)) is not None:
                return labels.zone
        return ""

    def known_incarnations(self) -> dict[NodeId, str]:
        """Return the incarnation of each current or leaving member that has joined, as far as it is known.

        The result is empty while the membership is from a time before this data directory joined.
        """
        store = self._newest_store()
        incarnations = {
            node: member.incarnation
            for node, member in sorted((store.leaving | store.members).items())
            if member.incarnation and store.removal_reason(member.incarnation) is None
        }
        return incarnations if incarnations.get(self.node) == self._identity.incarnation else {}

    def other_members(self) -> list[NodeId] | None:
        """Return the other members that have joined at least once, or None if the membership is not known yet."""
        store = self._store
        if not store.version:
            return None
        members = {**store.leaving, **store.members}
        return [node for node, member in members.items() if member.incarnation and node != self.node]

    def is_member(self, node: NodeId) -> bool:
        """Return whether `node` is a current or leaving member.

        This is true for all nodes until the membership is known.
        """
        store = self._store
        return not store.version or node in store.members or node in store.leaving

    def _may_have_newer_membership(self, node: NodeId) -> bool:
        """Return whether `node` may know of members that this node does not.

        This is the case if this node has no membership yet, if the cluster group has no leader, or if `node` is its
        leader but not a known member.
        """
        leader = self._cluster_leader()
        return not self._store.version or leader is None or (leader == node and not self.is_member(node))

    def admin_address(self, node: NodeId) -> str:
        """Return the address of a node's admin listener, or an empty string if it is unknown."""
        if node == self.node:
            return str(self._config.listen.admin)
        member = self._store.members.get(node)
        return self._admin_addresses.get(node) or (member.admin if member is not None else "")

    def waiting_for(self) -> str | None:
        """Return a human-readable reason why this node is not serving yet, or None if it is a member."""
        if self.state is JoinState.FORMING:
            if len(self._config.members) == 1:
                return (
                    "a new single-node cluster will be formed unless another node reports that the cluster already "
                    "exists"
                )
            missing = [
                f"node {node} ({address})"
                for node, address in sorted(self._config.members.items())
                if node != self.node and node not in self._identity.discovered_founders
            ]
            detail = (
                f"{', '.join(missing)} missing" if missing else "some of the other nodes have not met each other yet"
            )
            rejections = "".join(f"; {rejection}" for rejection in sorted(set(self._rejections.values())))
            return f"a new cluster will be formed once all its founding members have met: {detail}{rejections}"
        if self.state is JoinState.JOINING:
            return "; ".join(sorted(set(self._rejections.values()))) or "no member has been reached yet"
        return None

    def describe_members(self, connected: Collection[NodeId]) -> tuple[MemberStatus, ...]:
        """Return the status of every known node. `connected` lists the nodes that are reachable, including this one."""
        config, store = self._config, self._store
        members = {**store.leaving, **store.members}
        addresses = {**self.addresses(), self.node: str(config.members[self.node])}
        data_nodes = self.known_data_nodes().union([self.node] if config.is_data_node else [])
        descriptions = []
        for node, address in sorted(addresses.items()):
            member = members.get(node)
            is_voter = member.voter if member is not None else node in config.members and not config.join
            descriptions.append(
                MemberStatus(
                    node=node,
                    peer=address,
                    admin=self.admin_address(node),
                    connected=node in connected,
                    voter=is_voter and node not in data_nodes,
                    data_node=node in data_nodes,
                    resyncing=member is not None and member.auto_promote,
                    leaving=node in store.leaving,
                    incarnation=member.incarnation if member is not None else "",
                    replaces=member.replaces if member is not None and member.replaces in members else None,
                )
            )
        return tuple(descriptions)

    def on_membership_change(self) -> None:
        """Discard the unknown peers and join requests that the new membership has made obsolete."""
        store = self._store
        for node in [*self.unknown_peers]:
            if node in store.members or node in store.leaving:
                del self.unknown_peers[node]
        for node, request in [*self.join_requests.items()]:
            member = store.member(node)
            if member is None or member.incarnation != request.previous_incarnation:
                # The member was removed, or this directory or another one was admitted, so the request may be stale. A
                # node that is still running will retry.
                del self.join_requests[node]

    async def save_members(self) -> None:
        """Save the members' addresses in the identity file, for the next start. Run one call at a time.

        This must not block the event loop. All nodes apply a membership change at the same moment, so on slow disks
        the leader would lose its quorum at every step of the change.
        """
        store, saved = self._store, None
        while self.state is JoinState.MEMBER and self.node in store.members:
            members = {node: member.address for node, member in store.members.items()}, tuple(store.voters)
            if members == saved:
                return
            try:
                await self._identity.save_members_async(*members)
            except OSError as error:
                _log.warning("cannot save the members' addresses for the next start: %s", error)
            saved = members

    # --- handshake callbacks -----------------------------------------------------------------

    def local_identity(self) -> LocalIdentity:
        config, identity = self._config, self._identity
        return LocalIdentity(
            cluster=config.cluster,
            cluster_id=identity.cluster_id,
            protocol=identity.protocol,
            node=config.node,
            incarnation=identity.incarnation,
            admin=str(config.listen.admin),
            format=identity.format,
            address=str(config.members[config.node]),
            services=self._services,
            has_fixed_services=self._has_fixed_services,
            release=self._release,
            founders=identity.founders,
            joining=self.state is JoinState.JOINING,
            is_data_node=config.is_data_node,
            configured_founders=sorted(config.members) if self.state is JoinState.FORMING else (),
            listeners=config.listen.to_text(),
            credentials=self._own_credentials(),
        )

    def admit(self, peer: PeerIdentity) -> None:
        """Admit a peer that has identified itself in a handshake, or reject it.

        Raises:
            HandshakeError: The peer is not admitted.
            OSError: State that must be persisted first cannot be written.
        """
        if self._is_disk_hung():
            raise HandshakeError(f"the disk of node {self.node} is hung", RejectionCode.OTHER)
        store = self._newest_store()
        member = store.members.get(peer.node) or store.leaving.get(peer.node)
        if peer.is_data_node and member is not None and not member.is_data_node:
            # Incarnations are no secret, and a data node's certificate may date from before its ID was reused.
            raise HandshakeError(describe_role_mismatch(member), RejectionCode.OTHER_INCARNATION)
        if peer.node in self._config.members and not self.admin_address(peer.node):
            # After volumes were lost, no peer is admitted, but `quorate doctor` must still find all nodes.
            self._admin_addresses[peer.node] = peer.admin
        if self.state is JoinState.FORMING:
            self._admit_while_forming(peer)
        elif self.state is JoinState.JOINING:
            self._admit_while_joining(peer)
        elif peer.cluster_id:
            self._admit_member(peer)
        else:
            self._admit_joining_peer(peer)
        self._admin_addresses[peer.node] = peer.admin
        self._advertised_addresses[peer.node] = peer.address
        self.peer_listeners[peer.node] = peer.listeners
        self._on_peer_credentials(peer.node, peer.is_data_node, peer.credentials)
        self._rejections.pop(peer.node, None)

    def is_from_earlier_cluster(self, peer: PeerIdentity) -> bool:
        return peer.cluster_id == self._identity.recovered_from or peer.incarnation in self._newest_store().removed

    def on_rejected_by(self, peer: NodeId, code: RejectionCode, cluster_id: str, reason: str) -> None:
        """Record a peer's rejection of this node, and start joining or shut down if the rejection requires it."""
        self._rejections[peer] = f"node {peer}: {reason}"
        is_unrecognized = code in (RejectionCode.OTHER_INCARNATION, RejectionCode.UNKNOWN)
        if self.state is JoinState.FORMING and cluster_id and is_unrecognized:
            # The founding members have already met, and this data directory was not one of theirs.
            _log.warning(
                "node %d belongs to an existing cluster that does not know this data directory: waiting to be admitted",
                peer,
            )
            self.state = JoinState.JOINING
        elif code is RejectionCode.REMOVED:
            self._set_exclusion(reason)
            self._on_removed(RemovedFromClusterError(reason))
        elif code is RejectionCode.RECOVERED and not self._exclusion and self._cluster_leader() is None:
            self._set_exclusion(
                f"the cluster was recovered or restored without node {self.node}, as node {peer} has reported; to "
                "rejoin, it must be added again with an empty data directory"
            )
            _log.error("%s", self._exclusion)

    # --- forming -----------------------------------------------------------------------------

    def _admit_while_forming(self, peer: PeerIdentity) -> None:
        if peer.cluster_id:
            self._adopt_formed_cluster(peer)
            return
        members = self._config.members
        if peer.node not in members:
            raise HandshakeError(
                f"node {peer.node} is not one of the founding members {sorted(members)}", RejectionCode.UNKNOWN
            )
        if sorted(peer.configured_founders) != sorted(members) and not peer.joining:
            raise HandshakeError(
                f"node {peer.node} is configured with the founding members {sorted(peer.configured_founders)}, but "
                "node "
                f"{self.node} with {sorted(members)}: give all nodes the same [members]",
                RejectionCode.INCOMPATIBLE,
            )
        if peer.joining:
            raise HandshakeError("this cluster has not been formed yet: there is nothing to join", RejectionCode.OTHER)
        first_incarnation = self._identity.discovered_founders.get(peer.node)
        if first_incarnation is None:
            self._identity.record_founder(peer.node, peer.incarnation)
        elif first_incarnation != peer.incarnation:
            raise HandshakeError(
                f"node {peer.node} changed its data directory while the cluster was forming: restore its original "
                "directory, or start again with empty directories on all nodes",
                RejectionCode.OTHER_INCARNATION,
            )
        self._newest_formats[peer.node] = peer.formats[1]
        self._form_if_all_met()

    def on_bootstrap_peers(self, peer: NodeId, incarnation: str | None, met: Mapping[NodeId, str]) -> None:
        """Record which nodes a founding member has met and persisted. `incarnation` is that of its connection."""
        if self.state is JoinState.FORMING and self._identity.discovered_founders.get(peer) == incarnation:
            self._reported_founders[peer] = met
            self._form_if_all_met()

    def bootstrap_peers(self) -> dict[NodeId, str] | None:
        """Return the incarnations to report to the other founding members, or None if no cluster is being formed."""
        return dict(self._identity.discovered_founders) if self.state is JoinState.FORMING else None

    def _form_if_all_met(self) -> None:
        """Form the cluster once every founding member has met all the others and persisted that fact.

        From then on, none of them can take part in forming a different cluster.
        """
        config, identity = self._config, self._identity
        founders = {**identity.discovered_founders, config.node: identity.incarnation}
        if founders.keys() != config.members.keys():
            return
        for node, incarnation in identity.discovered_founders.items():
            if {**self._reported_founders.get(node, {}), node: incarnation} != founders:
                return
        readable = [self._newest_formats.get(node, format_version.OLDEST) for node in identity.discovered_founders]
        common_format = min([self.local_identity().formats[1], *readable])
        self._become_member(compute_cluster_id(config.cluster, founders), founders, common_format)

    def _adopt_formed_cluster(self, peer: PeerIdentity) -> None:
        """Handle a peer that is already a member.

        This node becomes one too if the cluster was formed with its data directory.
        """
        if peer.founders.get(self.node) == self._identity.incarnation:
            self._become_member(peer.cluster_id, peer.founders, peer.format)
            return
        self.state = JoinState.JOINING
        _log.warning("cluster %s was formed without this data directory: waiting to be admitted", peer.cluster_id[:8])
        self._admit_while_joining(peer)

    def _become_member(self, cluster_id: str, founders: Mapping[NodeId, str], format: int) -> None:
        self._identity.record_bootstrap(cluster_id, founders, format)
        self.state = JoinState.MEMBER
        _log.info("the cluster was formed by nodes %s with id %s", sorted(founders), cluster_id)
        self._on_member()

    # --- joining -----------------------------------------------------------------------------

    def _admit_while_joining(self, peer: PeerIdentity) -> None:
        if not peer.cluster_id:
            raise HandshakeError("neither node belongs to a cluster yet", RejectionCode.OTHER)
        if not peer.is_outgoing:
            # Only a response to this node's own handshake proves that the members know this data directory. Remember
            # the peer's address, because the configuration and the data directory may list none of the current members.
            self.unknown_peers[peer.node] = peer.address
            raise HandshakeError("this node is waiting for a response to its own handshake", RejectionCode.OTHER)
        self._identity.record_join(peer.cluster_id, peer.format)
        self.state = JoinState.MEMBER
        _log.info("admitted to cluster %s by node %d", peer.cluster_id, peer.node)
        self._on_member()

    # --- as a member -------------------------------------------------------------------------

    def _admit_member(self, peer: PeerIdentity) -> None:
        self._reject_if_removed(peer)
        store = self._store
        records = [members[peer.node] for members in (store.members, store.leaving) if peer.node in members]
        if any(member.incarnation == peer.incarnation for member in records):
            return
        # The leader may have been resynced since this node's membership. Its first connection preceded the election,
        # but this node also needs the opposite one, to acknowledge the entries that would tell it so.
        is_leader = (
            peer.node == self._cluster_leader() and self._unknown_incarnations.get(peer.node) == peer.incarnation
        )
        if not is_leader and not self._may_have_newer_membership(peer.node):
            raise HandshakeError(
                f"node {peer.node} is not a member of cluster {self._config.cluster} with its current data directory "
                f"(incarnation {peer.incarnation[:8]})",
                RejectionCode.UNKNOWN,
            )
        if records:
            self._unknown_incarnations[peer.node] = peer.incarnation
        else:
            self.unknown_peers[peer.node] = peer.address

    def _admit_joining_peer(self, peer: PeerIdentity) -> None:
        """Admit or reject a peer that has no cluster ID, because it is new or has lost its data."""
        self._reject_if_removed(peer)
        founding_incarnation = self._identity.founders.get(peer.node)
        member = self._store.members.get(peer.node)
        if not self._store.version and founding_incarnation == peer.incarnation and not peer.joining:
            return
        if member is not None and member.incarnation == peer.incarnation:
            return
        if not self._store.version and founding_incarnation is None:
            raise HandshakeError(
                "this node does not know the membership yet: another member must admit the node", RejectionCode.OTHER
            )
        if member is None and self._store.version and peer.is_data_node:
            self._request_data_node(peer)
        if member is None and self._store.version:
            raise HandshakeError(
                f"node {peer.node} is not a member of cluster {self._config.cluster}: "
                f"add it with `quorate member add {peer.node} {peer.address}`",
                RejectionCode.UNKNOWN,
            )
        if member is not None and member.is_data_node != peer.is_data_node:
            raise HandshakeError(describe_role_mismatch(member), RejectionCode.OTHER_INCARNATION)
        if member is not None and not _is_same_address(member.address, peer.address):
            # A node that merely claims the ID must not replace a member that is temporarily down.
            raise HandshakeError(
                f"node {peer.node} is registered at {member.address}, but a node with that id and no data is at "
                f"{peer.address}: if it has moved and lost its data directory, use `quorate member replace`",
                RejectionCode.OTHER_INCARNATION,
            )
        if (fixed_reason := fixed_membership_reason(self._identity.protocol)) is not None:
            raise HandshakeError(
                f"node {peer.node} has a different data directory: {fixed_reason}", RejectionCode.OTHER_INCARNATION
            )
        previous_incarnation = member.incarnation if member is not None else founding_incarnation or ""
        # The node opens its listeners once any member admits it, which may be before it connects to this one again.
        self.peer_listeners.setdefault(peer.node, peer.listeners)
        self.join_requests[peer.node] = JoinRequest(
            peer.node, peer.incarnation, previous_incarnation, peer.address, peer.admin, received_ms=self._now_ms()
        )
        if member is not None and not previous_incarnation:
            raise HandshakeError(f"node {peer.node} is being admitted and should retry shortly", RejectionCode.UNKNOWN)
        raise HandshakeError(
            f"node {peer.node} has a different data directory (incarnation {peer.incarnation[:8]}, expected "
            f"{previous_incarnation[:8]}): it has lost its votes, so it must be admitted and resynced before it votes "
            "again",
            RejectionCode.OTHER_INCARNATION,
        )

    def _request_data_node(self, peer: PeerIdentity) -> NoReturn:
        """Record that a new data node wants to join, and reject it until the cluster group has added it."""
        problem = fixed_membership_reason(self._identity.protocol)
        try:
            self._store.check_data_node(JoinDataNode(peer.node, peer.incarnation, peer.address, peer.admin))
        except InvalidChangeError as error:
            problem = str(error)
        if problem is None and self._cluster_leader() is None:
            problem = "the core nodes have no leader"
        if problem is not None:
            raise HandshakeError(f"node {peer.node} cannot join as a data node: {problem}", RejectionCode.UNKNOWN)
        if len(self.join_requests) < MAX_MEMBERS:
            self.peer_listeners[peer.node] = peer.listeners
            request = JoinRequest(
                peer.node, peer.incarnation, "", peer.address, peer.admin, self._now_ms(), is_new_data_node=True
            )
            self.join_requests[peer.node] = request
        raise HandshakeError(f"node {peer.node} is being admitted and should retry shortly", RejectionCode.UNKNOWN)

    def _reject_if_removed(self, peer: PeerIdentity) -> None:
        reason = self._store.removal_reason(peer.incarnation)
        if peer.incarnation in self.lost_incarnations:
            reason = (
                f"this data directory of node {peer.node} was declared lost by `quorate shard recover`: move it away, "
                "and start the node with an empty one"
            )
        if reason is not None:
            raise HandshakeError(reason, RejectionCode.REMOVED)


def describe_role_mismatch(member: Member) -> str:
    """Return the error message for a node whose configuration has another role than its membership."""
    role = "data" if member.is_data_node else "core"
    return (
        f'node {member.node} is registered as a {role} node: set role = "{role}", or remove it with `quorate member '
        "remove` and let it join again with an empty data directory"
    )


def _is_same_address(recorded: str, advertised: str) -> bool:
    try:
        return normalize_address(recorded) == normalize_address(advertised)
    except ValueError:
        return False


@lru_cache(maxsize=1024)  # Every new connection and membership change updates the links to all peers.
def parse_endpoint(address: str) -> tuple[str, int]:
    """Parse an address into `(host, port)`. Raises `ValueError` if it is malformed."""
    parsed: Address = parse_address(address)
    return parsed.host, parsed.port
