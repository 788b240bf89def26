"""Fixtures for the client tests."""

from tests.support.fixtures.client_servers import address, start

__all__ = ["address", "start"]
