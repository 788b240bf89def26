"""Helpers for the two-phase commit tests."""
