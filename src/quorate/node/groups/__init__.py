"""Decides which replicas and routers run on a node, and starts and stops them.

`manager` follows the group directory. It finds services in `catalog`, records its progress with `metadata`, builds
replicas with `replica_factory`, and runs them through `replica_runner` and the routers through `router_set`. It
restarts a recovered shard with `epoch`.
"""
