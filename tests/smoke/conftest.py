"""Fixtures for the smoke tests."""

from tests.support.fixtures.process_cluster import make_cluster, pytest_runtest_makereport

__all__ = ["make_cluster", "pytest_runtest_makereport"]
