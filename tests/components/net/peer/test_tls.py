"""Tests for mutual TLS between nodes, with real certificates."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from quorate.common.security.ca import CertificateAuthority
from quorate.net.peer.connection import Direction
from quorate.net.peer.dialer import dial
from quorate.net.peer.handshake_messages import ConnectionPurpose, HandshakeError
from quorate.net.peer.probe import probe
from quorate.net.peer.snapshot_transfer import SnapshotOffer, _send_chunks
from quorate.net.tls.contexts import peer_client_context, server_context
from quorate.net.tls.credentials import TlsContext, TlsCredentials
from tests.support.net.fake_peer_admission import FakePeerAdmission, identity
from tests.support.net.socket_peers import HOST, PeerEndpoint, Work, free_ports, on_asyncio, on_uvloop

on_real_loops = pytest.mark.parametrize("run", [on_asyncio, on_uvloop])


@dataclass
class TlsConfig:
    """A node's TLS configuration. It implements `handshake.NodeTls`."""

    credentials: TlsCredentials
    client_context: TlsContext


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with valid certificates for nodes 0 and 1, and several certificates that peers must reject."""
    directory = tmp_path_factory.mktemp("certificates")
    trusted_ca, untrusted_ca = (
        CertificateAuthority.create(directory, "orders", 10),
        CertificateAuthority.create(directory / "strangers", "orders", 10),
    )
    for authority in (trusted_ca, untrusted_ca):
        for node in "01":
            authority.issue("node", node, [HOST], 10)
    trusted_ca.issue("client", "ann", [HOST], 10)
    trusted_ca.directory = directory / "expired"
    trusted_ca.directory.mkdir()
    trusted_ca.issue("node", "0", [HOST], 0)
    trusted_ca.directory, trusted_ca.cluster = directory / "stock", "stock"
    trusted_ca.directory.mkdir()
    trusted_ca.issue("node", "0", [HOST], 10)
    return directory


def load_tls(
    directory: Path, name: str, *, allows_plaintext: bool = False, trusts: Callable[[bytes], bool] | None = None
) -> TlsConfig:
    """Load the certificate `name`.pem and its key `name`.key from `directory`."""
    certificate, key, ca = directory / f"{name}.pem", directory / f"{name}.key", directory / "ca.pem"
    if not ca.exists():
        ca = directory.parent / "ca.pem"
    server = TlsCredentials(server_context(certificate, key, ca), allows_plaintext=allows_plaintext)
    return TlsConfig(server, peer_client_context(certificate, key, ca))


@asynccontextmanager
async def running_endpoints(*tls: TlsConfig | None, secret: bytes | None = None) -> AsyncIterator[list[PeerEndpoint]]:
    ports = free_ports(len(tls))
    endpoints = [PeerEndpoint(node, ports, config, secret) for node, config in enumerate(tls)]
    try:
        for endpoint in endpoints:
            await endpoint.start()
            for other, port in enumerate(ports):
                if ports[other] != endpoint.port:
                    endpoint.transport.set_peer(other, (HOST, port))
        yield endpoints
    finally:
        for endpoint in endpoints:
            await endpoint.stop()


async def send_and_wait(sender: PeerEndpoint, receiver: PeerEndpoint, item: Any) -> None:
    node = sender.admission.identity.node
    sender.transport.links[receiver.admission.identity.node].enqueue(item)
    sender.transport.flush()
    await receiver.wait_for("received", node, [item])


def is_encrypted(endpoint: PeerEndpoint, peer: int) -> bool:
    connection = endpoint.transport.links[peer]._connection
    assert connection is not None and connection.transport is not None
    return connection.transport.get_extra_info("peercert") is not None


@on_real_loops
def test_nodes_with_matching_certificates_connect(run: Callable[[Work], None], certificates: Path) -> None:
    async def work() -> None:
        async with running_endpoints(load_tls(certificates, "node-0"), load_tls(certificates, "node-1")) as (
            node0,
            node1,
        ):
            for sender, receiver in ((node0, node1), (node1, node0)):
                await sender.wait_for("connected", receiver.admission.identity.node)
                assert is_encrypted(sender, receiver.admission.identity.node)
                await send_and_wait(sender, receiver, "hello" * 100_000)
            prober = FakePeerAdmission(identity(0), tls=load_tls(certificates, "node-0")).handshake
            assert (await probe((HOST, node1.port), prober, 5)).node == 1

    run(work)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("node-1", "must include the URI quorate://orders/node/0"),
        ("client-ann", "its certificate is for quorate://orders/client/ann"),
        ("stock/node-0", "its certificate is for quorate://stock/node/0"),
        ("strangers/node-0", None),
        ("expired/node-0", None),
        (None, None),
    ],
)
def test_wrong_certificate_is_rejected(
    certificates: Path,
    name: str | None,
    reason: str | None,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The certificate is rejected on both outgoing and incoming connections."""
    path = None if name is None else certificates / name
    invalid_tls = None if path is None else load_tls(path.parent, path.name)

    async def work() -> None:
        async with running_endpoints(invalid_tls, load_tls(certificates, "node-1")) as (node0, node1):
            for endpoint, other in ((node0, 1), (node1, 0)):
                for _ in range(2):
                    endpoint.events.clear()
                    await endpoint.wait_for("error", other)
            assert node0.admission.admitted == node1.admission.admitted == []
            prober = FakePeerAdmission(identity(0), tls=invalid_tls).handshake
            with pytest.raises((HandshakeError, OSError)):
                await probe((HOST, node1.port), prober, 5)

    with caplog.at_level(logging.INFO):
        on_uvloop(work)
    if reason is not None:
        assert any(reason in record.getMessage() for record in caplog.records)


