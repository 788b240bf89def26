"""Base classes that give each unittest test its own Quorate server or cluster."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from typing import TYPE_CHECKING
from unittest import TestCase, TestResult, mock

from quorate.client.concurrency.redirection import redirect
from quorate.testing.cluster import Cluster
from quorate.testing.environment import client_environment, invalid_address, set_variables

if TYPE_CHECKING:
    from quorate.testing.server import Server


@contextmanager
def _redirected(variables: dict[str, str | None], missing_server: str = "") -> Iterator[None]:
    with mock.patch.dict(os.environ), redirect(missing_server):
        set_variables(variables)
        yield


def _without_server() -> AbstractContextManager[None]:
    reason = "use self.server or self.cluster before a client without an address"
    address = invalid_address(reason)
    return _redirected(client_environment(address, address, address), reason)


class _IsolatedTestCase(TestCase):
    """A test case that keeps `quorate.Client()` away from real clusters, even before the test starts its own server."""

    @classmethod
    def setUpClass(cls) -> None:
        """Keep the rest of `setUpClass`, and `tearDownClass`, away from real clusters too."""
        cls.enterClassContext(_without_server())
        super().setUpClass()

    def run(self, result: TestResult | None = None) -> TestResult | None:
        """Run the test. Until it starts a server, `quorate.Client()` without an address raises an error."""
        with _without_server():
            return super().run(result)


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
        self.enterContext(_redirected(client_environment(server.address, server.consul)))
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
        self.enterContext(_redirected(cluster._client_environment()))
        return cluster
