"""Checks the Raft invariants on a `SimCluster` that already has an `InvariantChecker`."""

from __future__ import annotations

from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Effects, Event, NodeId, Send
from quorate.consensus.raft.messages import AppendEntriesResponse
from quorate.simulation.invariants.raft import RaftInvariants
from tests.support.consensus.invariants import InvariantChecker
from tests.support.consensus.sim_cluster import Server, SimCluster


class RaftChecker:
    """Checks Raft's invariants after each step, and each message when it is sent, even if it waited for the disk."""

    def __init__(self, cluster: SimCluster, invariants: InvariantChecker) -> None:
        self.group = invariants.group
        self.raft = RaftInvariants(invariants.group)
        self.acked_entries: dict[tuple[NodeId, AppendEntriesResponse], Entry | None] = {}
        """The entry at the acknowledged index when each acknowledgement was created, or `None` if a snapshot covered
        it.
        """
        cluster.step_observers.append(self.on_step)
        cluster.send_observers.append(self.on_send)

    def on_step(self, server: Server, event: Event, effects: Effects) -> None:
        self.raft.on_step(server.config.node_id, event, effects, server.running().status)
        for send in (*effects.messages, *effects.messages_after_persist):
            if isinstance(send.message, AppendEntriesResponse):
                entry = server.written.entries.get(send.message.match_index)
                self.acked_entries[server.config.node_id, send.message] = entry

    def on_send(self, server: Server, send: Send) -> None:
        node, message = server.config.node_id, send.message
        acked_entry = self.acked_entries[node, message] if isinstance(message, AppendEntriesResponse) else None
        self.raft.check_durable_before_send(node, send, server.durable, acked_entry)
