"""Decides which replicas and routers run on a node, and starts and stops them.

`manager` follows the group directory. It finds services in `catalog`, records its progress with `metadata`, runs the
routers through `router_set`, and restarts a recovered shard with `epoch`.
"""
