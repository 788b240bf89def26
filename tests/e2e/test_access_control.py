"""Tests for access control on the client ports of real nodes."""

from __future__ import annotations

import copy
import json
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any, BinaryIO

import pytest
from click.testing import CliRunner, Result
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.security import make_acl

from quorate.cli.main import main
from quorate.common.security.ca import CertificateAuthority
from quorate.common.security.principal import OBSERVER_DENIED_MESSAGE
from quorate.net.port_reservation import loopback_ports
from quorate.node.config.access import listener_protections
from quorate.node.config.config import load_config, make_config
from quorate.services.etcd.gateway.routes import make_routes
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually
from tests.support.e2e.up_command import UpCommand

pytestmark = pytest.mark.processes

SHOP = "import quorate\nclass Stock(quorate.Object):\n    items: int = 0\n"
LISTENERS = ("peer", "admin", "etcd", "zookeeper", "objects")


def http(
    port: int, path: str, body: object = None, tls: ssl.SSLContext | None = None, token: str = ""
) -> tuple[int, str]:
    """Send a GET, or a POST if there is a body.  Return the status and the body of the response."""
    connection = HTTPSConnection("127.0.0.1", port, context=tls) if tls else HTTPConnection("127.0.0.1", port)
    headers = {"content-type": "application/json", **({"authorization": f"Bearer {token}"} if token else {})}
    try:
        connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


@contextmanager
def node_process(config: Path, log: BinaryIO | None = None) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-m", "quorate", "node", "--config", str(config)], stderr=log) as process:
        try:
            yield process
        finally:
            process.kill()


def audit_entries(data: Path) -> list[Any]:
    with suppress(FileNotFoundError):
        return [json.loads(line) for line in (data / "audit.log").read_text().split("\n")[:-1]]
    return []


class SecuredNode:
    """A node that serves every API and requires client certificates."""

    def __init__(self, directory: Path, ports: list[int]) -> None:
        self.directory = directory
        self.ports = dict(zip(LISTENERS, ports, strict=True))
        self.authority = CertificateAuthority.create(directory, "prod", 1)
        self.authority.issue("node", "0", ["127.0.0.1"], 1)
        self.authority.issue("operator", "ann", [], 1)
        self.authority.issue("observer", "prometheus", [], 1)
        self.authority.issue("client", "shop", [], 1)
        self.authority.issue("data-node", "9", [], 1)
        (directory / "shop.py").write_text(SHOP)
        listen = "\n".join(f'{name} = "127.0.0.1:{port}"' for name, port in self.ports.items())
        self.config = directory / "node.toml"
        self.config.write_text(
            f"""
            cluster = "prod"
            node = 0
            data = "data"
            join = false
            services = ["zookeeper", "etcd", "objects"]
            members = {{0 = "127.0.0.1:{self.ports["peer"]}"}}
            objects = {{code = "shop.py"}}
            tls = {{cert = "node-0.pem", key = "node-0.key", ca = "ca.pem", client_ca = "ca.pem"}}
            [listen]
            {listen}
            """
        )

    def tls(self, principal: str) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.directory / "ca.pem")
        context.load_cert_chain(self.directory / f"{principal}.pem", self.directory / f"{principal}.key")
        return context

    def command(self, principal: str, *arguments: str) -> Result:
        files = {"QUORATE_CA": "ca.pem", "QUORATE_CERT": f"{principal}.pem", "QUORATE_KEY": f"{principal}.key"}
        return CliRunner().invoke(
            main, arguments, env={name: str(self.directory / file) for name, file in files.items()}
        )

    def admin(self, *arguments: str) -> Result:
        return self.command("operator-ann", *arguments, "--endpoint", f"127.0.0.1:{self.ports['admin']}")

    def is_ready(self) -> bool:
        with suppress(OSError):
            return http(self.ports["admin"], "/readyz")[0] == 200
        return False


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredNode]:
    with loopback_ports(len(LISTENERS)) as ports:
        secured = SecuredNode(tmp_path_factory.mktemp("secured"), ports)
        with node_process(secured.config):
            eventually(secured.is_ready, "the node is ready")
            yield secured


