"""Tracks a leader's replication progress and flow control window for one peer.

A peer is in one of three states:

- In `PROBE`, the leader is finding out which entries the peer lacks and whether it accepts them. The leader keeps one
  message in flight and repeats it at most once per heartbeat interval.
- In `REPLICATE`, the leader knows where the logs match and pipelines entries without waiting for acknowledgements.
- In `SNAPSHOT`, the peer needs compacted entries. The leader sends no entries until the snapshot has arrived.

```text
           rejection or disconnect          entry accepted, or none missing
REPLICATE -------------------------> PROBE ---------------------------------> REPLICATE
                                     |   ^
                   entries compacted |   | snapshot sent
                                     v   |
                                    SNAPSHOT
```

A response alone is not enough to leave `PROBE`. A node with a full disk drops messages that carry entries but still
responds to heartbeats, so the leader would waste `max_in_flight_bytes` on it after every heartbeat. One accepted entry
does not prove that the peer will accept the next megabytes either. A detected loss therefore shrinks the window to a
single entry, and each acknowledgement grows it by the acknowledged bytes, as in TCP slow start. The amount of data at
risk stays proportional to the amount accepted since the last loss.
"""

from __future__ import annotations

import enum
from collections import deque

from quorate.consensus.api.replica import NodeId


class ProgressState(enum.Enum):
    """The mode in which a leader replicates to a peer: probing, pipelining or sending a snapshot."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """A leader's replication progress for one peer: how far its log matches, and which messages are in flight.

    The peer has durably stored the leader's log up to `match_index`. `next_index` is the next entry to send.
    """

    __slots__ = (
        "_in_flight",
        "bytes_in_flight",
        "match_index",
        "match_round",
        "max_in_flight_bytes",
        "next_index",
        "peer",
        "probe_due",
        "sent_commit_index",
        "snapshot_retry_ms",
        "state",
        "window_bytes",
    )

    def __init__(self, peer: NodeId, next_index: int, max_in_flight_bytes: int) -> None:
        self.peer = peer
        self.state = ProgressState.PROBE
        self.match_index = 0
        self.match_round = 0
        """The heartbeat round of the latest acknowledgement that made progress. Rejections from earlier rounds are
        stale.
        """
        self.next_index = next_index
        self.probe_due = False
        """In `PROBE`, whether entries may be sent again as soon as the peer confirms that it has all earlier ones."""
        self.sent_commit_index = 0
        """The commit index that the peer can reach with the last message sent to it."""
        self.bytes_in_flight = 0
        self.max_in_flight_bytes = max_in_flight_bytes
        self.window_bytes = max_in_flight_bytes
        """The current limit on bytes in flight and bytes per message. A single entry is always allowed."""
        self.snapshot_retry_ms: int | None = None
        """In `SNAPSHOT` after a failed transfer, the earliest time to retry once the peer responds."""
        self._in_flight: deque[tuple[int, int, int]] = deque()
        """The (first index, last index, bytes) of each unacknowledged message that carries entries."""

    def on_ack(self, first_index: int, last_index: int, acked_round: int, leader_last_index: int) -> bool:
        """Record that the peer has stored the given range of entries, and return whether that is new information.

        Acknowledgements may arrive late and out of order.
        """
        advanced = self._update_match(first_index, last_index)
        if advanced:
            self.match_round = max(self.match_round, acked_round)
            in_flight = self._in_flight
            while in_flight and self.has_entry(in_flight[0][1]) and self.has_entry(in_flight[0][0]):
                size = in_flight.popleft()[2]
                self.bytes_in_flight -= size
                self.window_bytes = min(self.window_bytes + size, self.max_in_flight_bytes)
        if self.state is ProgressState.PROBE and self.next_index <= self.match_index + 1:
            accepted_probe = self.has_entry(self.next_index)
            if accepted_probe or self.next_index > leader_last_index:
                self.state = ProgressState.REPLICATE
                self._reset_in_flight()  # All unacknowledged entries will be sent again.
        if self.next_index <= self.match_index:
            self.next_index = self.match_index + 1
        return advanced

    def _update_match(self, first_index: int, last_index: int) -> bool:
        """Record an acknowledged range and return whether it is new.

        In a gapless log, it implies all earlier entries.
        """
        if last_index <= self.match_index:
            return False
        self.match_index = last_index
        return True

    def has_entry(self, index: int) -> bool:
        return index <= self.match_index

    def on_reject(self, rejected_index: int, hint_index: int, acked_round: int) -> bool:
        """Record that the peer's log differs at `rejected_index`, and prepare to probe after `hint_index`.

        Return `False` if no probe should be sent, because the rejection is stale or a snapshot is in flight.
        """
        if self.state is ProgressState.SNAPSHOT:
            return False
        if rejected_index <= self.match_index:
            if acked_round <= self.match_round:
                return False  # The rejection may predate the acknowledgement.
            # The peer has lost entries that it acknowledged. Either its newest WAL block was corrupted after the sync
            # and mistaken for a torn tail, or it received a ZAB TRUNC twice. Committed entries stay committed, but the
            # peer does not count toward a quorum until it has stored them again.
            self.match_index = 0
        elif self.state is ProgressState.PROBE and rejected_index != self.next_index - 1:
            return False  # This is the response to an earlier probe.
        if self.state is ProgressState.REPLICATE:
            self.window_bytes = 0
        self.become_probe(max(self.match_index, min(hint_index, rejected_index - 1)) + 1)
        return True

    def on_send(self, first_index: int, last_index: int, size: int) -> None:
        """Record that the entries from `first_index` to `last_index` are in flight.

        In `REPLICATE`, this advances `next_index` without waiting for an acknowledgement. In `PROBE`, the message
        replaces the previous probe.
        """
        assert self.state is not ProgressState.SNAPSHOT and last_index >= self.next_index
        if self.state is ProgressState.PROBE:
            self._reset_in_flight()
            self.probe_due = False
            self.next_index = first_index
        else:
            self.next_index = last_index + 1
        self._in_flight.append((first_index, last_index, size))
        self.bytes_in_flight += size

    def can_send(self) -> bool:
        """Return whether the window allows another message in the `REPLICATE` state."""
        return not self._in_flight or self.bytes_in_flight < self.window_bytes

    def on_probe_point_confirmed(self) -> None:
        """Record that the peer has all entries before `next_index`.

        If a probe is still unacknowledged, it was lost or is slow, so the window shrinks to a single entry.
        """
        assert self.state is ProgressState.PROBE
        if self._in_flight:
            self.window_bytes = 0

    def become_probe(self, next_index: int) -> None:
        """Start probing at `next_index`, and treat all messages in flight as lost."""
        assert next_index > self.match_index
        self.state = ProgressState.PROBE
        self.next_index = next_index
        self.sent_commit_index = 0
        self._reset_in_flight()

    def _reset_in_flight(self) -> None:
        self._in_flight.clear()
        self.bytes_in_flight = 0

    def become_replicate(self) -> None:
        """Resume replication after the peer has installed the snapshot."""
        assert self.state is ProgressState.SNAPSHOT
        self.state = ProgressState.REPLICATE
        self.next_index = self.match_index + 1

    def become_snapshot(self) -> None:
        """Stop sending entries until the peer has received a snapshot."""
        self.snapshot_retry_ms = None
        self.become_probe(self.match_index + 1)
        self.state = ProgressState.SNAPSHOT
