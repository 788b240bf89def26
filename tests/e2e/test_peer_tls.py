"""Nodes that are moved to TLS while clients write, and whose certificates are replaced."""

from __future__ import annotations

import signal
import socket
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from quorate.net.framing import FrameEncoder
from quorate.net.peer.handshake import LocalIdentity, make_hello
from quorate.net.peer.handshake_messages import ANY_NODE, ConnectionPurpose
from quorate.node.config.config import TlsConfig, render_config
from quorate.security.ca import CertificateAuthority
from tests.e2e.operations.test_rolling_restart import Increments, restart, wait_for_increments
from tests.support.e2e.cluster import Cluster, Node, eventually, running
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

CLEAR, BOTH, TLS = "clear", "both", "tls"
WHO_IS_THERE = bytes(
    FrameEncoder().encode(make_hello(LocalIdentity("tested", "", ANY_NODE, "", ""), ANY_NODE, ConnectionPurpose.PROBE))
)


def certified(cluster: Cluster, folder: Path) -> None:
    """A certificate for each node."""
    authority = CertificateAuthority.create(folder, cluster.name, 1)
    for node in cluster.nodes:
        authority.issue("node", str(node.node), ["127.0.0.1"], 1)


def speak(node: Node, how: str, folder: Path) -> None:
    """From its next start on."""
    tls = TlsConfig(folder / f"node-{node.node}.pem", folder / f"node-{node.node}.key", ca=folder / "ca.pem")
    settings = replace(
        node.config,
        tls_of={} if how == CLEAR else {"peer": tls},
        insecure=("peer",) if how == BOTH else (),
    )
    node.config_path.write_text(render_config(settings))


def answers_strangers(node: Node) -> bool:
    with socket.create_connection(node.config.listen.peer) as connection:
        connection.sendall(WHO_IS_THERE)
        return b"portrait" in connection.recv(1 << 12)


@pytest.mark.parametrize(
    "steps", [(BOTH, TLS), pytest.param((BOTH, TLS, BOTH, CLEAR), marks=pytest.mark.thorough)], ids=["there", "back"]
)
def test_a_cluster_moves_to_tls_by_rolling_restarts(
    make_cluster: MakeCluster, tmp_path: Path, steps: Sequence[str]
) -> None:
    """As docs/deployment.md says it."""
    cluster = make_cluster().start()
    certified(cluster, tmp_path)
    counter = Increments(cluster, "/counter")
    with running(counter.write):
        for how in steps:
            for node in cluster.nodes:
                speak(node, how, tmp_path)
                restart(cluster, node)
                wait_for_increments([counter])
            assert [answers_strangers(node) for node in cluster.nodes] == [how != TLS] * 3
    assert int(counter.client.retry(counter.client.get, counter.path)[0]) >= counter.acknowledged
    for node in cluster.nodes:
        assert "Traceback" not in node.log_text()


def test_an_authority_is_replaced_without_an_election(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """The new one is trusted first, then signs for the nodes, and then the old one is withdrawn."""
    # On a machine that does much else, a node may get no processor for longer than the usual timeout.
    cluster = make_cluster(settings={"timing": {"election_timeout_ms": 1500}})
    used, new = tmp_path / "used", tmp_path / "new"
    certified(cluster, used)
    certified(cluster, new)
    for node in cluster.nodes:
        speak(node, TLS, used)
    leader = cluster.start().wait_ready()
    for node in cluster.nodes:
        eventually(partial(sees_all, node), "all are connected")
    leaderships = [group["term_label"] for group in leader.require_status().raw["groups"]]
    authorities = (used / "ca.pem").read_bytes(), (new / "ca.pem").read_bytes()
    certificates = {file.name: file.read_bytes() for file in new.glob("node-*")}
    changes = ({"ca.pem": b"".join(authorities)}, certificates, {"ca.pem": authorities[1]})
    for number, change in enumerate(changes, 1):
        for name, content in change.items():
            (used / name).write_bytes(content)
        for node in cluster.nodes:
            node.send(signal.SIGHUP)
        for node in cluster.nodes:
            eventually(partial(are_renewed, node, 2 * number), "every node has made its links anew")
    eventually(partial(sees_all, leader), "all are connected")
    assert [group["term_label"] for group in leader.require_status().raw["groups"]] == leaderships
    assert not any("its certificate is trusted no more" in node.log_text() for node in cluster.nodes)


def are_renewed(node: Node, links: int) -> bool:
    return node.log_text().count("is made anew") >= links


def sees_all(node: Node) -> bool:
    return all(member["connected"] for member in node.require_status().raw["members"])
