"""Helpers for the storage tests."""
