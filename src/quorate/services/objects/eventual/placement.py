"""Maps each slot to the nodes that hold its eventually consistent objects, according to the last known slot map.

Nodes may disagree about that for any length of time. A write on a former replica is not lost, because of `handoff`.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass

from quorate.consensus.api.replica import NodeId
from quorate.services.common.shard_map import ShardId
from quorate.services.sharded import RouterHost


@dataclass(frozen=True, slots=True)
class ReplicatedRange:
    """The slots from `start` up to but excluding `end`, and the nodes that hold their shard."""

    start: int
    end: int
    shard: ShardId
    is_local: bool
    """Whether this node is one of the replicas."""
    peers: tuple[NodeId, ...]
    """The other replicas."""

    @property
    def replica_count(self) -> int:
        return len(self.peers) + self.is_local


class Placement:
    """One node's view of the replicas of every slot range."""

    def __init__(self, host: RouterHost) -> None:
        self._host = host
        self.ranges: list[ReplicatedRange] = []
        self._starts: list[int] = []

    def refresh(self) -> bool:
        """Read the slot map and the replica sets again, and return whether they have changed."""
        node_id, ranges = self._host.node_id, []
        for slots in self._host.shard_map().ranges:
            nodes = self._host.replicas(slots.shard)
            peers = tuple(sorted([node for node in nodes if node != node_id]))
            ranges.append(ReplicatedRange(slots.start, slots.end, slots.shard, node_id in nodes, peers))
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
