"""Helpers for the consensus tests."""
