"""Fake admin servers that listen on free local ports and return responses chosen by the test."""

from __future__ import annotations

import json
import socketserver
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from tests.support.node.status_documents import with_conditions

Responder = Callable[[bytes], bytes]


@contextmanager
def fake_listener(respond: Responder) -> Iterator[int]:
    """Listen on a free port and yield it. Each connection gets one response to its first bytes and is then closed."""

    class Handler(socketserver.BaseRequestHandler):
        """Sends the response to a single request."""

        def handle(self) -> None:
            self.request.sendall(respond(self.request.recv(65536)))

    class Server(socketserver.ThreadingTCPServer):
        """A TCP server that handles each connection in a daemon thread."""

        allow_reuse_address = True
        daemon_threads = True

    with Server(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
            thread.join()


def http_response(body: bytes, status: str = "200 OK") -> bytes:
    return f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n".encode() + body


def make_group_status(group: int, service: str, node: int, voters: list[int], leader: int | None, term: int) -> Any:
    """Return one entry of the `groups` list in a node's status."""
    role = "leader" if leader == node else "follower" if node in voters else "learner"
    return {
        "group": group,
        "service": service,
        "name": service,
        "role": role,
        "leader": leader,
        "term": term,
        "ready": role == "leader",
        "protocol_state": {"term": term},
        "commit_index": 1200 - node,
        "applied_index": 1200 - 2 * node,
        "serving": True,
        "last_index": 1200,
        "snapshot_index": 0,
        "snapshot_bytes": 2048 * node,
        "queued_write_cost": 0,
        "in_flight_write_cost": 0,
        "voters": voters,
        "learners": [],
        "old_voters": [],
        "membership_version": 1,
        "match_indexes": {},
        "store": {},
        "frontend": {},
    }


def make_member_status(node: int, admin: str, **overrides: Any) -> Any:
    """Return one entry of the `members` list in a node's status."""
    return {
        "node": node,
        "peer": f"127.0.0.1:{3181 + node}",
        "admin": admin,
        "connected": True,
        "voter": True,
        "resyncing": False,
        "leaving": False,
        "incarnation": f"{node}" * 32,
        **overrides,
    }


CLUSTER_ID = "ab" * 16


def make_node_status(
    node: int,
    admins: list[str],
    *,
    leader: int | None = 0,
    term: int = 3,
    voters: list[int] | None = None,
    version: int = 1,
    pending_groups: Mapping[str, int] | None = None,
    **overrides: Any,
) -> Any:
    """Return the `GET /status` response body of one node in a healthy cluster."""
    voters = list(range(len(admins))) if voters is None else voters
    zookeeper = make_group_status(1, "zookeeper", node, voters, leader, term)
    return {
        "version": "0.1.0",
        "release": "0.1.0",
        "cluster": "lab",
        "cluster_id": CLUSTER_ID,
        "state": "member",
        "waiting_for": None,
        "membership": {"version": version, "pending_groups": dict(pending_groups or {}), "cluster_id": CLUSTER_ID},
        "node": node,
        "incarnation": "x",
        "pid": 100 + node,
        "uptime_s": 1.5,
        "protocol": "raft",
        "role": zookeeper["role"],
        "leader": leader,
        "term": term,
        "ready": zookeeper["ready"],
        "protocol_state": {"term": term},
        "members": [make_member_status(member, admin, voter=member in voters) for member, admin in enumerate(admins)],
        "groups": [zookeeper, make_group_status(0, "cluster", node, voters, leader, term)],
        "wal_bytes": 16 << 20,
        "wal_segments": 1,
        "disk_full": False,
        "endpoints": {"zookeeper": f"127.0.0.1:{2181 + node}", "peer": "", "admin": admins[node]},
        "settings": {
            "node": node,
            "services": ["zookeeper"],
            "members": {str(member): f"127.0.0.1:{3181 + member}" for member in range(len(admins))},
            "listen": {"admin": admins[node], "zookeeper": f"127.0.0.1:{2181 + node}"},
        },
        **overrides,
    }


def with_etcd(status: Any, leader: int | None, term: int = 7) -> Any:
    """Return a copy of `status` for a node that also serves etcd."""
    node = status["node"]
    etcd = make_group_status(2, "etcd", node, status["groups"][0]["voters"], leader, term)
    zookeeper, cluster = status["groups"]
    endpoints = {**status["endpoints"], "etcd": f"127.0.0.1:{2379 + node}"}
    return {**status, "groups": [zookeeper, etcd, cluster], "endpoints": endpoints}


def make_members_response(status: Any) -> Any:
    """Return the `GET /members` response body of a node with the given status."""
    return {
        "cluster": status["cluster"],
        "cluster_id": status["cluster_id"],
        "version": status["membership"]["version"],
        "pending_groups": status["membership"]["pending_groups"],
        "members": status["members"],
    }


def _reject_post(node: int, path: str, body: Any) -> bytes:
    return http_response(b"", "404 Not Found")


@contextmanager
def fake_cluster(
    status_factory: Callable[[int, list[str]], Any],
    nodes: int = 3,
    post: Callable[[int, str, Any], bytes] = _reject_post,
) -> Iterator[list[str]]:
    """Start one fake admin server per node and yield their addresses.

    A node does not respond if `status_factory` returns `None` for it. `post` receives the node ID, the path and the
    decoded body of a POST request, and returns the complete HTTP response.
    """
    admins: list[str] = []

    def responder_for(node: int) -> Responder:
        def respond(request: bytes) -> bytes:
            status = status_factory(node, admins)
            if status is None:
                return b""
            method, path, _ = request.split(b" ", 2)
            if method == b"POST":
                return post(node, path.decode(), json.loads(request.partition(b"\r\n\r\n")[2]))
            if path == b"/status":
                return http_response(json.dumps(with_conditions(status)).encode())
            if path == b"/members":
                return http_response(json.dumps(make_members_response(status)).encode())
            return b""

        return respond

    with ExitStack() as listeners:
        ports = [listeners.enter_context(fake_listener(responder_for(node))) for node in range(nodes)]
        admins += [f"127.0.0.1:{port}" for port in ports]
        yield admins
