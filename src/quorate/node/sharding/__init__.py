"""Runs the routers of sharded services, and decides which nodes hold and lead their shards.

Read `operations` first for what an operator can request.
"""
