"""Lamport clocks order an edit after the version that it replaces, even if a wall clock is wrong.

Three replicas keep the write with the highest timestamp. Node 0 writes a draft. Node 1, whose wall clock is slow,
receives the draft and replaces it with the final text. The broken run uses wall clocks as timestamps. The trace's
vector clocks then reveal whether the surviving write happened before a write that was discarded.
"""

from __future__ import annotations

from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from quorate.crdt.clocks import CausalOrder, LamportClock, LamportStamp
from quorate.lab.demos.api import Outcome
from quorate.lab.simulation.runtime.scheduler import Simulation
from quorate.lab.simulation.tracing.trace import FAULTS_PLACE, Trace, TraceEvent

CLOCK_OFFSETS_MS: Final = MappingProxyType({"node-0": 0, "node-1": -300, "node-2": 0})
DELAY_S: Final = 0.01


@dataclass(frozen=True, slots=True)
class Write:
    """A value and the timestamp that decides whether it replaces another one."""

    value: str
    stamp: LamportStamp
    event: TraceEvent


class LastWriterWins:
    """Replicas of one value, each of which keeps the write with the highest timestamp."""

    def __init__(self, use_wall_clocks: bool) -> None:
        self.simulation, self.trace = Simulation(), Trace()
        self.writes: list[Write] = []
        self.stored: dict[str, Write] = {}
        self._use_wall_clocks = use_wall_clocks
        self._clocks = {node: LamportClock(node) for node in CLOCK_OFFSETS_MS}

    def write(self, node: str, value: str) -> None:
        now_s = self.simulation.now_s
        stamp = self._clocks[node].tick()
        if self._use_wall_clocks:
            stamp = LamportStamp(round(now_s * 1000) + CLOCK_OFFSETS_MS[node], node)
        text = f"{value} @ {stamp.time}{' ms' if self._use_wall_clocks else ''}"
        write = Write(value, stamp, self.trace.note(node, now_s, "note", f"writes {text}"))
        self.writes.append(write)
        self._store(node, write)
        for peer in CLOCK_OFFSETS_MS:
            if peer != node:
                message = self.trace.send(node, now_s, peer, text)
                self.simulation.after(DELAY_S, self._receive, peer, write, message, self._clocks[node].tick())

    def _receive(self, node: str, write: Write, message: int, sent: LamportStamp) -> None:
        self.trace.receive(node, self.simulation.now_s, message)
        self._clocks[node].receive(sent)
        self._store(node, write)

    def _store(self, node: str, write: Write) -> None:
        if node not in self.stored or write.stamp > self.stored[node].stamp:
            self.stored[node] = write


def run(broken: bool) -> Outcome:
    replicas = LastWriterWins(use_wall_clocks=broken)
    simulation, trace = replicas.simulation, replicas.trace
    trace.note(FAULTS_PLACE, 0.0, "fault", f"the wall clock of node-1 is off by {CLOCK_OFFSETS_MS['node-1']} ms")
    simulation.at(1.0, replicas.write, "node-0", "draft")
    simulation.at(1.1, replicas.write, "node-1", "final")
    simulation.run_until(1.2)
    for node in CLOCK_OFFSETS_MS:
        trace.note(node, simulation.now_s, "note", f"keeps {replicas.stored[node].value}")

    draft, final = replicas.writes
    winner = replicas.stored["node-1"]
    anomaly = any(trace.order(winner.event, write.event) is CausalOrder.BEFORE for write in replicas.writes)
    if anomaly:
        trace.note("node-1", simulation.now_s, "violation", "the later edit is lost")
    return Outcome(
        trace.events,
        f"By the vector clocks, the draft happened {trace.order(draft.event, final.event).value} the final text. "
        f"Their {'wall-clock' if broken else 'Lamport'} timestamps are {draft.stamp.time} and {final.stamp.time}, "
        f"so the replicas keep {winner.value!r}.",
        anomaly,
        show_clocks=True,
    )
