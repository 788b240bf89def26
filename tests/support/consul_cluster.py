"""Provides a simulated cluster that serves the Consul API, and sends requests to its frontends without sockets."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from quorate.net.http1.messages import Request, Response
from quorate.services.api import Frontend, FrontendConfig, Group, Service
from quorate.services.common.table import Table
from quorate.services.config import ServiceContext
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.frontend import ConsulFrontend
from quorate.services.consul.service import create_service
from quorate.services.consul.store.catalog_rows import NODE_PREFIX, Node, data_of, decode_node, keys_under
from quorate.services.consul.store.store import ConsulStore
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster
from quorate.simulation.runtime.scheduler import Simulation

T = TypeVar("T")


def all_nodes(table: Table) -> list[Node]:
    """Return the nodes in the catalog."""
    return [decode_node(data_of(table, key)) for key in keys_under(table, NODE_PREFIX)]


@dataclass
class Reply:
    """An HTTP response. Header names are in lower case."""

    status: int
    body: bytes
    headers: dict[str, str]

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def index(self) -> int:
        return int(self.headers["x-consul-index"])


class ConsulCluster:
    """Simulated nodes, three by default. Requests go to node 0 unless `node` is given."""

    def __init__(
        self,
        seed: int = 0,
        settings: ConsulConfig | None = None,
        node_count: int = 3,
        tokens: Mapping[str, str] | None = None,
    ) -> None:
        self.simulation = Simulation(seed)
        self.settings = settings or ConsulConfig()
        """A node reads these when it starts."""
        self.tokens = dict(tokens or {})
        """The contents of the token files, by dotted key."""
        self.node_tokens: dict[int, dict[str, str]] = {}
        """Replaces `tokens` on single nodes."""

        def create_frontend(store: ConsulStore, group: Group, config: FrontendConfig) -> Frontend:
            context = ServiceContext(read_token=lambda key: self.node_tokens.get(group.node_id, self.tokens).get(key))
            return create_service(self.settings, context).create_frontend(store, group, config)

        service = Service("consul", ConsulStore, create_frontend)
        self.nodes = SimulatedCluster(self.simulation, ClusterSettings(node_count, [service]))
        self.node_count = node_count
        for node in range(node_count):
            self.nodes.start(node)
        self.simulation.step_while(lambda: self.nodes.leader() is None)

    def frontend(self, node: int) -> ConsulFrontend:
        group = self.nodes.group(node)
        assert group is not None and isinstance(group.frontend, ConsulFrontend)
        return group.frontend

    def store(self, node: int) -> ConsulStore:
        return self.frontend(node).backend.store

    @property
    def leader(self) -> int:
        self.simulation.step_while(lambda: self.nodes.leader() is None)
        leader = self.nodes.leader()
        assert leader is not None
        return leader

    @property
    def follower(self) -> int:
        return (self.leader + 1) % self.node_count

    def run(self, node: int, coroutine: Coroutine[Any, Any, T]) -> T:
        return self.simulation.run(self.nodes.machine(node), coroutine)

    async def call(
        self, method: str, target: str, body: Any = b"", *, node: int = 0, headers: Mapping[str, str] | None = None
    ) -> Reply:
        """Send a request from a coroutine on `node`. A body that is not bytes is encoded as JSON."""
        path, _, query = target.partition("?")
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        result = self.frontend(node).server.handle(Request(method, path, query, headers or {}, data))
        response = await result if isinstance(result, Awaitable) else result
        fields = {name.lower(): value for name, value in response.headers}
        if isinstance(response, Response):
            return Reply(response.status, response.body, fields)
        try:
            return Reply(200, b"".join([chunk async for chunk in response.chunks]), fields)
        finally:
            response.on_close()

    def request(self, method: str, target: str, body: Any = b"", *, node: int = 0, **options: Any) -> Reply:
        return self.run(node, self.call(method, target, body, node=node, **options))

    def get(self, target: str, **options: Any) -> Reply:
        return self.request("GET", target, **options)

    def put(self, target: str, body: Any = b"", **options: Any) -> Reply:
        return self.request("PUT", target, body, **options)

    def delete(self, target: str, **options: Any) -> Reply:
        return self.request("DELETE", target, **options)

    def start_get(self, target: str, *, node: int = 0, **options: Any) -> asyncio.Task[Reply]:
        """Start a blocking query, and give it time to be parked."""

        async def start() -> asyncio.Task[Reply]:
            return asyncio.create_task(self.call("GET", target, node=node, **options))

        task = self.run(node, start())
        self.sleep(0.1)
        return task

    def sleep(self, duration_s: float) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)

    def wait_until(self, condition: Callable[[], object], timeout_s: float = 60) -> None:
        deadline_s = self.simulation.now_s + timeout_s
        while not condition():
            assert self.simulation.now_s < deadline_s, "timed out"
            self.sleep(0.01)
