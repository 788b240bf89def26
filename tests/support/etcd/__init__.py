"""Helpers for the etcd tests."""
