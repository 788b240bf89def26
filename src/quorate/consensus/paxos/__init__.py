"""The Multi-Paxos consensus protocol, with a stable leader, pre-vote, joint consensus and flexible quorums.

The implementation follows "Paxos Made Simple" (Lamport, 2001) and "Paxos Made Live" (Chandra, Griesemer and Redstone,
PODC 2007).

## The protocol

The log is a sequence of *slots*, and a separate instance of Paxos chooses the value of each slot. A *ballot* is a pair
(round, node), and only that node may propose values under it.

*Phase 1.* A candidate sends `Prepare` with a new ballot. An acceptor responds with a `Promise` to accept nothing under
a lower ballot, and reports the values that it has accepted so far.

*Phase 2.* Once a quorum has promised, the candidate becomes the leader and proposes values in `Accept` messages. In
each slot it must propose the reported value with the highest ballot. It may propose a value of its own only in a slot
for which no value was reported. Acceptors respond with `Accepted`, and a value is *chosen* once a quorum has accepted
it under the same ballot.

Every phase 1 quorum intersects every phase 2 quorum. A later leader therefore learns of every value that was or might
still be chosen, and proposes that value again. As a result, a chosen value never changes.

A promise covers all slots at once (Paxos Made Simple, section 3). A stable leader runs phase 1 once for all slots that
are not known to be chosen, and from then on runs only phase 2, for many slots concurrently. Slots can be accepted and
chosen in any order, but they are applied in order.

## Names in the papers and in this package

```text
instance                  slot; its number is the log index
proposal number           ballot; the shared interface calls it a term
chosen                    committed
proposer                  Candidate in phase 1, Leader in phase 2
acceptor, learner         PaxosState
phase 1a and 1b           Prepare, Promise
phase 2a and 2b           Accept, Accepted
```

The papers call any server that finds out the chosen values a *learner*. In the membership configuration, the same word
means a non-voting member.

## Reading order

1. `ballots` encodes a ballot as an integer.
2. `messages` defines and validates the messages.
3. `hard_state` encodes the promise and the ballots under which values were accepted.
4. `slots` is the in-memory log, which may have gaps.
5. `state` is the acceptor and learner. `PaxosState.send` decides which messages must wait for the disk.
6. `follower`, `candidate` and `leader` implement the roles.
7. `replica` dispatches messages and performs all role transitions. A role never replaces itself.

These classes extend those in `quorate.consensus.common`. See `base_leader` for heartbeats, reads, flow control,
membership changes and leadership transfer, `pre_vote` for elections and `base_replica` for event dispatch.

## Value identity and proposal order

An entry's term is the ballot under which its value was *first* proposed. The index and term together identify the
value. A leader that finds the entry in phase 1 proposes it again unchanged, so all replicas deliver identical entries.
The ballot under which an entry was *accepted* is a separate number. It usually equals the term, and `hard_state` stores
it when it does not.

Slots are decided independently, so a leader's second proposal can be chosen while its first is lost, even though the
second was made on the assumption that it follows the first (Junqueira, Reed and Serafini, "Zab", DSN 2011, section 2).
Each entry therefore depends on its *predecessor* from the same leader. A leader proposes in consecutive slots, starting
with its no-op entry, so the predecessor of slot p is the value that the same ballot proposed in slot p - 1, and no
extra field is needed.

An entry is *void* if its predecessor was not chosen or is itself void. Every replica derives this from the chosen
values alone, and delivers an empty entry with term 0 instead. A leader never reports a void entry to a client as
successful, because it applies entries in order and has already seen the outcome of the predecessor.

## Durability

A message is sent only after the state that it reveals is durable. Every message reveals the sender's promise, which for
a candidate is its own ballot and must never be reused. `Accepted` also acknowledges entries. `PaxosState.send` compares
this with the writes that `Persisted` events have reported, and if necessary holds the message until the current step's
ticket is persisted.

`Accept` makes no claim about the leader's disk, so the leader sends proposals in parallel with its own write. It counts
itself toward the quorum only when that write is durable.

The hard state is written before the entries of the same step, and it identifies entries by both index and term. Any
prefix of a step's records that survives a crash is therefore a valid state. The hard state also holds a periodic
checkpoint of the chosen index, so that a restarted server need not learn all chosen values again. Entries are delivered
for applying when they are both chosen and durable on this server.

## Deviations from the papers

1. *Each server is a proposer, an acceptor and a learner*, and messages cover many slots. `Accepted` goes only to the
   leader, which counts the responses. The leader announces the commit index in its next `Accept`, or in `Chosen` if it
   has nothing else to send. A follower commits only as far as it has accepted every slot under that leader's ballot,
   because only there are its values known to be the leader's.
2. *A lagging server catches up through phase 2.* The leader proposes the missed values again under its own ballot, even
   if they were chosen long ago, which is safe by the argument above. There is thus one way for a server to receive
   values and one way to learn that they are chosen. Compacted slots are sent as a snapshot.
3. *A candidate that is too far behind is rejected* by acceptors that have compacted slots which they would have to
   report. Every quorum has a most up-to-date member, and no member of that quorum rejects it for this reason.
4. *A promise can span several messages*, because only memory limits the number of values that it reports. An acceptor
   need not remember the ballots of slots that it knows to be chosen, since those values take precedence over all
   others.
5. *Pre-vote and check-quorum are always on*, for the reasons given in `quorate.consensus.raft`. A candidate first asks
   whether the acceptors would promise its ballot. A leader steps down after an election timeout without contact with a
   quorum. A server ignores candidates while it is the leader or has had contact with one within that time. (Paxos Made
   Live uses master leases instead, which depend on clocks.) If a server's ballot gets ahead anyway, its `Rejected`
   response forces a new election, which lets it rejoin.
6. *A closed connection speeds up failover*, as in Raft. The leader's followers campaign within a quarter of the
   election timeout.
7. *Followers report lost messages.* Each `Accept` states the last slot that was sent, and a follower that lacks any
   slot up to there responds with `Missing`. Slots after a gap are kept, and are not sent again once they are
   acknowledged. A heartbeat is an `Accept` without entries. A follower responds to it immediately with its durable
   index, so a slow disk delays acknowledgements but does not make the follower appear dead.
8. *Linearizable reads use heartbeat rounds.* A phase 2 quorum must acknowledge the round. It intersects every phase 1
   quorum, so no other leader had been elected when the round began. The read index is the commit index at that time. A
   follower forwards reads to the leader and matches responses by a nonce that is chosen at startup. If the two form a
   phase 2 quorum, the request replaces the round (see `common.read_index`).
9. *A new leader proposes a no-op entry* after the values that it recovered and the no-ops that fill the gaps between
   them. It is ready once that entry has been delivered.
10. *Membership changes use joint consensus, after draining the pipeline.* In the papers, a configuration takes effect a
    fixed number of slots later. Here it applies from its own slot and as soon as it is accepted, as in Raft. The shared
    steps (learners, joint configuration, final configuration) and their safety argument then carry over: any two
    configurations that can be in effect together have intersecting quorums. This requires that a server use a
    configuration only if it has all values chosen before it. A leader therefore proposes a configuration only when all
    earlier slots are chosen, and defers other proposals until then. An acceptor accepts it only if all earlier slots
    are chosen or were accepted under the same ballot. It follows that a configuration is never void, and that a
    recovered log is chosen up to the slot before its latest configuration. A candidate needs promises from a quorum of
    the latest configuration that it has *or learns of in phase 1*, each under the incarnation listed there.
11. *Flexible quorums are supported* (Howard, Malkhi and Spiegelman, OPODIS 2016). The two phases check their quorums
    separately, and `flexible` creates a protocol with custom sizes. The sizes apply to one fixed set of voters, so that
    protocol rejects membership changes.
12. *Everything else works as in `quorate.consensus.raft`.* Messages from non-members are processed, but only members
    count toward quorums, under their listed incarnation. A removed server can campaign while its removal may not be
    chosen, and a removed leader transfers its leadership. A transfer sends `TimeoutNow` to a voter that has
    acknowledged all proposals. The election timeout adapts to the round-trip time, heartbeats are aligned to multiples
    of the interval, snapshots are transferred outside the protocol, and messages are validated before use.
13. *Ballots are integers* whose low nine decimal digits hold the node ID. For example, 4000000002 is node 2's ballot in
    round 4.
"""

