"""Code that the ZooKeeper, etcd, Consul and objects services share.

Start with `expiry`, which keeps ZooKeeper sessions and etcd leases alive and expires them, using the deadlines in
`expiry_queue` and the messages in `keepalive_batches`. `browse` defines the interface of the console's data browser,
`snapshot_loaders` decodes snapshots, `sorted_keys` is an ordered set of keys, and `quota` bounds a service's memory.
`go_durations` parses the durations in Consul's requests and etcd's settings.
"""
