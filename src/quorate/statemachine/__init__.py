"""Replicates a user-defined Python class with Raft, Paxos or ZAB (see docs/guides/state-machines.md).

Users import the public names from `quorate` itself. Start with `base`, then read `replicated`.

- `base` defines `StateMachine` and `@command`, with which users write their class.
- `replicated` defines `AsyncReplicated`, which runs one node of the cluster, and its readers with weaker consistency.
- `sync_replicated` wraps it for programs without an event loop.
- `embedded` runs several nodes in one process.
- `store` adapts the class to `services.api.Store`. It is deterministic.
- `frontend` implements `services.api.Frontend` for callers in the same process.
- `commands` and `state_codec` serialize method calls and state.
"""
