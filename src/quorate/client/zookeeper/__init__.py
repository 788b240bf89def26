"""A low-level asyncio client for the ZooKeeper protocol, with kazoo-compatible locks and a key-value adapter.

Start with `client`, which defines `ZooKeeperClient`.
"""
