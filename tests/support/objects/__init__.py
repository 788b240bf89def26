"""Helpers for the tests of replicated objects."""
