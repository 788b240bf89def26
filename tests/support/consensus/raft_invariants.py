"""Raft's invariants, watching a lab that `Invariants` watch already."""

from __future__ import annotations

from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Effects, Event, NodeId, Send
from quorate.consensus.raft.messages import AppendEntriesResponse
from quorate.simulation.invariants.raft import RaftInvariants
from tests.support.consensus.invariants import Invariants
from tests.support.consensus.lab import Lab, Server


class RaftInLab:
    """Raft's own invariants; and here, where messages really leave, also those that had to wait are looked at."""

    def __init__(self, lab: Lab, invariants: Invariants) -> None:
        self.group = invariants.group
        self.raft = RaftInvariants(invariants.group)
        self.vouched: dict[tuple[NodeId, AppendEntriesResponse], Entry | None] = {}
        """What was at the position acknowledged when the acknowledgement was made; None where a snapshot was."""
        lab.watchers.append(self.note)
        lab.send_watchers.append(self.check)

    def note(self, server: Server, event: Event, effects: Effects) -> None:
        self.raft.on_step(server.config.node_id, event, effects, server.running().status)
        for send in (*effects.messages, *effects.messages_after_persist):
            if isinstance(send.message, AppendEntriesResponse):
                entry = server.written.entries.get(send.message.match_index)
                self.vouched[server.config.node_id, send.message] = entry

    def check(self, server: Server, send: Send) -> None:
        node, message = server.config.node_id, send.message
        vouched = self.vouched[node, message] if isinstance(message, AppendEntriesResponse) else None
        self.raft.check_durable_before_send(node, send, server.durable, vouched)
