"""Fixtures for the ZooKeeper compatibility tests."""

from tests.support.fixtures.process_cluster import cluster, make_cluster, pytest_runtest_makereport

__all__ = ["cluster", "make_cluster", "pytest_runtest_makereport"]
