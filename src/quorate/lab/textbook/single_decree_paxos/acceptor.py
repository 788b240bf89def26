"""The Paxos acceptor, which promises ballots and accepts proposals (Paxos Made Simple, section 2.2)."""

from __future__ import annotations

from quorate.consensus.api.replica import NodeId, Send
from quorate.lab.textbook.single_decree_paxos.hard_state import decode_acceptor, encode_acceptor
from quorate.lab.textbook.single_decree_paxos.messages import (
    Accept,
    Accepted,
    Effects,
    PaxosMessage,
    Prepare,
    Promise,
    Proposal,
    Rejected,
    ToAcceptor,
)


class Acceptor:
    """A Paxos acceptor: responds to `Prepare` and `Accept` requests, and rejects ballots below its promise.

    It is purely reactive and has no timers.
    """

    def __init__(self, learners: tuple[NodeId, ...], recovered: bytes | None = None) -> None:
        """Create an acceptor. `recovered` is the last durable `Effects.state`, or None on the first start.

        Raises:
            InvalidHardStateError: `recovered` is not a valid acceptor state.
        """
        self._learners = learners
        self.promised, self.accepted = decode_acceptor(recovered)
        """Invariants: `promised` never decreases, no lower ballot is accepted, and `accepted` never exceeds it."""

    def receive(self, sender: NodeId, message: ToAcceptor) -> Effects:
        """Handle a request from a proposer, and return the state to persist and the responses to send."""
        if message.ballot < self.promised:
            return Effects(messages=(Send(sender, Rejected(message.ballot, self.promised)),))
        if isinstance(message, Prepare):
            return self._handle_prepare(sender, message)
        return self._handle_accept(message)

    def _handle_prepare(self, proposer: NodeId, message: Prepare) -> Effects:
        previous = self.promised
        self.promised = message.ballot
        response = Promise(message.ballot, self.accepted)
        return self._respond(self.promised != previous, (proposer,), response)

    def _handle_accept(self, message: Accept) -> Effects:
        previous = self.promised, self.accepted
        self.promised = message.ballot
        self.accepted = Proposal(message.ballot, message.value)
        response = Accepted(message.ballot, message.value)
        return self._respond((self.promised, self.accepted) != previous, self._learners, response)

    def _respond(self, has_changed: bool, recipients: tuple[NodeId, ...], response: PaxosMessage) -> Effects:
        state = encode_acceptor(self.promised, self.accepted) if has_changed else None
        return Effects(state, tuple([Send(node, response) for node in recipients]))
