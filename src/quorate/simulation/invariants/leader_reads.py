"""Checks that a leader confirms a read only with a current read index and after a quorum answers a new heartbeat.

The rule is from section 6.4 of the Raft thesis, and the other protocols follow it too. The read index must be at least
the index of the leader's no-op entry, and at least the leader's commit index when the read was requested. A quorum must
also have acknowledged a heartbeat round that began after the request. A follower's request counts as its
acknowledgement for that read only, if it is from the leader's term and from the voter's current incarnation. Violations
are reported as "read index".

Without this check, a bug would show only when a read actually missed an entry that another leader had committed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from quorate.consensus.api.replica import Effects, Event, Message, NodeId, ReadIndex, Receive, Status
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.raft import messages as raft
from quorate.consensus.zab import messages as zab
from quorate.simulation.invariants.common import CoverageCounts, NodeIncarnation, NodeView
from quorate.simulation.runtime.violation import Violation

ROUND_ACKS: Final = (
    raft.AppendEntriesResponse,
    raft.AppendEntriesRejection,
    paxos.Accepted,
    paxos.Missing,
    zab.Ack,
    zab.OutOfSync,
)
"""Message types that acknowledge one of the leader's heartbeat rounds."""
ROUND_MESSAGES: Final = (raft.AppendEntries, paxos.Accept, zab.LeaderMessage)
"""Message types that carry the leader's current heartbeat round."""
READ_REQUESTS: Final = (raft.ReadIndexRequest, paxos.ReadIndexRequest, zab.ReadIndexRequest)
READ_RESPONSES: Final = (raft.ReadIndexResponse, paxos.ReadIndexResponse, zab.ReadIndexResponse)


@dataclass(frozen=True, slots=True)
class _Request:
    """The leader's round and commit index when a read index request arrived."""

    round: int
    commit_index: int
    confirmed_by: NodeIncarnation | None
    """The follower that sent the request, if it did so in the leader's term."""


class LeaderReadChecker:
    """Checks that a simulated leader confirms reads only with a current read index and a new heartbeat quorum.

    An instance covers one term. Call `on_step` for every step, including the first.
    """

    def __init__(self, term: int, noop_index: int, counts: CoverageCounts) -> None:
        self._term = term
        self._noop_index = noop_index
        self._counts = counts
        self._round = 0
        """The latest round that the leader has sent."""
        self._acked_rounds: dict[NodeId, int] = {}
        """The latest round that each peer has acknowledged."""
        self._requests: dict[tuple[int | None, int], _Request] = {}
        """Maps (nonce, read ID) to the first arrival of the request. Local reads have the nonce None."""

    def on_step(self, view: NodeView, event: Event, effects: Effects, status: Callable[[], Status]) -> None:
        if type(event) is ReadIndex:
            self._requests.setdefault((None, event.read_id), _Request(self._round, status().commit_index, None))
        elif type(event) is Receive:
            message = event.message
            if isinstance(message, ROUND_ACKS):
                term = term_of(message)
                self._counts.stale_term_responses += term < self._term
                if term == self._term and message.round > self._acked_rounds.get(event.sender, 0):
                    self._acked_rounds[event.sender] = message.round
            elif isinstance(message, READ_REQUESTS):
                key = (message.read_nonce, message.read_id)
                sender = (event.sender, event.incarnation) if term_of(message) == self._term else None
                self._requests.setdefault(key, _Request(self._round, status().commit_index, sender))
        for send in effects.messages:
            message = send.message
            if isinstance(message, ROUND_MESSAGES):
                self._round = message.round
            elif isinstance(message, READ_RESPONSES) and message.index >= 0:
                self._check_confirmed_read(view, (message.read_nonce, message.read_id), message.index)
        for read in effects.reads_confirmed:
            self._check_confirmed_read(view, (None, read.read_id), read.index)

    def _check_confirmed_read(self, view: NodeView, key: tuple[int | None, int], index: int) -> None:
        """Check a read that the leader confirms.

        Local reads that were requested while it was a follower are skipped.
        """
        request = self._requests.get(key)
        if request is None:
            return
        request_round, request_commit_index = request.round, request.commit_index
        if index < max(self._noop_index, request_commit_index):
            raise Violation(
                "read index",
                f"node {view.node}, the leader of term {self._term}, confirmed a read at index {index}, but its no-op "
                f"entry is at {self._noop_index} and its commit index was {request_commit_index} when the read was "
                "requested",
            )
        acked_by = [
            view.node,
            *(peer for peer, acked_round in self._acked_rounds.items() if acked_round > request_round),
        ]
        if request.confirmed_by is not None and request.confirmed_by in view.voter_incarnations:
            acked_by.append(request.confirmed_by[0])
        if not view.quorum.is_quorum(acked_by):
            raise Violation(
                "read index",
                f"node {view.node}, the leader of term {self._term}, confirmed a read requested in round "
                f"{request_round}, but only nodes {acked_by} have acknowledged a later round",
            )


def term_of(message: Message) -> int:
    """Return the term, ballot or epoch in which a message was sent."""
    if isinstance(message, raft.RaftMessage):
        return message.term
    if isinstance(message, paxos.PaxosMessage):
        return message.ballot
    assert isinstance(message, zab.ZabMessage), message
    return message.epoch
