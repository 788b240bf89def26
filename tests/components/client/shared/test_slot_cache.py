"""Tests which nodes the objects client sends its requests to, against a simulated cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import pytest

from quorate.client.objects.client import AsyncObjects
from quorate.net.http1.client import HttpClient
from quorate.net.http1.messages import HandlerResult, Request
from quorate.objects.protocol.messages import Catalogue
from quorate.objects.protocol.session_token import parse_token
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import FrontendConfig
from quorate.services.objects.http.common import CallOptions, RequestToken
from quorate.services.objects.http.listener import HttpListener
from quorate.simulation.harness.cluster import node_host
from tests.support.objects_cluster import Cell, ObjectsCluster, sharded_cluster

pytestmark = pytest.mark.integration


KEYS = [f"{number:02}" for number in range(8)]
CLIENT_NODE = 0
"""The machine on which the client runs."""


class Listener(HttpListener):
    """An HTTP listener that advertises the URLs that a test chooses, and records the requests for objects."""

    def __init__(self, site: Site, node: int) -> None:
        self.site, self.node = site, node
        super().__init__(site.cluster.frontend(node), FrontendConfig(node_host(node), 8000))

    def _node_urls(self) -> dict[int, str]:
        return self.site.urls

    def _handle_request(
        self,
        request: Request,
        found: Catalogue | None = None,
        batch: CallOptions | None = None,
        token: RequestToken | None = None,
    ) -> HandlerResult:
        if request.path.startswith("/cell"):
            self.site.receivers.append(self.node)
        return super()._handle_request(request, found, batch, token)


class Site:
    """A simulated cluster with HTTP listeners, and a client that was given the URL of node 0."""

    def __init__(self, cluster: ObjectsCluster) -> None:
        self.cluster = cluster
        self.urls = {node: f"http://{node_host(node)}:8000" for node in cluster.routers()}
        self.receivers: list[int] = []
        machines = [cluster.nodes.machine(node) for node in self.urls]
        wall_ms = max(machine.wall_ms() for machine in machines)
        for node, machine in enumerate(machines):
            machine.wall_offset_ms += wall_ms - machine.wall_ms()  # A new leader must not expire the request ids.
            cluster.run(node, self._listen(node))
        self.client = AsyncObjects(self.urls[0])

    async def _listen(self, node: int) -> None:
        listener = Listener(self, node)
        await listener.start()
        await listener.open()

    def add(self, keys: Iterable[str] = KEYS) -> list[int]:
        """Call each object, and return the nodes that received the requests."""
        self.receivers.clear()
        for key in keys:
            self.cluster.run(CLIENT_NODE, self.client.call(Cell.add, key, 1))
        return self.receivers

    def warm_up(self) -> None:
        for _ in range(3):
            self.add()
            self.cluster.sleep(2.1)

    def leaders(self) -> list[int]:
        locator = self.cluster.frontend(0).locator
        return [self.cluster.leader_of(locator.owner(key_slot(key))) for key in KEYS]


@pytest.fixture(autouse=True)
def fixed_client_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "quorate.client.objects.sender.RequestSender._now_ms", lambda _: 10**12
    )  # The nodes correct it.


def test_client_sends_to_the_leader_and_forgets_a_stale_map_and_dropped_shards() -> None:
    site = Site(sharded_cluster(3, 3))
    site.warm_up()
    assert site.add() == site.leaders() and len(set(site.leaders())) > 1
    old_token = site.client._sender._session_token
    assert len(old_token.indexes) == 3
    site.cluster.reshard(2)
    site.warm_up()
    assert site.add() == site.leaders()
    assert len(site.client._sender._session_token.indexes) == 2

    async def read_with_old_token() -> str:
        response = await HttpClient(node_host(0), 8000).request("GET", "/cell/00", {"quorate-token": str(old_token)})
        return response.headers["quorate-token"]

    assert len(parse_token(site.cluster.run(CLIENT_NODE, read_with_old_token())).indexes) == 2


def test_unreachable_advertised_addresses_delay_no_request() -> None:
    site = Site(sharded_cluster(3, 2))
    site.urls = {node: f"http://unreachable-{node}:8000" for node in site.urls}
    site.warm_up()

    async def slowest_request_s() -> float:
        loop, durations_s = asyncio.get_running_loop(), []
        for key in KEYS:
            start_s = loop.time()
            await site.client.call(Cell.add, key, 1)
            await site.client.get(Cell, key, consistency="session")
            durations_s.append(loop.time() - start_s)
        return max(durations_s)

    assert site.cluster.run(CLIENT_NODE, slowest_request_s()) < 0.5


def test_client_spreads_reads_and_forgets_a_removed_node() -> None:
    site = Site(ObjectsCluster())

    def readers() -> set[int]:
        site.warm_up()
        site.receivers.clear()
        for key in KEYS:
            site.cluster.run(CLIENT_NODE, site.client.get(Cell, key, consistency="eventual"))
        return set(site.receivers)

    assert readers() == {0, 1, 2}
    del site.urls[1]
    site.cluster.sleep(4)
    assert readers() == {0, 2}


def test_call_leaves_a_leader_that_is_cut_off_from_its_peers() -> None:
    site = Site(sharded_cluster(3, 3))
    site.warm_up()
    key, leader = next(pair for pair in zip(KEYS, site.leaders(), strict=True) if pair[1] != CLIENT_NODE)
    network, machine = site.cluster.simulation.network, site.cluster.simulation.boot("client")
    client = AsyncObjects([site.urls[leader], site.urls[CLIENT_NODE]])
    site.cluster.simulation.run(machine, client.call(Cell.count, key))
    for other in site.urls.keys() - {leader}:
        network.cut(node_host(leader), node_host(other))
        network.cut(node_host(other), node_host(leader))
    assert site.cluster.simulation.run(machine, client.call(Cell.add, key, 1)) == 4
