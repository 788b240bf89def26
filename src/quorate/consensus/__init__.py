"""Raft, Multi-Paxos and ZAB, implemented as deterministic state machines behind one interface.

A consensus protocol makes a group of servers agree on a log of entries, even if some servers crash and the network
loses, duplicates, delays or reorders messages. Each server runs one *replica* per group. A replica takes an event (a
message, a timer tick, a proposal, a completed disk write) and returns *effects* (records to persist, messages to send,
entries to apply). It does no I/O, logs nothing, reads no clock and receives its source of randomness as an argument.
The production node and the simulator therefore run exactly the same code.

Read `api.replica` first, which defines the interface, and then the `raft` package.

- `api` holds the types that a node and a replica exchange.
- `raft`, `paxos` and `zab` hold the protocols. Each package docstring outlines the protocol, maps the paper's names to
  ours and lists every deviation from the paper.
- `common` holds the code that the protocols share, such as flow control, linearizable reads, membership changes and
  leadership transfer.
- `registry` maps protocol names to implementations.

All three protocol packages have the same layout: `messages`, `hard_state`, `state`, `follower`, the election roles,
`leader` and `replica`. Shared code uses Raft's vocabulary, so a *term* is also a Paxos ballot or a ZAB epoch, and an
*index* is also a Paxos slot number.

For smaller algorithms that are meant only for study, such as single-decree Paxos and FloodSet, see
`quorate.lab.textbook`.
"""
