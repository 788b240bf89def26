"""Helpers for the node tests."""
