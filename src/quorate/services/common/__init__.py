"""Code that the ZooKeeper, etcd and objects services share.

Start with `expiry_queue`, which decides when ZooKeeper sessions and etcd leases expire, and `keepalive_batches`, which
reports keep-alives to the leader. `browse` defines the interface of the console's data browser, and `sorted_keys` is an
ordered set of keys.
"""
