"""Checks Multi-Paxos's rules for promises, accepted values and chosen values, in the step that breaks them.

They add to the invariants in `common`. A value is identified by its slot and by the ballot in which it was first
proposed, which is the entry's term.

- "promise": The promised ballot never decreases. A slot is accepted only in the promised ballot, which is never lower
  than the ballot in which that slot was accepted before. A promise reports every accepted value with its ballot (P1b),
  except for values that the acceptor knows to be chosen.
- "one value per ballot": All acceptors that accept a slot in the same ballot accept the same value.
- "chosen value": Once a phase 2 quorum has durably accepted a value in one ballot, no acceptor accepts a different
  value for that slot in a later ballot (Paxos Made Simple, section 2.2, P2b and P2a).
- "chosen by a quorum": A value that is treated as chosen was durably accepted by a phase 2 quorum in a single ballot.
- "election by promises": The leader of a ballot has durable promises for it from a phase 1 quorum.
- "durable before sent": A node sends no message that reports a promise or an acceptance before it is durable.
- "durable quorum": A value that a leader announces as chosen is durable on a quorum, whichever node applies it first.
- "read index": See `leader_reads` and `follower_reads`.
- "leadership transfer" and "pre-vote": See `elections`.

The common "durability" check verifies that promises and acceptances survive a restart, so the checks here can simply
continue from the recovered state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache

from quorate.consensus.api.membership import Configuration, is_configuration
from quorate.consensus.api.records import CompactedThrough, Entry, Record, SaveEntry, SaveState
from quorate.consensus.api.replica import Effects, Event, NodeId, Persisted, Receive, Role, Send, Status
from quorate.consensus.paxos.ballots import owner_of
from quorate.consensus.paxos.hard_state import HardState, decode_hard_state
from quorate.consensus.paxos.messages import (
    Accept,
    Accepted,
    Chosen,
    PaxosMessage,
    Prepare,
    PreVote,
    PreVoteResponse,
    Promise,
    ReadIndexRequest,
    ReadIndexResponse,
    TimeoutNow,
)
from quorate.simulation.invariants.common import NodeIncarnation, NodeView, describe_entry
from quorate.simulation.invariants.durable_log import LogModel
from quorate.simulation.invariants.elections import PreVoteChecker, check_leadership_transfer
from quorate.simulation.invariants.follower_reads import FollowerReadChecker
from quorate.simulation.invariants.leader_reads import LeaderReadChecker
from quorate.simulation.invariants.paxos_common import PaxosGroupInvariants
from quorate.simulation.runtime.violation import Violation

COVERAGE_KEYS = (
    "phase 1 with open slots",
    "values reproposed",
    "gaps filled",
    "slots accepted out of order",
    "void entries",
    "leadership transfers",
    "configurations learned in phase 1",
)
"""The names of the coverage counters specific to Multi-Paxos."""

MAX_ACCEPTED_SLOTS_CHECKED = 20
"""Only about this many slots at the end of an `Accepted` message are checked, because its range can span the whole log
and mostly repeats that of earlier messages.
"""


@dataclass(slots=True)
class _AcceptorView:
    """The Paxos invariant checker's view of one node's promises and acceptances, both written and durable."""

    view: NodeView
    state: HardState
    """The hard state as written, which may not be durable yet."""
    ballots: dict[int, int]
    """Maps each slot to the ballot in which its written value was accepted."""
    terms: dict[int, int]
    """Maps each slot to the term of its written value."""
    durable_state: HardState
    durable_terms: dict[int, int]
    unsynced: deque[tuple[int, Sequence[Record]]] = field(default_factory=deque)


class PaxosInvariants:
    """Checks the Multi-Paxos invariants of one group. Each step must be passed to the common checker `group` first."""

    def __init__(self, group: PaxosGroupInvariants) -> None:
        self.counts = dict.fromkeys(COVERAGE_KEYS, 0)
        self._group = group
        self._checked_index = len(group.committed)
        """The committed log has been checked through this index."""
        self._decode_state = cache(decode_hard_state)
        self._acceptors: dict[NodeId, _AcceptorView] = {}
        self._promises: dict[int, set[NodeIncarnation]] = {}
        """Maps each ballot to the acceptors that promised it durably."""
        self._values: dict[tuple[int, int], int] = {}
        """Maps (slot, ballot) to the term of the accepted value."""
        self._votes: dict[tuple[int, int], set[NodeIncarnation]] = {}
        """Maps (slot, ballot) to the acceptors that durably accepted the slot in that ballot."""
        self._configuration_by_ballot: dict[int, Configuration] = {}
        """Maps each ballot to the configuration that its leader uses for quorums."""
        self._leader_reads: dict[NodeId, LeaderReadChecker] = {}
        """The read checker for each node's latest ballot as leader."""
        self._chosen: dict[int, tuple[int, int]] = {}
        """Maps each chosen slot to (term of the value, ballot)."""
        self._pre_votes = PreVoteChecker()
        self._follower_reads = FollowerReadChecker(group.counts)

    def on_step(self, node: NodeId, event: Event, effects: Effects, status: Callable[[], Status]) -> None:
        """Check one step of a replica.

        Messages that are sent immediately may depend only on state that is already durable. The node is responsible for
        holding back `messages_after_persist`, so their durability is not checked here.
        """
        view = self._group.views[node]
        acceptor = self._acceptors.get(node)
        if acceptor is None or acceptor.view is not view:
            acceptor = self._start_acceptor(view)
        if type(event) is Persisted:
            self._persist(acceptor, event.ticket)
        elif type(event) is Receive:
            received = event.message
            if type(received) is Accept:
                self._pre_votes.on_leader_message(view, event.sender, received.ballot)
            elif type(received) is PreVote:
                self._pre_votes.on_request_received(view, effects)
            elif type(received) is ReadIndexResponse:
                self._follower_reads.on_response(view, received.read_nonce, effects)
        if effects.records:
            self._write(acceptor, effects.records)
            acceptor.unsynced.append((effects.ticket, effects.records))
        if view.leadership.role is Role.LEADER:
            self._check_leader_step(acceptor, effects)
            self._leader_reads[node].on_step(view, event, effects, status)
        for sends in (effects.messages, effects.messages_after_persist):
            for send in sends:
                if type(send.message) is not Accept:
                    self._check_outgoing(acceptor, send, status)
        for send in effects.messages:
            message = send.message
            if type(message) is Accept and message.ballot <= acceptor.durable_state.promised:
                continue  # the most frequent message, and only its ballot must be durable
            self.check_durable_before_send(node, send, view.durable)
        if len(self._group.committed) != self._checked_index:
            self._check_chosen(view)

    # --- acceptors ---------------------------------------------------------------------------

    def _start_acceptor(self, view: NodeView) -> _AcceptorView:
        """Create the model of a node that has just started.

        Unsynced writes that survived a crash now count as durable.
        """
        durable = view.durable
        state = self._decode_state(durable.state)
        terms = {index: entry.term for index, entry in durable.entries.items()}
        ballots = {index: _accepted_ballot(state, index, term) for index, term in terms.items()}
        acceptor = self._acceptors[view.node] = _AcceptorView(view, state, ballots, terms, state, dict(terms))
        self._record_promise(acceptor, state)
        for index, term in terms.items():
            self._record_vote(acceptor, index, term)
        return acceptor

    def _write(self, acceptor: _AcceptorView, records: Sequence[Record]) -> None:
        for record in records:
            if isinstance(record, SaveEntry):
                index, term = record.entry.index, record.entry.term
                in_order = index == 1 or index - 1 in acceptor.terms
                self.counts["slots accepted out of order"] += not (
                    in_order or index == acceptor.view.written.compacted.index + 1
                )
                acceptor.terms[index] = term
                self._check_accept(acceptor, index, term)
            elif isinstance(record, SaveState):
                previous, state = acceptor.state, self._decode_state(record.data)
                if state.promised < previous.promised:
                    raise Violation(
                        "promise",
                        f"node {acceptor.view.node} promised ballot {state.promised} after ballot {previous.promised}",
                    )
                acceptor.state = state
                for index, term in {**previous.reaccepted, **state.reaccepted}:
                    if acceptor.terms.get(index) == term and index > state.chosen_index:
                        self._check_accept(acceptor, index, term)
            elif isinstance(record, CompactedThrough):
                _discard_through(acceptor.terms, record.index)
                _discard_through(acceptor.ballots, record.index)

    def _check_accept(self, acceptor: _AcceptorView, index: int, term: int) -> None:
        """Check and record the acceptance of a slot's value, at the time when the node writes it."""
        node, state = acceptor.view.node, acceptor.state
        ballot = _accepted_ballot(state, index, term)
        previous = acceptor.ballots.get(index, 0)
        if ballot == previous:
            return
        if ballot < previous or ballot != state.promised:
            raise Violation(
                "promise",
                f"node {node} accepted {index}/{term} in ballot {ballot}, but it had accepted that slot in ballot "
                f"{previous} and has promised ballot {state.promised}",
            )
        acceptor.ballots[index] = ballot
        accepted_term = self._values.setdefault((index, ballot), term)
        if accepted_term != term:
            raise Violation(
                "one value per ballot",
                f"node {node} accepted {index}/{term} in ballot {ballot}, but {index}/{accepted_term} was already "
                "accepted in that ballot",
            )
        chosen = self._chosen.get(index)
        if chosen is not None and ballot > chosen[1] and term != chosen[0]:
            raise Violation(
                "chosen value",
                f"node {node} accepted {index}/{term} in ballot {ballot}, but {index}/{chosen[0]} was chosen in "
                f"ballot {chosen[1]}",
            )

    def _persist(self, acceptor: _AcceptorView, ticket: int) -> None:
        unsynced, terms = acceptor.unsynced, acceptor.durable_terms
        while unsynced and unsynced[0][0] <= ticket:
            for record in unsynced.popleft()[1]:
                if isinstance(record, SaveEntry):
                    terms[record.entry.index] = record.entry.term
                    self._record_vote(acceptor, record.entry.index, record.entry.term)
                elif isinstance(record, SaveState):
                    previous, state = acceptor.durable_state, self._decode_state(record.data)
                    acceptor.durable_state = state
                    if state.promised > previous.promised:
                        self._record_promise(acceptor, state)
                    for (index, term), ballot in state.reaccepted.items():
                        is_new = previous.reaccepted.get((index, term)) != ballot
                        if is_new and terms.get(index) == term:
                            self._record_vote(acceptor, index, term)
                elif isinstance(record, CompactedThrough):
                    _discard_through(terms, record.index)

    def _record_promise(self, acceptor: _AcceptorView, state: HardState) -> None:
        view = acceptor.view
        self._promises.setdefault(state.promised, set()).add((view.node, view.incarnation))

    def _record_vote(self, acceptor: _AcceptorView, index: int, term: int) -> None:
        """Record a durable acceptance.

        Slots that the node knows to be chosen are skipped, as it discards their ballots.
        """
        view, state = acceptor.view, acceptor.durable_state
        if index <= state.chosen_index:
            return
        ballot = _accepted_ballot(state, index, term)
        votes = self._votes.setdefault((index, ballot), set())
        votes.add((view.node, view.incarnation))
        chosen = self._chosen.get(index)
        if chosen is None or chosen[0] != term:
            configuration = self._configuration_by_ballot.get(ballot)
            if configuration is not None and self._is_phase_2_quorum(configuration, votes):
                self._record_chosen(index, term, ballot)

    def _record_chosen(self, index: int, term: int, ballot: int) -> None:
        previous = self._chosen.setdefault(index, (term, ballot))
        if previous[0] != term:
            raise Violation(
                "chosen value",
                f"{index}/{term} was chosen in ballot {ballot}, but {index}/{previous[0]} was chosen in ballot "
                f"{previous[1]}",
            )

    def _is_phase_2_quorum(self, configuration: Configuration, votes: set[NodeIncarnation]) -> bool:
        return self._group.quorum_of(configuration).phase_2.is_quorum(_voters_among(configuration, votes))

    # --- leaders -----------------------------------------------------------------------------

    def _check_leader_step(self, acceptor: _AcceptorView, effects: Effects) -> None:
        view = acceptor.view
        ballot, configuration = view.leadership.term, view.configuration
        if ballot not in self._configuration_by_ballot:
            self._check_election(view, ballot, configuration)
            self._leader_reads[view.node] = LeaderReadChecker(ballot, view.written.end_index, self._group.counts)
            self._count_recovered_slots(acceptor, ballot, effects)
        # Use the configuration as of the end of this step. One that was proposed in this step governs its own slot and
        # all later ones, because every earlier slot had already been chosen.
        self._configuration_by_ballot[ballot] = configuration
        for sends in (effects.messages, effects.messages_after_persist):
            for send in sends:
                message = send.message
                if (type(message) is Accept or type(message) is Chosen) and message.commit_index > len(
                    self._group.committed
                ):
                    self._group.learn_commit(view.node, message.commit_index)

    def _check_election(self, view: NodeView, ballot: int, configuration: Configuration) -> None:
        promised = self._promises.get(ballot, set())
        if not self._group.quorum_of(configuration).phase_1.is_quorum(_voters_among(configuration, promised)):
            raise Violation(
                "election by promises",
                f"node {view.node} became the leader of ballot {ballot} with promises from only {sorted(promised)}, "
                f"which are not a phase 1 quorum of {configuration}",
            )

    def _count_recovered_slots(self, acceptor: _AcceptorView, ballot: int, effects: Effects) -> None:
        """Update coverage for a leader's first step, which proposes a value for each open slot and then a no-op."""
        saved = [record.entry for record in effects.records if isinstance(record, SaveEntry)]
        gaps = sum(entry.term == ballot for entry in saved) - 1
        reproposed = sum(accepted_ballot == ballot for accepted_ballot in acceptor.state.reaccepted.values())
        self.counts["gaps filled"] += gaps
        self.counts["values reproposed"] += reproposed
        self.counts["phase 1 with open slots"] += gaps + reproposed > 0
        self.counts["configurations learned in phase 1"] += any(is_configuration(entry.payload) for entry in saved)

    def _check_outgoing(self, acceptor: _AcceptorView, send: Send, status: Callable[[], Status]) -> None:
        view, message = acceptor.view, send.message
        if type(message) is ReadIndexRequest:
            self._follower_reads.on_request_sent(view, message.read_nonce)
        elif type(message) is Promise:
            _check_promise_contents(acceptor, message)
        elif type(message) is TimeoutNow:
            self.counts["leadership transfers"] += 1
            check_leadership_transfer(self._group, view, send.to)
        elif type(message) is PreVote:
            self._pre_votes.on_request_sent(view, message.ballot)
        elif type(message) is PreVoteResponse:
            if message.granted:
                self._pre_votes.on_grant(view, send.to, message.ballot, status)
        elif type(message) is Prepare and not message.transfer:
            self._pre_votes.on_campaign(view, message.ballot, self._group.quorum_of(view.quorum_configuration).phase_1)

    def _check_chosen(self, view: NodeView) -> None:
        """Check the newly committed entries, which the node of `view` is the first to treat as chosen."""
        committed = self._group.committed
        self.counts["void entries"] = self._group.void_entries
        for entry in committed[self._checked_index :]:
            chosen = self._chosen.get(entry.index)
            if chosen is None:
                raise Violation(
                    "chosen by a quorum",
                    f"node {view.node} treated {describe_entry(entry)} as chosen without a quorum; the slot was "
                    f"accepted by {self._describe_votes(entry.index)}",
                )
            if chosen[0] != entry.term:
                raise Violation(
                    "chosen value",
                    f"node {view.node} treated {describe_entry(entry)} as chosen, but the chosen value has term "
                    f"{chosen[0]}",
                )
        self._checked_index = len(committed)

    def _describe_votes(self, index: int) -> str:
        votes_by_ballot = [(ballot, sorted(votes)) for (slot, ballot), votes in self._votes.items() if slot == index]
        return "; ".join(f"{votes} in ballot {ballot}" for ballot, votes in sorted(votes_by_ballot)) or "nobody"

    # --- outgoing messages ---------------------------------------------------------------------------------

    def check_durable_before_send(self, node: NodeId, send: Send, durable: LogModel) -> None:
        """Check that a message that is leaving the node reports only state that is in `durable`."""
        message = send.message
        assert isinstance(message, PaxosMessage), message
        if isinstance(message, PreVote) or (isinstance(message, PreVoteResponse) and message.granted):
            return  # a pre-vote refers to a ballot that has not been promised yet
        state = self._decode_state(durable.state)
        if state.promised < message.ballot:
            raise _not_durable_violation(node, send, f"while its durable promise is ballot {state.promised}")
        if isinstance(message, Accepted) and owner_of(message.ballot) == send.to:
            last = message.last_index
            for index in range(max(message.first_index, last - MAX_ACCEPTED_SLOTS_CHECKED), last + 1):
                if index > durable.compacted.index:
                    self._check_accepted_slot(node, send, durable.entries.get(index), index, state)

    def _check_accepted_slot(self, node: NodeId, send: Send, entry: Entry | None, index: int, state: HardState) -> None:
        if entry is None:
            raise _not_durable_violation(node, send, f"while slot {index} is not durable")
        message, committed = send.message, self._group.committed
        assert isinstance(message, Accepted)
        is_committed = index <= len(committed) and committed[index - 1] == entry
        ballot = _accepted_ballot(state, index, entry.term)
        if ballot < message.ballot and not is_committed:
            raise _not_durable_violation(
                node, send, f"while {describe_entry(entry)} is durably accepted only in ballot {ballot}"
            )