@pytest.mark.parametrize("principal", ["observer-prometheus", "data-node-9"])
def test_observer_is_denied_every_etcd_rpc_except_monitoring(node: SecuredNode, principal: str) -> None:
    port, observer = node.ports["etcd"], node.tls(principal)
    allowed = {
        route.method
        for path, route in make_routes().items()
        if "permission denied" not in http(port, path, {}, observer)[1]
    }
    assert allowed == {"/etcdserverpb.Cluster/MemberList", "/etcdserverpb.Maintenance/Status"}
    url = f"127.0.0.1:{port}"
    assert node.command("client-shop", "put", "key", "value", "--url", url).exit_code == 0
    assert "permission denied" in node.command(principal, "get", "key", "--url", url).output


def test_certificate_subject_is_a_zookeeper_identity(node: SecuredNode) -> None:
    def connect(principal: str) -> KazooClient:
        files = {"ca": "ca.pem", "certfile": f"{principal}.pem", "keyfile": f"{principal}.key"}
        paths = {option: str(node.directory / name) for option, name in files.items()}
        client = KazooClient(f"127.0.0.1:{node.ports['zookeeper']}", use_ssl=True, **paths)
        stack.callback(client.close)
        stack.callback(client.stop)
        client.start(READY_TIMEOUT_S)
        return client

    with ExitStack() as stack:
        shop, ann = connect("client-shop"), connect("operator-ann")
        shop.create("/orders", b"data", acl=[make_acl("x509", "CN=shop", all=True)])
        assert shop.get("/orders")[0] == b"data"
        with pytest.raises(NoAuthError):
            ann.get("/orders")
        with pytest.raises(NoAuthError):
            ann.set("/orders", b"")

    def denials() -> list[tuple[str, str, str]]:
        entries = [entry for entry in audit_entries(node.directory / "data") if entry.get("outcome") == "no auth"]
        return [(entry["user"], entry["operation"], entry["details"]) for entry in entries]

    expected = [("ann", "getData", "/orders"), ("ann", "setData", "/orders")]
    eventually(lambda: denials() == expected, "the denials are in the audit log")


def test_observer_is_denied_objects_and_znodes(node: SecuredNode) -> None:
    assert http(node.ports["objects"], "/stock", tls=node.tls("client-shop"))[0] == 200
    status, body = http(node.ports["objects"], "/stock", tls=node.tls("observer-prometheus"))
    assert status == 401 and OBSERVER_DENIED_MESSAGE in body

    def opens_session(principal: str) -> bool:
        request = bytes(12) + (10_000).to_bytes(4) + bytes(8) + (16).to_bytes(4) + bytes(16)
        with (
            socket.create_connection(("127.0.0.1", node.ports["zookeeper"]), READY_TIMEOUT_S) as plain,
            node.tls(principal).wrap_socket(plain, server_hostname="127.0.0.1") as connection,
            suppress(ConnectionError),
        ):
            connection.sendall(len(request).to_bytes(4) + request)
            return bool(connection.recv(100))
        return False

    assert opens_session("client-shop") and not opens_session("observer-prometheus")
    assert not opens_session("data-node-9")
    assert http(node.ports["objects"], "/stock", tls=node.tls("data-node-9"))[0] == 401
    eventually(
        lambda: (
            {"objects", "zookeeper"}
            <= {entry["listener"] for entry in audit_entries(node.directory / "data") if entry["user"] == "prometheus"}
        ),
        "the rejections are in the audit log",
    )


@pytest.mark.parametrize("listener", ["zookeeper", "etcd"])
def test_observer_can_monitor_through_client_ports(node: SecuredNode, listener: str) -> None:
    assert http(node.ports["etcd"], "/metrics", tls=node.tls("observer-prometheus"))[0] == 200
    result = node.command("observer-prometheus", "status", "--endpoint", f"127.0.0.1:{node.ports[listener]}")
    assert result.exit_code == 0, result.output


def test_loopback_admin_address_need_not_be_in_node_certificate(node: SecuredNode, tmp_path: Path) -> None:
    endpoint = ("--endpoint", f"localhost:{node.ports['admin']}")
    result = node.command("operator-ann", "status", *endpoint)
    assert result.exit_code == 0, result.output
    CertificateAuthority.create(tmp_path, "prod", 1)
    result = node.command("operator-ann", "status", *endpoint, "--ca", str(tmp_path / "ca.pem"))
    assert "cannot verify the server's certificate" in result.output


