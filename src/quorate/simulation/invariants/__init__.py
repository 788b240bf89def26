"""Checkers that verify the safety invariants of the consensus protocols during a simulated run.

Read `common` first: it lists the invariants that every protocol must satisfy. `raft`, `paxos` and `zab` add the
protocol-specific ones, and `observer` attaches the checkers to the replicas of simulated nodes.
"""
