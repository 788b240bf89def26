"""Raft keeps committed entries by electing only a node whose log is up to date.

The leader, node 1, commits an entry that has reached node 2 but not node 3, and crashes. Node 3 times out first.

In the broken run, voters do not compare the candidate's log with their own.
"""

from __future__ import annotations

from dataclasses import replace

import msgspec

from quorate.consensus import raft
from quorate.consensus.api.replica import Message, NodeId, Propose
from quorate.consensus.raft.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesResponse,
    Commit,
    RequestVote,
    RequestVoteResponse,
)
from quorate.consensus.raft.replica import RaftReplica
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.replicas import ReplicaCluster


class CarelessVoter(RaftReplica):
    """A Raft replica that treats every candidate's log as being as up to date as its own."""

    def _can_grant_vote(self, sender: NodeId, message: RequestVote) -> bool:
        log = self._state.log
        up_to_date = msgspec.structs.replace(message, last_term=log.last_term, last_index=log.last_index)
        return super()._can_grant_vote(sender, up_to_date)


def run(broken: bool) -> Outcome:
    cluster = ReplicaCluster(replace(raft.PROTOCOL, build=CarelessVoter if broken else RaftReplica), 3, _label)
    cluster.on_apply = lambda node, entry: cluster.note(f"node-{node}", entry.payload.decode(), "commit")
    cluster.time_out(1)  # Node 1 is elected, and commits its no-op entry at index 1.
    cluster.start_diagram()

    # Node 3 misses the entry, and node 1 crashes before it can announce the commit.
    cluster.is_lost = lambda sender, to, message: sender == 1 and (to == 3 or isinstance(message, Commit))
    cluster.step(1, Propose(b"x=1"))
    cluster.run()
    cluster.crash(1)

    leader = 3
    cluster.time_out(3)
    if len(cluster.applied[3]) < 2:  # Node 3 has not won.
        leader = 2
        cluster.time_out(2)

    before, after = ((cluster.applied[node][1].payload.decode() or "a no-op") for node in (1, leader))
    conclusion = f"Node 1 committed {before} at index 2. Node {leader} became leader, and has {after} at index 2.\n"
    if before != after:
        cluster.note("node-2", f"committed {before} is lost", "violation")
        conclusion += "A node with an outdated log won the election and overwrote a committed entry."
    else:
        conclusion += "Node 3 timed out first, but node 2 refused to vote for an outdated log."
    return Outcome(cluster.trace.events, conclusion, before != after)


def _label(message: Message) -> str | None:
    match message:
        case AppendEntries(entries=[_, *_]):
            entries = (f"{entry.index}: {entry.payload.decode() or 'no-op'}" for entry in message.entries)
            return f"Append [{', '.join(entries)}]"
        case AppendEntriesResponse():
            return f"stored up to {message.match_index}"
        case AppendEntriesRejection():
            return f"rejected, lacks entry {message.rejected_index}"
        case RequestVote(pre_vote=True):
            return f"PreVote, log ends at {message.last_index}"
        case RequestVote():
            return f"RequestVote, term {message.term}"
        case RequestVoteResponse():
            return "yes" if message.granted else "no"
    return None
