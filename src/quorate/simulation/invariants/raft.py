"""Checks Raft's rules for voting, committing and persisting before sending, in the step that breaks them.

They add to the invariants in `common`. Without them, a bug would show only if a crash or an unlucky election happened
to expose it.

- "durable before sent": A node sends no term, vote or acknowledgement before it is durable.
- "one vote per term": A node votes for at most one candidate per term.
- "election by votes": The leader of a term has votes from a quorum. Pre-votes do not count.
- "election restriction": A node grants votes and pre-votes only to candidates whose log is at least as up to date as
  its own. Once an entry is committed, no node without it could win an election (Raft paper, section 5.4.1; figure 8
  shows how this can go wrong).
- "commit from earlier term": A leader commits entries from earlier terms only by committing an entry from its own term
  (section 5.4.2).
- "durable quorum": An entry that a leader announces as committed is durable on a quorum, whichever node applies it
  first.
- "log matching": When an entry is replaced, all entries after it are truncated.
- "read index": See `leader_reads` and `follower_reads`.
- "leadership transfer" and "pre-vote": See `elections`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

from quorate.consensus.api.records import Entry, Record, SaveEntry
from quorate.consensus.api.replica import Effects, Event, NodeId, Receive, Role, Send, Status
from quorate.consensus.raft.hard_state import decode_hard_state
from quorate.consensus.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Commit,
    RaftMessage,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from quorate.simulation.invariants.common import GroupInvariants, NodeIncarnation, NodeView, describe_entry
from quorate.simulation.invariants.durable_log import LogModel
from quorate.simulation.invariants.elections import PreVoteChecker, check_leadership_transfer, find_stale_electable
from quorate.simulation.invariants.follower_reads import FollowerReadChecker
from quorate.simulation.invariants.leader_reads import LeaderReadChecker
from quorate.simulation.runtime.violation import Violation


@dataclass(slots=True)
class _LeaderTerm:
    """The Raft invariant checker's record of one leader's term: its log state when elected, and its read checker."""

    term: int
    noop_index: int
    commit_index: int
    """The commit index that the leader had learned as a follower."""
    reads: LeaderReadChecker


class RaftInvariants:
    """Checks the Raft invariants of one group. Each step must be passed to the common checker `group` first."""

    def __init__(self, group: GroupInvariants) -> None:
        self.counts = {"leadership transfers": 0}
        self._group = group
        self._checked_index = len(group.committed)
        """The committed log has been checked through this index."""
        self._decode_state = cache(decode_hard_state)
        """Maps each encoded hard state to its (term, vote)."""
        self._saved_states: dict[NodeId, tuple[NodeView, bytes | None]] = {}
        """The hard state that each node saved last, with the view of the process that saved it."""
        self._votes: dict[tuple[int, NodeIncarnation], NodeId | None] = {}
        """Maps (term, voter) to the candidate voted for, across restarts. A new incarnation is a different voter."""
        self._candidate_logs: dict[tuple[int, NodeId, bool], tuple[int, int]] = {}
        """Maps (term, candidate, is pre-vote) to the highest (last term, last index) in the candidate's vote
        requests.
        """
        self._leader_terms: dict[NodeId, _LeaderTerm] = {}
        """Each node's latest term as leader."""
        self._pre_votes = PreVoteChecker()
        self._follower_reads = FollowerReadChecker(group.counts)

    def on_step(self, node: NodeId, event: Event, effects: Effects, status: Callable[[], Status]) -> None:
        """Check one step of a replica.

        Messages that are sent immediately may depend only on state that is already durable. The node is responsible for
        holding back `messages_after_persist`, so their durability is not checked here.
        """
        view = self._group.views[node]
        if type(event) is Receive:
            received = event.message
            if type(received) is AppendEntries:
                self._pre_votes.on_leader_message(view, event.sender, received.term)
            elif type(received) is RequestVote and received.pre_vote:
                self._pre_votes.on_request_received(view, effects)
            elif type(received) is ReadIndexResponse:
                self._follower_reads.on_response(view, received.read_nonce, effects)
        if effects.records:
            self._check_vote(view)
            self._check_log_end(view, effects.records[-1])
        leadership = effects.leadership
        if leadership is not None and leadership.role is Role.LEADER:
            self._on_elected(view, leadership.term, status().commit_index)
        if view.leadership.role is Role.LEADER:
            self._check_leader_step(view, event, effects, status)
        for send in effects.messages:
            message = send.message
            if type(message) is AppendEntries and message.term <= self._decode_state(view.durable.state)[0]:
                continue  # the most frequent message, and only its term must be durable
            self._check_outgoing(view, send, status)
            acked_entry = (
                view.written.entries.get(message.match_index) if isinstance(message, AppendEntriesResponse) else None
            )
            self.check_durable_before_send(node, send, view.durable, acked_entry)
        for send in effects.messages_after_persist:
            self._check_outgoing(view, send, status)
        if len(self._group.committed) != self._checked_index:
            self._checked_index = len(self._group.committed)
            last = self._group.committed[-1]
            if view.leadership.role is Role.LEADER and last.term < view.leadership.term:
                self._check_earlier_term_commit(view, last)
            self._check_no_stale_node_electable(last)

    def _check_vote(self, view: NodeView) -> None:
        state = view.written.state
        saved_view, saved = self._saved_states.get(view.node, (None, None))
        if saved_view is not view:
            saved = view.durable.state
        elif saved is state:
            return
        self._saved_states[view.node] = (view, state)
        (previous_term, previous_vote), (term, vote) = self._decode_state(saved), self._decode_state(state)
        self._votes[term, (view.node, view.incarnation)] = vote
        if term < previous_term or (term == previous_term and previous_vote not in (None, vote)):
            raise Violation(
                "one vote per term",
                f"node {view.node} saved vote {vote} in term {term} after vote {previous_vote} in term {previous_term}",
            )

    def _check_log_end(self, view: NodeView, last: Record) -> None:
        """Check that the last entry written is the end of the log. Raft truncates before it replaces an entry."""
        if isinstance(last, SaveEntry) and last.entry.index != view.written.end_index:
            raise Violation(
                "log matching",
                f"node {view.node} wrote {describe_entry(last.entry)}, but its log continues to index "
                f"{view.written.end_index}",
            )

    # --- elections ---------------------------------------------------------------------------

    def _on_elected(self, view: NodeView, term: int, commit_index: int) -> None:
        node = view.node
        previous = self._leader_terms.get(node)
        if previous is not None and previous.term == term:
            return  # the existing leader has only become ready
        self._leader_terms[node] = _LeaderTerm(
            term,
            view.written.end_index,
            commit_index,
            LeaderReadChecker(term, view.written.end_index, self._group.counts),
        )
        voters = [voter[0] for voter in view.voter_incarnations if self._votes.get((term, voter)) == node]
        if not view.quorum.is_quorum(voters):
            raise Violation(
                "election by votes", f"node {node} became the leader of term {term} with votes from only nodes {voters}"
            )

    def _check_outgoing(self, view: NodeView, send: Send, status: Callable[[], Status]) -> None:
        message = send.message
        if type(message) is ReadIndexRequest:
            self._follower_reads.on_request_sent(view, message.read_nonce)
        elif type(message) is TimeoutNow:
            self.counts["leadership transfers"] += 1
            check_leadership_transfer(self._group, view, send.to)
        elif type(message) is RequestVote:
            self._check_vote_message(view, send.to, message)
            if message.pre_vote:
                self._pre_votes.on_request_sent(view, message.term)
            elif not message.transfer:
                self._pre_votes.on_campaign(view, message.term, view.quorum)
        elif type(message) is RequestVoteResponse:
            self._check_vote_message(view, send.to, message)
            if message.pre_vote and message.granted:
                self._pre_votes.on_grant(view, send.to, message.term, status)

    def _check_vote_message(self, view: NodeView, to: NodeId, message: RequestVote | RequestVoteResponse) -> None:
        """Check a vote request or response, which is sent either now or once all pending writes are durable."""
        node, term, pre_vote = view.node, message.term, message.pre_vote
        if isinstance(message, RequestVote):
            last_log = (message.last_term, message.last_index)
            previous = self._candidate_logs.get((term, node, pre_vote), last_log)
            self._candidate_logs[term, node, pre_vote] = max(last_log, previous)
            candidate = node
        elif message.granted:
            candidate_log, voter_log = (
                self._candidate_logs.get((term, to, pre_vote)),
                _last_term_and_index(view.written),
            )
            if candidate_log is not None and candidate_log < voter_log:
                raise Violation(
                    "election restriction",
                    f"node {node}, whose log ends at (term, index) {voter_log}, sent {message} to node {to}, whose "
                    f"log ends at {candidate_log}",
                )
            candidate = to
        else:
            return
        state = self._decode_state(view.written.state)
        if not pre_vote and state != (term, candidate):
            raise _not_durable_violation(
                node, Send(to, message), f"while the last (term, vote) that it wrote is {state}"
            )

    # --- leaders ---------------------------------------------------------------------------------------

    def _check_leader_step(self, view: NodeView, event: Event, effects: Effects, status: Callable[[], Status]) -> None:
        leader_term = self._leader_terms[view.node]
        if not view.leadership.ready:
            self._check_commit_before_noop(view, leader_term, status().commit_index)
        leader_term.reads.on_step(view, event, effects, status)
        for send in effects.messages:
            message = send.message
            if (type(message) is AppendEntries or type(message) is Commit) and message.commit_index > len(
                self._group.committed
            ):
                self._group.learn_commit(view.node, message.commit_index)

    def _check_commit_before_noop(self, view: NodeView, leader_term: _LeaderTerm, index: int) -> None:
        """Check that a leader that is not ready has not advanced its commit index to an `index` before its no-op."""
        if leader_term.commit_index < index < leader_term.noop_index:
            raise Violation(
                "commit from earlier term",
                f"node {view.node}, the leader of term {leader_term.term}, committed index {index} before its no-op "
                f"entry at {leader_term.noop_index}",
            )

    def _check_earlier_term_commit(self, view: NodeView, last: Entry) -> None:
        """Check that a leader that is the first to deliver an earlier term's entry has its no-op on a quorum."""
        leader_term = self._leader_terms[view.node]
        if last.index <= leader_term.commit_index:
            return
        entry = view.written.entries.get(leader_term.noop_index)
        if entry is not None and not view.quorum.is_quorum(self._group.durable_holders(entry, view.voter_incarnations)):
            raise Violation(
                "commit from earlier term",
                f"node {view.node}, the leader of term {leader_term.term}, committed {describe_entry(last)} before "
                f"its no-op entry {describe_entry(entry)} was on a quorum",
            )

    # --- outgoing messages ---------------------------------------------------------------------------------

    def check_durable_before_send(self, node: NodeId, send: Send, durable: LogModel, acked_entry: Entry | None) -> None:
        """Check that a message that is leaving the node reports only state that is in `durable`.

        `acked_entry` is the entry at the index that the message acknowledges, or None if a snapshot covers that index.
        """
        message = send.message
        assert isinstance(message, RaftMessage), message
        term, voted_for = self._decode_state(durable.state)
        if term < message.term and not (isinstance(message, RequestVote | RequestVoteResponse) and message.pre_vote):
            # Pre-votes are exempt because they refer to a term that has not started yet.
            raise _not_durable_violation(node, send, f"while its durable term is {term}")
        if isinstance(message, AppendEntriesResponse):
            if message.match_index > durable.compacted.index and term == message.term:
                entry = durable.entries.get(message.match_index)
                if entry is None or entry != (acked_entry or entry):
                    raise _not_durable_violation(
                        node,
                        send,
                        f"while its durable entry at that index is {None if entry is None else describe_entry(entry)}",
                    )
        elif term == message.term:
            if isinstance(message, RequestVote) and not message.pre_vote and voted_for != node:
                raise _not_durable_violation(node, send, f"while its durable vote is for {voted_for}")
            if (
                isinstance(message, RequestVoteResponse)
                and message.granted
                and not message.pre_vote
                and voted_for != send.to
            ):
                raise _not_durable_violation(node, send, f"while its durable vote is for {voted_for}")

    def _check_no_stale_node_electable(self, last: Entry) -> None:
        """Check that no node that lacks the last committed entry could get votes from a quorum."""
        if stale := find_stale_electable(self._group, last, _last_term_and_index):
            candidate, voters = stale
            raise Violation(
                "election restriction",
                f"{describe_entry(last)} was committed, but nodes {voters} could elect node {candidate}, "
                "which does not have it",
            )


def _last_term_and_index(records: LogModel) -> tuple[int, int]:
    """Return the term and index of the last entry, which voters compare to decide which log is more up to date."""
    term = records.term_at(records.end_index)
    assert term is not None, "Raft's logs have no holes"
    return term, records.end_index


def _not_durable_violation(node: NodeId, send: Send, detail: str) -> Violation:
    return Violation("durable before sent", f"node {node} sent {send.message} to node {send.to} {detail}")
