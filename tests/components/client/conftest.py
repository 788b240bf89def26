"""Fixtures for the client tests."""

from tests.support.earlier_client import earlier_client
from tests.support.fixtures.client_servers import address, cancels_transactions, start

__all__ = ["address", "cancels_transactions", "earlier_client", "start"]