def _accepted_ballot(state: HardState, index: int, term: int) -> int:
    """Return the ballot in which the value with this index and term was last accepted."""
    return state.reaccepted.get((index, term), term)


def _check_promise_contents(acceptor: _AcceptorView, message: Promise) -> None:
    """Check that one part of a promise reports every accepted value in the slots that it covers."""
    reported = {value.entry.index: (value.entry.term, value.ballot) for value in message.accepted}
    first, last = message.first_index, message.last_index
    for index, term in acceptor.terms.items():
        is_in_range = first <= index and (index <= last or message.complete)
        accepted = term, acceptor.ballots[index]
        if is_in_range and index > message.commit_index and reported.get(index) != accepted:
            raise Violation(
                "promise",
                f"node {acceptor.view.node} promised ballot {message.ballot} and reported {reported.get(index)} for "
                f"slot {index}, but it had accepted (term, ballot) {accepted}",
            )


def _discard_through(by_slot: dict[int, int], last_slot: int) -> None:
    for index in [index for index in by_slot if index <= last_slot]:
        del by_slot[index]


def _voters_among(configuration: Configuration, incarnations: set[NodeIncarnation]) -> list[NodeId]:
    """Return the nodes among `incarnations` that are voters in `configuration` with that same incarnation."""
    return sorted(node for node, incarnation in incarnations if configuration.voter_incarnation(node) == incarnation)


def _not_durable_violation(node: NodeId, send: Send, detail: str) -> Violation:
    return Violation("durable before sent", f"node {node} sent {send.message} to node {send.to} {detail}")
