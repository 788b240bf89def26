"""The Paxos proposer, which runs both phases to get a value chosen (Paxos Made Simple, sections 2.2 and 2.4)."""

from __future__ import annotations

import enum
from typing import Final

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.quorums import Majority
from quorate.consensus.api.replica import NodeId, Send
from quorate.lab.textbook.single_decree_paxos.hard_state import decode_proposer, encode_proposer
from quorate.lab.textbook.single_decree_paxos.messages import (
    NO_BALLOT,
    Accept,
    Ballot,
    Effects,
    PaxosMessage,
    Prepare,
    Promise,
    Proposal,
    Rejected,
    ToProposer,
)

MAX_BACKOFF_DOUBLINGS: Final = 5
"""The maximum backoff is 2**5 timeouts, which is long enough to separate a few competing proposers."""


class Phase(enum.Enum):
    """The current state of a Paxos proposer: idle, in phase 1 or 2, or backing off."""

    IDLE = "idle: has no value to propose, or was stopped"
    PREPARE = "phase 1: collecting promises"
    ACCEPT = "phase 2: accept requests sent"
    BACK_OFF = "backing off before trying a higher ballot"


class Proposer:
    """A Paxos proposer: tries to get a value chosen, retrying with higher ballots until it is stopped.

    The proposer does not learn the outcome. The driver calls `stop` when a learner has learned the chosen value.
    """

    def __init__(
        self,
        node_id: NodeId,
        acceptors: Majority,
        random: RandomSource,
        recovered: bytes | None = None,
        timeout_ms: int = 200,
    ) -> None:
        """Create an idle proposer.

        Args:
            node_id: ID of this node, which makes its ballots unique.
            acceptors: The acceptors and their quorum rule.
            random: Source of the backoff jitter.
            recovered: The last durable `Effects.state`, or None on the first start.
            timeout_ms: Time limit for each phase. It should cover a few round trips including their disk writes. A bad
                value affects only liveness.

        Raises:
            InvalidHardStateError: `recovered` is not a valid proposer state.
        """
        self._node_id = node_id
        self._acceptors = acceptors
        self._random = random
        self._timeout_ms = timeout_ms
        self._round = decode_proposer(recovered)
        """The highest round used or seen. A round is persisted before it is sent, so it is never reused."""
        self._value: bytes | None = None
        self._promises: dict[NodeId, Promise] = {}
        self._failed_attempts = 0
        self.phase = Phase.IDLE
        self.ballot = NO_BALLOT
        """The latest ballot that this proposer started."""
        self.deadline_ms: int | None = None
        """When the driver must call `tick`, or None while the proposer is idle."""

    def propose(self, value: bytes, now_ms: int) -> Effects:
        """Start phase 1 for `value`.

        If acceptors report an earlier proposal, the proposer adopts that value instead.
        """
        assert self._value is None, "propose() may be called only once"
        self._value = value
        return self._start_ballot(now_ms)

    def stop(self) -> None:
        """Stop proposing because a value has been chosen. Further ballots would only choose it again."""
        self.phase = Phase.IDLE
        self.deadline_ms = None

    def tick(self, now_ms: int) -> Effects:
        """Back off after a timeout, or start a new ballot after the backoff. Do nothing before the deadline."""
        if self.deadline_ms is None or now_ms < self.deadline_ms:
            return Effects()
        if self.phase is Phase.BACK_OFF:
            return self._start_ballot(now_ms)
        self._back_off(now_ms)
        return Effects()

    def receive(self, sender: NodeId, message: ToProposer, now_ms: int) -> Effects:
        """Handle an acceptor's response, and start phase 2 once a majority has promised."""
        if sender not in self._acceptors.members or message.ballot != self.ballot:
            return Effects()  # A stale response, or the sender is not an acceptor.
        if isinstance(message, Rejected):
            return self._receive_rejected(message, now_ms)
        return self._receive_promise(sender, message, now_ms)

    def _receive_promise(self, acceptor: NodeId, message: Promise, now_ms: int) -> Effects:
        if self.phase is not Phase.PREPARE:
            return Effects()  # Phase 1 of this ballot is already over.
        self._promises[acceptor] = message
        if not self._acceptors.is_quorum(self._promises):
            return Effects()
        self.phase = Phase.ACCEPT
        self.deadline_ms = now_ms + self._timeout_ms
        return self._broadcast(Accept(self.ballot, self._value_to_propose()))

    def _receive_rejected(self, message: Rejected, now_ms: int) -> Effects:
        """Back off in favor of a competing proposer. The current ballot may still succeed, which is harmless."""
        self._round = max(self._round, message.promised.round)
        if self.phase in (Phase.PREPARE, Phase.ACCEPT):
            self._back_off(now_ms)
        return Effects()

    def _value_to_propose(self) -> bytes:
        """Return the value of the highest-numbered reported proposal, or else this proposer's own value (P2c)."""
        reported: list[Proposal] = [promise.accepted for promise in self._promises.values() if promise.accepted]
        if reported:
            return max(reported, key=lambda proposal: proposal.ballot).value
        assert self._value is not None
        return self._value

    def _start_ballot(self, now_ms: int) -> Effects:
        self._round += 1
        self.ballot = Ballot(self._round, self._node_id)
        self._promises = {}
        self.phase = Phase.PREPARE
        self.deadline_ms = now_ms + self._timeout_ms
        return self._broadcast(Prepare(self.ballot), encode_proposer(self._round))

    def _back_off(self, now_ms: int) -> None:
        """Wait with randomized exponential backoff, so that one proposer eventually completes both phases alone."""
        max_delay_ms = self._timeout_ms << min(self._failed_attempts, MAX_BACKOFF_DOUBLINGS)
        self._failed_attempts += 1
        self.phase = Phase.BACK_OFF
        self.deadline_ms = now_ms + self._random.randrange(0, max_delay_ms)

    def _broadcast(self, message: PaxosMessage, state: bytes | None = None) -> Effects:
        return Effects(state, tuple([Send(node, message) for node in self._acceptors.members]))
