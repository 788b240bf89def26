"""A simulated cluster whose nodes run different releases of the object code."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from quorate.net.http1.client import HttpClient
from quorate.net.wire.admin import SchemaCheck, SchemaStatus
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.messages import ObjectName
from quorate.services.api import FrontendConfig
from quorate.services.common.schema_registry import SchemaRegistry
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.service import make_service
from quorate.services.sharded import Router, RouterHost
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, node_host
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker
from tests.support.objects_cluster import NullHttpServer, SynchronizedCluster

FIRST = """
class Stock(quorate.Object):
    items: int = 0

    def add(self) -> int:
        self.items += 1
        return self.items

    def add_later(self) -> None:
        self.later(86_400).call(Stock.add, self.key)
"""


def load(source: str) -> UserCode:
    namespace: dict[str, Any] = {"__name__": __name__}
    exec(compile("import quorate\n" + source, "stock.py", "exec", dont_inherit=True), namespace)
    return UserCode(namespace.values(), source.encode())


class HttpCluster(SynchronizedCluster):
    """A cluster that starts an HTTP listener for each request."""

    def http(self, method: str, path: str, body: object = None, node: int = 0, **headers: str) -> tuple[int, Any]:
        async def send() -> tuple[int, Any]:
            listener, client = HttpListener(self.frontend(node), FrontendConfig(host, 8000)), HttpClient(host, 8000)
            await listener.start()
            await listener.open()
            named = {"content-type": "application/json", **{k.replace("_", "-"): v for k, v in headers.items()}}
            response = await client.request(method, path, named, b"" if body is None else json.dumps(body).encode())
            await client.close()
            await listener.stop()
            return response.status, json.loads(response.body)

        host = node_host(node)
        return self.run(node, send())


class Deployment(HttpCluster):
    """A cluster in which each node can be restarted with other code."""

    def __init__(self, node_count: int = 3, source: str = FIRST, unregistered: int | None = None) -> None:
        """The node `unregistered` does not register its schema until it is restarted."""
        self.sources = dict.fromkeys(range(node_count), source)

        def create_router(host: RouterHost, config: FrontendConfig) -> Router:
            worker = simulated_worker(load(self.sources[host.node_id]), ProcessBehavior())
            return make_service(lambda: worker, NullHttpServer).create_router(host, config)

        service = replace(make_service(lambda: pytest.fail("unused"), NullHttpServer), create_router=create_router)
        self.simulation = Simulation(0)
        self.nodes = SimulatedCluster(self.simulation, ClusterSettings(node_count, [service]))
        for node in range(node_count):
            self.boot(node)
        if unregistered is not None:
            self.wait_until(lambda: unregistered in self.nodes.nodes and self.nodes.nodes[unregistered].routers())
            self.frontend(unregistered).schemas.stop()
        self.wait_for_acceptance(*self.sources)

    def wait_for_acceptance(self, *nodes: int) -> None:
        """Wait up to 3 s until the code of these nodes is accepted. A refusal may be temporary, so the wait goes on."""
        deadline_s = self.simulation.now_s + 3
        self.wait_until(
            lambda: (
                self.simulation.now_s >= deadline_s
                or all(self.nodes.is_serving(node) and self.is_usable(node) for node in nodes)
            )
        )
        self.sleep(0.3)  # The other nodes learn the result.

    def is_usable(self, node: int) -> bool:
        return bool(self.status(node).number or self.status(node).superseded)

    def wait_for_schema(self, node: int, number: int) -> None:
        self.wait_until(lambda: self.status(node).number == number)
        self.sleep(0.1)  # If the test ended before the resulting tasks start, Python would warn about their coroutines.

    def restart(self, source: str, *nodes: int) -> None:
        for node in nodes:
            if self.nodes.is_up(node):
                self.nodes.kill(node)
            self.sources[node] = source
            self.boot(node)

    def deploy(self, source: str, *nodes: int) -> list[int | None]:
        """Restart the nodes one at a time, and return the number of each one's schema, or None if it is refused."""
        for node in nodes:
            self.restart(source, node)
            self.wait_for_acceptance(node)
            assert not self.status(node).is_pending
        return [self.status(node).number for node in nodes]

    def status(self, node: int) -> SchemaStatus:
        return self.frontend(node).describe_schemas()

    def registry(self, node: int = 0) -> SchemaRegistry:
        return self.nodes.nodes[node].members.schemas

    def call(self, node: int, method: str, key: str = "apples") -> Any:
        router, stock = self.frontend(node), ObjectName("stock", key)
        result = self.run(node, router.call(stock, method, b"{}") if method else router.read(stock))
        assert result.problem is None, result.problem
        return json.loads(result.value)

    def check(self, source: str, node: int = 0) -> SchemaCheck:
        result = self.run(node, self.frontend(node).check_schema(load(source).catalogue.schema))
        assert result is not None
        return result
