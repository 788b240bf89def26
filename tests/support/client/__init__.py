"""Helpers for the client tests."""
