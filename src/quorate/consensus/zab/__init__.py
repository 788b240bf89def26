"""ZAB, the ZooKeeper Atomic Broadcast protocol, with fast leader election and dynamic membership.

The implementation follows "Zab: High-performance broadcast for primary-backup systems" (Junqueira, Reed and Serafini,
DSN 2011), and ZooKeeper where the paper leaves details open.

## The protocol

ZAB divides time into *epochs*, each of which has at most one *leader*. A non-binding election first picks a prospective
leader, which is the server with the most recent *history* (log), compared by (current epoch, zxid, node ID). The
paper's three phases follow.

1. *Discovery.* The followers send their accepted epochs to the prospective leader (CEPOCH). Once it has them from a
   quorum, it proposes a higher epoch (NEWEPOCH). A follower that accepts this epoch stops acknowledging earlier ones
   and reports how recent its history is (ACK-E). If a quorum accepts and none of its members has a more recent history,
   the leader's history contains every entry that can have been committed.
2. *Synchronization.* Each follower adopts that *initial history*. The leader sends missing entries (DIFF), removes
   extra entries (TRUNC), or sends a snapshot if the entries have been compacted (SNAP). NEWLEADER marks the end. A
   follower that has the whole initial history makes the epoch its current epoch and acknowledges it (ACK-LD). When a
   quorum has done so, the initial history is committed and the leader notifies the followers (UPTODATE).
3. *Broadcast.* The leader proposes entries (PROPOSE), a quorum acknowledges them (ACK), and they are committed in order
   (COMMIT).

All servers thus deliver the same sequence of entries, epoch by epoch and in the order in which each leader proposed
them. No leader proposes anything before it has all entries that earlier leaders committed. This property is called
*primary order*, and Paxos alone does not provide it (section 2 of the paper).

## Names in the paper, in ZooKeeper and in this package

```text
epoch                     the shared interface and Entry call it a term
zxid                      the pair (term, index) of an entry
f.p, acceptedEpoch        ZabState.accepted_epoch
f.a, currentEpoch         ZabState.current_epoch
CEPOCH, FOLLOWERINFO      FollowerInfo
NEWEPOCH, LEADERINFO      NewEpoch
ACK-E, ACKEPOCH           AckEpoch
DIFF, TRUNC, SNAP         Diff, Truncate, the SendSnapshot effect
NEWLEADER, ACK-LD         NewLeader, AckLeader
COMMIT-LD, UPTODATE       UpToDate
PROPOSE, ACK, COMMIT      Propose, Ack, Commit
observer                  learner
```

ZooKeeper encodes a zxid as `epoch << 32 | counter` and restarts the counter in each epoch. Here an entry has an epoch
and an index, which counts through the whole log without gaps. An epoch's first entry has the same index in every log
that contains it, so the counter is the distance from that entry, and (epoch, index) pairs compare exactly like zxids.
An index has 62 bits, so an epoch never has to end because of a counter overflow. The zxids that ZooKeeper clients see
are assigned separately by the store.

## Reading order

1. `messages` defines and validates the messages.
2. `hard_state` encodes the accepted epoch, the leader that it was promised to, and the current epoch.
3. `state` holds the state that all roles share. `ZabState.send` decides which messages must wait for the disk.
4. `follower`, `looking`, `discovery` and `leader` implement the roles.
5. `replica` dispatches messages and performs all role transitions. A role never replaces itself.

These classes extend those in `quorate.consensus.common`. See `base_leader` for heartbeats, reads, membership changes
and leadership transfer, `log_state` for the log and `base_replica` for event dispatch.

## Durability

A message is sent only after the state that it reveals is durable. Every message reveals the accepted epoch, ACK and
ACK-LD also acknowledge log entries, and ACK-E describes the whole log. `ZabState.send` compares this with the writes
that `Persisted` events have reported, and if necessary holds the message until the current step's ticket is persisted.

A proposal makes no claim about the leader's disk, so the leader replicates entries in parallel with its own write. It
counts itself toward the quorum only when that write is durable. After a truncation, a write that is still in flight no
longer marks the truncated indexes as durable. Entries are delivered for applying when they are both committed and
durable on this server.

A crash can preserve the first records of a step and lose the rest. The current epoch is therefore always saved after
the history that it refers to, and ACK-LD waits for both. (ZooKeeper had these in the wrong order. See ZOOKEEPER-4643
and ZOOKEEPER-4646.) If only the current epoch is lost, a log that ends with an entry of an epoch still counts as having
that epoch's history.

## Deviations from the paper

1. *Messages may be lost, duplicated and reordered*, whereas the paper assumes FIFO channels. Every DIFF, NEWLEADER and
   PROPOSE therefore carries the zxid that precedes its entries. A follower accepts the entries only if its history
   contains that zxid, and otherwise responds with `OutOfSync`. Acknowledgements are cumulative. Because an epoch starts
   at the same index in every log, one matching zxid implies that all earlier entries match.
2. *The leader must already have the most recent history*, as in ZooKeeper. In the paper, it fetches that history from a
   follower. The election finds a suitable server, and discovery verifies the choice against durable state. An ACK-E
   from a voter with a more recent history does not count.
3. *The election is a simplified version of ZooKeeper's fast leader election.* Within a round, servers switch to any
   better vote that they receive, until a quorum agrees. The election serves the same purpose as Raft's pre-vote. It
   changes no durable state, and the followers of a live leader do not take part, so a partitioned server neither raises
   the epoch nor deposes the leader. When it returns, the leader responds to its vote and it rejoins. For the same
   reason, a server starts an election as soon as its leader's connection closes (`PeerDisconnected`), and a false alarm
   costs only a round trip. Votes are relayed, so in a partial partition the best server may be unable to reach the
   servers that voted for it. A server that fails to gather a quorum therefore ranks itself last for a while
   (`Vote.deprioritized`). Otherwise a server that can reach a quorum would never be elected.
4. *Check-quorum is always on.* A leader starts a new election if it has had no contact with a quorum for an election
   timeout. A server that accepted the epoch of a failed discovery can be ahead of the leader and unable to rejoin. Its
   CEPOCH makes the leader start a new election, and the next epoch is higher than all that were seen.
5. *The accepted epoch is promised to one specific leader*, whose ID is saved with it. A duplicate NEWEPOCH can then be
   acknowledged again, while two leaders that pick the same epoch cannot both get a quorum. A server that learns of an
   established leader in its accepted epoch follows that leader, because no other server can win that epoch.
6. *The prospective leader persists a new epoch before it sends NEWEPOCH.* Otherwise it could pick the same epoch again
   after a crash and lead it twice.
7. *NEWLEADER is a log entry.* It is the epoch's no-op entry and corresponds to ZooKeeper's zxid `epoch << 32`. Only
   this entry and later ones are committed by counting, so nothing is committed until a quorum has finished
   synchronization, and any server that has the entry has the initial history. A lost NEWLEADER is retransmitted like
   any other entry, and proposals can follow it immediately.
8. *TRUNC may be lost or delayed.* The leader sends it when ACK-E or `OutOfSync` shows that a follower has extra
   entries. As a fallback, a DIFF that conflicts with the follower's log also truncates it. A TRUNC that arrives after
   synchronization has finished is ignored.
9. *DIFF covers the entries in the leader's memory, and SNAP is transferred outside the protocol* (`SendSnapshot` and
   `SnapshotReceived`), in chunks over a separate connection. In the meantime, the follower receives pings at index 0,
   where all histories match. A failed transfer is retried when the peer responds again. Snapshots are not fuzzy, so
   each one corresponds to exactly one index.
10. *Pings detect lost messages.* A ping carries the zxid of the last entry sent. The follower responds with `OutOfSync`
    if it lacks that entry, and otherwise responds immediately with its durable index. A slow disk therefore delays
    acknowledgements but does not make the follower appear dead.
11. *Linearizable reads use rounds of pings*, whereas ZooKeeper's `sync` goes through the leader's request pipeline. A
    server that responds in an epoch has not accepted a later one. Suppose that the epoch's no-op entry is committed and
    a quorum responds to a round that began after the read arrived. Then no later leader can have committed anything
    before the read arrived. A follower forwards reads to the leader and matches responses by a nonce that is chosen at
    startup. If the two form a quorum, the request replaces the round (see `common.read_index`).
12. *Membership changes use joint consensus*, with the same steps as in `quorate.consensus.raft`. As in Shraer et al.
    ("Dynamic Reconfiguration of Primary/Backup Clusters", USENIX ATC 2012), both the old and the new quorum must store
    the change before the new one decides alone, proposals continue during the change, and a departing leader transfers
    its leadership. That paper uses a single self-activating entry. This implementation uses two entries, so that the
    same quorum rule applies at every index. The latest configuration in the log is in effect even if it is uncommitted.
13. *Messages from non-members are processed, but only members count toward quorums.* A server's log may lag, so it
    follows leaders that are not in its configuration, and it votes even if its log lists it as a learner. A member
    counts only under the incarnation in the latest configuration (see `Message.is_acknowledgement`). A removed server
    can be elected while its removal may be uncommitted and it was a voter in the previous configuration, because its
    log may be the only one with the removal entry.
14. *Learners do not start elections.* Unlike ZooKeeper's observers, they wait for the leader's pings.
15. *Leadership transfer skips the election.* The leader stops accepting proposals and sends `TransferRequest` to the
    target once the target has acknowledged its whole history. The target starts discovery and sends `TakeOver` to all
    members, including the old leader. If the transfer takes longer than an election timeout, the leader accepts
    proposals again.
16. *Messages are validated before use* (`messages.is_valid`). Invalid messages are ignored without raising an
    exception, and committed entries are never overwritten. This protects against data that no correct server would
    send, but not against Byzantine servers.
17. *The election timeout adapts to the round-trip time, and heartbeats are aligned to multiples of the interval*, as in
    `quorate.consensus.raft`.

## Ambiguities in ZooKeeper's specification

ZooKeeper's repository lists three questions that model checking uncovered
(`zookeeper-specifications/protocol-spec/issues.md`). This implementation resolves them as follows.

1. *Which followers receive PROPOSE during synchronization?* If only those that sent ACK-LD do, a follower misses the
   proposals between NEWLEADER and its ACK-LD. If all that sent ACK-E do, a proposal can overtake the initial history.
   Here the initial history, NEWLEADER and the proposals form one sequence that is sent in order from
   `Progress.next_index`, so the question does not arise.
2. *What if a follower receives a PROPOSE that it already got during synchronization?* It treats the message as a
   duplicate and appends only the entries that are new.
3. *Which zxid does the COMMIT in response to ACK-LD carry?* The zxid of the ACK-LD would omit the entries that were
   committed in between. Like every COMMIT, `UpToDate` carries the latest index that is committed and that the follower
   is known to have.
"""

from __future__ import annotations

from quorate.consensus.api.replica import ConsensusProtocol
from quorate.consensus.zab.hard_state import hard_state_for_term, term_of
from quorate.consensus.zab.messages import AnyMessage
from quorate.consensus.zab.replica import ZabReplica

PROTOCOL = ConsensusProtocol(
    name="zab",
    message_type=AnyMessage,
    build=ZabReplica,
    term_of=term_of,
    describe_term="epoch {}".format,
    allows_gaps=False,
    hard_state_for_term=hard_state_for_term,
)
