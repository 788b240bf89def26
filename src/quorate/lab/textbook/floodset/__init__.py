"""The FloodSet algorithm for consensus in synchronous rounds (Lynch, Distributed Algorithms, 1996, section 6.2).

## Model

All processes run in lockstep. In each *round*, every process sends a message to every other process and then receives
all messages sent to it in that round. Messages are never lost or delayed, so a process that is silent in a round must
have crashed. At most *f* processes crash (Lynch's stopping failures). A process that crashes during a round may deliver
its message to any subset of the others.

## Algorithm

Each process starts with an input value and keeps the set of all values that it has seen. In each of f + 1 rounds, it
broadcasts this set and adds the sets that it receives. After the last round, it decides by a rule that depends only on
the set.

- *Agreement*: no two processes decide differently. With f + 1 rounds and at most f crashes, at least one round has no
  crash. After that round all live processes have the same set, and it never changes again.
- *Validity*: the decision, the smallest value seen, is the input of some process.
- *Termination*: every live process decides after f + 1 rounds.

No algorithm can solve the problem in f rounds if there are at least f + 2 processes (section 6.7; first shown for
Byzantine failures by Fischer and Lynch, 1982). For FloodSet the counterexample is simple: one process crashes in each
round, after passing the value that it has just learned only to the next process to crash.

## The cost of assuming synchrony

A real network has no upper bound on message delay. A process must eventually stop waiting for the messages of a round,
and it cannot distinguish a late message from one that was never sent. The sender, however, is still alive and decides.
A late message therefore uses up the fault budget just as a crash does. With l late messages and c crashes, agreement
holds if l + c <= f, because some round has neither. With one more fault, two processes may decide differently.
`late_message` contains the smallest such execution, in which no process notices the disagreement.

Without a bound on delay, no deterministic algorithm is guaranteed to terminate (Fischer, Lynch and Paterson, 1985). The
protocols in `quorate.consensus` therefore rely on timing only for liveness. Their safety rests on quorum responses,
which stay valid however late they arrive.

## Modules, in reading order

- `rounds`: runs processes round by round under a schedule of crashes and late messages.
- `floodset`: the algorithm.
- `late_message`: an execution in which one late message breaks agreement.

## Differences from the book

1. *Processes decide the smallest value*, whereas the book decides a default value if the set has more than one element.
   The decision is thus always the input of some process, which is the book's stronger validity condition for ordered
   values.
2. *The runner supports late messages*, which the model excludes, to show why Quorate does not assume synchrony.
"""
