"""A low-level asyncio client for the etcd v3 API. Start with `client`, which defines `EtcdClient`."""
