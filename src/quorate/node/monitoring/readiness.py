"""Decides, without I/O, whether a node's replicas let it pass `/readyz`. `ReplicaState` is the table of results.

A rolling restart must wait until a node *has caught up since startup*, which stays true once reached. A load balancer
must know whether it *can serve now*, but gains nothing from avoiding a node if the others would do no better.

Apart from that table, a node is unready if it `is_isolated`, has failed, is excluded, forming, joining or resyncing,
has a hung disk, runs no service, is still starting one, or lacks accepted object code (see `conditions`).
The probes of the etcd, ZooKeeper and Consul APIs use the same table, but without `ELECTION_GRACE_MS`.

A replica that is moving to a working node is exempt, because a rebalance would otherwise empty the load balancer. A
lost shard is exempt without a waiting period, during which its loss could make every node unready. Only replicas report
a shard's leader, so a shard is not lost while a quorum of them runs but has not reported. Otherwise a restarted node
would be ready as soon as it reached the cluster group's voters.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from quorate.net.wire.admin import GroupStatus, NodeStatus
from quorate.node.config.protocols import CLUSTER_GROUP

ELECTION_GRACE_MS: Final = 3_000
LAG_CHECK_MS: Final = 1_000
LAG_GRACE_MS: Final = 5_000


class Duty(enum.Flag):
    """The purpose for which a node needs a replica."""

    NONE = 0
    SERVICE = enum.auto()  # It holds all data of an unsharded service.
    SHARD = enum.auto()
    EXEMPT_SHARD = enum.auto()  # It is a learner, or its shard is lost or owns no slot yet.
    VOTE = enum.auto()  # It has no clients, because it belongs to the cluster group or to a failing service.
    EXEMPT_VOTE = enum.auto()  # Both of the above.
    CLIENTS = SERVICE | SHARD
    ALL = CLIENTS | EXEMPT_SHARD | VOTE | EXEMPT_VOTE


class ReplicaState(enum.Enum):
    """The table of a replica's problems: the duties for which each makes the node unready, and its condition's code."""

    CATCHING_UP = Duty.CLIENTS | Duty.VOTE, "catching_up"
    ELECTING = Duty.NONE, "no_leader"  # It was current within `ELECTION_GRACE_MS`, and still reaches a quorum.
    LEADER_JUST_LOST = Duty.NONE, "leader_unreachable"  # Likewise, but a peer still follows the leader.
    NO_LEADER = Duty.CLIENTS, "no_leader"
    LEADER_UNREACHABLE = Duty.CLIENTS, "leader_unreachable"
    LEADER_NOT_READY = Duty.SERVICE, "leader_not_ready"
    LAGGING = Duty.CLIENTS, "lagging"
    LAGGING_EXEMPT = Duty.NONE, "lagging"
    DIVERGED = Duty.CLIENTS | Duty.EXEMPT_SHARD, "diverged"  # The checksum of its state differs from its peers'.
    PEER_DIVERGED = Duty.NONE, "diverged"
    HISTORY_CONFLICT = Duty.ALL, "history_conflict"  # It has committed other entries than the leader.
    PEER_HISTORY_CONFLICT = Duty.NONE, "history_conflict"
    PEER_LOST_HISTORY = Duty.NONE, "history_lost"  # A voter has returned with less than it had acknowledged.


def replica_states(status: NodeStatus, group: GroupStatus) -> Iterator[ReplicaState]:
    """Yield the states of a replica's history, leader, progress and data. A healthy replica has none."""
    if group.conflicting_peers:
        has_usable_leader = group.is_electing or group.leader not in (None, *group.conflicting_peers)
        yield ReplicaState.PEER_HISTORY_CONFLICT if has_usable_leader else ReplicaState.HISTORY_CONFLICT
    if group.voters_with_lost_history:
        yield ReplicaState.PEER_LOST_HISTORY
    is_leader_ignored = group.leader is None and bool(group.conflicting_peers) and group.reported_leader is not None
    if is_leader_ignored:
        pass  # The conflict is the cause, not the network.
    elif group.is_electing:
        yield ReplicaState.ELECTING if group.reported_leader is None else ReplicaState.LEADER_JUST_LOST
    elif group.leader is None:
        yield ReplicaState.NO_LEADER if group.reported_leader is None else ReplicaState.LEADER_UNREACHABLE
    elif group.role == "leader" and not group.ready and group.group != CLUSTER_GROUP:
        yield ReplicaState.LEADER_NOT_READY
    if not group.has_applied_read_index:
        yield ReplicaState.CATCHING_UP
    elif group.lagging:
        # Deletions must reach a full node. Under overload, each voter may lag in a different group.
        is_exempt = status.disk_full or status.out_of_descriptors or group.all_voters_lag
        yield ReplicaState.LAGGING_EXEMPT if is_exempt else ReplicaState.LAGGING
    if group.divergent_voters:
        yield ReplicaState.DIVERGED if status.node in group.divergent_voters else ReplicaState.PEER_DIVERGED


