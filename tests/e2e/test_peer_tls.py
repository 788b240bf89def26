"""Tests for enabling peer TLS while clients write, and for rotating peer certificates."""

from __future__ import annotations

import signal
import socket
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from quorate.common.runtime.framing import FrameEncoder
from quorate.net.peer.handshake import LocalIdentity, make_hello
from quorate.net.peer.handshake_messages import ANY_NODE, ConnectionPurpose
from quorate.node.config.config import TlsConfig, render_config
from tests.support.e2e.certificates import issue_certificates
from tests.support.e2e.cluster import Node, eventually, running
from tests.support.e2e.rolling_restart import CounterClient, restart, wait_for_increments
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

PLAINTEXT, BOTH, TLS = "clear", "both", "tls"
PROBE_FRAME = bytes(
    FrameEncoder().encode(make_hello(LocalIdentity("tested", "", ANY_NODE, "", ""), ANY_NODE, ConnectionPurpose.PROBE))
)


def configure_peer_tls(node: Node, mode: str, directory: Path) -> None:
    """Set the node's peer TLS mode, which takes effect at its next start."""
    tls = TlsConfig(directory / f"node-{node.node}.pem", directory / f"node-{node.node}.key", ca=directory / "ca.pem")
    settings = replace(
        node.config,
        tls_overrides={} if mode == PLAINTEXT else {"peer": tls},
        insecure=("peer",) if mode == BOTH else (),
    )
    node.config_path.write_text(render_config(settings))


def accepts_plaintext_probe(node: Node) -> bool:
    with socket.create_connection(node.config.listen.peer) as connection:
        connection.sendall(PROBE_FRAME)
        return b"NodeInfo" in connection.recv(1 << 12)


def test_cluster_migrates_to_tls_and_back_with_rolling_restarts(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """Follow the procedure in docs/operations/tls.md."""
    cluster = make_cluster().start()
    issue_certificates(cluster, tmp_path)
    counter = CounterClient(cluster, "/counter")
    with running(counter.write):
        for mode in (BOTH, TLS, BOTH, PLAINTEXT):
            for node in cluster.nodes:
                configure_peer_tls(node, mode, tmp_path)
                restart(cluster, node)
                wait_for_increments([counter])
            assert [accepts_plaintext_probe(node) for node in cluster.nodes] == [mode != TLS] * 3
    assert int(counter.client.retry(counter.client.get, counter.path)[0]) >= counter.acknowledged
    for node in cluster.nodes:
        assert "Traceback" not in node.log_text()


def test_ca_rotation_causes_no_election(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """The nodes first trust the new CA, then switch to its certificates, and finally stop trusting the old CA."""
    # On a busy machine, a node may get no CPU time for longer than the default election timeout.
    cluster = make_cluster(settings={"timing": {"election_timeout_ms": 1500}})
    active_dir, new_dir = tmp_path / "used", tmp_path / "new"
    issue_certificates(cluster, active_dir)
    issue_certificates(cluster, new_dir)
    for node in cluster.nodes:
        configure_peer_tls(node, TLS, active_dir)
    leader = cluster.start().wait_ready()
    for node in cluster.nodes:
        eventually(partial(is_fully_connected, node), "all are connected")
    leaderships = [group["term_label"] for group in leader.require_status().raw["groups"]]
    authorities = (active_dir / "ca.pem").read_bytes(), (new_dir / "ca.pem").read_bytes()
    certificates = {file.name: file.read_bytes() for file in new_dir.glob("node-*")}
    changes = ({"ca.pem": b"".join(authorities)}, certificates, {"ca.pem": authorities[1]})
    for number, change in enumerate(changes, 1):
        for name, content in change.items():
            (active_dir / name).write_bytes(content)
        for node in cluster.nodes:
            node.send(signal.SIGHUP)
        for node in cluster.nodes:
            eventually(
                partial(has_replaced_connections, node, 2 * number), "every node has replaced its peer connections"
            )
    eventually(partial(is_fully_connected, leader), "all are connected")
    assert [group["term_label"] for group in leader.require_status().raw["groups"]] == leaderships
    assert not any("its certificate is no longer trusted" in node.log_text() for node in cluster.nodes)


def has_replaced_connections(node: Node, count: int) -> bool:
    return node.log_text().count("replacing the connection to node") >= count


def is_fully_connected(node: Node) -> bool:
    return all(member["connected"] for member in node.require_status().raw["members"])
