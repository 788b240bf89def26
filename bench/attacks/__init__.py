"""Abusive client workloads that `hostile.py` runs against a node. Start with `catalog`, which lists them.

Each attack is a function that runs until its process is stopped. It can rely on this initial data:

- etcd and Consul: 100,000 keys, `key/000000` to `key/099999`, with 100-byte values.
- ZooKeeper: the parents `/tree/0` and `/tree/1` with 50,000 children each, such as `/tree/0/0` to `/tree/0/49999`.
- Objects: 100,000 instances of `Thing` (see `object_classes`), with the keys `000000` to `099999`.
"""
