"""Tracks which peers a node reaches in both directions, and which peers they reach.

An open connection proves little, because a network can drop packets silently, also in only one direction. A node
therefore *reaches* a peer only while data from the peer keeps arriving, and the peer's `NodeHeartbeat` confirms the
same for the other direction. Any data counts, so that a heartbeat may wait behind a large frame. For the same
reason, a report that the peer does not hear this node can be seconds old. A later echo on this node's own connection
overrides it, because echoes never wait behind the peer's messages.

A silent peer may be down, or only the link to it may be broken. A third node can tell these apart, because a peer that
is still running reports the loss too. The third node passes that report on in `NodeHeartbeat.cut_off`.

A peer that can send but not receive would keep its followers loyal, and attract votes that it never gets. The replicas
therefore treat the peers in `Connectivity.one_way` as disconnected.

Everything else is only a hint for routing, health and the placement of leaders. The connections to an unreachable peer
stay open until their much longer idle timeout, so that a short stall loses no messages.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from quorate.consensus.api.replica import NodeId
from quorate.net.peer.connection import HANDSHAKE_TIMEOUT_S, RECEIPT_INTERVAL_S
from quorate.net.peer.transport import MAX_BACKOFF_S, PeerTransport
from quorate.node.config.config import TimingConfig
from quorate.node.replication.messages import SLOW_HEARTBEAT_FACTOR, Fitness, NodeHeartbeat

MIN_SILENCE_MS: Final = 750
"""A peer is unreachable after this long without data, or after two election timeouts if that is longer. It allows for
two TCP retransmissions on a local network.
"""
ONE_WAY_INTERVALS: Final = 4
"""A link is one-way once the peer has reported in this many heartbeat intervals that it does not hear this node. A
report that a stall of this node has caused ends sooner.
"""
REDIAL_MS: Final = int(1000 * (HANDSHAKE_TIMEOUT_S + MAX_BACKOFF_S))
"""The time within which all nodes connect to a peer that has returned."""


class Connectivity:
    """A node's view of the working links in its cluster."""

    def __init__(
        self,
        node_id: NodeId,
        timing: TimingConfig,
        links: PeerTransport,
        last_received_s: Callable[[NodeId], float | None],
        has_partial_frame: Callable[[NodeId], bool],
        on_change: Callable[[], None],
        on_one_way: Callable[[NodeId], None],
    ) -> None:
        """`on_change` is called when `reachable` has changed, and `on_one_way` when a peer is added to `one_way`."""
        self._node_id = node_id
        self._links = links
        self._last_received_s = last_received_s
        self._has_partial_frame = has_partial_frame
        self._on_change = on_change
        self._on_one_way = on_one_way
        silence_ms = max(MIN_SILENCE_MS, 2 * timing.election_timeout_ms)
        self._max_silent_intervals = silence_ms // timing.heartbeat_interval_ms
        self.reachable: frozenset[NodeId] = frozenset()
        """The peers that this node reaches in both directions."""
        self.one_way: set[NodeId] = set()
        """The peers whose messages keep arriving, although they receive none from this node."""
        self._unheard_intervals: Counter[NodeId] = Counter()
        self._intervals_since_heartbeat: Counter[NodeId] = Counter()
        self._fitness = Fitness()
        self._confirmed_before_s: dict[NodeId, float | None] = {}
        """For each peer that reports not to hear this node, `PeerLink.last_confirmed_s` at the first such report."""
        self._outdated_reports: set[NodeId] = set()
        """Those of these peers that have confirmed data since then, and keep doing so."""
        self.version = 0
        """Increases whenever `reachable` or a peer's report changes."""
        self._cut_off: dict[NodeId, dict[NodeId, Fitness]] = {}
        """For each node, the reachable peers that report not to reach it."""
        self._cut_off_version = 0
        self._heartbeats: dict[NodeId, NodeHeartbeat] = {}
        """The last heartbeat on each peer's incoming connection."""
        self._silences: dict[NodeId, tuple[float | None, int]] = {}
        """When data last arrived from each peer, and the number of heartbeat intervals since then."""
        self._silent: set[NodeId] = set()
        self._down_ms: dict[NodeId, int] = {}
        """The last time at which no other peer reached an unreachable peer either."""

    def announce(self, fitness: Fitness) -> None:
        """Send this report from now on. This class keeps its `unreachable` up to date."""
        self._fitness = fitness

    def reaches(self, node: NodeId) -> bool:
        """Return whether messages currently pass in both directions between this node and `node`."""
        return node in self.reachable or node == self._node_id

    def unreachable_from(self, peer: NodeId) -> tuple[NodeId, ...] | None:
        """Return the nodes that `peer` reports not to reach, or None if this node does not reach `peer`."""
        return self._heartbeats[peer].fitness.unreachable if peer in self.reachable else None

    def reports(self) -> dict[NodeId, Fitness]:
        """Return the reports of this node, of the peers that it reaches, and of the nodes that only they reach."""
        heartbeats = {peer: self._heartbeats[peer] for peer in sorted(self.reachable)}
        relayed = {node: fitness for each in heartbeats.values() for node, fitness in each.cut_off.items()}
        return relayed | {peer: each.fitness for peer, each in heartbeats.items()} | {self._node_id: self._fitness}

    def missing_links(self) -> list[NodeId]:
        """Return the unreachable peers that a third node knows to be running."""
        heartbeats, unreachable = self._heartbeats, self._fitness.unreachable
        return [node for node in unreachable if any(node in heartbeats[peer].cut_off for peer in self.reachable)]

    def broken_links(self, now_ms: int) -> list[NodeId]:
        """Return `missing_links`, except for the peers that were down recently and may still be reconnecting."""
        down_ms = self._down_ms
        return [node for node in self.missing_links() if node not in down_ms or now_ms - down_ms[node] > REDIAL_MS]

    def heartbeat_for(self, peer: NodeId, *, is_slow: bool) -> NodeHeartbeat:
        is_heard = peer not in self._silent
        has_backlog = is_heard and self._intervals_since_heartbeat[peer] > 1 and self._has_partial_frame(peer)
        return NodeHeartbeat(is_slow, is_heard, self._fitness, self._cut_off.get(peer, {}), has_backlog)

    def on_heartbeat(self, peer: NodeId, heartbeat: NodeHeartbeat) -> None:
        self._intervals_since_heartbeat[peer] = 0
        if heartbeat != self._heartbeats.get(peer):
            self._heartbeats[peer] = heartbeat
            self._silent.discard(peer)
            if heartbeat.hears_recipient:
                self._forget_report(peer)
            elif (link := self._links.links.get(peer)) is not None:
                self._confirmed_before_s.setdefault(peer, link.last_confirmed_s())
            self.update()

    def on_incoming_closed(self, peer: NodeId) -> None:
        self._heartbeats.pop(peer, None)
        self._forget_report(peer)
        self.update()

    def _forget_report(self, peer: NodeId) -> None:
        self._confirmed_before_s.pop(peer, None)
        self._outdated_reports.discard(peer)
        self._forget_one_way(peer)

    def _is_report_outdated(self, peer: NodeId, received_s: float) -> bool:
        confirmed_s = self._links.links[peer].last_confirmed_s()
        is_recent = confirmed_s is not None and received_s - confirmed_s < RECEIPT_INTERVAL_S
        return is_recent and confirmed_s != self._confirmed_before_s[peer]

    def _forget_one_way(self, peer: NodeId) -> None:
        self.one_way.discard(peer)
        self._unheard_intervals.pop(peer, None)

    def on_heartbeat_interval(self, now_ms: int) -> None:
        """Detect silent peers. Silence is counted in calls, so that a stall of this node is not blamed on its peers."""
        previous, self._silences, silent = self._silences, {}, set()
        outdated = set()
        for peer in self._links.links:
            received_s, heartbeat = self._last_received_s(peer), self._heartbeats.get(peer)
            previous_s, intervals = previous.get(peer, (None, 0))
            intervals = intervals + 1 if received_s == previous_s else 0
            self._silences[peer] = received_s, intervals
            self._intervals_since_heartbeat[peer] += 1
            expected_intervals = SLOW_HEARTBEAT_FACTOR if heartbeat is not None and heartbeat.is_slow else 0
            if received_s is None or intervals >= expected_intervals + self._max_silent_intervals:
                silent.add(peer)
            elif peer in self._confirmed_before_s and self._is_report_outdated(peer, received_s):
                outdated.add(peer)
                self._forget_one_way(peer)
            elif intervals == 0 and heartbeat is not None and not heartbeat.hears_recipient:
                self._unheard_intervals[peer] += 1
                if self._unheard_intervals[peer] == ONE_WAY_INTERVALS:
                    self.one_way.add(peer)
                    self._on_one_way(peer)
        if silent != self._silent or outdated != self._outdated_reports or previous.keys() != self._silences.keys():
            self._silent, self._outdated_reports = silent, outdated
            self.update()
        if self._cut_off_version != self.version:
            self._cut_off, self._cut_off_version = self._invert_reports(), self.version
        for node in self._fitness.unreachable:
            if node not in previous or len(self._cut_off.get(node, ())) == len(self.reachable):
                self._down_ms[node] = now_ms

    def _invert_reports(self) -> dict[NodeId, dict[NodeId, Fitness]]:
        reporters: dict[NodeId, dict[NodeId, Fitness]] = {}
        for peer in sorted(self.reachable):
            fitness = self._heartbeats[peer].fitness
            for node in fitness.unreachable:
                reporters.setdefault(node, {})[peer] = fitness
        return reporters

    def update(self) -> None:
        """Derive the view again, after a connection or a report has changed."""
        links, previous = self._links.links, self.reachable
        self.reachable = frozenset(
            peer
            for peer, heartbeat in self._heartbeats.items()
            if (heartbeat.hears_recipient or peer in self._outdated_reports)
            and peer not in self._silent
            and peer in links
            and links[peer].is_connected
        )
        self._fitness = replace(self._fitness, unreachable=tuple(sorted(links.keys() - self.reachable)))
        self._down_ms = {node: self._down_ms[node] for node in self._fitness.unreachable if node in self._down_ms}
        self.version += 1
        if self.reachable != previous:
            self._on_change()
