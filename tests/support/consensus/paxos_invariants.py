"""Checks the Multi-Paxos invariants on a `SimCluster`, after each step and whenever a message is sent."""

from __future__ import annotations

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Effects, Event, NodeId, Send
from quorate.consensus.common.state import QuorumFactory
from quorate.simulation.invariants.paxos import PaxosInvariants
from quorate.simulation.invariants.paxos_common import PaxosGroupInvariants
from tests.support.consensus.invariants import InvariantChecker
from tests.support.consensus.sim_cluster import Server, SimCluster


class PaxosChecker(InvariantChecker):
    """Checks the common invariants and those of Paxos. Attach it to a newly created cluster."""

    def __init__(self, cluster: SimCluster, quorum_of: QuorumFactory = Configuration.quorum) -> None:
        self._quorum_of = quorum_of
        super().__init__(cluster)
        self.protocol_invariants = PaxosInvariants(self.paxos)
        cluster.step_observers.append(self._on_paxos_step)
        cluster.send_observers.append(self._on_send)

    def make_group_invariants(self, voters: list[NodeId]) -> PaxosGroupInvariants:
        self.paxos = PaxosGroupInvariants(voters, 0, self._quorum_of)
        return self.paxos

    @property
    def committed(self) -> list[Entry]:
        """The committed entries, as they were delivered to the state machine."""
        return self.paxos.delivered

    def _on_paxos_step(self, server: Server, event: Event, effects: Effects) -> None:
        self.protocol_invariants.on_step(server.config.node_id, event, effects, server.running().status)

    def _on_send(self, server: Server, send: Send) -> None:
        self.protocol_invariants.check_durable_before_send(server.config.node_id, send, server.durable)
