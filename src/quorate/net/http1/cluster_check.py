"""Keeps an HTTP client from using another cluster at an address that a node has advertised.

An advertised address can lead anywhere: through a tunnel, 127.0.0.1 is the client's own machine, and the address of a
stopped node may be reused. There are two checks, which prevent accidents. Only TLS protects against an impostor.

- Before a client sends credentials to such an address, it requests `CLUSTER_PATH` on the same connection.
- Each request names the expected cluster in `CLUSTER_HEADER`, and a node of another cluster refuses it. This also works
  behind a reverse proxy, where one connection can lead to several servers.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from quorate.net.http1.messages import Request, Response, text_response

CLUSTER_PATH: Final = "/-/cluster"
CLUSTER_HEADER: Final = "quorate-cluster"


class WrongClusterError(ConnectionRefusedError):
    """The server belongs to another cluster than the client expects, and has not executed the request."""

    def __init__(self, cluster_id: str, expected_id: str) -> None:
        super().__init__(f"the address belongs to another cluster (id {cluster_id[:8]} instead of {expected_id[:8]})")
        self.cluster_id = cluster_id


def check_cluster(request: Request, cluster_id: str) -> Response | None:
    """Respond to a request for `CLUSTER_PATH` or for another cluster. `cluster_id` is empty until a node has joined."""
    if cluster_id and (expected_id := request.headers.get(CLUSTER_HEADER, cluster_id)) != cluster_id:
        response = text_response(f"{WrongClusterError(cluster_id, expected_id)}\n", HTTPStatus.MISDIRECTED_REQUEST)
    elif request.path == CLUSTER_PATH and request.method == "GET":
        response = text_response(cluster_id)
    else:
        return None
    return replace(response, headers=((CLUSTER_HEADER, cluster_id), ("cache-control", "no-store")))
