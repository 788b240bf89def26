"""Helpers for the tests of the Consul API."""
