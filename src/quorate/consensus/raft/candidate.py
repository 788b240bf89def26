"""The Raft candidate role, which requests votes in a pre-vote or in an election for a new term."""

from __future__ import annotations

from quorate.consensus.api.replica import NodeId
from quorate.consensus.common.pre_vote import BaseCandidate
from quorate.consensus.raft.messages import RequestVote, RequestVoteResponse
from quorate.consensus.raft.state import RaftState


class Candidate(BaseCandidate[RaftState]):
    """A Raft candidate, which sends `RequestVote` to all voters and counts the responses.

    Unless this is a pre-vote, the server has already entered the new term and voted for itself.
    """

    def __init__(self, state: RaftState, pre_vote: bool, transfer: bool = False) -> None:
        """Request votes. `transfer` means that the current leader asked this server to campaign."""
        super().__init__(state, pre_vote)
        assert pre_vote or state.voted_for == state.node_id
        self.term = state.term + 1 if pre_vote else state.term
        self.has_yielded = False
        """Whether this pre-candidate leaves the election to a rival. It tries again when its pre-vote times out."""
        request = RequestVote(self.term, state.log.last_index, state.log.last_term, pre_vote, transfer)
        for voter in state.voters:
            if voter != state.node_id:
                state.send(voter, request)

    def receive_vote(self, sender: NodeId, message: RequestVoteResponse) -> None:
        if self.has_yielded:
            return
        if message.pre_vote == self.pre_vote and (not message.granted or message.term == self.term):
            self._votes.setdefault(sender, message.granted)

    def has_won(self) -> bool:
        """Return whether a quorum has granted its vote.

        Like any other vote, the candidate's own must be durable to count.
        """
        if not self.pre_vote and not self.state.promise_is_durable():
            return False
        return self.state.quorum.is_quorum([*self._voters_with(granted=True), self.state.node_id])

    def has_lost(self) -> bool:
        """Return whether a quorum has rejected the candidate, so that no quorum can grant its vote."""
        return self.state.quorum.is_quorum(self._voters_with(granted=False))
