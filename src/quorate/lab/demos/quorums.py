"""Intersecting quorums prevent split brain during a network partition.

Five Multi-Paxos replicas are split into nodes 1 and 2, which include the leader, and nodes 3, 4 and 5, which elect a
new leader. Each side tries to sell the same seat.

Elections need three nodes. Writes normally need three too, but only two in the broken run.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from quorate.consensus import paxos
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.quorums import FlexibleQuorum, ThresholdQuorum
from quorate.consensus.api.replica import Message, Propose
from quorate.consensus.paxos.messages import Accept, Accepted, Prepare, Promise
from quorate.consensus.paxos.replica import PaxosReplica
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.replicas import ReplicaCluster
from quorate.lab.simulation.tracing.trace import FAULTS_PLACE

ELECTION_QUORUM = 3
MINORITY = (1, 2)


class UncheckedQuorum(FlexibleQuorum):
    """A `FlexibleQuorum` that does not refuse sizes whose quorums can be disjoint."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "phase_1", ThresholdQuorum(self.members, self.phase_1_size))
        object.__setattr__(self, "phase_2", ThresholdQuorum(self.members, self.phase_2_size))


def run(broken: bool) -> Outcome:
    write_quorum = 2 if broken else 3
    sales: set[tuple[int, int]] = set()  # (ballot, index)

    def quorum_of(configuration: Configuration) -> FlexibleQuorum:
        return UncheckedQuorum(tuple(configuration.voters), ELECTION_QUORUM, write_quorum)

    def label(message: Message) -> str | None:
        match message:
            case Prepare():
                return "vote for me"
            case Promise():
                return "yes"
            case Accept(entries=[entry]) if entry.payload:
                sales.add((message.ballot, entry.index))
                return f"store {entry.payload.decode()}"
            case Accepted() if (message.ballot, message.last_index) in sales:
                return "stored"
        return None

    cluster = ReplicaCluster(replace(paxos.PROTOCOL, build=partial(PaxosReplica, quorum_of=quorum_of)), 5, label)
    cluster.time_out(1)  # Node 1 is elected.
    cluster.start_diagram()
    cluster.note(FAULTS_PLACE, "nodes 1 and 2 are cut off from nodes 3, 4 and 5", "fault")
    cluster.is_lost = lambda sender, to, message: (sender in MINORITY) != (to in MINORITY)

    def sell(node: int, buyer: str) -> None:
        cluster.on_apply = lambda at, entry: cluster.note(f"node-{at}", buyer, "commit") if at == node else None
        cluster.step(node, Propose(buyer.encode()))
        cluster.run()

    sell(1, "seat=Alice")
    cluster.time_out(4)  # Node 4 campaigns.
    sell(4, "seat=Bob")

    left, right = cluster.commands(1), cluster.commands(4)
    is_split = bool(left and right) and left != right
    conclusion = (
        f"An election needs {ELECTION_QUORUM} of 5 nodes and a write needs {write_quorum}.\n"
        f"Node 1 committed {', '.join(left) or 'nothing'}, and node 4 committed {', '.join(right) or 'nothing'}.\n"
    )
    if is_split:
        cluster.note("node-4", "the seat is sold twice", "violation")
        conclusion += "The two quorums shared no node, so two leaders sold the same seat."
    else:
        conclusion += "At most one side of the partition could decide."
    return Outcome(cluster.trace.events, conclusion, is_split)
