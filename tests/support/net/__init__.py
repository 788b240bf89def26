"""Helpers for the network tests."""
