"""A `SimCluster` that records its messages and state changes, so that a run can be rendered as a sequence diagram."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import TruncateFrom
from quorate.consensus.api.replica import ConsensusProtocol, Effects, Event, NodeId, ReplicaConfig, Role, Send
from quorate.simulation.tracing.diagram_text import render_text
from quorate.simulation.tracing.labels import message_label, term_label
from quorate.simulation.tracing.trace import Trace
from tests.support.consensus.sim_cluster import Envelope, Server, SimCluster
from tests.support.consensus.trace_script import EvenlySpread

MESSAGE_DELAY_MS, WRITE_DELAY_MS = 10, 2
"""The duration of a message delivery and of a disk write."""


def process_name(node: NodeId) -> str:
    return f"node-{node}"


class TracedCluster(SimCluster):
    """A cluster of servers 1 to `nodes` that records a trace."""

    def __init__(self, protocol: ConsensusProtocol, nodes: int) -> None:
        self.trace = Trace()
        self._in_flight: deque[tuple[Envelope, int, int]] = deque()
        """Tuples of (message, its id in the trace, arrival time)."""
        self.should_drop: Callable[[Envelope], bool] = lambda envelope: False
        """Decides whether a message that is being sent is lost."""
        voters = Configuration.make(1, dict.fromkeys(range(1, nodes + 1), ""))
        configs = [ReplicaConfig(node, voters) for node in voters.voters]
        super().__init__(protocol, configs, lambda node: EvenlySpread(node, nodes))
        self.step_observers.append(self._trace_step)
        for node in voters.voters:
            self.trace.note(process_name(node), 0.0, "start", "")

    # --- tracing -----------------------------------------------------------------------------

    def _trace_step(self, server: Server, event: Event, effects: Effects) -> None:
        node, now_s = process_name(server.config.node_id), self.now_ms / 1000
        for record in effects.records:
            if isinstance(record, TruncateFrom):
                self.trace.note(node, now_s, "truncate", f"from {record.index}")
        for entry in effects.committed:
            term = term_label(self.protocol.name, entry.term)
            content = entry.payload.decode() or "empty"
            self.trace.note(node, now_s, "commit", f"{entry.index}, {content}, {term}")
        leadership = effects.leadership
        if leadership is not None and leadership.role is Role.LEADER:
            term = term_label(self.protocol.name, leadership.term)
            self.trace.note(node, now_s, "role", f"leader in {term}{', ready' if leadership.ready else ''}")

    def _send(self, server: Server, sends: Sequence[Send]) -> None:
        for send in sends:
            super()._send(server, [send])
            sender = process_name(server.config.node_id)
            message_id = self.trace.send(sender, self.now_ms / 1000, process_name(send.to), message_label(send.message))
            if self.should_drop(self.network[-1]):
                self.network.pop()
            else:
                self._in_flight.append((self.network[-1], message_id, self.now_ms + MESSAGE_DELAY_MS))

    def crash(self, node: NodeId, surviving_records: int = 0) -> None:
        super().crash(node, surviving_records)
        self.trace.note(process_name(node), self.now_ms / 1000, "crash", "")

    def restart_and_trace(self, node: NodeId) -> None:
        self.restart(node)
        self.trace.note(process_name(node), self.now_ms / 1000, "start", "")

    # --- running -----------------------------------------------------------------------------

    def run(self, until_ms: int) -> None:
        """Deliver messages and complete writes in chronological order. The caller is responsible for ticks."""
        writes: dict[NodeId, int] = {}
        while True:
            for node in self.live_nodes():
                if self.servers[node].unsynced:
                    writes.setdefault(node, self.now_ms + WRITE_DELAY_MS)
            times = [*(due_ms for _, _, due_ms in self._in_flight), *writes.values()]
            if not times or min(times) > until_ms:
                self.now_ms = max(self.now_ms, until_ms)
                return
            self.now_ms = max(self.now_ms, min(times))
            written = [node for node, due_ms in writes.items() if due_ms <= self.now_ms]
            for node in written:
                del writes[node]
                while node in self.live_nodes() and self.servers[node].unsynced:
                    self.persist(node)
            if not written:
                self._deliver_oldest()

    def _deliver_oldest(self) -> None:
        """Deliver the oldest message, which is the next one due because all messages have the same delay."""
        envelope, message_id, _ = self._in_flight.popleft()
        self.network.remove(envelope)
        if self.servers[envelope.to].replica is not None:
            self.trace.receive(process_name(envelope.to), self.now_ms / 1000, message_id)
            self.deliver(envelope)

    def render_diagram(self, width: int, first_s: float = 0.0) -> str:
        return render_text([event for event in self.trace.events if event.time_s >= first_s], width)
