"""Maintains the links to the other nodes, and tracks which of them are connected and how far they have applied.

The periodic report to the peers (`PeerTracker.tick`) also starts the corruption checks, exchanges the quotas, and
raises the cluster's format once every member reads a newer one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial

from msgspec.structs import replace

from quorate.common.runtime.format_version import OLDEST
from quorate.consensus.api.replica import NodeId
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.format_recorder import FormatRecorder
from quorate.node.membership.peer_admission import PeerAdmission, parse_endpoint
from quorate.node.monitoring.readiness import LagTimer
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import REPORT_INTERVAL_MS, AppliedIndexes, BootstrapPeers, ChecksumRequest
from quorate.node.replication.outbox import Outbox
from quorate.node.storage.disk_space import DiskSpace
from quorate.services.membership.directory import replica_identity
from quorate.services.membership.store import ClusterStore


class PeerTracker:
    """Maintains a node's links to its peers, and tracks which are connected and how far each has applied the logs."""

    def __init__(
        self,
        *,
        driver: Driver,
        outbox: Outbox,
        formats: FormatRecorder,
        space: DiskSpace,
        admission: PeerAdmission,
        store: ClusterStore,
        links: PeerTransport,
        listener: PeerListener,
        groups: Mapping[int, ReplicatedGroup],
        awake_groups: Mapping[int, ReplicatedGroup],
        quotas: QuotaTracker,
        on_stopping: Callable[[NodeId], None],
    ) -> None:
        """`on_stopping` is called with the ID of each peer that announces its shutdown."""
        self._driver = driver
        self._outbox = outbox
        self._formats = formats
        self._space = space
        self._on_stopping = on_stopping
        self._admission = admission
        self._store = store
        self._links = links
        self._listener = listener
        self._groups = groups
        self._awake_groups = awake_groups
        self._quotas = quotas
        self._applied_indexes: dict[NodeId, dict[int, int]] = {}
        """The last reported applied index of each connected peer, by group ID."""
        self._leaders: dict[NodeId, dict[int, NodeId | None]] = {}
        """The last reported leaders of each connected peer, by group ID."""
        self._is_peer_lagging: dict[NodeId, bool] = {}
        self._lag_timers: dict[ReplicatedGroup, LagTimer] = {}
        self.newest_membership_version = 0
        """The newest membership version that any peer has reported."""
        self._next_report_ms = 0
        self._reported_format = OLDEST

    # --- links -------------------------------------------------------------------------------

    def update_links(self) -> None:
        """Open a link to every known peer, and close the links to all other nodes."""
        addresses = self._admission.addresses()
        for peer, address in addresses.items():
            self._links.set_peer(peer, parse_endpoint(address))
        for peer in [*self._links.links]:
            if peer not in addresses:
                self._links.remove(peer)
                self._listener.disconnect(peer)

    def force_reconnect(self) -> None:
        """Close the incoming connections, so that peers learn this node's new state from their next handshake."""
        for peer in self._admission.addresses():
            self._listener.disconnect(peer)

    def disconnect_all(self) -> None:
        """Close the connections in both directions. They are dialed again, so `PeerAdmission` must refuse them."""
        for peer in self._links.links:
            self._disconnect(peer)

    def fence(self, lost_incarnations: Mapping[str, NodeId]) -> None:
        """Reject the data directories that a shard recovery has declared lost, and close any connections to them."""
        for incarnation, peer in lost_incarnations.items():
            if incarnation not in self._admission.lost_incarnations:
                self._admission.fence({incarnation: peer})
                self._disconnect(peer)

    def _disconnect(self, peer: NodeId) -> None:
        if (link := self._links.links.get(peer)) is not None:
            link.abort("this node has closed it")
        self._listener.disconnect(peer)

    def send_bootstrap_peers(self) -> None:
        """While a cluster is forming, tell the other founding members which nodes this one has met."""
        incarnations = self._admission.bootstrap_peers()
        if incarnations is not None:
            for link in self._links.links.values():
                link.enqueue((CLUSTER_GROUP, BootstrapPeers(incarnations)))
            self._driver.schedule()

    # --- peer progress -----------------------------------------------------------------------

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
        applied_by_node = {**self._applied_indexes, self._admission.node: _applied_indexes(self._groups)}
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

    def on_applied_indexes(self, peer: NodeId, incarnation: str, report: AppliedIndexes) -> None:
        """Process a peer's periodic report: its applied indexes, membership version, format, checksums and quotas."""
        self._applied_indexes.setdefault(peer, {}).update(report.applied)
        if report.is_lagging is not None:
            self._is_peer_lagging[peer] = report.is_lagging
        if report.leaders:
            self._leaders.setdefault(peer, {}).update(report.leaders)
        self.newest_membership_version = max(self.newest_membership_version, report.membership_version)
        if report.quotas is not None:
            self._quotas.on_report(peer, report.quotas)
        if report.format > self._formats.format() and peer in (self._admission.other_members() or ()):
            self._formats.request(min(report.format, self._admission.local_identity().formats[1]))
        for group_id in report.applied:
            group = self._groups.get(group_id)
            if group is None:
                continue
            replica_id = 0 if group.replica_set is None else group.replica_set.replica_ids.get(peer, 0)
            identity = replica_identity(incarnation, replica_id)
            if group.history.is_in_conflict(peer, identity):
                continue  # Its checksums must not make this node discard its data.
            group.history.on_stored(peer, identity, report.applied[group_id])
            if group_id in report.checksum_requests and _shares_checksums(group, peer):
                group.on_checksum_request(report.checksum_requests[group_id])
            if group_id in report.checksums:
                group.corruption_checker.on_checksum(peer, identity, report.checksums[group_id])
            group.check_apply_lag()
            if timer := self._lag_timers.get(group):
                timer.peer_index = max(timer.peer_index, report.applied[group_id])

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
            AppliedIndexes(_applied_indexes(self._awake_groups), membership_version=self._admission.membership_version),
        )

    def on_peer_lost(self, peer: NodeId) -> None:
        self._applied_indexes.pop(peer, None)
        self._leaders.pop(peer, None)
        self._is_peer_lagging.pop(peer, None)
        for group in self._groups.values():
            group.corruption_checker.on_peer_lost(peer)

    def tick(self, now_ms: int) -> None:
        """Measure the replicas' lag, and periodically send applied indexes, checksums and quotas to the peers."""
        self._lag_timers = {group: self.lag_timer(group) for group in self._awake_groups.values()}
        for group, timer in self._lag_timers.items():
            if timer.tick(now_ms, group.applied_index, has_leader=group.leadership.leader is not None):
                group.read_index(partial(timer.on_read, now_ms))
        if self._quotas.has_urgent_change() or now_ms >= self._next_report_ms:
            self._next_report_ms = now_ms + REPORT_INTERVAL_MS
            self._formats.request(self._find_common_format())
            for group in self._awake_groups.values():
                if group.is_ready_leader():
                    group.history.record_acknowledgements()
            requests = self._start_corruption_checks(now_ms)
            latest_checksums = {
                group_id: group.corruption_checker.local_checksum() for group_id, group in self._awake_groups.items()
            }
            checksums = {group_id: checksum for group_id, checksum in latest_checksums.items() if checksum is not None}
            membership_version = self._admission.membership_version
            self._quotas.update(self._links.links, self.connected_nodes())
            applied, quotas = _applied_indexes(self._awake_groups), self._quotas.report()
            leaders = {group_id: group.leadership.leader for group_id, group in self._awake_groups.items()}
            is_lagging = any(timer.is_lagging for timer in self._lag_timers.values())
            message = AppliedIndexes(
                applied, requests, checksums, membership_version, self._formats.format(), quotas, leaders, is_lagging
            )
            # A new connection or membership wakes the cluster group.
            concerns_all = CLUSTER_GROUP in applied or message.format != self._reported_format
            self._reported_format = message.format
            skipped = () if concerns_all else self.unrelated_peers()
            for peer, link in self._links.links.items():
                if peer not in skipped:
                    link.enqueue((CLUSTER_GROUP, self._report_for(peer, message)))
            self._driver.schedule()

    def _report_for(self, peer: NodeId, report: AppliedIndexes) -> AppliedIndexes:
        """Return the report without the checksums and requests that the peer must not see."""
        requests, checksums, groups = report.checksum_requests, report.checksums, self._groups
        return replace(
            report,
            checksum_requests={each: requests[each] for each in requests if _shares_checksums(groups[each], peer)},
            checksums={each: checksums[each] for each in checksums if _shares_checksums(groups[each], peer)},
        )

    def _start_corruption_checks(self, now_ms: int) -> dict[int, ChecksumRequest]:
        """Start the corruption checks that are due on this node, and return the requests to send to the peers."""
        connected, requests = self.connected_nodes(), {}
        for group_id, group in self._awake_groups.items():
            request = group.corruption_checker.tick(now_ms, connected, group.is_ready_leader())
            if request is not None:
                requests[group_id] = request
                group.on_checksum_request(request)
        return requests

    def _find_common_format(self) -> int:
        """Return the newest format that every member is known to read.

        Only the leader of the cluster group decides, once it has applied its whole log. Another node may have an
        outdated list of members, and overlook one that runs an older release.
        """
        others, group = self._admission.other_members(), self._groups[CLUSTER_GROUP]
        if others is None or not group.is_ready_leader() or group.applied_index < group.replica.status().last_index:
            return OLDEST
        links = [self._links.links.get(node) for node in others]
        newest_formats = [link.peer_formats[1] if link is not None and link.is_connected else OLDEST for link in links]
        return min([self._admission.local_identity().formats[1], *newest_formats])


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


def _shares_checksums(group: ReplicatedGroup, peer: NodeId) -> bool:
    """Return whether a peer may take part in a group's corruption checks. A data node may do so only for shards.

    A request names keys or sessions, and the checksum of a chosen key reveals a value that is short or can be guessed.
    """
    return group.replica_set is not None or group.replica.configuration().is_voter(peer)


def _applied_indexes(groups: Mapping[int, ReplicatedGroup]) -> dict[int, int]:
    return {group_id: group.applied_index for group_id, group in groups.items()}
