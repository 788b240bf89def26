"""A production-like cluster for rehearsing incidents: three nodes with TLS, every service, and Prometheus."""

from __future__ import annotations

import base64
import json
import socket
import ssl
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final

import grpc
from click.testing import CliRunner, Result
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException
from kazoo.handlers.threading import KazooTimeoutError

from quorate.cli.main import main
from quorate.common.security.ca import CertificateAuthority
from quorate.net.wire.etcd.etcd_pb2 import HealthCheckResponse
from quorate.node.config.config import render_config
from quorate.node.config.security import TlsConfig
from tests.support.deadlines import scaled
from tests.support.e2e import bank
from tests.support.e2e.cluster import Cluster, close_client, eventually
from tests.support.e2e.preload import FAULTY_DISK, build_library
from tests.support.e2e.prometheus import Prometheus

NODES: Final = (0, 1, 2)
SERVICES: Final = ("zookeeper", "etcd", "consul", "objects")
TIMEOUT_S: Final = scaled(120.0)
REQUEST_TIMEOUT_S: Final = 5.0


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


class MonitoredCluster:
    """Gives a test the views of a client, a load balancer, an operator and Prometheus. It needs no root."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.certs = directory / "certs"
        self.missing_package = directory / "missing-package"
        """While this file exists, the object code cannot be imported."""
        code = directory / "bank.py"
        check = f"import os\nassert not os.path.exists({str(self.missing_package)!r}), 'a package is missing'\n"
        code.write_text(Path(bank.__file__).read_text() + check)
        settings = {
            "timing": {"election_timeout_ms": 1500},
            "storage": {"segment_bytes": 1 << 18},
            "limits": {"quota_bytes": 1 << 20},
            "objects": {"code": str(code)},
        }
        library = build_library(directory, FAULTY_DISK)
        authority = CertificateAuthority.create(self.certs, "tested", 365)
        ca, cert = self.certs / "ca.pem", authority.issue("operator", "ann", [], 90)
        self._files = {"ca": str(ca), "cert": str(cert), "key": str(cert.with_suffix(".key"))}
        self._tls = ssl.create_default_context(cafile=ca)
        self._tls.load_cert_chain(cert, self._files["key"])
        self.cluster = Cluster(directory, len(NODES), settings, services=SERVICES)
        self.nodes = self.cluster.nodes
        for node in self.nodes:
            cert = authority.issue("node", str(node.node), ["127.0.0.1"], 90)
            node.config = replace(node.config, tls=TlsConfig(cert, cert.with_suffix(".key"), ca=ca))
            node.config_path.write_text(render_config(node.config))
            node.variables = {"LD_PRELOAD": str(library), "DISK_FAULTS": str(node.directory)}
        self._admins = [str(node.config.listen.admin) for node in self.nodes]
        tls_config = {f"{name}_file": path for name, path in self._files.items()}
        self.prometheus = Prometheus(directory / "prometheus", self._admins, tls_config)

    def form(self) -> None:
        """Form the cluster, and set `join = true` for later starts, as the deployment guide recommends."""
        self.start(NODES)
        self.wait_until_healthy()
        for node in self.nodes:
            node.config_path.write_text(render_config(replace(node.config, join=True)))

    def close(self) -> None:
        self.prometheus.close()
        for node in self.nodes:
            if node.is_running():
                node.kill()
        self.cluster.close()

    # --- machines ----------------------------------------------------------------------------

    def start(self, nodes: Iterable[int]) -> None:
        for node in nodes:
            self.cluster.start_node(self.nodes[node])

    def kill(self, nodes: Iterable[int]) -> None:
        for node in nodes:
            self.nodes[node].kill()

    def break_disks(self, fault: str, nodes: Iterable[int]) -> None:
        """Start one of the faults of `FAULTY_DISK`."""
        for node in nodes:
            (self.nodes[node].directory / fault).touch()

    def repair_disks(self) -> None:
        for node in self.nodes:
            for fault in ("slow", "hung", "frozen", "full"):
                (node.directory / fault).unlink(missing_ok=True)

    # --- operators ---------------------------------------------------------------------------

    def command(self, *arguments: str, through: Iterable[int] = NODES) -> Result:
        """Run a command that contacts the cluster. It runs in this process, which saves the time of its imports."""
        options = [f"--endpoint={self._admins[node]}" for node in through]
        options += [f"--{name}={path}" for name, path in self._files.items()]
        return CliRunner().invoke(main, [*arguments, *options], catch_exceptions=False)

    def retry_command(self, *arguments: str) -> None:
        eventually(lambda: self.command(*arguments).exit_code == 0, f"{arguments} succeeds", TIMEOUT_S, 0.3)

    def diagnose(self, through: Iterable[int] = NODES) -> tuple[str, str]:
        """Return the result of doctor's `members` check, and the line that it prints."""
        [check, *_] = json.loads(self.command("doctor", "--json", through=through).output)["checks"]
        return check["result"], check["summary"]

    def status(self, node: int) -> Any:
        code, body = self.request(node, "admin", "GET", "/status")
        return json.loads(body) if code == 200 else None

    def wait_until_healthy(self) -> None:
        """Wait until every node is ready, every client succeeds, and neither the commands nor Prometheus object."""

        def is_ready() -> bool:
            assert all(node.is_running() for node in self.nodes), "a node has exited"
            return self.ready_nodes() == {*NODES}

        eventually(is_ready, "every node is ready", TIMEOUT_S, 0.3)
        self.wait_for_writes(SERVICES, NODES)
        self.retry_command("status")
        eventually(lambda: self.diagnose()[0] != "fail", "doctor finds no failure", TIMEOUT_S, 0.3)
        eventually(lambda: len(self.prometheus.query("up == 1")) == len(NODES), "all are scraped", TIMEOUT_S, 0.3)
        # An error rate takes the whole range of its rule to decay.
        critical = 'severity="critical", alertname!="QuorateRequestsFailing"'
        eventually(lambda: not self.prometheus.alerts(critical), "no alert is critical", TIMEOUT_S, 0.3)

    # --- load balancers ----------------------------------------------------------------------

    def ready_nodes(self) -> set[int]:
        with ThreadPoolExecutor() as pool:
            codes = pool.map(lambda node: self.request(node, "admin", "GET", "/readyz", timeout_s=2)[0], NODES)
            return {node for node, code in zip(NODES, codes, strict=True) if code == 200}

    def health_checks(self, node: int) -> dict[str, bool]:
        """Return whether each API's own health check passes."""
        leader_code, leader = self.request(node, "consul", "GET", "/v1/status/leader")
        paths = [("admin", "/health"), ("etcd", "/health"), ("etcd", "/readyz"), ("objects", "/-/nodes")]
        return {
            **{f"{name} {path}": self.request(node, name, "GET", path)[0] == 200 for name, path in paths},
            "gRPC": self._is_grpc_serving(node),
            "ruok": self._four_letter_command(node, b"ruok") == b"imok",
            "isro": self._four_letter_command(node, b"isro") in (b"rw", b"ro"),
            "srvr": b"Mode:" in self._four_letter_command(node, b"srvr"),
            "consul": leader_code == 200 and bool(json.loads(leader)),
        }

    def _is_grpc_serving(self, node: int) -> bool:
        credentials = grpc.ssl_channel_credentials(Path(self._files["ca"]).read_bytes())
        with grpc.secure_channel(str(self.nodes[node].config.listen["etcd"]), credentials) as channel:
            check: Any = channel.unary_unary("/grpc.health.v1.Health/Check")
            response = check(b"", timeout=TIMEOUT_S)
        return bool(HealthCheckResponse.FromString(response).status == HealthCheckResponse.SERVING)

    def _four_letter_command(self, node: int, word: bytes) -> bytes:
        host, port = self.nodes[node].config.listen["zookeeper"]
        with self._tls.wrap_socket(socket.create_connection((host, port), TIMEOUT_S), server_hostname=host) as sock:
            sock.sendall(word)
            return b"".join(iter(lambda: sock.recv(4096), b""))

    # --- clients -----------------------------------------------------------------------------

    def request(
        self,
        node: int,
        listener: str,
        method: str,
        path: str,
        body: object = None,
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> tuple[int, bytes]:
        """Send a request with a JSON body. The status is 0 if there is no response."""
        listen = self.nodes[node].config.listen
        host, port = listen.admin if listener == "admin" else listen[listener]
        try:
            with closing(HTTPSConnection(host, port, timeout=timeout_s, context=self._tls)) as connection:
                content = None if body is None else json.dumps(body)
                connection.request(method, path, content, {"content-type": "application/json"})
                response = connection.getresponse()
                return response.status, response.read()
        except OSError, HTTPException:
            return 0, b""

    def write(
        self, service: str, node: int, key: str = "key", size_bytes: int = 1, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> bool:
        """Return whether a write through one node succeeds."""
        if service == "zookeeper":
            return self._write_znode(node, timeout_s)
        method, path, body = {
            "etcd": ("POST", "/v3/kv/put", {"key": encode(key.encode()), "value": encode(bytes(size_bytes))}),
            "consul": ("PUT", f"/v1/kv/{key}", "x" * size_bytes),
            "objects": ("POST", f"/account/{key}/add", {"amount": 1}),
        }[service]
        return self.request(node, service, method, path, body, timeout_s)[0] == 200

    def _write_znode(self, node: int, timeout_s: float) -> bool:
        client = KazooClient(self.nodes[node].address, timeout_s, use_ssl=True, ca=self._files["ca"])
        try:
            client.start(timeout_s)
            client.set_async("/", b"value").get(timeout=timeout_s)
        except KazooException, KazooTimeoutError:
            return False
        finally:
            close_client(client)
        return True

    def wait_for_writes(self, services: Iterable[str], nodes: Iterable[int]) -> None:
        for service, node in [(service, node) for service in services for node in nodes]:
            description = f"node {node} serves {service}"
            eventually(lambda: self.write(service, node), description, TIMEOUT_S, 0.2)  # noqa: B023
