"""Base classes that give each unittest test its own Quorate server or cluster."""

from __future__ import annotations

import os
from functools import cached_property
from typing import TYPE_CHECKING
from unittest import TestCase, TestResult, mock

from quorate.testing.cluster import Cluster
from quorate.testing.environment import client_environment, invalid_address

if TYPE_CHECKING:
    from quorate.testing.server import Server


class _IsolatedTestCase(TestCase):
    """A test case that keeps `quorate.Client()` away from real clusters, even before the test starts its own server."""

    def run(self, result: TestResult | None = None) -> TestResult | None:
        """Run the test. Until it starts a server, `quorate.Client()` without an address raises an error."""
        address = invalid_address("use self.server or self.cluster before creating a Client() without an address")
        with mock.patch.dict(os.environ, client_environment(address, address)):
            return super().run(result)

    def _redirect_clients(self, address: str, consul_address: str) -> None:
        self.enterContext(mock.patch.dict(os.environ, client_environment(address, consul_address)))


class ServerTestCase(_IsolatedTestCase):
    """A unittest base class that gives each test its own empty `quorate.Server`.

    The server starts on the first access to `self.server` and stops when the test ends. For asynchronous tests, also
    inherit from `unittest.IsolatedAsyncioTestCase`.

    Example:
        ```python
        class LockTest(ServerTestCase):
            def test_lock(self):
                with quorate.Client(self.server.address) as client, client.lock("job") as lock:
                    self.assertTrue(lock.held)
        ```
    """

    @cached_property
    def server(self) -> Server:
        """This test's server. After the first access, `quorate.Client()` connects to it by default."""
        from quorate.testing.server import Server

        server = self.enterContext(Server())
        self._redirect_clients(server.address, server.consul)
        return server


class ClusterTestCase(_IsolatedTestCase):
    """A unittest base class that gives each test its own three-node `Cluster`.

    The cluster starts on the first access to `self.cluster` and stops when the test ends.

    Example:
        ```python
        class FailoverTest(ClusterTestCase):
            def test_failover(self):
                old_leader = self.cluster.kill_leader()
                self.assertNotEqual(self.cluster.leader(), old_leader)
        ```
    """

    @cached_property
    def cluster(self) -> Cluster:
        """This test's cluster. After the first access, `quorate.Client()` connects to it by default."""
        cluster = self.enterContext(Cluster())
        self._redirect_clients(cluster.address, cluster.consul[0])
        return cluster
