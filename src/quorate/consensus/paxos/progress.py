"""Tracks a Multi-Paxos leader's replication progress for one peer, which may accept slots out of order."""

from __future__ import annotations

from quorate.consensus.api.replica import NodeId
from quorate.consensus.common.progress import Progress, ProgressState


class SlotProgress(Progress):
    """A Multi-Paxos leader's record of the slots that one peer has: all up to `match_index`, plus `out_of_order`."""

    __slots__ = ("out_of_order", "sent_index")

    def __init__(self, peer: NodeId, next_index: int, max_in_flight_bytes: int) -> None:
        super().__init__(peer, next_index, max_in_flight_bytes)
        self.out_of_order: set[int] = set()
        """The slots that the peer has accepted beyond a gap after `match_index`."""
        self.sent_index = next_index - 1
        """The last slot that was sent to the peer, or that the current probe asks about."""

    def next_run(self, last_index: int) -> tuple[int, int]:
        """Return the first and last index of the next run of consecutive slots that the peer is not known to have."""
        first = self.next_index
        if not self.out_of_order:
            return first, last_index
        while first in self.out_of_order:
            first += 1
        last = first
        while last < last_index and last + 1 not in self.out_of_order:
            last += 1
        return first, min(last, last_index)

    def on_ack(self, first_index: int, last_index: int, acked_round: int, leader_last_index: int) -> bool:
        advanced = super().on_ack(first_index, last_index, acked_round, leader_last_index)
        self.sent_index = max(self.sent_index, self.next_index - 1)
        return advanced

    def has_entry(self, index: int) -> bool:
        return index <= self.match_index or index in self.out_of_order

    def _update_match(self, first_index: int, last_index: int) -> bool:
        if last_index <= self.match_index:
            return False
        if first_index > self.match_index + 1:
            previous_count = len(self.out_of_order)
            self.out_of_order.update(range(first_index, last_index + 1))
            return len(self.out_of_order) > previous_count
        self.match_index = last_index
        if self.out_of_order:
            while self.match_index + 1 in self.out_of_order:
                self.match_index += 1
            self.out_of_order = {index for index in self.out_of_order if index > self.match_index}
        return True

    def on_missing(self, first_index: int) -> None:
        """Record that the peer lacks the slot at `first_index`, and start probing there."""
        if self.state is ProgressState.REPLICATE or (self._in_flight and first_index >= self.next_index):
            self.window_bytes = 0
        if first_index <= self.match_index:
            self.match_index = first_index - 1
            self.out_of_order.clear()
        self.become_probe(first_index)

    def become_probe(self, next_index: int) -> None:
        super().become_probe(next_index)
        self.sent_index = next_index - 1

    def become_replicate(self) -> None:
        super().become_replicate()
        self.sent_index = self.match_index
