"""Tests for ZooKeeper's dynamic reconfiguration."""