@on_real_loops
def test_migrating_nodes_use_tls_once_both_support_it(run: Callable[[Work], None], certificates: Path) -> None:
    async def work() -> None:
        migrating = [load_tls(certificates, f"node-{node}", allows_plaintext=True) for node in range(2)]
        for secret in (None, b"s" * 32):
            async with running_endpoints(None, migrating[1], secret=secret) as (node0, node1):
                for sender, receiver in ((node0, node1), (node1, node0)):
                    await sender.wait_for("connected", receiver.admission.identity.node)
                    assert not is_encrypted(sender, receiver.admission.identity.node)
        async with running_endpoints(*migrating) as (node0, node1):
            await node0.wait_for("connected", 1)
            assert is_encrypted(node0, 1)

    run(work)


@on_real_loops
def test_reconnect_replaces_connection_without_disconnect(run: Callable[[Work], None], certificates: Path) -> None:
    async def work() -> None:
        async with running_endpoints(load_tls(certificates, "node-0"), load_tls(certificates, "node-1")) as (
            node0,
            node1,
        ):
            await node0.wait_for("connected", 1)
            for _ in range(2):
                node0.events.clear()
                node0.transport.reconnect_all()
                await node0.wait_for("connected", 1)
                assert node0.events == [("renewed", 1, Direction.OUTGOING), ("connected", 1)]
                await send_and_wait(node0, node1, "still here")

    run(work)


@on_real_loops
@pytest.mark.parametrize("is_trusted", [False, True])
def test_ca_removal_applies_to_a_link_that_is_still_in_its_handshake(
    run: Callable[[Work], None], certificates: Path, is_trusted: bool
) -> None:
    async def work() -> None:
        config = load_tls(certificates, "node-0")
        renewed = load_tls(certificates / "strangers", "node-0")
        reloaded = asyncio.Event()

        def reload_during_handshake(certificate: bytes) -> None:
            config.client_context = renewed.client_context
            config.credentials.is_trusted = lambda _: is_trusted
            reloaded.set()

        config.credentials.revocation_reason = reload_during_handshake  # The link calls this once TLS is established.
        peer = load_tls(certificates, "node-1")
        peer.client_context = renewed.client_context  # It cannot dial node 0, whose listener would reload too early.
        async with running_endpoints(config, peer) as (node0, _):
            await reloaded.wait()
            node0.events.clear()  # The first dial may have preceded the peer's start.
            await node0.wait_for("connected" if is_trusted else "error", 1)
            assert node0.transport.links[1].is_connected == is_trusted

    run(work)


@on_real_loops
def test_ca_removal_stops_an_outgoing_snapshot(run: Callable[[Work], None], certificates: Path) -> None:
    async def work() -> None:
        config = load_tls(certificates, "node-0")

        def read_and_reload(offset: int, size: int) -> bytes:
            config.client_context = load_tls(certificates / "strangers", "node-0").client_context
            config.credentials.is_trusted = lambda _: False
            return b"x"

        async with running_endpoints(config, load_tls(certificates, "node-1")) as (node0, node1):
            handshake = node0.transport.links[1].handshake
            reader, writer, _, _ = await dial(handshake, (HOST, node1.port), 1, ConnectionPurpose.SNAPSHOT)
            offer = SnapshotOffer(1, 1, 1, 1, 2, "etcd")
            with closing(writer), pytest.raises(HandshakeError, match="no longer trusted"):
                await _send_chunks(handshake, reader, writer, Mock(read_at=read_and_reload), offer)

    run(work)


@on_real_loops
def test_peer_with_untrusted_ca_is_dropped_until_it_has_new_certificate(
    run: Callable[[Work], None], certificates: Path
) -> None:
    async def work() -> None:
        old, new = certificates, certificates / "strangers"
        configs = [load_tls(old, "node-0"), load_tls(old, "node-1")]
        async with running_endpoints(*configs) as (node0, node1):
            await node0.wait_for("connected", 1)
            await node1.wait_for("connected", 0)
            renewed = load_tls(new, "node-1")
            configs[1].client_context = renewed.client_context
            configs[1].credentials.update(renewed.credentials.context, lambda certificate: False)
            await node1.wait_for("lost", 0, Direction.INCOMING)
            node1.transport.reconnect_all()
            await node1.wait_for("lost", 0, Direction.OUTGOING)
            for endpoint in (node0, node1):
                endpoint.events.clear()
            await node0.wait_for("error", 1)
            assert not node0.transport.links[1].is_connected
            renewed = load_tls(new, "node-0")
            configs[0].client_context = renewed.client_context
            configs[0].credentials.update(renewed.credentials.context, lambda certificate: True)
            await node0.wait_for("connected", 1)
            await node1.wait_for("connected", 0)
            await send_and_wait(node0, node1, "here again")

    run(work)
