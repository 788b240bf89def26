"""Tracks which peers are connected, and how far this node and each of them lag behind the logs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial

from quorate.consensus.api.replica import NodeId
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.monitoring.readiness import LagTimer
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import AppliedIndexes
from quorate.node.replication.outbox import Outbox
from quorate.node.storage.disk_space import DiskSpace
from quorate.services.membership.store import ClusterStore


class PeerTracker:
    """Keeps what the peers have reported about their progress, and measures the lag of the local replicas."""

    def __init__(
        self,
        *,
        driver: Driver,
        outbox: Outbox,
        space: DiskSpace,
        admission: PeerAdmission,
        store: ClusterStore,
        links: PeerTransport,
        groups: Mapping[int, ReplicatedGroup],
        awake_groups: Mapping[int, ReplicatedGroup],
        on_stopping: Callable[[NodeId], None],
    ) -> None:
        """`on_stopping` is called with the ID of each peer that announces its shutdown."""
        self._driver = driver
        self._outbox = outbox
        self._space = space
        self._on_stopping = on_stopping
        self._admission = admission
        self._store = store
        self._links = links
        self._groups = groups
        self._awake_groups = awake_groups
        self._applied_indexes: dict[NodeId, dict[int, int]] = {}
        """The last reported applied index of each connected peer, by group ID."""
        self._leaders: dict[NodeId, dict[int, NodeId | None]] = {}
        """The last reported leaders of each connected peer, by group ID."""
        self._is_peer_lagging: dict[NodeId, bool] = {}
        self._lag_timers: dict[ReplicatedGroup, LagTimer] = {}
        self.newest_membership_version = 0
        """The newest membership version that any peer has reported."""

    def connected_nodes(self) -> list[NodeId]:
        """Return this node and the peers that it is connected to."""
        return [self._admission.node, *(peer for peer, link in self._links.links.items() if link.is_connected)]

    def working_nodes(self) -> list[NodeId]:
        """Return the connected nodes that count toward a quorum, which a peer with a conflicting history does not."""
        conflicting = {peer for group in self._groups.values() for peer in group.history.conflicting_peers()}
        return [node for node in self.connected_nodes() if node not in conflicting]

    def unrelated_peers(self) -> set[NodeId]:
        """See `find_unrelated_peers`."""
        return find_unrelated_peers(self._admission.node, self._store, self._groups)

    def lags(self) -> dict[NodeId, int]:
        """Return the lag in entries of this node and each connected peer, in the group where it is furthest behind."""
        applied_by_node = {**self._applied_indexes, self._admission.node: applied_indexes(self._groups)}
        highest = {group: max(applied.get(group, 0) for applied in applied_by_node.values()) for group in self._groups}
        lags = dict.fromkeys(applied_by_node, 0)
        core_nodes = lags.keys() - self._admission.known_data_nodes()
        for group_id, group in self._groups.items():
            holders = core_nodes if group.replica_set is None else group.replica_set.nodes
            for node, applied in applied_by_node.items():
                if node in holders or group_id == CLUSTER_GROUP:
                    lags[node] = max(lags[node], highest[group_id] - applied.get(group_id, 0))
        return lags

    def runs_groups(self, node: NodeId, group_ids: Collection[int]) -> bool:
        """Return whether the node is known to run a replica of each of the groups, and is connected."""
        running = self._groups if node == self._admission.node else self._applied_indexes.get(node, {})
        return all(group_id in running for group_id in group_ids)

    def on_peer_stopping(self, peer: NodeId) -> None:
        """Record that a peer is shutting down, so that it is not chosen as the next leader."""
        if (link := self._links.links.get(peer)) is not None:
            link.on_peer_stopping()
            self._on_stopping(peer)

    def on_report(self, peer: NodeId, report: AppliedIndexes) -> None:
        self._applied_indexes.setdefault(peer, {}).update(report.applied)
        if report.is_lagging is not None:
            self._is_peer_lagging[peer] = report.is_lagging
        if report.leaders:
            self._leaders.setdefault(peer, {}).update(report.leaders)
        self.newest_membership_version = max(self.newest_membership_version, report.membership_version)

    def on_applied(self, group: ReplicatedGroup, index: int) -> None:
        """Record that a peer with the same history has applied an index."""
        if timer := self._lag_timers.get(group):
            timer.peer_index = max(timer.peer_index, index)

    def is_lagging(self) -> bool:
        return any(timer.is_lagging for timer in self._lag_timers.values())

    def lag_timer(self, group: ReplicatedGroup) -> LagTimer:
        return self._lag_timers.get(group) or LagTimer(self._driver.now_ms())

    def are_all_lagging(self, nodes: Collection[NodeId]) -> bool:
        """Return whether there are connected peers among `nodes`, and each of them reports a lagging replica."""
        return {self._is_peer_lagging[node] for node in nodes if node in self._is_peer_lagging} == {True}

    def have_applied(self, group_id: int, index: int, nodes: Collection[NodeId]) -> bool:
        """Return whether all connected `nodes`, except those that cannot, report that they applied `index`."""
        awaited = ({*nodes} - self._space.full_peers()) & self._applied_indexes.keys()
        if (group := self._groups.get(group_id)) is not None:
            awaited.difference_update(group.history.conflicting_peers())
        return all(self._applied_indexes[node].get(group_id, 0) >= index for node in awaited)

    def reported_index(self, group_id: int, peer: NodeId) -> int:
        """Return the applied index that a peer has last reported, or 0 if it is not connected."""
        return self._applied_indexes.get(peer, {}).get(group_id, 0)

    def has_reported_leaders(self, peer: NodeId) -> bool:
        return peer in self._leaders

    def reported_leader(self, group_id: int, peer: NodeId) -> NodeId | None:
        """Return the leader of a group according to the peer's last report."""
        return self._leaders.get(peer, {}).get(group_id)

    def send_applied_indexes(self, to: NodeId) -> None:
        """Send this node's applied index of each group to a peer, as part of the current flush."""
        self._outbox.send(
            CLUSTER_GROUP,
            to,
            AppliedIndexes(applied_indexes(self._awake_groups), membership_version=self._admission.membership_version),
        )

    def on_peer_lost(self, peer: NodeId) -> None:
        self._applied_indexes.pop(peer, None)
        self._leaders.pop(peer, None)
        self._is_peer_lagging.pop(peer, None)
        for group in self._groups.values():
            group.corruption_checker.on_peer_lost(peer)

    def tick(self, now_ms: int) -> None:
        """Measure the lag of the local replicas."""
        self._lag_timers = {group: self.lag_timer(group) for group in self._awake_groups.values()}
        for group, timer in self._lag_timers.items():
            if timer.tick(now_ms, group.applied_index, has_leader=group.leadership.leader is not None):
                group.read_index(partial(timer.on_read, now_ms))


def find_unrelated_peers(node_id: NodeId, store: ClusterStore, groups: Mapping[int, ReplicatedGroup]) -> set[NodeId]:
    """Return the members that share no shard with `node_id`, unless both are core nodes.

    They exchange few periodic messages, so that a node's traffic depends on its shards, not on the cluster's size.
    """
    members = store.members
    unrelated = {node for node, member in members.items() if member.is_data_node}
    if node_id in unrelated:
        unrelated = {*members} - {node_id}
    if unrelated:
        for group in groups.values():
            if group.replica_set is not None:
                unrelated.difference_update(group.replica_set.replica_ids, group.replica.configuration().members)
    return unrelated


def applied_indexes(groups: Mapping[int, ReplicatedGroup]) -> dict[int, int]:
    return {group_id: group.applied_index for group_id, group in groups.items()}