def test_up_requires_operator_token_on_etcd_port_and_survives_nohup(tmp_path: Path) -> None:
    up = UpCommand(tmp_path)
    previous = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        up.start("--nodes", "1", "--services", "etcd")
    finally:
        signal.signal(signal.SIGHUP, previous)
    try:
        up.wait_until_ready()
        up.send(signal.SIGHUP)
        port, learner = up.ports["etcd"], {"peerURLs": ["http://127.0.0.1:1"], "isLearner": True}
        operator, observer = ((up.data / name).read_text().strip() for name in ("operators", "observers"))
        for path in ("cluster/member/add", "cluster/member/remove", "maintenance/transfer-leadership"):
            assert [http(port, f"/v3/{path}", {}, token=token)[0] for token in ("", observer)] == [403, 403]
        assert http(port, "/v3/cluster/member/add", learner, token=operator)[0] == 200
        [entry] = eventually(
            lambda: [entry for entry in audit_entries(up.data / "node-0" / "data") if entry["outcome"] == "ok"],
            "the change is in the audit log",
        )
        assert (entry["operation"], entry["user"], entry["auth_method"]) == ("Cluster/MemberAdd", "operator", "token")
        assert "SIGHUP" not in up.log_text()
    finally:
        up.stop()


def test_peer_urls_use_https_with_tls_between_peers(node: SecuredNode) -> None:
    """kubeadm finds a member by comparing its whole peer URL."""
    _, body = http(node.ports["etcd"], "/v3/cluster/member/list", {}, node.tls("operator-ann"))
    assert [f"https://127.0.0.1:{node.ports['peer']}"] in [each["peerURLs"] for each in json.loads(body)["members"]]


def printed_config(output: str) -> str:
    match = re.search(r"  cluster = .*?\n\n", output, re.DOTALL)
    assert match is not None, output
    return match[0]


def test_member_add_and_restore_print_configs_with_same_listener_security(node: SecuredNode, tmp_path: Path) -> None:
    expected = listener_protections(load_config(node.config))
    backup = str(tmp_path / "backup")
    assert node.admin("snapshot", "save", backup).exit_code == 0
    restore = ("snapshot", "restore", backup, "--data", str(tmp_path / "data"), "--node", "0", "--peer", "127.0.0.1:1")
    restored = node.command("operator-ann", *restore, "--config", str(node.config))
    added = node.admin("member", "add", "1", "127.0.0.1:1")
    assert node.admin("member", "remove", "1").exit_code == 0
    for result in (restored, added):
        assert listener_protections(make_config(tomllib.loads(printed_config(result.output)))) == expected


def test_documented_ca_rotation_never_locks_out_a_client(tmp_path: Path) -> None:
    with loopback_ports(len(LISTENERS)) as ports:
        node, new = SecuredNode(tmp_path / "node", ports), SecuredNode(tmp_path / "new", ports)
        client = copy.copy(node)
        client.directory = shutil.copytree(node.directory, tmp_path / "client")
        new_ca = (new.directory / "ca.pem").read_bytes()
        both = (node.directory / "ca.pem").read_bytes() + new_ca

        def files(*patterns: str) -> dict[str, bytes]:
            return {file.name: file.read_bytes() for pattern in patterns for file in new.directory.glob(pattern)}

        steps = [
            (node, {"ca.pem": both}),
            (client, {"ca.pem": both}),
            (node, files("node-0.*")),
            (client, files("client-*", "operator-*")),
            (node, {"ca.pem": new_ca}),
            (client, {"ca.pem": new_ca}),
        ]
        log = tmp_path / "node.log"
        with log.open("wb") as output, node_process(node.config, output) as process:
            eventually(node.is_ready, "the node is ready")
            for machine, changes in steps:
                reloads = log.read_text().count("reloaded the certificates of listen.admin")
                for name, content in changes.items():
                    (machine.directory / name).write_bytes(content)
                process.send_signal(signal.SIGHUP)
                eventually(
                    lambda before=reloads: log.read_text().count("reloaded the certificates of listen.admin") > before,  # type: ignore[misc]
                    "the node has reloaded its files",
                )
                assert client.admin("status").exit_code == 0
                assert http(node.ports["etcd"], "/v3/kv/put", {"key": "YQ=="}, client.tls("client-shop"))[0] == 200
            old_client = node.tls("client-shop")
            with pytest.raises(OSError):
                http(node.ports["etcd"], "/v3/kv/put", {"key": "YQ=="}, old_client)
