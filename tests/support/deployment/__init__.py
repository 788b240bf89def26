"""Runs real service managers for the tests in tests/deployment."""
