"""Deliberate bugs in the etcd, ZooKeeper and objects services and the client recipes."""
