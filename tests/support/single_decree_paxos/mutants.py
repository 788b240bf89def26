"""Deliberately broken Paxos roles. Each violates one rule of the paper, and the random walks must detect it."""

from __future__ import annotations

from collections.abc import Collection
from types import MappingProxyType
from typing import Final

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.quorums import Majority
from quorate.consensus.api.replica import NodeId
from quorate.lab.interactive.systems.single_decree_paxos import AcceptsBelowPromise, IgnoresAcceptedValues
from quorate.lab.textbook.single_decree_paxos import Acceptor, Learner, Proposer
from quorate.lab.textbook.single_decree_paxos.messages import NO_BALLOT, Accepted, Ballot
from tests.support.single_decree_paxos.environment import Roles


class PicksLowestBallot(Proposer):
    """Proposes the reported value with the lowest ballot instead of the highest."""

    def _value_to_propose(self) -> bytes:
        accepted = [promise.accepted for promise in self._promises.values() if promise.accepted]
        return min(accepted).value if accepted else super()._value_to_propose()


class ReusesBallot(Proposer):
    """Loses its last round number in a crash, and so reuses a ballot."""

    def __init__(self, node_id: NodeId, acceptors: Majority, random: RandomSource, recovered: bytes | None) -> None:
        super().__init__(node_id, acceptors, random, recovered=None)


class SingleNodeQuorum(Majority):
    """Treats any single node as a quorum."""

    def is_quorum(self, nodes: Collection[NodeId]) -> bool:
        return bool(nodes)


class SettlesForOnePromise(Proposer):
    """Starts phase 2 after a single promise."""

    def __init__(self, node_id: NodeId, acceptors: Majority, random: RandomSource, recovered: bytes | None) -> None:
        super().__init__(node_id, SingleNodeQuorum(acceptors.members), random, recovered)


class LosesPromiseOnRestart(Acceptor):
    """Recovers its accepted proposal after a crash, but not its promise."""

    def __init__(self, learners: tuple[NodeId, ...], recovered: bytes | None = None) -> None:
        super().__init__(learners, recovered)
        self.promised = NO_BALLOT if self.accepted is None else self.accepted.ballot


class LosesProposalOnRestart(Acceptor):
    """Recovers its promise after a crash, but not its accepted proposal."""

    def __init__(self, learners: tuple[NodeId, ...], recovered: bytes | None = None) -> None:
        super().__init__(learners, recovered)
        self.accepted = None


class IgnoresBallots(Learner):
    """Considers a value chosen once a majority has accepted it, even in different ballots."""

    def receive(self, sender: NodeId, message: Accepted) -> None:
        ballot_for_value = Ballot(1, int.from_bytes(message.value))
        super().receive(sender, Accepted(ballot_for_value, message.value))


MUTANTS: Final = MappingProxyType(
    {
        "proposes its own value although a promise reported another": Roles(proposer=IgnoresAcceptedValues),
        "proposes the reported value with the lowest ballot": Roles(proposer=PicksLowestBallot),
        "reuses a ballot after a crash": Roles(proposer=ReusesBallot),
        "begins phase 2 with a single promise": Roles(proposer=SettlesForOnePromise),
        "forgets a promise at restart": Roles(acceptor=LosesPromiseOnRestart),
        "forgets its accepted proposal at restart": Roles(acceptor=LosesProposalOnRestart),
        "accepts below its promise": Roles(acceptor=AcceptsBelowPromise),
        "learns from acceptances of different ballots": Roles(learner=IgnoresBallots),
        "sends messages before its state is durable": Roles(sends_after_persist=False),
    }
)
