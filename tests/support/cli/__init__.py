"""Helpers for the command-line tests."""
