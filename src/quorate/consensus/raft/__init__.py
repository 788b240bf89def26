"""The Raft consensus protocol, with pre-vote, linearizable reads, joint consensus and leadership transfer.

The implementation follows Diego Ongaro's thesis, "Consensus: Bridging Theory and Practice" (Stanford, 2014). Section
numbers refer to the thesis unless they mention the Raft paper (Ongaro and Ousterhout, USENIX ATC 2014).

## The protocol

Raft divides time into numbered *terms*, each of which has at most one *leader*. Every message carries a term. A server
that sees a higher term adopts it and becomes a follower, and a message from a lower term is rejected or ignored.

*Leader election.* A follower that stops receiving heartbeats becomes a candidate, starts a new term and sends
`RequestVote` to the voters. A server grants one vote per term, and only to a candidate whose log is at least as up to
date as its own. It persists the vote before responding. A candidate with the votes of a majority becomes the leader.
Election timeouts are randomized to make split votes rare.

*Log replication.* Only the leader creates entries. It sends them in `AppendEntries`, together with the index and term
of the preceding entry. A follower accepts them only if its log contains that entry, and it replaces any conflicting
entries. By induction, two logs that contain the same entry are identical up to that entry (the Log Matching property).

*Commitment.* An entry of the leader's current term is *committed* once a majority has stored it durably, and all
earlier entries are committed with it. Any majority that elects a later leader includes a server that has the entry and
will not vote for a less up-to-date log. Every later leader therefore has all committed entries (the Leader Completeness
property), and all servers apply the same entries in the same order.

## Names in the thesis and in this package

```text
currentTerm, votedFor     RaftState.term, RaftState.voted_for
commitIndex               ReplicaState.commit_index
lastApplied               ReplicaState.delivered_index
nextIndex, matchIndex     Progress.next_index, Progress.match_index
RequestVote RPC           RequestVote, RequestVoteResponse
AppendEntries RPC         AppendEntries, AppendEntriesResponse, AppendEntriesRejection
InstallSnapshot RPC       the SendSnapshot effect and the SnapshotReceived event
```

## Reading order

1. `messages` defines and validates the messages.
2. `hard_state` encodes the term and the vote.
3. `state` holds the state that all roles share. `RaftState.send` decides which messages must wait for the disk.
4. `follower`, `candidate` and `leader` implement the roles.
5. `replica` dispatches messages and performs all role transitions. A role never replaces itself.

These classes extend those in `quorate.consensus.common`. See `base_leader` for heartbeats, reads, membership changes
and leadership transfer, `log_state` for the log, `pre_vote` for elections and `base_replica` for event dispatch.

## Durability

A message is sent only after the state that it reveals is durable. Every message reveals the sender's term, a vote also
reveals `voted_for`, and an `AppendEntriesResponse` also acknowledges log entries. `RaftState.send` compares this with
the writes that `Persisted` events have reported, and if necessary holds the message until the current step's ticket is
persisted.

`AppendEntries` makes no claim about the leader's disk, so the leader replicates entries in parallel with its own write
(section 10.2.1). It counts itself toward the quorum only when that write is durable. After a truncation, a write that
is still in flight no longer marks the truncated indexes as durable. Entries are delivered for applying when they are
both committed and durable on this server.

## Deviations from the thesis

1. *Each RPC is a pair of one-way messages*, which may be lost, duplicated and reordered. Responses therefore identify
   their subject. An acknowledgement carries the match index and never lowers the leader's value, and a rejection
   carries the rejected index.
2. *Pre-vote and check-quorum are always on* (section 9.6 makes pre-vote optional). A leader steps down if it has had no
   contact with a majority for an election timeout. A server ignores vote requests for later terms while it is the
   leader or has had contact with one within the minimum election timeout (section 4.2.3). A partitioned server
   therefore neither raises the term nor deposes a healthy leader. A server can still get ahead if it wins a pre-vote
   and is then partitioned. Its rejection of the next `AppendEntries` forces a new election, which lets it rejoin.
3. *A closed connection speeds up failover.* The connections of a killed process close immediately, so a follower that
   loses its connection to the leader starts a pre-vote within a quarter of the election timeout. This is safe, because
   ignoring candidates only prevents disruption. Votes prevent two leaders in one term and heartbeat rounds protect
   reads, and neither depends on a clock. A false alarm is harmless, because the pre-vote succeeds only if a majority
   has lost the leader. The delay also has a lower bound, so that the other followers notice the failure before the
   request arrives.
4. *Rejections carry a conflict hint.* This is etcd's version of the optimization at the end of section 5.3 of the Raft
   paper. The follower reports the last index at which its term is not above the leader's, and the leader then skips its
   own entries whose terms are above the follower's. Finding the match takes at most one round trip per run of
   conflicting terms.
5. *Heartbeats detect lost messages.* A heartbeat is an empty `AppendEntries` that follows the last entry sent. It is
   rejected if an earlier message was lost, and its response replaces any lost acknowledgement. A follower responds
   immediately with its durable index, so a slow disk delays acknowledgements but does not make the follower appear
   dead. A peer can respond to heartbeats and still drop entries, for example if its disk is full.
   `quorate.consensus.common.progress` explains how the leader limits the cost.
6. *The commit index has its own message, `Commit`.* In the thesis, followers and their clients wait for the next
   `AppendEntries` to learn of a commit. Here, a leader with nothing else to send notifies a peer as soon as it knows
   that the peer has the committed entries. The message needs no response and no log check, because it never exceeds the
   index that the peer acknowledged in this term. If it is lost, the next `AppendEntries` repeats the information.
7. *The read index is taken when the heartbeat round begins*, instead of when the read arrives (section 6.4). A later
   index is also safe, and it lets one round serve all waiting reads. A follower forwards reads in a `ReadIndexRequest`
   and matches responses by a nonce that is chosen at startup. Read IDs are reused after a restart, so without the nonce
   an old response could cause a stale read. If the follower and the leader form a quorum, the request replaces the
   round (see `common.read_index`).
8. *Snapshots are transferred outside the protocol* (`SendSnapshot` and `SnapshotReceived`), in chunks over a separate
   connection. In the meantime, the peer receives heartbeats at index 0, where all logs match. A failed transfer is
   retried when the peer responds again.
9. *Messages are validated before use* (`messages.is_valid`). Invalid messages are ignored without raising an exception,
   and committed entries are never overwritten. This protects against data that no correct server would send, but not
   against Byzantine servers.
10. *All membership changes use joint consensus* (section 4.3) instead of single-server changes (section 4.1), so that
    one rule covers every change, including the replacement of a server. A configuration is an entry with a reserved
    first byte. The latest one in the log is in effect even if it is uncommitted, and the next change waits for it to be
    committed. Each `ChangeMembers` event takes one step. New members first become learners. The leader appends the
    joint configuration once every new voter has the entries that were committed at the last heartbeat. When that is
    committed, the leader at that time appends the final configuration. A change that does not affect the voters needs
    only one entry.
11. *Messages from non-members are processed, but only members count toward quorums.* A server's log may lag, so it
    follows leaders and responds to candidates that are not in its configuration (section 4.1), and learners vote when
    asked. Pre-vote and the rule of section 4.2.3 keep removed servers from disrupting the group. A member counts only
    under the incarnation in the latest configuration (see `Message.is_acknowledgement`).
12. *A removed server can campaign* while its removal may be uncommitted and it was a voter in the previous
    configuration (section 4.2.2). Its log may be the only one with the removal entry, in which case it would reject
    every other candidate. It does not count itself as a candidate or as a leader. A removed leader commits the final
    configuration and then transfers its leadership.
13. *Leadership transfer* (section 3.10) sends `TimeoutNow` only to a voter that has acknowledged the leader's whole
    log, and repeats it with each heartbeat. The target sets the `transfer` flag in its `RequestVote`, so that voters do
    not ignore it. If the transfer takes longer than an election timeout, the leader accepts proposals again. If the
    target turns out to be leaving, the leader picks another one. Should both campaign, they compete like any two
    candidates.
14. *The election timeout adapts to the network.* The leader derives it from the round-trip times and includes it in
    each `AppendEntries`. On slow links, pre-votes often cross, and the lower ID then yields to avoid a split vote.
15. *Heartbeats are aligned to multiples of the interval*, so that the heartbeats of all groups on a node share a frame.
"""

from __future__ import annotations

from quorate.consensus.api.replica import ConsensusProtocol
from quorate.consensus.raft.hard_state import hard_state_for_term, term_of
from quorate.consensus.raft.messages import AnyMessage
from quorate.consensus.raft.replica import RaftReplica

PROTOCOL = ConsensusProtocol(
    name="raft",
    message_type=AnyMessage,
    build=RaftReplica,
    term_of=term_of,
    describe_term="term {}".format,
    allows_gaps=False,
    hard_state_for_term=hard_state_for_term,
)
