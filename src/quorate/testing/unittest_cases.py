"""The servers of this package for unittest."""

from __future__ import annotations

import os
from functools import cached_property
from typing import TYPE_CHECKING
from unittest import TestCase, TestResult, mock

from quorate.testing.environment import client_environment, invalid_address

if TYPE_CHECKING:
    from quorate.testing.cluster import Cluster
    from quorate.testing.server import Server


class _IsolatedTestCase(TestCase):
    """Keeps `quorate.Client()` away from real clusters, also before the test has started its own server."""

    def run(self, result: TestResult | None = None) -> TestResult | None:
        address = invalid_address("use self.server or self.cluster before creating a Client() without an address")
        with mock.patch.dict(os.environ, client_environment(address)):
            return super().run(result)

    def _redirect_clients(self, address: str) -> None:
        self.enterContext(mock.patch.dict(os.environ, client_environment(address)))


class ServerTestCase(_IsolatedTestCase):
    """Each test has an empty `quorate.Server` of its own, from when it asks for `self.server` until its end.

    For asynchronous tests, derive from this and from `unittest.IsolatedAsyncioTestCase`.
    """

    @cached_property
    def server(self) -> Server:
        from quorate.testing.server import Server

        server = self.enterContext(Server())
        self._redirect_clients(server.address)
        return server


class ClusterTestCase(_IsolatedTestCase):
    """Each test has a new cluster of three nodes, from when it asks for `self.cluster` until its end."""

    @cached_property
    def cluster(self) -> Cluster:
        from quorate.testing.cluster import Cluster

        cluster = self.enterContext(Cluster())
        self._redirect_clients(cluster.address)
        return cluster
