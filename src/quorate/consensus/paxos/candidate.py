"""The Multi-Paxos candidate role, which runs a pre-vote or phase 1 and recovers previously accepted values."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from quorate.consensus.api.membership import CONFIG_PREFIX, Configuration, decode_configuration
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import NodeId
from quorate.consensus.common.pre_vote import BaseCandidate
from quorate.consensus.common.validation import MAX_TERM_OR_INDEX
from quorate.consensus.paxos.messages import Prepare, PreVote, PreVoteResponse, Promise
from quorate.consensus.paxos.state import PaxosState

_CHOSEN_BALLOT: Final = MAX_TERM_OR_INDEX + 1
"""A stand-in ballot for values that are known to be chosen. It is higher than every real ballot."""


@dataclass(slots=True)
class PromiseProgress:
    """A Multi-Paxos candidate's record of how much of one acceptor's promise, sent in parts, has arrived."""

    incarnation: str
    next_index: int
    """The acceptor has reported all of its slots before this index."""
    commit_index: int = 0
    complete: bool = False


class Candidate(BaseCandidate[PaxosState]):
    """A Paxos proposer in phase 1, which collects promises and the values that the acceptors have already accepted.

    Unless this is a pre-vote, the server has already promised the ballot itself.
    """

    def __init__(self, state: PaxosState, pre_vote: bool, transfer: bool = False) -> None:
        """Send `PreVote` or `Prepare` to the voters.

        `transfer` means that the current leader asked this server to campaign.
        """
        super().__init__(state, pre_vote)
        self.transfer = transfer
        self.ballot = state.next_ballot() if pre_vote else state.promised
        self.first_index = state.commit_index + 1
        self.promises: dict[NodeId, PromiseProgress] = {}
        self._contacted = {state.node_id}
        self._values: dict[int, tuple[int, Entry]] = {}
        """For each slot, the reported (ballot, entry) pair with the highest ballot."""
        for entry in state.log.between(self.first_index, state.log.last_index):
            self._values[entry.index] = state.accepted_ballot(entry), entry
        self._send_requests(state.voters)

    def _send_requests(self, voters: tuple[NodeId, ...]) -> None:
        for voter in voters:
            if voter in self._contacted:
                continue
            self._contacted.add(voter)
            if self.pre_vote:
                self.state.send(voter, PreVote(self.ballot, self.state.commit_index))
            else:
                self.state.send(voter, Prepare(self.ballot, self.first_index, self.transfer))

    # --- Handling responses --------------------------------------------------------------

    def receive_pre_vote_response(self, sender: NodeId, message: PreVoteResponse) -> None:
        if self.pre_vote and (not message.granted or message.ballot == self.ballot):
            self._votes.setdefault(sender, message.granted)

    def receive_rejected(self, sender: NodeId) -> None:
        if not self.pre_vote:
            self._votes.setdefault(sender, False)

    def receive_promise(self, sender: NodeId, incarnation: str, message: Promise) -> None:
        """Merge one part of a promise, keeping the highest-ballot value of each slot (Paxos Made Simple, section
        2.2).
        """
        if self.pre_vote:
            return
        promise = self.promises.get(sender)
        if promise is None or promise.incarnation != incarnation:
            promise = self.promises[sender] = PromiseProgress(incarnation, self.first_index)
        if message.first_index > promise.next_index:
            return  # An earlier part is lost or delayed, and this part is useless without it.
        values = self._values
        for value in message.accepted:
            index = value.entry.index
            # An acceptor does not keep the ballots of slots that it knows to be chosen.
            ballot = _CHOSEN_BALLOT if index <= message.commit_index else value.ballot
            best = values.get(index)
            if index >= self.first_index and (best is None or ballot > best[0]):
                values[index] = ballot, value.entry
        promise.next_index = max(promise.next_index, message.last_index + 1)
        promise.commit_index = max(promise.commit_index, message.commit_index)
        if message.complete:
            promise.complete = True
            self._votes.setdefault(sender, True)

    def has_won(self) -> bool:
        """Return whether a phase 1 quorum has promised. The candidate's own promise counts once it is durable.

        The quorum is based on the latest configuration that any acceptor has reported. This server may not have known
        that configuration, so this method sends `Prepare` to any new voters. It also checks incarnations, because a
        node that lost its data directory may have promised under a different one.
        """
        state = self.state
        if self.pre_vote:
            return state.quorum.phase_1.is_quorum([*self._voters_with(granted=True), state.node_id])
        if not state.promise_is_durable():
            return False
        latest = self._latest_configuration()
        self._send_requests(tuple(sorted({*latest.voters, *latest.old_voters})))
        promised = {node: promise.incarnation for node, promise in self.promises.items() if promise.complete}
        promised[state.node_id] = state.config.incarnation
        valid_voters = [node for node, incarnation in promised.items() if latest.voter_incarnation(node) == incarnation]
        return state.quorum_of(latest).phase_1.is_quorum(valid_voters)

    def has_lost(self) -> bool:
        """Return whether the voters that have not rejected the ballot are too few for a phase 1 quorum."""
        rejected_by = self._voters_with(granted=False)
        remaining = [voter for voter in self.state.voters if voter not in rejected_by]
        return not self.state.quorum.phase_1.is_quorum(remaining)

    # --- Results of phase 1 --------------------------------------------------------------

    def _latest_configuration(self) -> Configuration:
        """Return the latest configuration in the log that this server would have as the leader."""
        config_entry: Entry | None = None
        for _, entry in self._values.values():
            if entry.payload.startswith(CONFIG_PREFIX) and (config_entry is None or entry.index > config_entry.index):
                config_entry = entry
        if config_entry is not None:
            return decode_configuration(config_entry.payload)
        history = self.state.config_history
        is_superseded = history.latest_index >= self.first_index
        return history.previous if is_superseded else history.latest

    def commit_index(self) -> int:
        """Return the highest commit index of this server and of the acceptors whose promises are complete."""
        commit_indexes = [promise.commit_index for promise in self.promises.values() if promise.complete]
        return max([self.state.commit_index, *commit_indexes])

    def proposals(self) -> list[Entry]:
        """Return the value to propose in each slot from `first_index` to the last slot with a reported value.

        If a slot has no reported value, nothing was or can be chosen there under an earlier ballot, so the gap is
        filled with a no-op (Paxos Made Simple, section 3).
        """
        entries: list[Entry] = []
        for index in range(self.first_index, max(self._values, default=0) + 1):
            best = self._values.get(index)
            entries.append(best[1] if best is not None else Entry(index, self.ballot, b""))
        return entries
