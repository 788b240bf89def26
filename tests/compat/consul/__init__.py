"""Tests of the Consul API with real clients, and against a real Consul."""
