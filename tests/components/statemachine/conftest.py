"""Fixtures for the state machine tests."""

from tests.support.fixtures.peer_addresses import peers

__all__ = ["peers"]
