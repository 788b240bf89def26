"""Maps each slot to the nodes that hold its eventually consistent objects, according to the last known slot map.

Nodes may disagree about that for any length of time. A write on a former replica is not lost, because of a handoff.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.eventual.views import View
from quorate.services.sharded import RouterHost

INCARNATION_CHARS: Final = 8


@dataclass(frozen=True, slots=True)
class ReplicatedRange:
    """The slots from `start` up to but excluding `end`, and the nodes that hold their shard."""

    start: int
    end: int
    shard: ShardId
    is_local: bool
    """Whether this node is one of the replicas."""
    peers: tuple[NodeId, ...]
    """The other replicas, without the members that have never started."""
    view: View
    """It is empty while this node does not know the members."""


class Placement:
    """One node's view of the replicas of every slot range."""

    def __init__(self, host: RouterHost) -> None:
        self._host = host
        self.ranges: list[ReplicatedRange] = []
        self.members: dict[NodeId, str] = {}
        """The members that have joined, in the form in which a `View` lists them."""
        self._starts: list[int] = []

    def refresh(self) -> bool:
        """Read the slot map and the replica sets again, and return whether they have changed."""
        node_id, ranges = self._host.node_id, []
        members = self.members = {node: name[:INCARNATION_CHARS] for node, name in self._host.incarnations().items()}
        for slots in self._host.shard_map().ranges:
            nodes = sorted(self._host.replicas(slots.shard))
            peers = tuple([node for node in nodes if node != node_id and (node in members or not members)])
            joined = [node for node in nodes if node in members]
            voters = self._host.voters(slots.shard)
            view = View(
                {node: members[node] for node in joined if node in voters},
                {node: members[node] for node in joined if node not in voters},
            )
            ranges.append(ReplicatedRange(slots.start, slots.end, slots.shard, node_id in nodes, peers, view))
        if ranges == self.ranges:
            return False
        self.ranges, self._starts = ranges, [slots.start for slots in ranges]
        return True

    def range_of(self, slot: int) -> ReplicatedRange:
        return self.ranges[bisect_right(self._starts, slot) - 1]

    def local_parts(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the parts of a slot range that this node holds."""
        overlapping = self.ranges[bisect_right(self._starts, start) - 1 : bisect_right(self._starts, end - 1)]
        return [(max(start, slots.start), min(end, slots.end)) for slots in overlapping if slots.is_local]
