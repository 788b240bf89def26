"""Tests that real nodes disconnect and reject revoked certificates, and that different lists are reported."""

from __future__ import annotations

import contextlib
import shutil
import signal
import socket
import ssl
import urllib.request
from dataclasses import replace
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.serialization import Encoding

from quorate.cli.main import main
from quorate.common.security.ca import load_certificate
from quorate.node.config.config import TlsConfig, render_config
from tests.support.cli.certs import certs
from tests.support.deadlines import scaled
from tests.support.e2e.certificates import issue_certificates, with_validity
from tests.support.e2e.cluster import Cluster, Node, eventually
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

SERVICES = ("zookeeper", "etcd", "consul", "objects")


def start_with_tls(cluster: Cluster, directory: Path) -> None:
    """Start the nodes, each with its own copy of the list. Their admin listeners also accept plaintext."""
    issue_certificates(cluster, directory)
    for node in cluster.nodes:
        cert, ca = directory / f"node-{node.node}.pem", directory / "ca.pem"
        crl = Path(shutil.copy(directory / "crl.pem", node.directory))
        tls = TlsConfig(cert, cert.with_suffix(".key"), client_ca=ca, ca=ca, crl=crl)
        node.config_path.write_text(render_config(replace(node.config, tls=tls)))
        cluster.start_node(node)
    for node in cluster.nodes:
        eventually(partial(is_ready, node), "the node is ready")


def install_list(node: Node, directory: Path) -> None:
    """Install the list with one entry. A node also reloads its old, empty list when its certificate changes."""
    shutil.copy(directory / "crl.pem", node.directory)
    node.wait_for_log("revoked certificates: 1")


def connect(address: tuple[str, int], directory: Path, name: str) -> ssl.SSLSocket:
    context = ssl.create_default_context(cafile=directory / "ca.pem")
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # In this version, the client sees a rejection in the handshake.
    context.load_cert_chain(directory / f"{name}.pem", directory / f"{name}.key")
    return context.wrap_socket(socket.create_connection(address, scaled(10)), server_hostname="127.0.0.1")


def is_open(connection: ssl.SSLSocket) -> bool:
    connection.settimeout(0.05)
    try:
        return bool(connection.recv(1 << 16)) and is_open(connection)
    except OSError as error:
        return isinstance(error, TimeoutError)


def run(cluster: Cluster, directory: Path, command: str, name: str = "operator-ann") -> str:
    files = {"--ca": "ca.pem", "--cert": f"{name}.pem", "--key": f"{name}.key"}
    options = [f"{option}={directory / file}" for option, file in files.items()]
    return (
        CliRunner()
        .invoke(main, [*command.split(), f"--endpoint={cluster.node(0).config.listen.admin}", *options])
        .output
    )


def test_every_listener_drops_only_revoked_and_expired_certificates(make_cluster: MakeCluster, tmp_path: Path) -> None:
    code, directory = Path(__file__).parents[2] / "examples/shop/shop.py", tmp_path / "certs"
    cluster = make_cluster(1, settings={"objects": {"code": str(code)}}, services=SERVICES)
    start_with_tls(cluster, directory)
    node = cluster.node(0)
    addresses = [node.config.listen.admin, *(node.config.listen[name] for name in SERVICES)]
    certs(directory, "operator", "ann")
    certs(directory, "operator", "eve")
    certs(directory, "revoke", "eve")
    with contextlib.ExitStack() as stack:
        ann, eve = (
            [stack.enter_context(connect(address, directory, f"operator-{name}")) for address in addresses]
            for name in ("ann", "eve")
        )
        assert all(map(is_open, ann + eve))
        shutil.copy(directory / "crl.pem", node.directory)
        node.send(signal.SIGHUP)
        node.wait_for_log("its certificate is revoked (CN=eve, serial ")
        eventually(lambda: not any(map(is_open, eve)), "the revoked connections are closed")
        assert all(map(is_open, ann))
    for address in addresses:
        connect(address, directory, "operator-ann").close()
        with pytest.raises(OSError):
            connect(address, directory, "operator-eve")
    certs(directory, "operator", "bob")
    path = directory / "operator-bob.pem"
    path.write_bytes(with_validity(directory, load_certificate(path), -1, 5 / 86_400).public_bytes(Encoding.PEM))
    with contextlib.ExitStack() as stack:
        bob = [stack.enter_context(connect(address, directory, "operator-bob")) for address in addresses]
        eventually(lambda: node.log_text().count("its certificate has expired") == len(bob), "the certificate expires")
        eventually(lambda: not any(map(is_open, bob)), "its connections are closed")
    assert "certificate may be revoked" in run(cluster, directory, "status", "operator-eve")
    assert "Traceback" not in node.log_text()


