"""Synchronous replication keeps an acknowledged write when the leader fails.

A client sends an order to the leader of three Raft replicas, and the leader crashes before any follower has a copy.
Node 2 takes over. The client retries unless it has received an acknowledgement.

Normally a leader acknowledges a write once it is committed. In the broken run, it acknowledges the write as soon as it
is on its own disk, as an asynchronously replicated database does.
"""

from __future__ import annotations

from quorate.consensus import raft
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message, NodeId, Propose
from quorate.consensus.raft.messages import AppendEntries, AppendEntriesResponse
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.replicas import ReplicaCluster

ORDER = "order 42"


def run(broken: bool) -> Outcome:
    copies: set[tuple[int, int]] = set()  # (term, index)

    def label(message: Message) -> str | None:
        if isinstance(message, AppendEntries) and message.entries and message.entries[-1].payload:
            copies.add((message.term, message.entries[-1].index))
            return f"copy {message.entries[-1].payload.decode()}"
        if isinstance(message, AppendEntriesResponse) and (message.term, message.match_index) in copies:
            return "stored"
        return None

    cluster = ReplicaCluster(raft.PROTOCOL, 3, label)
    acknowledged_by: list[NodeId] = []

    def acknowledge(node: NodeId) -> None:
        cluster.send(f"node-{node}", "client-1", "OK", lambda: acknowledged_by.append(node))

    def write(leader: NodeId) -> None:
        def on_request() -> None:
            cluster.note(f"node-{leader}", f"stores {ORDER}")
            cluster.step(leader, Propose(ORDER.encode()))
            if broken:
                acknowledge(leader)

        def on_commit(node: NodeId, entry: Entry) -> None:
            if node == leader and not broken:
                acknowledge(leader)

        cluster.on_apply = on_commit
        cluster.send("client-1", f"node-{leader}", f"write {ORDER}", on_request)
        cluster.run()

    cluster.time_out(1)  # Node 1 is elected.
    cluster.start_diagram()
    cluster.is_lost = lambda sender, to, message: sender == 1
    write(leader=1)
    cluster.crash(1)
    cluster.time_out(2)  # Node 2 is elected.
    if not acknowledged_by:
        cluster.note("client-1", "no response, so it retries")
        write(leader=2)

    orders = {node: ", ".join(cluster.commands(node)) or "no orders" for node in (2, 3)}
    for node, text in orders.items():
        cluster.note(f"node-{node}", f"has {text}")
    is_lost = bool(acknowledged_by) and ORDER not in cluster.commands(2)
    conclusion = f"Node {acknowledged_by[0]} acknowledged {ORDER}. After the failover, the leader has {orders[2]}.\n"
    if is_lost:
        cluster.note("node-2", f"{ORDER} is lost", "violation")
        conclusion += "The only copy was on the node that crashed, so an acknowledged write was lost."
    else:
        conclusion += "Node 1 never acknowledged its only copy, so the client knew that it had to retry."
    return Outcome(cluster.trace.events, conclusion, is_lost)
