"""A pytest plugin that runs kazoo's own test suite on Quorate.

kazoo's tests start and stop their servers through the module `kazoo.testing.common`. This plugin replaces that module
with one that manages Quorate nodes, and translates ZooKeeper's settings. No assertion is changed. The fixtures
patch the order of the client's threads in two places, and the barrier of one test:

    pytest -p tests.support.zookeeper.kazoo_plugin --pyargs kazoo.tests.test_sasl
"""

from __future__ import annotations

import atexit
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from kazoo.exceptions import AuthFailedError
from kazoo.protocol.connection import ConnectionHandler
from kazoo.protocol.serialization import SetData

from quorate.common.security.ca import CertificateAuthority
from tests.support.e2e.cluster import Cluster, Node, eventually

LOG_TAIL_LINES = 30


class ManagedNode:
    """A Quorate node with the interface of a server in kazoo's test cluster."""

    def __init__(self, cluster: Cluster, node: Node) -> None:
        self._cluster = cluster
        self._node = node
        self.address = self.secure_address = node.address

    @property
    def running(self) -> bool:
        return self._node.is_running()

    def run(self) -> None:
        if not self.running:
            self._cluster.start_node(self._node)
            self._cluster.wait_ready()

    def stop(self) -> None:
        self._node.shut_down()


class ManagedCluster:
    """A Quorate cluster with the interface of kazoo's test cluster. Its client ports accept both TLS and plaintext."""

    def __init__(
        self,
        *,
        size: int,
        observer_start_id: int,
        configuration_entries: Sequence[str],
        java_system_properties: Sequence[str],
        jaas_config: str | None,
        **installation: object,
    ) -> None:
        assert observer_start_id == -1, "kazoo's tests add their observers with reconfig"
        self._directory = Path(tempfile.mkdtemp(prefix="kazoo-suite-"))
        atexit.register(shutil.rmtree, self._directory)
        authority = CertificateAuthority.create(self._directory, "tested", days=1)
        certificate = authority.issue("node", "0", ["127.0.0.1", "localhost"], days=1)
        self._client_certificate = authority.issue("client", "client", [], days=1)
        tls = {"cert": certificate, "key": certificate.with_suffix(".key"), "client_ca": self._directory / "ca.pem"}
        zoo_cfg = dict(entry.split("=", 1) for entry in (*configuration_entries, *java_system_properties))
        zookeeper = {
            "reconfig_enabled": zoo_cfg["reconfigEnabled"] == "true",
            "super_digest": zoo_cfg["-Dzookeeper.DigestAuthenticationProvider.superDigest"],
        }
        if jaas_config is not None:
            users = self._directory / "jaas.conf"
            users.touch(0o600)
            users.write_text(jaas_config)
            zookeeper["sasl_users_file"] = str(users)
        settings: dict[str, Any] = {
            "zookeeper": zookeeper,
            "tls": {"zookeeper": {name: str(path) for name, path in tls.items()}},
            "insecure": ["zookeeper"],
        }
        self._cluster = Cluster(self._directory, size, settings)
        self._servers = [ManagedNode(self._cluster, node) for node in self._cluster.nodes]

    def __getitem__(self, index: int) -> ManagedNode:
        return self._servers[index]

    def __iter__(self) -> Iterator[ManagedNode]:
        return iter(self._servers)

    def start(self) -> None:
        for node in self._cluster.nodes:
            if not node.is_running():
                self._cluster.start_node(node)
        self._cluster.wait_ready()

    def terminate(self) -> None:
        """Stop the nodes and delete their data. The next `start` forms a new cluster at the same addresses."""
        for node in self._cluster.nodes:
            if node.is_running():
                node.kill()
            shutil.rmtree(node.data, ignore_errors=True)

    def get_logs(self) -> list[str]:
        return [line for node in self._cluster.nodes for line in node.log_text().splitlines()[-LOG_TAIL_LINES:]]

    def get_ssl_client_configuration(self) -> dict[str, bytes]:
        return {
            "client_key": self._client_certificate.with_suffix(".key").read_bytes(),
            "client_cert": self._client_certificate.read_bytes(),
            "ca_cert": (self._directory / "ca.pem").read_bytes(),
        }


@pytest.fixture(autouse=True)
def delay_sasl_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove a race between two of kazoo's threads, which does not depend on the server.

    `test_invalid_sasl_auth` expects `AuthFailedError` from the first request of `start()`. If the connection thread
    handles the rejection before `start()` has woken up and queued that request, `start()` reports a timeout instead.
    """
    authenticate = ConnectionHandler._authenticate_with_sasl

    def authenticate_and_wait(handler: ConnectionHandler, host: str, timeout: float) -> None:
        try:
            authenticate(handler, host, timeout)
        except AuthFailedError:
            eventually(lambda: handler.client._queue, "the client has queued its first request")
            raise

    monkeypatch.setattr(ConnectionHandler, "_authenticate_with_sasl", authenticate_and_wait)


@pytest.fixture(autouse=True)
def drop_connection_before_response(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the race in `test_connection_dropped`, which queues a write and then the loss of the connection.

    The write succeeds if the connection thread reads its response before the test's thread has queued the loss.
    """
    send_request = ConnectionHandler._send_request

    def send_with_next_request(handler: ConnectionHandler, *timeouts: float) -> None:
        send_request(handler, *timeouts)
        if any(isinstance(pending[0], SetData) for pending in handler.client._pending):
            eventually(lambda: handler.client._queue, "the test has queued the loss of the connection")
            send_request(handler, *timeouts)

    if request.node.name == "test_connection_dropped":
        monkeypatch.setattr(ConnectionHandler, "_send_request", send_with_next_request)


@pytest.fixture(autouse=True)
def keep_barrier_open(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the race in `test_lock_many_threads`, whose barrier counts only the threads that have not left it yet.

    A thread would wait forever if another one took and released the lock between two of its polls.
    """
    if request.node.name == "test_lock_many_threads":
        monkeypatch.setattr("kazoo.tests.test_lock.SleepBarrier.__exit__", lambda *arguments: None)


replacement = sys.modules["kazoo.testing.common"] = ModuleType("kazoo.testing.common")
vars(replacement)["ZookeeperCluster"] = ManagedCluster
# With CI set, kazoo also checks that the server reports this version.
os.environ.update(CI="true", ZOOKEEPER_VERSION="3.8.0")
