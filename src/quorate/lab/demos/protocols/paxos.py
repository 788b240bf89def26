"""Paxos never changes a chosen value, because a proposer adopts the values that acceptors report.

Proposer 1 reaches acceptors 1 and 2, and proposes red. Later, proposer 2 reaches acceptors 2 and 3, and wants blue.
Each proposer also hosts a learner. The diagram omits the messages that cannot reach their receiver.

In the broken run, the proposers ignore the accepted values that the promises report.
"""

from __future__ import annotations

from functools import partial
from random import Random
from types import MappingProxyType

from quorate.consensus.api.quorums import Majority
from quorate.consensus.api.replica import Message, NodeId
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.replicas import Network
from quorate.lab.textbook.single_decree_paxos import Acceptor, Learner, Proposer
from quorate.lab.textbook.single_decree_paxos.messages import (
    Accept,
    Accepted,
    Ballot,
    Effects,
    Prepare,
    Promise,
    Rejected,
)

ACCEPTORS = Majority((1, 2, 3))
REACHABLE_ACCEPTORS = MappingProxyType({1: (1, 2), 2: (2, 3)})
"""The acceptors that each proposer can reach."""


class StubbornProposer(Proposer):
    """A proposer that always proposes its own value."""

    def _value_to_propose(self) -> bytes:
        assert self._value is not None
        return self._value


def run(broken: bool) -> Outcome:
    network = Network()
    acceptors = {node: Acceptor(learners=(1, 2)) for node in ACCEPTORS.members}

    def propose(node: NodeId, value: str) -> str:
        """Run one proposer until the network is quiet, and return the value that its learner has learned."""
        place = f"proposer-{node}"
        proposer = (StubbornProposer if broken else Proposer)(node, ACCEPTORS, Random(0))
        learner = Learner(ACCEPTORS)

        def send_requests(effects: Effects) -> None:
            for send in effects.messages:
                if send.to in REACHABLE_ACCEPTORS[node]:
                    deliver = partial(on_request, send.to, send.message)
                    network.send(place, f"acceptor-{send.to}", _label(send.message), deliver)

        def on_request(acceptor: NodeId, message: Message) -> None:
            assert isinstance(message, Prepare | Accept)
            for send in acceptors[acceptor].receive(node, message).messages:
                if send.to == node:
                    deliver = partial(on_response, acceptor, send.message)
                    network.send(f"acceptor-{acceptor}", place, _label(send.message), deliver)

        def on_response(acceptor: NodeId, message: Message) -> None:
            if isinstance(message, Accepted):
                learner.receive(acceptor, message)
            elif isinstance(message, Promise | Rejected):
                send_requests(proposer.receive(acceptor, message, network.now_ms))

        network.note(place, f"wants {value}")
        send_requests(proposer.propose(value.encode(), network.now_ms))
        network.run()
        chosen = (learner.chosen or b"nothing").decode()
        network.note(place, f"learns that {chosen} is chosen")
        return chosen

    first, second = propose(1, "red"), propose(2, "blue")
    disagree = first != second and "nothing" not in (first, second)
    conclusion = f"Proposer 1 wanted red and learned {first}. Proposer 2 wanted blue and learned {second}.\n"
    if disagree:
        network.note("proposer-2", "two values are chosen", "violation")
        conclusion += "Proposer 2 ignored the reported value, so two different values were chosen."
    else:
        conclusion += "At most one value was chosen."
    return Outcome(network.trace.events, conclusion, disagree)


def _label(message: Message) -> str:
    match message:
        case Promise(accepted=accepted) if accepted is not None:
            return f"Promise {_ballot(message.ballot)}, has {accepted.value.decode()} ({_ballot(accepted.ballot)})"
        case Accept() | Accepted():
            return f"{type(message).__name__} {_ballot(message.ballot)} {message.value.decode()}"
    assert isinstance(message, Prepare | Promise | Rejected)
    return f"{type(message).__name__} {_ballot(message.ballot)}"


def _ballot(ballot: Ballot) -> str:
    return f"{ballot.round}.{ballot.node}"
