"""Compatibility tests with a real ZooKeeper server, kazoo and Curator."""
