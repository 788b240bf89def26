"""FloodSet consensus: broadcast all known values for f + 1 rounds, then decide (Lynch, section 6.2.1)."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from quorate.consensus.api.replica import NodeId
from quorate.lab.textbook.floodset.rounds import Crash, Delivery, LateMessage, run_rounds


class FloodSet:
    """One process of the FloodSet consensus algorithm.

    It decides once, at the end of the last round. Messages that arrive later do not change the decision.
    """

    def __init__(self, value: str, rounds: int) -> None:
        """Create a process with input `value`. To tolerate f crashes, `rounds` must be at least f + 1."""
        assert rounds > 0
        self._rounds = rounds
        self.seen = frozenset({value})
        self.decision: str | None = None

    def send(self, round_: int) -> frozenset[str]:
        return self.seen

    def receive(self, round_: int, messages: Sequence[frozenset[str]]) -> None:
        self.seen = self.seen.union(*messages)
        if round_ == self._rounds:
            self.decision = min(self.seen)


@dataclass(frozen=True, slots=True)
class FloodSetResult:
    """The decisions, final value sets and message deliveries of one FloodSet execution."""

    decisions: dict[NodeId, str]
    """The decision of each process that did not crash."""
    seen: dict[NodeId, frozenset[str]]
    """The final set of each process that decided. It may include values that arrived after the decision."""
    deliveries: list[Delivery[frozenset[str]]]


def run_floodset(
    values: Mapping[NodeId, str],
    rounds: int,
    crashes: Collection[Crash] = (),
    late_messages: Collection[LateMessage] = (),
) -> FloodSetResult:
    """Run FloodSet with the given input values and faults, and return the result."""
    processes = {node: FloodSet(value, rounds) for node, value in values.items()}
    deliveries = run_rounds(processes, rounds, crashes, late_messages)
    decisions = {node: process.decision for node, process in processes.items() if process.decision is not None}
    return FloodSetResult(decisions, {node: processes[node].seen for node in decisions}, deliveries)
