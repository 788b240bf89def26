"""The Python client library: key-value operations, coordination recipes and calls to replicated objects.

Start with `async_client`, which defines `AsyncClient`. `sync_client` wraps it for blocking code, and `objects` is the
client for replicated objects. `kv`, `recipes` and `jobs` implement the public API on top of the low-level client in
`etcd`, and `worker` runs function jobs. `zookeeper` is a separate low-level client for the ZooKeeper protocol.
"""
