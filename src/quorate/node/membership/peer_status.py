"""The other nodes as this one sees them now: who is linked, and how far they are."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from quorate.consensus.api.replica import NodeId
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.transport import Links
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.membership.peer_admission import Roster, as_endpoint
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import Met, Positions, Question
from quorate.runtime.format_version import OLDEST

POSITIONS_INTERVAL_MS = 500


class Neighbours:
    """Keeps links as the roster wants them."""

    def __init__(
        self,
        roster: Roster,
        links: Links,
        listener: PeerListener,
        groups: Mapping[int, ReplicatedGroup],
        host: GroupHost,
        stops: Callable[[NodeId], None],
    ) -> None:
        """`stops` is called with each peer that says so."""
        self._stops = stops
        self._roster = roster
        self._links = links
        self._listener = listener
        self._groups = groups
        self._host = host
        self._positions: dict[NodeId, dict[int, int]] = {}
        """How far each connected peer has applied each group, as it said last."""
        self.newest_members = 0
        """The newest version of the list of members that a peer was ever heard to have."""
        self._tell_ms = 0

    # --- who is linked -----------------------------------------------------------------------

    def link(self) -> None:
        """Link to whom the roster knows, and to nobody else."""
        addresses = self._roster.addresses()
        for peer, address in addresses.items():
            self._links.ensure(peer, as_endpoint(address))
        for peer in [*self._links.by_peer]:
            if peer not in addresses:
                self._links.remove(peer)
                self._listener.disconnect(peer)

    def have_dial_again(self) -> None:
        """Whoever is connected learns at its next hello what this node has become."""
        for peer in self._roster.addresses():
            self._listener.disconnect(peer)

    def tell_met(self) -> None:
        """While a cluster forms, the first members tell each other whom they have met."""
        met = self._roster.met()
        if met is not None:
            for link in self._links.by_peer.values():
                link.queue((CLUSTER_GROUP, Met(met)))
            self._host.schedule()

    # --- how far they are --------------------------------------------------------------------

    def alive(self) -> list[NodeId]:
        """This node and those that it is connected with."""
        return [self._roster.node, *(peer for peer, link in self._links.by_peer.items() if link.connected)]

    def lags(self) -> dict[NodeId, int]:
        """Entries that each connected node is behind in the group where it is furthest behind; itself included."""
        known = {**self._positions, self._roster.node: self._own_positions()}
        furthest = {group: max(applied.get(group, 0) for applied in known.values()) for group in self._groups}
        return {
            node: max((furthest[group] - applied.get(group, 0) for group in self._groups), default=0)
            for node, applied in known.items()
        }

    def best_successor(self, group: ReplicatedGroup) -> NodeId | None:
        """The voter that is least behind; None where there is no other that is connected."""
        lags, voters = self.lags(), group.replica.configuration().voters
        others = [(lags[node], node) for node in voters if node in lags and node != self._roster.node]
        return min(others)[1] if others else None

    def hear_stopping(self, peer: NodeId) -> None:
        if (link := self._links.by_peer.get(peer)) is not None:
            link.leaving = True
            self._stops(peer)

    def hear_positions(self, peer: NodeId, incarnation: str, positions: Positions) -> None:
        self._positions[peer] = positions.applied
        self.newest_members = max(self.newest_members, positions.members)
        if positions.format > self._host.format() and peer in (self._roster.others() or ()):
            self._host.request_format(min(positions.format, self._roster.local().formats[1]))
        for group_id, group in self._groups.items():
            if group_id in positions.questions:
                group.compare(positions.questions[group_id])
            if group_id in positions.checksums:
                group.comparison.hear(peer, incarnation, positions.checksums[group_id])
            group.followed()

    def have_applied(self, group_id: int, position: int, nodes: Collection[NodeId]) -> bool:
        """`GroupHost`'s."""
        known = self._positions
        return all(known[node].get(group_id, 0) >= position for node in nodes if node in known)

    def tell_applied(self, to: NodeId) -> None:
        """`GroupHost`'s."""
        self._host.send(CLUSTER_GROUP, to, Positions(self._own_positions(), members=self._roster.members_version))

    def lost(self, peer: NodeId) -> None:
        self._positions.pop(peer, None)
        for group in self._groups.values():
            group.comparison.forget(peer)

    def tick(self, now_ms: int) -> None:
        """Tell the others how far this node is, and what its stores come to."""
        if now_ms >= self._tell_ms:
            self._tell_ms = now_ms + POSITIONS_INTERVAL_MS
            self._host.request_format(self._find_common_format())
            questions = self._ask(now_ms)
            found = {group_id: group.comparison.checksum() for group_id, group in self._groups.items()}
            checksums = {group_id: checksum for group_id, checksum in found.items() if checksum is not None}
            members = self._roster.members_version
            message = Positions(self._own_positions(), questions, checksums, members, self._host.format())
            for link in self._links.by_peer.values():
                link.queue((CLUSTER_GROUP, message))
            self._host.schedule()

    def _ask(self, now_ms: int) -> dict[int, Question]:
        """Questions to all, this node included."""
        connected, questions = self.alive(), {}
        for group_id, group in self._groups.items():
            question = group.comparison.tick(now_ms, connected, group.leads())
            if question is not None:
                questions[group_id] = question
                group.compare(question)
        return questions

    def _find_common_format(self) -> int:
        """Return the newest format that every member is known to read.

        Only the leader of the cluster group decides, once it has applied its whole log. Another node may have an
        outdated list of members, and overlook one that runs an older release.
        """
        others, group = self._roster.others(), self._groups[CLUSTER_GROUP]
        if others is None or not group.leads() or group.applied_position < group.replica.status().last_position:
            return OLDEST
        links = [self._links.by_peer.get(node) for node in others]
        newest = [link.peer_formats[1] if link is not None and link.connected else OLDEST for link in links]
        return min([self._roster.local().formats[1], *newest])

    def _own_positions(self) -> dict[int, int]:
        return {group_id: group.applied_position for group_id, group in self._groups.items()}
