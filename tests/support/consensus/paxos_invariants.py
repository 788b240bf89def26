"""Multi-Paxos' invariants, watching a lab: what its replicas decide, and what messages say when they really leave."""

from __future__ import annotations

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Effects, Event, NodeId, Send
from quorate.consensus.common.state import QuorumFactory
from quorate.simulation.invariants.paxos import PaxosInvariants
from quorate.simulation.invariants.paxos_common import PaxosGroupInvariants
from tests.support.consensus.invariants import Invariants
from tests.support.consensus.lab import Lab, Server


class PaxosInLab(Invariants):
    """Watches a lab that has just been built."""

    def __init__(self, lab: Lab, quorum_of: QuorumFactory = Configuration.quorum) -> None:
        self._quorum_of = quorum_of
        super().__init__(lab)
        self.own = PaxosInvariants(self.paxos)
        lab.watchers.append(self._stepped)
        lab.send_watchers.append(self._spoken)

    def watch_group(self, voters: list[NodeId]) -> PaxosGroupInvariants:
        self.paxos = PaxosGroupInvariants(voters, 0, self._quorum_of)
        return self.paxos

    @property
    def committed(self) -> list[Entry]:
        """As it was handed out."""
        return self.paxos.delivered

    def _stepped(self, server: Server, event: Event, effects: Effects) -> None:
        self.own.on_step(server.config.node_id, event, effects, server.running().status)

    def _spoken(self, server: Server, send: Send) -> None:
        self.own.check_durable_before_send(server.config.node_id, send, server.durable)
