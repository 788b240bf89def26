"""Fixtures for the tests of the object model."""

from tests.support.fixtures.http_receiver import receiver

__all__ = ["receiver"]
