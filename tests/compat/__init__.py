"""Tests against real etcd and ZooKeeper servers, and with third-party clients."""
