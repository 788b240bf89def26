"""Starts the one-node servers of the survey when a row first needs them."""

from __future__ import annotations

import contextlib
import http.client
import json
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from harness.cluster import BenchmarkError, QuorateNodes, ZooKeeperCluster
from harness.consul_cluster import ConsulCluster, consul_mode
from harness.etcd_cluster import EtcdCluster, etcd_mode
from harness.postgres import PostgresCluster
from objects import objects_mode

APP_FILE = Path(__file__).parents[1] / "survey_app.py"
OBJECTS_SETTINGS = f'[objects]\ncode = "{APP_FILE}"\n'


@dataclass(eq=False)
class Server:
    """A running server. `resources` holds connections that are closed before it stops."""

    name: str
    endpoint: str
    process_id: int
    resources: contextlib.ExitStack
    row_resources: contextlib.ExitStack
    _connection: http.client.HTTPConnection | None = field(default=None, init=False)

    def http(self, method: str, path: str, body: object = None) -> bytes:
        """Send a request on the row's connection, and return the body. A body other than bytes is sent as JSON."""
        if self._connection is None:
            self._connection = http.client.HTTPConnection(self.endpoint, timeout=60)
        if self._connection.sock is None:
            self.row_resources.callback(self._connection.close)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        self._connection.request(method, path, data, {"Content-Type": "application/json"})
        response = self._connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise BenchmarkError(f"{self.name}: {method} {path}: status {response.status}: {content[:300]!r}")
        return content


class Servers(contextlib.ExitStack):
    """The servers for one of the two inputs, so that the large data set cannot slow down the small one."""

    def __init__(self) -> None:
        super().__init__()
        self._running: dict[str, Server] = {}
        self.row_resources = contextlib.ExitStack()
        """Holds the clients, watches and workers of the current row, which must not add to the cost of later rows."""

    def directory(self) -> Path:
        return Path(self.enter_context(tempfile.TemporaryDirectory(prefix="quorate-survey-")))

    def __getitem__(self, name: str) -> Server:
        """Return a peer by its name, or the Quorate node that replaces it by "Quorate" and that name."""
        if name not in self._running:
            self._running[name] = Server(name, *self._start(name), self, self.row_resources)
        return self._running[name]

    def _start(self, name: str) -> tuple[str, int]:
        directory = self.directory()
        if name == "PostgreSQL":
            postgres = self.enter_context(PostgresCluster(directory, 0, "max_prepared_transactions = 10\n"))
            return postgres.url, postgres.process_ids()["primary"]
        cluster: QuorateNodes | EtcdCluster | ZooKeeperCluster | ConsulCluster
        match name:
            case "etcd":
                cluster = EtcdCluster(directory, 1)
            case "ZooKeeper":
                cluster = ZooKeeperCluster(directory, 1)
            case "Consul":
                cluster = ConsulCluster(directory, 1)
            case "Quorate etcd":
                cluster = QuorateNodes(directory, 1, "etcd", etcd_mode)
            case "Quorate ZooKeeper":
                cluster = QuorateNodes(directory, 1, "zookeeper")
            case "Quorate Consul":
                cluster = QuorateNodes(directory, 1, "consul", consul_mode)
            case "Quorate objects":
                cluster = QuorateNodes(directory, 1, "objects", objects_mode, lambda _: OBJECTS_SETTINGS)
            case _:
                raise KeyError(name)
        self.enter_context(cluster)
        return cluster.endpoints[0], cluster.processes[0].pid