def test_revoked_node_is_cut_off_until_it_has_a_new_certificate(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, directory = make_cluster(), tmp_path / "certs"
    start_with_tls(cluster, directory)
    certs(directory, "operator", "ann")
    eventually(lambda: "all members (3) respond" in run(cluster, directory, "doctor"), "all are linked", every_s=0.5)
    certs(directory, "revoke", "node-2")
    node = cluster.node(0)
    install_list(node, directory)
    # Node 2 does not have the list, so only node 0 can end the links in both directions.
    for text in ("lost the link to node 2", "no link to node 2", "closing ("):
        eventually(partial(has_logged_revocation, node, text), text)
    for command in ("status", "doctor"):
        eventually(partial(reports_different_lists, cluster, directory, command), f"{command} warns", every_s=0.5)
    certs(directory, "node", "2", "127.0.0.1")
    for other in cluster.nodes[1:]:
        install_list(other, directory)
    eventually(lambda: "all members (3) respond" in run(cluster, directory, "doctor"), "all are linked", every_s=0.5)
    # Node 1 can be stopped only if node 2 has caught up and is linked to node 0, and vice versa.
    for stopped in (0, 1):
        eventually(partial(can_stop, cluster, directory, stopped), "node 2 counts as a voter", every_s=0.5)
    eventually(partial(has_clean_status, cluster, directory), "the lists are equal", every_s=0.5)
    assert not any("Traceback" in node.log_text() for node in cluster.nodes)


def reports_different_lists(cluster: Cluster, directory: Path, command: str) -> bool:
    output = " ".join(run(cluster, directory, command).split())
    return "the revocation lists differ" in output and "(1 revoked) on node 0; " in output


def can_stop(cluster: Cluster, directory: Path, node: int) -> bool:
    return f"node {node} can be stopped" in run(cluster, directory, f"doctor --can-stop {node}")


def has_clean_status(cluster: Cluster, directory: Path) -> bool:
    output = run(cluster, directory, "status")
    return " leads " in output and "unreachable" not in output and "revocation" not in output


def has_logged_revocation(node: Node, text: str) -> bool:
    return any(text in line and "is revoked (CN=node-2" in line for line in node.log_text().splitlines())


def is_ready(node: Node) -> bool:
    with (
        contextlib.suppress(OSError),
        urllib.request.urlopen(f"http://{node.config.listen.admin}/readyz", timeout=scaled(5)),
    ):
        return True
    return False


def test_expired_certificate_is_refused_and_reported(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, directory = make_cluster(1), tmp_path / "certs"
    start_with_tls(cluster, directory)
    certs(directory, "operator", "ann")
    node, path = cluster.node(0), directory / "node-0.pem"
    path.write_bytes(with_validity(directory, load_certificate(path), -2, -1).public_bytes(Encoding.PEM))
    node.send(signal.SIGHUP)
    node.wait_for_log("node-0.pem expired on")
    for command in ("status", "doctor"):  # They connect with TLS, so the previous certificate is still in use.
        assert "node 0 cannot reload its certificates" in " ".join(run(cluster, directory, command).split())
    context = ssl.create_default_context(cafile=directory / "ca.pem")
    context.load_cert_chain(directory / "operator-ann.pem", directory / "operator-ann.key")
    with urlopen(f"https://{node.config.listen.admin}/metrics", context=context) as response:
        metrics = response.read().decode()
    assert 'quorate_tls_reload_failed{listener="peer"} 1.0' in metrics
    assert 'quorate_ca_expiry_timestamp_seconds{kind="issuer",listener="peer"}' in metrics
    assert 'quorate_crl_next_update_timestamp_seconds{listener="peer"}' in metrics
    expired_ca = with_validity(directory, load_certificate(directory / "ca.pem"), -2, -1)
    outdated = Path(shutil.copytree(directory, tmp_path / "outdated"))
    (outdated / "ca.pem").write_bytes(expired_ca.public_bytes(Encoding.PEM))
    assert "install a valid certificate or CA" in " ".join(run(cluster, outdated, "doctor").split())
    node.stop()
    cluster.start_node(node)
    assert node.exit_code() != 0
    assert "cannot start: tls.cert" in node.log_text()