def replica_duty(status: NodeStatus, group: GroupStatus) -> Duty:
    """Classify a replica. The learners of a new member, which votes nowhere yet, count as voters."""
    is_shard = any(router.map_version and router.service == group.service for router in status.routers)
    is_learner = group.role == "learner" and any(each.role != "learner" for each in status.groups)
    is_exempt = is_learner or group.awaits_slots or (is_shard and _is_lost(status, group))
    if group.group == CLUSTER_GROUP or group.service in status.service_problems:
        return Duty.EXEMPT_VOTE if is_exempt else Duty.VOTE
    if is_shard:
        return Duty.EXEMPT_SHARD if is_exempt else Duty.SHARD
    return Duty.SERVICE


def _is_lost(status: NodeStatus, shard: GroupStatus) -> bool:
    """Return whether no peer knows a leader of the shard. Half of the cluster group's voters overlap every majority."""
    if shard.leader is not None or shard.reported_leader is not None or shard.has_unheard_quorum:
        return False
    voters = {voter for group in status.groups if group.group == CLUSTER_GROUP for voter in group.voters}
    reached = sum(member.connected for member in status.members if member.node in voters)
    return 2 * reached >= len(voters) > 0 and _reaches_cluster_leader(status)


def is_isolated(status: NodeStatus) -> bool:
    """Return whether a node of a sharded cluster is cut off. It may hold no shard, or be a shard's only replica."""
    has_peer = any(each.connected and each.node != status.node and not each.leaving for each in status.members)
    is_alone = not has_peer or all(group.leader is None for group in status.groups)
    return is_alone and any(router.map_version for router in status.routers) and not _reaches_cluster_leader(status)


def _reaches_cluster_leader(status: NodeStatus) -> bool:
    """Return whether the node reaches the cluster group's leader or, as that leader, another voter."""
    group = next((group for group in status.groups if group.group == CLUSTER_GROUP), None)
    connected = {member.node for member in status.members if member.connected}
    if group is not None and group.leader == status.node and (other_voters := {*group.voters} - {status.node}):
        return not connected.isdisjoint(other_voters)
    return group is not None and group.leader in connected


@dataclass(slots=True)
class LagTimer:
    """Decides `GroupStatus.lagging`: a peer has applied more, and the replica was last current `LAG_GRACE_MS` ago.

    A replica is current while it has a leader and no peer is ahead. After a gap of `LAG_CHECK_MS`, it must apply a read
    index, which shows that it was current when it asked. A lag ends once the gap is below twice that time.
    """

    current_ms: int
    peer_index: int = 0
    """The highest applied index that a peer has reported. The replica's own commit index never exceeds its log."""
    is_reading: bool = False
    is_lagging: bool = False

    def tick(self, now_ms: int, applied_index: int, *, has_leader: bool) -> bool:
        """Update `is_lagging`, and return whether the caller must request a read index for `on_read`."""
        gap_ms, is_behind = now_ms - self.current_ms, applied_index < self.peer_index
        self.is_lagging = is_behind and gap_ms >= (2 * LAG_CHECK_MS if self.is_lagging else LAG_GRACE_MS)
        if self.is_reading or not has_leader:
            return False
        self.is_reading = gap_ms >= LAG_CHECK_MS
        if not (self.is_reading or is_behind):
            self.current_ms = now_ms
        return self.is_reading

    def on_read(self, requested_ms: int, is_applied: bool) -> None:
        self.is_reading = False
        if is_applied:
            self.current_ms = requested_ms
            if not self.is_lagging:
                self.peer_index = 0  # A peer with a conflicting log may have reported an index that never commits.
