"""The Paxos learner, which detects that a value has been chosen (Paxos Made Simple, section 2.3)."""

from __future__ import annotations

from quorate.consensus.api.quorums import Majority
from quorate.consensus.api.replica import NodeId
from quorate.lab.textbook.single_decree_paxos.messages import Accepted


class Learner:
    """A Paxos learner: learns the chosen value once a majority of acceptors report accepting the same proposal.

    The acceptors must agree on the ballot, not just on the value. A value that a majority accepted in different ballots
    is not necessarily chosen, because the proposer of an intermediate ballot may not have seen it.
    """

    def __init__(self, acceptors: Majority) -> None:
        self._acceptors = acceptors
        self._latest_accepted: dict[NodeId, Accepted] = {}
        """The highest-ballot `Accepted` from each acceptor. Older ones are not needed to learn the value eventually."""
        self.chosen: bytes | None = None
        """The chosen value, or None until it is learned. Once set, it never changes."""

    def receive(self, sender: NodeId, message: Accepted) -> None:
        """Record an acceptance, and set `chosen` if it completes a majority for its ballot."""
        previous = self._latest_accepted.get(sender)
        if self.chosen is not None or sender not in self._acceptors.members:
            return
        if previous is not None and previous.ballot > message.ballot:
            return
        self._latest_accepted[sender] = message
        accepted_by = [node for node, accepted in self._latest_accepted.items() if accepted.ballot == message.ballot]
        if self._acceptors.is_quorum(accepted_by):
            self.chosen = message.value
