"""FloodSet in the laboratory. The nodes share one round timer, as the synchronous model allows.

Each node's input is a lowercase letter. The first write replaces the input of one node, and starts the rounds.

The n nodes run n - 1 rounds, which tolerates any crashes: after more than n - 2, no two nodes are left to disagree.
A crash loses the node's messages in flight, so its last broadcast can reach any subset of the others.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from string import ascii_lowercase
from typing import Final, NamedTuple

from quorate.lab.interactive.run import LabProtocol, Rule, Run, System, Write
from quorate.lab.textbook.floodset.floodset import FloodSet
from quorate.player.frames import EntryView, StateView
from quorate.player.text import Text
from quorate.simulation.runtime.violation import Violation

ROUND_MS: Final = 40
"""The bound on the message delay that the algorithm assumes."""

EXTRA_ROUND: Final = Rule("extra-round", Text("To tolerate f crashes, the nodes run f + 1 rounds, not f."), "floodset")


class _Broadcast(NamedTuple):
    """The values that a node had seen when a round began."""

    round: int
    values: frozenset[str]


class SynchronousRounds(System):
    """Runs the textbook FloodSet processes in lockstep."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.rounds: Final = len(run.nodes) - (2 if EXTRA_ROUND.name in run.rules_off else 1)
        self.round = 0
        self._write: Write | None = None
        self.processes: Final[dict[int, FloodSet]] = {}
        self._round_end_ms: int | None = None
        self._inboxes: dict[int, list[frozenset[str]]] = {node: [] for node in run.nodes}

    def start(self, node: int) -> None:
        if self.round == 0:  # The algorithm has no recovery, so a node that restarts later takes no part.
            self.processes[node] = FloodSet(ascii_lowercase[node - 1 - len(self.run.nodes)], self.rounds)

    def crash(self, node: int) -> Text | None:
        self.processes.pop(node, None)
        lost = [envelope.id for envelope in self.run.in_flight.values() if envelope.sender == node]
        for message_id in lost:
            del self.run.in_flight[message_id]
        return (
            Text("Node {node} crashes during its broadcast, so its remaining messages never arrive.", node=node)
            if lost
            else None
        )

    def write(self, node: int | None, write: Write) -> Text:
        if self.round > 0:
            return Text("The write comes too late: FloodSet decides only once, among the inputs of round 1.")
        if not self.processes:
            return Text("All nodes are down, so the write fails.")
        node = node or min(self.processes)
        self.processes[node], self._write = FloodSet(write.value, self.rounds), write
        self._start_round()
        return Text(
            "Node {node} gets the input {value}, and round 1 begins: every node broadcasts its input.",
            node=node,
            value=write.value,
        )

    def _start_round(self) -> None:
        self.round += 1
        self._round_end_ms = self.run.now_ms + ROUND_MS
        self.run.note(None, "fault", Text("round {round}", round=self.round))
        for node, process in sorted(self.processes.items()):
            message = _Broadcast(self.round, process.send(self.round))
            for peer in self.run.nodes:
                if peer != node:
                    self.run.send(node, peer, message, _format_set(message.values), "request")

    def receive(self, node: int, sender: int, message: _Broadcast) -> Text:
        if node not in self.processes:
            return Text(
                "Node {node} ignores the message, because a node cannot rejoin FloodSet after a crash.", node=node
            )
        if self.processes[node].decision is not None:
            return Text("The message comes too late, because node {node} has already decided.", node=node)
        new = message.values - self._known(node)
        self._inboxes[node].append(message.values)
        if message.round < self.round:
            return Text(
                "Node {node} gets a late message of round {round}, which the synchronous model rules out.",
                node=node,
                round=message.round,
            )
        if new:
            return Text(
                "Node {node} learns {values} from node {sender}.", node=node, values=_format_set(new), sender=sender
            )
        return Text("Node {node} already has all values that node {sender} sent.", node=node, sender=sender)

    def deadline_ms(self, node: int) -> int | None:
        if self._round_end_ms is None or node not in self.processes:
            return None
        return self.run.clock_ms(node) + self._round_end_ms - self.run.now_ms

    def tick(self, node: int) -> Text:
        """End the round on all nodes."""
        for each, process in self.processes.items():
            process.receive(self.round, self._inboxes[each])
            self._inboxes[each] = []
        if self.round == self.rounds:
            return self._finish()
        self._start_round()
        return Text(
            "Round {round} begins: every node broadcasts all values it has seen, in case another missed one.",
            round=self.round,
        )

    def _finish(self) -> Text:
        self._round_end_ms = None
        decisions = {node: process.decision for node, process in sorted(self.processes.items()) if process.decision}
        for node, value in decisions.items():
            self.run.note(node, "commit", Text("decides {value}", value=value))
        self.run.check(_check_agreement, decisions)
        values = sorted(set(decisions.values()))
        if self._write is not None and values == [self._write.value]:
            self.run.on_committed(self._write)
        return Text(
            "The last round ends, and each remaining node decides the smallest value it has seen: {value}.",
            value=" / ".join(values),
        )

    def _known(self, node: int) -> frozenset[str]:
        return self.processes[node].seen.union(*self._inboxes[node])

    def view(self, node: int) -> StateView:
        if node not in self.processes:
            return StateView(Text("takes no part"))
        decision = self.processes[node].decision
        log = [
            EntryView(index, value, "committed" if value == decision else "volatile")
            for index, value in enumerate(sorted(self._known(node)), 1)
        ]
        role = Text("undecided") if decision is None else Text("decided {value}", value=decision)
        if self.round == 0:
            return StateView(role, detail=Text("waits for a write"), log=log)
        return StateView(role, Text("round {round} of {rounds}", round=self.round, rounds=self.rounds), log=log)


def _check_agreement(decisions: dict[int, str]) -> None:
    if len(set(decisions.values())) > 1:
        parts = [Text("node {node} decided {value}", node=node, value=each) for node, each in decisions.items()]
        raise Violation("agreement", reduce(lambda first, second: Text("{a}, {b}", a=first, b=second), parts))


def _format_set(values: Iterable[str]) -> str:
    return f"{{{','.join(sorted(values))}}}"


FLOODSET: Final = LabProtocol(
    "floodset",
    "FloodSet",
    Text(
        "Nodes may crash, but every message of a running node must arrive within its round. "
        "A lost or delayed message, a partition or an early timeout can break agreement."
    ),
    SynchronousRounds,
    (EXTRA_ROUND,),
    {
        "agreement": Text(
            "Two nodes have decided differently. FloodSet needs one round in which all nodes hear the same values, "
            "but every round had a crash, or a lost or late message."
        )
    },
    unsafe_actions=("drop", "delay", "partition", "timeout"),
    counts_votes=False,
)
