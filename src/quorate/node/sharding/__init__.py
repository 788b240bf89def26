"""Runs the routers of sharded services, and decides which nodes hold their shards.

`operations` has the requests of an operator, and `controller` makes the automatic changes. Both plan with `decisions`.
"""
