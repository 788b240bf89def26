"""Base classes and helpers that Raft, Multi-Paxos and ZAB share.

Read `base_replica` first. A replica consists of a state object, which lasts for the life of the replica, and a role
object, which is replaced on every role change.

All three protocols extend these base classes:

- `base_replica` dispatches events to the current role and reports leadership changes.
- `state` tracks the commit index, durability, configurations and snapshots.
- `base_follower` runs the election timer and forwards read index requests.
- `base_leader` implements heartbeats, check-quorum, reads, membership changes and leadership transfer.

Two protocols share each of these:

- `log` and `log_state` implement a log without gaps (Raft and ZAB).
- `pre_vote` implements elections with a pre-vote phase (Raft and Multi-Paxos).

The remaining modules are helpers:

- `progress` tracks replication and flow control for one peer.
- `read_index` batches linearizable reads into heartbeat rounds.
- `config_history` tracks the configurations in the log and computes the steps of a membership change.
- `election_timeout` adapts the election timeout to network and disk latency.
- `validation` bounds the values that are accepted from the network.

The base classes do not inherit from `abc.ABC`, because every step checks the type of the current role and `isinstance`
is slow for abstract base classes.
"""
