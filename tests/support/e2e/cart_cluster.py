"""Starts real nodes that serve eventually consistent carts, and calls the carts over HTTP."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from tests.support.e2e import cart
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually
from tests.support.fixtures.process_cluster import MakeCluster

CODE = Path(cart.__file__)
EMPTY: Mapping[str, Any] = {"items": [], "views": 0}


@dataclass(frozen=True)
class Response:
    status: int
    body: Any
    token: str


def request(node: Node, method: str, path: str, arguments: object = None, **headers: str) -> Response:
    """Send a request for a cart to one node. Each keyword is the name of a header without its `quorate-` prefix."""
    fields = {"content-type": "application/json", **{f"quorate-{name}": value for name, value in headers.items()}}
    with contextlib.closing(HTTPConnection(str(node.config.listen["objects"]), timeout=READY_TIMEOUT_S)) as connection:
        connection.request(method, f"/cart/{path}", None if arguments is None else json.dumps(arguments), fields)
        response = connection.getresponse()
        body = json.loads(response.read() or "null")
        return Response(response.status, body, response.headers.get("quorate-token", ""))


def call(node: Node, path: str, consistency: str = "one", **arguments: object) -> Response:
    """Call a method, which must succeed at the first attempt."""
    response = request(node, "POST", path, arguments, consistency=consistency)
    assert response.status == 200, response
    return response


def delete(node: Node, key: str, consistency: str = "one") -> None:
    response = request(node, "DELETE", key, consistency=consistency)
    assert response.status in (200, 204), response


def read(node: Node, key: str) -> Any:
    """Return the fields of a cart on one node, or None if the node is not serving."""
    with contextlib.suppress(OSError, HTTPException):
        response = request(node, "GET", key)
        return response.body if response.status == 200 else None
    return None


def start_nodes(cluster: Cluster, *nodes: Node) -> None:
    for node in nodes:
        cluster.start_node(node)
    eventually(lambda: all(read(node, "probe") is not None for node in nodes), "the nodes serve carts")


def start_cluster(make_cluster: MakeCluster, nodes: int = 3, code: Path = CODE, **settings: Any) -> Cluster:
    cluster = make_cluster(nodes, {"objects": {"code": str(code)}, **settings}, services=["objects"]).start()
    return cluster


def wait_for_carts(nodes: Iterable[Node], expected: Mapping[str, Any]) -> None:
    for node in nodes:
        for key, fields in expected.items():
            eventually(lambda: read(node, key) == fields, f"node {node.node} has {key} = {fields!s:.200}")  # noqa: B023


def assert_no_tracebacks(cluster: Cluster) -> None:
    for node in [*cluster.nodes, *cluster.removed_nodes]:
        assert "Traceback" not in node.log_text(), node.log_text()[-4000:]
