"""Safety checkers for single-decree Paxos, two-phase commit and a replicated set. Each raises `Violation`.

The checkers of Raft, Multi-Paxos and ZAB are in `quorate.simulation.invariants`.
"""

from __future__ import annotations

from collections.abc import Collection

from quorate.consensus.api.quorums import Majority
from quorate.consensus.api.replica import NodeId
from quorate.lab.textbook.single_decree_paxos.messages import Proposal
from quorate.lab.textbook.two_phase_commit.messages import Address
from quorate.player.text import Text
from quorate.simulation.runtime.violation import Violation


class ChosenValueChecker:
    """Determines which values Paxos has chosen from all proposals that the acceptors have ever durably accepted."""

    def __init__(self, acceptors: Majority) -> None:
        self._acceptors = acceptors
        self.proposed: set[bytes] = set()
        self.accepted: dict[Proposal, set[NodeId]] = {}
        self.chosen: set[bytes] = set()

    def on_accepted(self, node: NodeId, proposal: Proposal) -> None:
        accepted_by = self.accepted.setdefault(proposal, set())
        accepted_by.add(node)
        if self._acceptors.is_quorum(accepted_by):
            self.chosen.add(proposal.value)
            if len(self.chosen) > 1:
                first, second = (value.decode() for value in sorted(self.chosen))
                raise Violation(
                    "agreement", Text("two values were chosen: {first} and {second}", first=first, second=second)
                )
            if proposal.value not in self.proposed:
                raise Violation(
                    "validity", Text("{value} was chosen but never proposed", value=proposal.value.decode())
                )

    def on_learned(self, node: NodeId, value: bytes) -> None:
        if value not in self.chosen:
            raise Violation(
                "validity", Text("node {node} learned {value}, which was not chosen", node=node, value=value.decode())
            )


class DecisionChecker:
    """Checks that the coordinator and all participants of two-phase commit decide each transaction in the same way."""

    def __init__(self) -> None:
        self.decisions: dict[int, bool] = {}
        """Whether each transaction committed, according to its first final decision."""
        self._first_hosts: dict[int, Address] = {}

    def on_decision(self, host: Address, number: int, committed: bool) -> None:
        first_host = self._first_hosts.setdefault(number, host)
        if self.decisions.setdefault(number, committed) != committed:
            committer, aborter = (host, first_host) if committed else (first_host, host)
            raise Violation(
                "agreement",
                Text(
                    "{committer} committed transaction {number}, but {aborter} aborted it",
                    committer=committer,
                    number=number,
                    aborter=aborter,
                ),
            )


class ConvergenceChecker:
    """Checks that the elements of an observed-remove set depend only on the updates that its replica has received.

    The checker numbers the updates itself, so it does not rely on the dots of the code that it checks.
    """

    def __init__(self) -> None:
        self._additions: dict[int, str] = {}
        self._removals: dict[int, list[int]] = {}
        """For each removal, the additions that it undoes."""

    def on_update(self, received: Collection[int], value: str, is_removal: bool) -> int:
        """Record an update by a replica that has `received` these updates, and return its number."""
        number = len(self._additions) + len(self._removals)
        if is_removal:
            self._removals[number] = [each for each, added in self._surviving(received).items() if added == value]
        else:
            self._additions[number] = value
        return number

    def check(self, node: NodeId, received: Collection[int], elements: list[str]) -> None:
        """Check the sorted elements of a replica."""
        expected = sorted(set(self._surviving(received).values()))
        if elements != expected:
            raise Violation(
                "convergence",
                Text(
                    "node {node} has {elements}, but its updates result in {expected}",
                    node=node,
                    elements=elements,
                    expected=expected,
                ),
            )

    def _surviving(self, received: Collection[int]) -> dict[int, str]:
        undone = {each for number, additions in self._removals.items() if number in received for each in additions}
        return {each: value for each, value in self._additions.items() if each in received and each not in undone}
