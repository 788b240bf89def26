"""The types that a node and a consensus protocol exchange.

Read `replica` first. It defines the events, the effects and the `Replica` interface. `records` defines the data that a
replica persists, `membership` describes the voters and learners of a group, and `quorums` decides which sets of nodes
form a quorum.
"""
