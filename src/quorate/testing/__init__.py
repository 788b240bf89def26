"""Servers for the tests of applications (docs/testing.md).

`quorate.Server` is one node in this process.  `quorate.testing.cluster.Cluster` is three processes that can be killed
and cut off.  pytest has both as fixtures, `quorate_server` and `quorate_cluster`.
"""

from quorate.testing.unittest_cases import ClusterTestCase, ServerTestCase

__all__ = ["ClusterTestCase", "ServerTestCase"]
