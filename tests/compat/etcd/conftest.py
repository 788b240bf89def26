"""Fixtures for the etcd compatibility tests."""

from tests.support.fixtures.client_servers import address, start
from tests.support.fixtures.etcd_servers import etcd, quorate
from tests.support.fixtures.process_cluster import make_cluster, pytest_runtest_makereport

__all__ = ["address", "etcd", "make_cluster", "pytest_runtest_makereport", "quorate", "start"]
