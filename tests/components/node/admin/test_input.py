"""No route of a node's admin API or console ignores a part of a request."""

from __future__ import annotations

import json
from collections.abc import Awaitable
from http import HTTPStatus

import pytest

from quorate.net.http1.messages import BadRequestError, Request, Response
from tests.support.node.simulated_cluster import ZooKeeperCluster

HEADERS = {"host": "127.0.0.1:4181", "content-type": "application/json"}
CONSOLE_ROUTES = [
    *(("POST", f"/-/{n}") for n in ("link", "login", "logout")),
    *(("GET", f"/-/{n}") for n in ("stream", "data")),
]


@pytest.fixture
def cluster() -> ZooKeeperCluster:
    cluster = ZooKeeperCluster(1)
    cluster.start_all()
    return cluster


def rejection(cluster: ZooKeeperCluster, method: str, path: str, query: str = "", body: bytes = b"") -> str:
    """Send a request that must get status 400, and return the message."""

    async def send() -> str:
        try:
            result = cluster.nodes[0].admin_router.handle(Request(method, path, query, HEADERS, body))
            response = await result if isinstance(result, Awaitable) else result
        except BadRequestError as error:
            return str(error)
        assert isinstance(response, Response), (method, path)
        assert response.status is HTTPStatus.BAD_REQUEST, (method, path)
        return str(json.loads(response.body)["problem"])

    return cluster.simulation.run(cluster.machine(0), send())


def test_every_route_rejects_unknown_and_repeated_input(cluster: ZooKeeperCluster) -> None:
    for method, path in (*cluster.nodes[0].admin_router._routes, *CONSOLE_ROUTES):
        assert f"unknown query parameter `x`: {method} {path} takes" in rejection(cluster, method, path, "x=")
        if method == "POST":
            assert "unknown field `x`; this request takes" in rejection(cluster, method, path, body=b'{"x": 1}')
            assert "`x` more than once" in rejection(cluster, method, path, body=b'{"x": 1, "x": 2}')
        else:
            assert "unexpected body" in rejection(cluster, method, path, body=b'{"x": 1}')


def test_known_input_is_rejected_where_it_would_have_no_effect(cluster: ZooKeeperCluster) -> None:
    assert "repeated query parameter" in rejection(cluster, "GET", "/tasks", "limit=1&limit=2")
    assert "`search`" in rejection(cluster, "GET", "/-/data", "service=zookeeper&view=locks&search=a")
    for field in (b'"new_node": 2', b'"address": "a:1"'):
        assert "takes no" in rejection(cluster, "POST", "/members", body=b'{"change": "remove", "node": 1, %b}' % field)
