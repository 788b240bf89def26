"""A low-level asyncio client for the ZooKeeper protocol, with kazoo-compatible locks and a key-value adapter.

It is private to the command line and the simulator, because applications have kazoo. Start with `client`.
"""
