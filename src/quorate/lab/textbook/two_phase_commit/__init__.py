"""Sans-I/O two-phase commit with presumed abort and strict two-phase locking.

The implementation follows these sources:

- Presumed abort: Mohan, Lindsay and Obermarck, Transaction Management in the R* Distributed Database Management System,
  TODS 11(4), 1986.
- Strict two-phase locking and cooperative termination: Bernstein, Hadzilacos and Goodman, Concurrency Control and
  Recovery in Database Systems, 1987, chapters 3 and 7.
- Replicating the roles: Gray and Lamport, Consensus on Transaction Commit, TODS 31(1), 2006.

## Protocol

A transaction consists of one operation at each of several *participants*, and takes effect at all of them or at none.
In phase one, the *coordinator* asks each participant to prepare. The participant either locks the keys that its
operation reads and writes, persists a prepare record (writes, locks, coordinator and peers) and votes yes, or it votes
no and keeps no state. A no vote or a vote timeout aborts the transaction.

If all votes are yes, the coordinator persists a commit record, which is the commit point. In phase two, it sends the
decision to the participants, which apply their writes, release their locks and acknowledge. When all have acknowledged,
the coordinator forgets the transaction.

- *Atomicity*: a commit requires a yes vote from every participant, a yes vote survives crashes, and a participant that
  voted yes never decides unilaterally.
- *Serializability*: a committed transaction held all its locks at all participants at the moment of the last vote, and
  these moments define a serial order.
- *No deadlocks*: transactions never wait for locks.

With *presumed abort*, the coordinator logs nothing for an aborted transaction and treats any unknown transaction as
aborted. This is safe because it forgets a commit only after every participant has made it durable and acknowledged it.

A participant is *in doubt* between voting yes and learning the decision. It periodically asks the coordinator and its
peers. A peer that knows the decision returns it. A peer that has not voted yes persists an abort record and returns
"aborted". A peer that is also in doubt does not respond. If all participants are in doubt and the coordinator is down,
they *block* and keep their locks until it recovers. This is inherent in two-phase commit, and no timeout can fix it.

## Single process or replicated group

The coordinator and participants are deterministic state machines whose durable state is built from log records
(`states`). Each run of a coordinator or participant, from startup or election until it stops, is a numbered
*incarnation*. The records can be stored in two ways:

- **Single process**: records are written to the local disk and are *durable* once synced. After a crash the process
  replays its log. No other process can take over in the meantime, so participants may block.
- **Replicated group** (Raft, Multi-Paxos or ZAB): each record is a command in the group's log and is *durable* once it
  has been applied and `IncarnationFence` has accepted it. Every replica applies the records. A new leader starts a new
  incarnation under the same address, with `Coordinator(config, copy_of_state, now_ms)`, so participants block only for
  the duration of an election.

A deposed leader may not know that it has been replaced. Each incarnation therefore begins with a record that
invalidates any later records from earlier incarnations, and no message is sent until the records that it depends on
have been accepted (`IncarnationFence`, `EffectsBuilder.send`). The driver must discard an incarnation whose record was
rejected. The only decision that a coordinator sends without a record is an abort, and it never sends one for a number
that a later incarnation assigned. The only messages that a participant sends without a record are "no" votes and
inquiries, and both are harmless.

## Modules, in reading order

- `messages`: the protocol messages.
- `records`: the log records.
- `effects`: input events and output effects.
- `states`: the durable state and incarnation fencing.
- `effects_builder`: tickets, and the rule to **persist before sending** (`EffectsBuilder.send`).
- `coordinator`, `participant`: the two roles.
- `resource`: the interface to a participant's data. `table` is an in-memory example.

## Differences from the literature

1. *Transactions never wait for locks.* A conflict causes a no vote, and the client retries. Waiting would require
   deadlock detection across participants, and an order of waiters that is the same on all replicas.
2. *There is no read-only optimization.* In R*, all work is done and all locks are held before the first `Prepare`, so a
   read-only participant can leave early. Here `Prepare` acquires the locks. Releasing a lock before the other
   participants have acquired theirs would violate two-phase locking, and a reader could see half of another
   transaction.
3. *The coordinator numbers transactions* as `incarnation << 32 | counter`. IDs are never reused, and duplicates and
   stale messages can be recognized without remembering every transaction. Each `Prepare` carries the number below which
   all transactions are finished. Participants remember the decision of every transaction at or above that number, so
   that a delayed duplicate `Prepare` is not executed again.
4. *A peer that has not voted yes always aborts when it receives an inquiry*, which is optional in the literature. A
   `Prepare` that is lost together with the coordinator therefore blocks no participant.
5. *Locks are recovered from the prepare record*, which lists the keys that were read and written.
6. *Participants log aborts, but do not acknowledge them.* If the record is lost, the participant is in doubt again and
   repeats its inquiry.
7. *The outcome is sent to the client only once.* If the message is lost or the coordinator crashes, the outcome is
   unknown to the client, as with any lost response. The coordinator cannot help once it has forgotten the transaction.
   To make an operation happen exactly once, have it create a key that must not exist.
"""

from __future__ import annotations

from quorate.lab.textbook.two_phase_commit.coordinator import Coordinator, CoordinatorConfig
from quorate.lab.textbook.two_phase_commit.participant import Participant, ParticipantConfig
from quorate.lab.textbook.two_phase_commit.states import CoordinatorState, ParticipantState

__all__ = [
    "Coordinator",
    "CoordinatorConfig",
    "CoordinatorState",
    "Participant",
    "ParticipantConfig",
    "ParticipantState",
]
