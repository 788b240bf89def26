"""Lamport clocks order an edit after the version that it replaces, even if a wall clock is wrong.

Three replicas keep the write with the highest timestamp. Node 1 writes a draft. Node 2, whose wall clock is slow,
receives the draft and replaces it with the final text. The broken run uses wall clocks as timestamps. The trace's
vector clocks then reveal whether the surviving write happened before a write that was discarded.
"""

from __future__ import annotations

from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from quorate.crdt.clocks import CausalOrder, LamportClock, LamportStamp
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.narration import MessageText, NarratedTrace
from quorate.player.frames import StateView
from quorate.player.text import Text
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.tracing.trace import FAULTS_PLACE, TraceEvent

CLOCK_OFFSETS_MS: Final = MappingProxyType({"node-1": 0, "node-2": -300, "node-3": 0})
DELAY_S: Final = 0.01


@dataclass(frozen=True, slots=True)
class Write:
    """A value and the timestamp that decides whether it replaces another one."""

    value: str
    stamp: LamportStamp


class LastWriterWins:
    """Replicas of one value, each of which keeps the write with the highest timestamp."""

    def __init__(self, use_wall_clocks: bool) -> None:
        self.simulation = Simulation()
        self.trace = NarratedTrace(lambda: self.simulation.now_s, self._observe)
        self.writes: dict[Write, TraceEvent] = {}
        self.stored: dict[str, Write] = {}
        self._use_wall_clocks = use_wall_clocks
        self._clocks = {node: LamportClock(node) for node in CLOCK_OFFSETS_MS}

    def write(self, node: str, value: str) -> None:
        now_s = self.simulation.now_s
        stamp = self._clocks[node].tick()
        if self._use_wall_clocks:
            stamp = LamportStamp(round(now_s * 1000) + CLOCK_OFFSETS_MS[node], node)
        write = Write(value, stamp)
        text = self._label(write)
        explanation = Text(
            "{node} writes {value!r} with timestamp {time} from its {clock} clock. {effect}",
            node=node,
            value=value,
            time=stamp.time,
            clock=Text("wall") if self._use_wall_clocks else Text("Lamport"),
            effect=self._store(node, write),
        )
        self.writes[write] = self.trace.explain(node, "note", Text("writes {value}", value=text), explanation)
        for peer in CLOCK_OFFSETS_MS:
            if peer != node:
                message = self.trace.post(node, peer, MessageText(text))
                self.simulation.after(DELAY_S, self._receive, peer, write, message, self._clocks[node].tick())

    def _receive(self, node: str, write: Write, message: int, sent: LamportStamp) -> None:
        self._clocks[node].receive(sent)
        self.trace.deliver(message, self._store(node, write))

    def _store(self, node: str, write: Write) -> Text:
        if node in self.stored and write.stamp < self.stored[node].stamp:
            return Text("Its stored value has a higher timestamp, so it discards this one.")
        self.stored[node] = write
        return Text("It has seen no higher timestamp, so it stores the value.")

    def _label(self, write: Write) -> str:
        return f"{write.value} @ {write.stamp.time}{' ms' if self._use_wall_clocks else ''}"

    def _observe(self) -> dict[str, StateView]:
        return {node: StateView(detail=self._label(write)) for node, write in self.stored.items()}


def run(broken: bool) -> Outcome:
    replicas = LastWriterWins(use_wall_clocks=broken)
    simulation, trace = replicas.simulation, replicas.trace
    trace.caption = Text("Each replica keeps the write with the highest timestamp.")
    offset_ms = CLOCK_OFFSETS_MS["node-2"]
    explanation = Text("The wall clock of node-2 is {time} ms behind.", time=-offset_ms)
    trace.explain(
        FAULTS_PLACE, "fault", Text("the wall clock of node-2 is off by {time} ms", time=offset_ms), explanation
    )
    simulation.at(1.0, replicas.write, "node-1", "draft")
    simulation.at(1.1, replicas.write, "node-2", "final")
    simulation.run_until(1.2)
    for node in CLOCK_OFFSETS_MS:
        value = replicas.stored[node].value
        trace.explain(
            node,
            "note",
            Text("keeps {value}", value=value),
            Text("{node} ends with {value!r}.", node=node, value=value),
        )

    draft, final = events = replicas.writes
    assert trace.order(events[draft], events[final]) is CausalOrder.BEFORE
    winner = replicas.stored["node-2"]
    if any(trace.order(events[winner], event) is CausalOrder.BEFORE for event in events.values()):
        explanation = Text("The final text is lost, because a slow clock ordered it before the draft that it replaced.")
        trace.explain("node-2", "violation", Text("the later edit is lost"), explanation)
    conclusion = Text(
        "By the vector clocks, the draft happened before the final text. Their {clock} timestamps are "
        "{draft} and {final}, so the replicas keep {value!r}.",
        clock=Text("wall-clock") if broken else Text("Lamport"),
        draft=draft.stamp.time,
        final=final.stamp.time,
        value=winner.value,
    )
    return trace.outcome(conclusion, show_clocks=True)
