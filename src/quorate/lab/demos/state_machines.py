"""Replicas that apply the same deterministic commands in the same order reach the same state.

Three Raft replicas run an auction. Bob's bid reaches the leader shortly before the auction closes. The leader applies
it before the deadline, and the followers apply it one message delay later, after the deadline.

The command normally reads the timestamp in the log entry. In the broken run, it reads the node's own clock.
"""

from __future__ import annotations

import msgspec

from quorate.consensus import raft
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message, NodeId, Propose
from quorate.consensus.raft.messages import AppendEntries, AppendEntriesResponse, Commit
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.replicas import ReplicaCluster
from quorate.lab.simulation.tracing.trace import FAULTS_PLACE
from quorate.statemachine.base import StateMachine, command
from quorate.statemachine.store import MachineDefinition, StateMachineStore

CLOSES_AT_MS = 25


def run(broken: bool) -> Outcome:
    cluster = ReplicaCluster(raft.PROTOCOL, 3, _label)
    cluster.time_out(1)  # Node 1 is elected.
    cluster.start_diagram()
    start_ms = cluster.now_ms

    def clock_ms() -> int:
        """Read a node's clock. All clocks are perfectly synchronized."""
        return cluster.now_ms - start_ms

    class Auction(StateMachine):
        winner: str = "Alice"

        @command
        def bid(self, bidder: str) -> int:
            """Make `bidder` the winner unless the auction has closed, and return the time that was used."""
            time_ms = clock_ms() if broken else self.now_ms
            if time_ms < CLOSES_AT_MS:
                self.winner = bidder
            return time_ms

    definition = MachineDefinition(Auction)
    stores = {node: StateMachineStore(definition) for node in (1, 2, 3)}

    def apply(node: NodeId, entry: Entry) -> None:
        timestamp_ms, call = msgspec.msgpack.decode(entry.payload)
        [time_ms] = stores[node].apply([call], timestamp_ms)
        cluster.note(f"node-{node}", f"uses {time_ms} ms, {stores[node].machine.winner} wins", "commit")

    cluster.on_apply = apply
    cluster.note(FAULTS_PLACE, f"Alice has the highest bid, and the auction closes at {CLOSES_AT_MS} ms", "note")
    call = definition.command_codec.encode(Auction.bid, ["Bob"], {})
    cluster.step(1, Propose(msgspec.msgpack.encode((clock_ms(), call))))
    cluster.run()

    assert cluster.applied[1] == cluster.applied[2] == cluster.applied[3]
    winners = [store.machine.winner for store in stores.values()]
    has_diverged = len(set(winners)) > 1
    conclusion = f"All three nodes applied the same log. Their winners are {', '.join(winners)}.\n"
    if has_diverged:
        cluster.note("node-3", "the replicas differ", "violation")
        conclusion += "Each node read its own clock when it applied the bid, so the replicas have diverged."
    else:
        conclusion += "The replicas agree."
    return Outcome(cluster.trace.events, conclusion, has_diverged)


def _label(message: Message) -> str | None:
    match message:
        case AppendEntries(entries=[entry]) if entry.payload:
            return f"bid(Bob), timestamp {msgspec.msgpack.decode(entry.payload)[0]} ms"
        case AppendEntriesResponse():
            return "stored"
        case Commit():
            return "committed"
    return None
