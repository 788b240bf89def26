"""Compatibility tests with a real etcd server and third-party etcd clients."""