from __future__ import annotations

from dataclasses import replace

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.quorums import EmptyQuorum, FlexibleQuorum, PhasedQuorum
from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import ConsensusProtocol, Replica, ReplicaConfig
from quorate.consensus.common.state import QuorumFactory
from quorate.consensus.paxos.ballots import describe_ballot
from quorate.consensus.paxos.hard_state import hard_state_for_term, term_of
from quorate.consensus.paxos.messages import AnyMessage
from quorate.consensus.paxos.replica import PaxosReplica

PROTOCOL = ConsensusProtocol(
    name="paxos",
    message_type=AnyMessage,
    build=PaxosReplica,
    term_of=term_of,
    describe_term=describe_ballot,
    allows_gaps=True,
    hard_state_for_term=hard_state_for_term,
)


def quorums_of_size(phase_1_size: int, phase_2_size: int) -> QuorumFactory:
    """Return a function that maps a configuration to a quorum rule with these sizes instead of majorities."""

    def quorum_of(configuration: Configuration) -> PhasedQuorum:
        voters = tuple(configuration.voters)
        return FlexibleQuorum(voters, phase_1_size, phase_2_size) if voters else EmptyQuorum()

    return quorum_of


def flexible(phase_1_size: int, phase_2_size: int) -> ConsensusProtocol:
    """Return a Multi-Paxos protocol with custom quorum sizes (Flexible Paxos).

    A small phase 2 quorum makes writes faster, but requires a larger phase 1 quorum for elections. Building a replica
    raises `ValueError` unless the two sizes add up to more than the number of voters.

    Args:
        phase_1_size: The number of voters that must promise a ballot to elect a leader.
        phase_2_size: The number of voters that must accept a value to choose it.

    Example:
        ```python
        protocol = flexible(phase_1_size=4, phase_2_size=2)  # For five voters.
        ```
    """
    quorum_of = quorums_of_size(phase_1_size, phase_2_size)

    def build(config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> Replica:
        return PaxosReplica(config, recovered, random, now_ms, quorum_of)

    return replace(PROTOCOL, build=build)
