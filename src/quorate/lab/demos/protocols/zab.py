"""ZAB synchronizes each follower with the leader's history before the follower takes part in a new epoch.

The leader, node 3, logs x=1 and crashes before any follower has it. Node 2 starts epoch 2 and commits y=2. Then node 3
restarts with its leftover entry. The diagram omits the election and the heartbeats.

In the broken run, node 3 does not drop the leftover entry, but carries it into the new epoch.
"""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import patch

from quorate.consensus import zab
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message, PeerDisconnected, Propose
from quorate.consensus.zab import messages
from quorate.consensus.zab.follower import Follower
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.replicas import ReplicaCluster


def keep_leftovers(follower: Follower, index: int) -> None:
    """Replace the handler of TRUNC: move the entries after `index` into the new epoch instead of dropping them."""
    state = follower.state
    leftovers = state.log.between(index + 1, state.log.last_index)
    state.log.truncate_from(index + 1)
    state.append_all([Entry(entry.index, state.accepted_epoch, entry.payload) for entry in leftovers])


def run(broken: bool) -> Outcome:
    cluster = ReplicaCluster(zab.PROTOCOL, 3, _label)
    cluster.on_apply = lambda node, entry: cluster.note(f"node-{node}", entry.payload.decode(), "commit")
    cluster.time_out(3)  # Node 3 is elected, because the highest id breaks the tie between equal histories.
    cluster.start_diagram()

    cluster.is_lost = lambda sender, to, message: sender == 3
    cluster.step(3, Propose(b"x=1"))
    cluster.crash(3)
    cluster.is_lost = lambda sender, to, message: False
    for node in (1, 2):
        cluster.step(node, PeerDisconnected(3))
    cluster.run()
    cluster.step(2, Propose(b"y=2"))
    cluster.run()

    cluster.restart(3)
    with patch.object(Follower, "_truncate", keep_leftovers) if broken else nullcontext():
        cluster.time_out(3)

    leader, rejoined = cluster.commands(2), cluster.commands(3)
    conclusion = f"The leader delivered {' and '.join(leader)}, and node 3 delivered {' and '.join(rejoined)}.\n"
    if leader != rejoined:
        cluster.note("node-3", "the replicas differ", "violation")
        conclusion += "Node 3 kept a proposal of epoch 1 that was never committed, so the replicas have diverged."
    else:
        conclusion += "Synchronization removed the proposal of epoch 1 that was never committed."
    return Outcome(cluster.trace.events, conclusion, leader != rejoined)


def _label(message: Message) -> str | None:
    """Label a message with its name in the paper. A zxid is shown as (epoch, index)."""
    match message:
        case messages.FollowerInfo():
            return f"CEPOCH {message.epoch}"
        case messages.NewEpoch():
            return f"NEWEPOCH {message.epoch}"
        case messages.AckEpoch():
            return f"ACK-E, last zxid ({message.term}, {message.index})"
        case messages.Truncate():
            return f"TRUNC after ({message.previous_term}, {message.previous_index})"
        case messages.NewLeader(entries=[entry]):
            return f"NEWLEADER ({entry.term}, {entry.index})"
        case messages.AckLeader():
            return "ACK-LD"
        case messages.Propose(entries=[entry]):
            return f"PROPOSE ({entry.term}, {entry.index}) {entry.payload.decode()}"
        case messages.Ack():
            return "ACK"
        case messages.Commit():
            return "COMMIT"
    return None
