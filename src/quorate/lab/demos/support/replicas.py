"""Runs sans-I/O consensus replicas under the control of a script, and records the run for a diagram.

Nothing is left to chance: every message takes `DELAY_MS`, disk writes are instant, and a timer fires only when the
script calls `ReplicaCluster.time_out`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import Entry, RecoveredState, TruncateFrom
from quorate.consensus.api.replica import (
    ConsensusProtocol,
    Event,
    Message,
    NodeId,
    Persisted,
    Receive,
    Replica,
    ReplicaConfig,
    Role,
    Tick,
)
from quorate.lab.simulation.invariants.durable_log import LogModel
from quorate.lab.simulation.tracing.trace import Trace

DELAY_MS: Final = 10


class Network:
    """Delivers messages between named places in the order in which they were sent, and traces them."""

    def __init__(self) -> None:
        self.trace = Trace()
        self.now_ms = 0
        self._trace_start_ms = 0
        self._in_flight: deque[tuple[int, str, int | None, Callable[[], None]]] = deque()
        """Tuples of (arrival time, receiver, message number in the trace, delivery callback)."""

    def start_diagram(self) -> None:
        """Discard the events so far, which only set the scene."""
        self.trace, self._trace_start_ms = Trace(), self.now_ms

    def note(self, place: str, text: str, kind: str = "note") -> None:
        self.trace.note(place, self._trace_time_s(), kind, text)

    def send(
        self, sender: str, to: str, label: str | None, deliver: Callable[[], None] = lambda: None, *, lost: bool = False
    ) -> None:
        """Send a message, whose arrival calls `deliver`. The diagram omits a message whose label is `None`."""
        number = None if label is None else self.trace.send(sender, self._trace_time_s(), to, label)
        if not lost:
            self._in_flight.append((self.now_ms + DELAY_MS, to, number, deliver))

    def run(self) -> None:
        """Deliver messages until none is in flight."""
        while self._in_flight:
            self.now_ms, to, number, deliver = self._in_flight.popleft()
            if number is not None:
                self.trace.receive(to, self._trace_time_s(), number)
            deliver()

    def _trace_time_s(self) -> float:
        return (self.now_ms - self._trace_start_ms) / 1000


class ReplicaCluster(Network):
    """The production replicas of nodes 1 to `size`, on a scripted network."""

    def __init__(self, protocol: ConsensusProtocol, size: int, label: Callable[[Message], str | None]) -> None:
        """Start the replicas. `label` returns a message's text in the diagram, or `None` to omit the message."""
        super().__init__()
        self.is_lost: Callable[[NodeId, NodeId, Message], bool] = lambda sender, to, message: False
        """Decides whether the network loses a message."""
        self.on_apply: Callable[[NodeId, Entry], None] = lambda node, entry: None
        """Called when a node applies a committed command."""
        self._protocol = protocol
        self._label = label
        self._voters = Configuration.make(1, dict.fromkeys(range(1, size + 1), ""))
        self._disks = {node: LogModel(RecoveredState()) for node in self._voters.voters}
        self.applied: dict[NodeId, list[Entry]] = {}
        """The entries that each node has applied since it last started, including no-op entries."""
        self._replicas: dict[NodeId, Replica] = {}
        for node in self._disks:
            self._start(node)

    def step(self, node: NodeId, event: Event) -> None:
        """Pass an event to a running replica and carry out the effects, as the driver of a real node does."""
        effects = self._replicas[node].step(event, self.now_ms)
        for record in effects.records:
            self._disks[node].write(record)
            if isinstance(record, TruncateFrom):
                self.note(f"node-{node}", f"discards entry {record.index}")
        leadership = effects.leadership
        if leadership is not None and leadership.role is Role.LEADER and not leadership.ready:
            self.note(f"node-{node}", "leader", "role")
        for entry in effects.committed:
            self.applied[node].append(entry)
            if entry.payload:
                self.on_apply(node, entry)
        for send in (*effects.messages, *effects.messages_after_persist):
            if send.to in self._replicas:
                deliver = partial(self.step, send.to, Receive(node, send.message))
                lost = self.is_lost(node, send.to, send.message)
                self.send(f"node-{node}", f"node-{send.to}", self._label(send.message), deliver, lost=lost)
        if effects.ticket:
            self.step(node, Persisted(effects.ticket))

    def time_out(self, node: NodeId) -> None:
        """Wait until the node's timer fires, and then until the network is quiet."""
        self.now_ms = max(self.now_ms, self._replicas[node].deadline_ms())
        self.step(node, Tick())
        self.run()

    def crash(self, node: NodeId) -> None:
        """Stop a node while the network is quiet. Its disk survives."""
        del self._replicas[node]
        self.note(f"node-{node}", "", "crash")

    def restart(self, node: NodeId) -> None:
        self._start(node)
        self.note(f"node-{node}", "", "start")

    def commands(self, node: NodeId) -> list[str]:
        """Return the commands that a node has applied, as text."""
        return [entry.payload.decode() for entry in self.applied[node] if entry.payload]

    def _start(self, node: NodeId) -> None:
        config = ReplicaConfig(node, self._voters)
        self._replicas[node] = self._protocol.build(config, self._disks[node].recover(), _NoJitter(), self.now_ms)
        self.applied[node] = []


class _NoJitter:
    """A random source that always picks the longest timeout, because the script decides which node times out first."""

    def randrange(self, start: int, stop: int) -> int:
        return stop - 1
