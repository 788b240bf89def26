"""Starts a real Consul or a Quorate cluster behind one interface, so that a test can run against both."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException, HTTPMessage
from pathlib import Path
from typing import Any

from quorate.net.port_reservation import PortReservation
from tests.support.consul.token_files import write_token
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, background, eventually
from tests.support.programs import require_program

PATIENT_GOSSIP = {"probe_interval": "60s", "probe_timeout": "30s"}
"""On a busy machine, Consul's default timeouts fail healthy agents and thereby end their sessions."""


@dataclass(frozen=True)
class Response:
    status: int
    headers: HTTPMessage
    body: Any
    """The decoded JSON, or the text of any other response."""

    @property
    def index(self) -> int:
        return int(self.headers.get("X-Consul-Index", 0))


def receive(connection: HTTPConnection) -> Response:
    """Read the response to the request that was sent on `connection`, and close the connection."""
    with contextlib.closing(connection):
        response = connection.getresponse()
        text = response.read().decode(errors="replace")
    is_json = text and response.headers.get_content_type() == "application/json"
    return Response(response.status, response.headers, json.loads(text) if is_json else text)


@dataclass(frozen=True)
class Agent:
    """The HTTP and DNS addresses of one server."""

    address: str
    dns_port: int
    token: str = ""

    def send(self, method: str, path: str, body: object = None) -> HTTPConnection:
        """Send a request for a path under /v1/. A body that is not bytes is encoded as JSON."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        connection = HTTPConnection(self.address, timeout=READY_TIMEOUT_S)
        try:
            connection.request(method, f"/v1/{path}", data, {"X-Consul-Token": self.token} if self.token else {})
        except OSError:
            connection.close()
            raise
        return connection

    def call(self, method: str, path: str, body: object = None) -> Response:
        return receive(self.send(method, path, body))

    def get(self, path: str) -> Any:
        """Return the body of a successful GET, or None if the request failed."""
        with contextlib.suppress(OSError, HTTPException):
            response = self.call("GET", path)
            return response.body if response.status == 200 else None
        return None

    def put(self, path: str, body: object = None) -> Any:
        response = self.call("PUT", path, body)
        assert response.status == 200, f"PUT {path}: {response.status} {response.body}"
        return response.body

    def wait_until_registered(self) -> None:
        """Wait until the catalog lists this agent as healthy, which a session needs by default."""
        name = eventually(lambda: self.get("agent/self"), f"{self.address} responds")["Config"]["NodeName"]

        def is_healthy() -> bool:
            return any(check["Status"] == "passing" for check in self.get(f"health/node/{name}") or [])

        eventually(is_healthy, f"{name} is in the catalog")


@contextlib.contextmanager
def reference_server(directory: Path, *, acl: dict[str, Any] | None = None) -> Iterator[Agent]:
    """Run `consul agent -dev`, or skip the test if Consul is not installed. `acl` is as for `quorate_server`."""
    program = require_program("consul")
    reservation = PortReservation()
    ports = dict(zip(("http", "dns", "server", "serf_lan", "serf_wan"), reservation.take(5), strict=True))
    config: dict[str, Any] = {
        "node_name": "reference",
        "ports": {**ports, "grpc": -1},
        "connect": {"enabled": False},
        "disable_coordinates": True,
        "gossip_lan": PATIENT_GOSSIP,
        "check_update_interval": "0s",
        "log_level": "warn",
    }
    token = (acl or {}).get("token", "")
    if acl is not None:
        tokens = {"master": token, "agent": token} if token else {}
        config["primary_datacenter"] = "dc1"
        config["acl"] = {"enabled": True, "default_policy": acl["default_policy"], "tokens": tokens}
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "consul.json").write_text(json.dumps(config))
    command = [program, "agent", "-dev", f"-config-file={directory / 'consul.json'}"]
    with contextlib.ExitStack() as stack:
        stack.callback(reservation.release)
        stack.enter_context(background(command, directory / "consul.log"))
        agent = Agent(f"127.0.0.1:{ports['http']}", ports["dns"], token)
        eventually(lambda: agent.get("status/leader"), "Consul has a leader")
        if acl is None or token:
            agent.wait_until_registered()
        yield agent


def agent_of(node: Node, token: str = "") -> Agent:
    return Agent(str(node.config.listen["consul"]), node.config.listen["dns"].port, token)


@contextlib.contextmanager
def quorate_server(directory: Path, *, acl: dict[str, Any] | None = None) -> Iterator[Agent]:
    """Run a single Quorate node. `acl` enables ACLs, with a `default_policy` and optionally a management `token`."""
    token = (acl or {}).get("token", "")
    settings: dict[str, Any] = {}
    if acl is not None:
        settings = {"acl_enabled": True, "acl_default_policy": acl["default_policy"]}
    if token:
        settings["acl_management_token_file"] = write_token(directory / "management.token", token)
    cluster = Cluster(directory, 1, {"consul": settings}, services=["consul"], spare_services=["dns"])
    with contextlib.closing(cluster):
        agent = agent_of(cluster.start().nodes[0], token)
        if acl is None or token:
            agent.wait_until_registered()
        yield agent


SERVERS = {"consul": reference_server, "quorate": quorate_server}
