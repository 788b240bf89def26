"""What a leader believes about one peer's log, and how much it may send.

PROBE      what the peer lacks is being found out, and whether it takes entries there at all: one
           message, repeated no faster than heartbeats are due.
REPLICATE  it is known: entries are sent as they come, before earlier ones are acknowledged.
SNAPSHOT   the peer needs entries that are gone: nothing is sent until its snapshot went over.

            loss, connection lost         took an entry, or lacks none
    REPLICATE -----------------------> PROBE ----------------> REPLICATE
                    too far behind  |    ^  sent, or failed
                                    +-> SNAPSHOT --+

That a peer answers is not enough to leave PROBE.  A node whose disk is full loses what
carries entries and answers heartbeats: it would be sent `max_bytes_in_flight` after
each of them, for nothing.  Nor does one entry that it took prove that it takes the next
megabytes.  So what is found lost closes the window, which leaves single entries, and what
the peer takes opens it again (as TCP's slow start does): what can be lost next is in
proportion to what was taken since.
"""

from __future__ import annotations

import enum
from collections import deque

from quorate.consensus.api.replica import NodeId


class Flow(enum.Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """The peer holds all of the leader's log through `match_position`, durably; `next_position` is sent next."""

    __slots__ = (
        "_sent",
        "bytes_in_flight",
        "commit_told",
        "flow",
        "match_position",
        "match_round",
        "max_bytes_in_flight",
        "next_position",
        "peer",
        "probe_due",
        "retry_ms",
        "window_bytes",
    )

    def __init__(self, peer: NodeId, next_position: int, max_bytes_in_flight: int) -> None:
        self.peer = peer
        self.flow = Flow.PROBE
        self.match_position = 0
        self.match_round = 0
        """The newest round when the peer vouched for something: a complaint that answers an earlier one is old."""
        self.next_position = next_position
        self.probe_due = False
        """In PROBE: entries may be sent again, as soon as the peer says that it lacks nothing before them."""
        self.commit_told = 0
        """The commit position that the last message to the peer let it reach."""
        self.bytes_in_flight = 0
        self.max_bytes_in_flight = max_bytes_in_flight
        self.window_bytes = max_bytes_in_flight
        """How many bytes may be in flight, and in one message; a message of one entry always may."""
        self.retry_ms: int | None = None
        """In SNAPSHOT, where the transfer failed: when to try another, should the peer be heard from."""
        self._sent: deque[tuple[int, int, int]] = deque()
        """(first position, last position, bytes) of each message with entries that is not acknowledged."""

    def acknowledged(self, first_position: int, last_position: int, answered_round: int, end_position: int) -> bool:
        """The peer vouches for these entries; whether that was news.  Answers may be late and out of order.

        `end_position` is the end of the leader's log.
        """
        is_news = self._note(first_position, last_position)
        if is_news:
            self.match_round = max(self.match_round, answered_round)
            sent = self._sent
            while sent and self.holds(sent[0][1]) and self.holds(sent[0][0]):
                size = sent.popleft()[2]
                self.bytes_in_flight -= size
                self.window_bytes = min(self.window_bytes + size, self.max_bytes_in_flight)
        if self.flow is Flow.PROBE and self.next_position <= self.match_position + 1:
            took_entry = self.holds(self.next_position)
            if took_entry or self.next_position > end_position:
                self.flow = Flow.REPLICATE
                self._forget_sent()  # all that is not acknowledged is sent anew
        if self.next_position <= self.match_position:
            self.next_position = self.match_position + 1
        return is_news

    def _note(self, first_position: int, last_position: int) -> bool:
        """In a log without holes, whoever holds an entry holds all before it."""
        if last_position <= self.match_position:
            return False
        self.match_position = last_position
        return True

    def holds(self, position: int) -> bool:
        return position <= self.match_position

    def rejected(self, rejected_position: int, agreed_position: int, answered_round: int) -> bool:
        """The peer's log differs at one position and may agree at another: probe behind that.

        False where nothing is to be sent for it: the answer is old, or a snapshot is on its way.
        """
        if self.flow is Flow.SNAPSHOT:
            return False
        if rejected_position <= self.match_position:
            if answered_round <= self.match_round:
                return False  # maybe said before it had acknowledged this
            # It came back with less than it had acknowledged: its newest block was damaged
            # after its sync and passed for a torn tail, or a TRUNC came twice.  What is
            # committed stays so; the peer is not counted until it has those entries again.
            self.match_position = 0
        elif self.flow is Flow.PROBE and rejected_position != self.next_position - 1:
            return False  # an answer to an earlier probe
        if self.flow is Flow.REPLICATE:
            self.window_bytes = 0
        self.probe(max(self.match_position, min(agreed_position, rejected_position - 1)) + 1)
        return True

    def sent(self, first_position: int, last_position: int, size: int) -> None:
        """Entries first ... last are on their way.

        In REPLICATE what follows is sent without waiting; in PROBE this takes the place of
        the probe before.
        """
        assert self.flow is not Flow.SNAPSHOT and last_position >= self.next_position
        if self.flow is Flow.PROBE:
            self._forget_sent()
            self.probe_due = False
            self.next_position = first_position
        else:
            self.next_position = last_position + 1
        self._sent.append((first_position, last_position, size))
        self.bytes_in_flight += size

    def has_room(self) -> bool:
        """In REPLICATE: whether another message may be sent now."""
        return not self._sent or self.bytes_in_flight < self.window_bytes

    def agreed(self) -> None:
        """In PROBE the peer lacks nothing before: the last probe, if any, was lost or is slow."""
        assert self.flow is Flow.PROBE
        if self._sent:
            self.window_bytes = 0

    def probe(self, next_position: int) -> None:
        """Find out what the peer lacks from here on; whatever was in flight counts as lost."""
        assert next_position > self.match_position
        self.flow = Flow.PROBE
        self.next_position = next_position
        self.commit_told = 0
        self._forget_sent()

    def _forget_sent(self) -> None:
        self._sent.clear()
        self.bytes_in_flight = 0

    def resume(self) -> None:
        """The snapshot is in place there: go on behind it."""
        assert self.flow is Flow.SNAPSHOT
        self.flow = Flow.REPLICATE
        self.next_position = self.match_position + 1

    def await_snapshot(self) -> None:
        self.retry_ms = None
        self.probe(self.match_position + 1)
        self.flow = Flow.SNAPSHOT
