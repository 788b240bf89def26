"""The simulator's liveness phase, which checks that a healthy core serves clients while faults last.

Read `phase` first. `outages` chooses the core and the faults, and `harness.probe` is the interface of the clients.
`shard_outages` tests the limits of that promise, by taking the quorum from a shard during a commit or a slot move.
"""
