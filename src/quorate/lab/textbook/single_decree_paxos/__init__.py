"""Single-decree Paxos: consensus on one value (Lamport, Paxos Made Simple, ACM SIGACT News 32(4), 2001).

## Protocol

A collection of processes chooses *one* of the proposed values. The processes are asynchronous and may crash and
restart. Messages may be lost, duplicated, delayed and reordered, but not forged. There are three kinds of agents, and
one process may host several of them (section 2):

- A *proposer* gives each of its proposals a unique number, the *ballot*. In phase 1 it sends `Prepare`. Each acceptor
  that responds promises not to accept any lower-numbered proposal, and reports the highest-numbered proposal that it
  has accepted. In phase 2, once a majority has promised, the proposer sends `Accept` with the value of the
  highest-numbered reported proposal, or with its own value if none was reported.
- An *acceptor* accepts a proposal unless it has promised not to.
- A *learner* finds out which proposals the acceptors have accepted. A value is *chosen* when a majority of acceptors
  have accepted the same proposal.

This package uses "learner" as the paper does. Elsewhere in Quorate it means a non-voting member.

Once a proposal with value v is chosen, every higher-numbered proposal has value v (P2b). Its proposer received promises
from a majority, which shares an acceptor with the majority that chose v, and by induction the highest-numbered reported
proposal also has value v. The promises extend this argument to acceptances that have not happened yet.

Safety does not depend on timing, but liveness does. Two proposers that keep preempting each other never get a value
chosen (section 2.4), so a preempted proposer uses randomized exponential backoff.

## Modules, in reading order

- `messages`: ballots, proposals, messages, and the rule to **persist before sending**.
- `hard_state`: the encoding of the state that acceptors and proposers keep in stable storage.
- `acceptor`, `proposer`, `learner`: the agents, one class each.

Like the replicas in `quorate.consensus`, the agents do no I/O and have no clock or randomness of their own. Unlike
them, they make a single decision and have no log to apply. A driver routes each message to the right agent (see
`messages`), calls `Proposer.tick` when the deadline has passed, executes the returned `Effects`, and calls
`Proposer.stop` once the local learner has learned the value. `docs/concepts/paxos.md` shows example
executions.

## Durability

An acceptor persists its promise and its accepted proposal, and a proposer persists the round of its latest ballot
(section 2.5). `Effects.state` must be durable before `Effects.messages` are sent. A learner persists nothing, because
it can learn the value again by having a proposer issue a new proposal.

## Differences from the paper

1. *Proposal numbers are (round, node) pairs*, compared lexicographically, so proposers use disjoint numbers without
   coordination.
2. *Rejections are explicit.* In the paper, an acceptor may ignore a request that it has promised not to accept, and
   notifying the proposer is an optimization (end of section 2.2). `Rejected` carries the promised ballot, so that the
   proposer can pick a higher round.
3. *Accepting implies promising.* In the paper, an acceptor that accepts a proposal without having seen its prepare
   request may still accept lower-numbered proposals, and must remember the highest. This acceptor rejects them, so its
   latest accepted proposal is always the highest.
4. *Duplicate requests get a response.* The paper responds to `Prepare` only if its number is greater than all earlier
   ones. This acceptor also responds if it is equal. That is safe because a ballot has one proposer and one value, and
   it keeps a duplicated message from looking like a competing proposer.
5. *`Accept` goes to all acceptors*, not only to those that promised (section 2.2 leaves the choice to the proposer), so
   the loss of one response does not delay the decision.
6. *There are no retransmissions.* A ballot that times out is abandoned for a higher one, as if it had been preempted.
7. *Every acceptor notifies every learner* (the first option in section 2.3). There is no distinguished learner and no
   distinguished proposer; see `timeout_ms` and the backoff in `proposer`.
"""

from __future__ import annotations

from quorate.lab.textbook.single_decree_paxos.acceptor import Acceptor
from quorate.lab.textbook.single_decree_paxos.learner import Learner
from quorate.lab.textbook.single_decree_paxos.proposer import Proposer

__all__ = ["Acceptor", "Learner", "Proposer"]
