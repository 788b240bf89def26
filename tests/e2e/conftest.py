"""Fixtures for tests that start node processes."""

from tests.support.fixtures.http_receiver import receiver
from tests.support.fixtures.process_cluster import cluster, make_cluster, pytest_runtest_makereport

__all__ = ["cluster", "make_cluster", "pytest_runtest_makereport", "receiver"]
