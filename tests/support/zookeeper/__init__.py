"""Helpers for the ZooKeeper tests."""
