"""Tests that `deploy/Containerfile` builds an image in which a node serves requests."""

from __future__ import annotations

import os
import socket
import subprocess
from pathlib import Path

import pytest

import quorate
from quorate.net.port_reservation import PortReservation
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.installation.container_builder import build_image
from tests.support.installation.root_file_system import create_base_image
from tests.support.paths import ROOT

CONFIG_TEMPLATE = """
cluster = "contained"
node = 0
data = "/var/lib/quorate"
services = ["etcd"]
[members]
0 = "127.0.0.1:{}"
[listen]
admin = "127.0.0.1:{}"
etcd = "127.0.0.1:{}"
"""


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.timeout(scaled(3000))
def test_node_serves_requests_from_the_image(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("needs root")
    base = tmp_path / "base"
    create_base_image(base)
    image = build_image(ROOT / "deploy" / "Containerfile", ROOT, base, tmp_path)
    assert (image.root / "etc/ssl/certs/ca-certificates.crt").exists(), "outbound HTTPS requests need trusted CAs"
    ports = PortReservation()
    peer, admin, etcd = ports.take(3)
    (image.root / "etc/quorate").mkdir()
    (image.root / "etc/quorate/node.toml").write_text(CONFIG_TEMPLATE.format(peer, admin, etcd))
    node = subprocess.Popen(image.wrap_command([*image.entrypoint, *image.command]))
    try:
        # A new client gives up early on an address that refuses connections.
        eventually(lambda: is_listening(etcd), "the node accepts clients")
        with quorate.Client(f"127.0.0.1:{etcd}", timeout=scaled(60)) as client:
            client.put("greeting", "hello")
            assert client.get("greeting") is not None
    finally:
        node.terminate()
        exit_code = node.wait(scaled(60))
        ports.release()
    assert exit_code == 0
