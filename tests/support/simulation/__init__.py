"""Helpers for the simulator tests."""
