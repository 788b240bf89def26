"""Fixtures for tests that compare Quorate with etcd."""

from tests.support.fixtures.etcd_servers import etcd, quorate

__all__ = ["etcd", "quorate"]
