"""Checks the ZAB invariants on a `SimCluster` that already has an `InvariantChecker`."""

from __future__ import annotations

from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Effects, Event, NodeId, Send
from quorate.consensus.zab.messages import Ack
from quorate.simulation.invariants.zab import ZabInvariants, entry_acked_by
from tests.support.consensus.invariants import InvariantChecker
from tests.support.consensus.sim_cluster import Server, SimCluster


class ZabChecker:
    """Checks ZAB's invariants after each step, and each message when it is sent, even if it waited for the disk."""

    def __init__(self, cluster: SimCluster, invariants: InvariantChecker) -> None:
        self.protocol_invariants = ZabInvariants(invariants.group)
        self._acked_entries: dict[tuple[NodeId, Ack], Entry | None] = {}
        """The entry at the acknowledged index when each acknowledgement was created, or `None` if a snapshot covered
        it.
        """
        cluster.step_observers.append(self._on_step)
        cluster.send_observers.append(self._on_send)

    def _on_step(self, server: Server, event: Event, effects: Effects) -> None:
        node = server.config.node_id
        self.protocol_invariants.on_step(node, event, effects, server.running().status)
        for send in (*effects.messages, *effects.messages_after_persist):
            if isinstance(send.message, Ack):
                self._acked_entries[node, send.message] = entry_acked_by(server.written, send.message)

    def _on_send(self, server: Server, send: Send) -> None:
        node, message = server.config.node_id, send.message
        acked_entry = self._acked_entries.get((node, message)) if isinstance(message, Ack) else None
        self.protocol_invariants.check_durable_before_send(node, send, server.durable, acked_entry)
