"""A low-level asyncio client for the ZooKeeper protocol."""
