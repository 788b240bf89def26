"""Helpers for the history checker tests."""
