"""Ballots, proposals, messages and step effects of single-decree Paxos."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec

from quorate.consensus.api.replica import Message, NodeId, Send

MAX_ROUND: Final = (1 << 62) - 1
"""The highest valid round. No real execution gets this far, so a message with a higher round fails to decode."""


class Ballot(NamedTuple):
    """A unique proposal number, ordered by round and then by the proposer's node ID. Rounds start at 1."""

    round: Annotated[int, msgspec.Meta(ge=0, le=MAX_ROUND)]
    node: NodeId


NO_BALLOT: Final = Ballot(0, 0)
"""The initial promise of an acceptor, which is lower than every real ballot."""


class Proposal(NamedTuple):
    """A single-decree Paxos value with its ballot, which identifies it because a proposer never reuses a ballot."""

    ballot: Ballot
    value: bytes


class PaxosMessage(Message, frozen=True, array_like=True, gc=False):
    """Base class of the single-decree Paxos messages, each of which refers to one ballot."""

    ballot: Ballot


class Prepare(PaxosMessage, frozen=True, array_like=True, tag="Prepare", gc=False):
    """Phase 1a: a proposer asks acceptors to reject lower ballots and to report their accepted proposal."""


class Promise(PaxosMessage, frozen=True, array_like=True, tag="Promise", gc=False):
    """Phase 1b: an acceptor promises to reject lower ballots and reports its highest accepted proposal, if any."""

    accepted: Proposal | None


class Accept(PaxosMessage, frozen=True, array_like=True, tag="Accept", gc=False):
    """Phase 2a: a proposer asks acceptors to accept a proposal."""

    value: bytes


class Accepted(PaxosMessage, frozen=True, array_like=True, tag="Accepted", gc=False):
    """Phase 2b: an acceptor notifies the learners that it has accepted a proposal."""

    value: bytes


class Rejected(PaxosMessage, frozen=True, array_like=True, tag="Rejected", gc=False):
    """An acceptor's response to a proposer whose ballot is lower than the one that it has promised."""

    promised: Ballot


AnyMessage: TypeAlias = Prepare | Promise | Accept | Accepted | Rejected
ToAcceptor: TypeAlias = Prepare | Accept
ToProposer: TypeAlias = Promise | Rejected


@dataclass(frozen=True, slots=True)
class Effects:
    """The output of one single-decree Paxos step: the driver persists `state` and *then* sends `messages`.

    The driver may run further steps without waiting for the disk, but it must execute their effects in order. A message
    may be sent only when the states of all earlier steps are durable, even if its own step has no state.
    """

    state: bytes | None = None
    """The new state to persist, replacing the previous one, or None if it is unchanged."""
    messages: tuple[Send, ...] = ()
    """Messages to send. They may be addressed to the agent's own node, because local agents also use messages."""
