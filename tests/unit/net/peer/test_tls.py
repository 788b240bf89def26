"""Nodes that speak TLS with one another, with real certificates: whose is taken, and whose is not."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from quorate.net.peer.connection import Direction
from quorate.net.peer.handshake_messages import HandshakeRefused
from quorate.net.peer.probe import probe
from quorate.net.tls.contexts import node_context, server_context
from quorate.net.tls.credentials import Context, Credentials
from quorate.security.ca import Authority
from tests.support.net.fake_peer_admission import RememberingGate, identity
from tests.unit.net.peer.test_event_loops import HOST, Station, Work, free_ports, on_asyncio, on_uvloop

on_real_loops = pytest.mark.parametrize("run", [on_asyncio, on_uvloop])


@dataclass
class Shown:
    """How one node speaks TLS: `handshake.NodeTls`."""

    credentials: Credentials
    dialling: Context


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Of nodes 0 and 1 of the cluster, and of all kinds of others."""
    folder = tmp_path_factory.mktemp("certificates")
    ours, strangers = Authority.create(folder, "orders", 10), Authority.create(folder / "strangers", "orders", 10)
    for authority in (ours, strangers):
        for node in "01":
            authority.issue("node", node, [HOST], 10)
    ours.issue("client", "ann", [HOST], 10)
    ours.folder = folder / "expired"
    ours.folder.mkdir()
    ours.issue("node", "0", [HOST], 0)
    ours.folder, ours.cluster = folder / "stock", "stock"
    ours.folder.mkdir()
    ours.issue("node", "0", [HOST], 10)
    return folder


def shown(
    folder: Path, name: str, *, takes_clear: bool = False, trusts: Callable[[bytes], bool] | None = None
) -> Shown:
    """`name`: of the files, without .pem and .key."""
    certificate, key, ca = folder / f"{name}.pem", folder / f"{name}.key", folder / "ca.pem"
    if not ca.exists():
        ca = folder.parent / "ca.pem"
    server = Credentials(server_context(certificate, key, ca), takes_clear=takes_clear)
    return Shown(server, node_context(certificate, key, ca))


@asynccontextmanager
async def stations(*tls: Shown | None, secret: bytes | None = None) -> AsyncIterator[list[Station]]:
    ports = free_ports(len(tls))
    made = [Station(node, ports, one, secret) for node, one in enumerate(tls)]
    try:
        for station in made:
            await station.start()
            for other, port in enumerate(ports):
                if ports[other] != station.port:
                    station.links.ensure(other, (HOST, port))
        yield made
    finally:
        for station in made:
            await station.stop()


async def say(speaker: Station, hearer: Station, item: Any) -> None:
    node = speaker.gate.identity.node
    speaker.links.by_peer[hearer.gate.identity.node].queue(item)
    speaker.links.flush()
    await hearer.happened("received", node, [item])


def is_encrypted(station: Station, peer: int) -> bool:
    connection = station.links.by_peer[peer]._connection
    assert connection is not None and connection.transport is not None
    return connection.transport.get_extra_info("peercert") is not None


@on_real_loops
def test_nodes_with_their_own_certificates_are_linked(run: Callable[[Work], None], certificates: Path) -> None:
    async def work() -> None:
        async with stations(shown(certificates, "node-0"), shown(certificates, "node-1")) as (zero, one):
            for speaker, hearer in ((zero, one), (one, zero)):
                await speaker.happened("connected", hearer.gate.identity.node)
                assert is_encrypted(speaker, hearer.gate.identity.node)
                await say(speaker, hearer, "hello" * 100_000)
            asking = RememberingGate(identity(0), tls=shown(certificates, "node-0")).handshake
            assert (await probe((HOST, one.port), asking, 5)).node == 1

    run(work)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("node-1", "must have the URI quorate://orders/node/0"),
        ("client-ann", "its certificate is for quorate://orders/client/ann"),
        ("stock/node-0", "its certificate is for quorate://stock/node/0"),
        ("strangers/node-0", None),
        ("expired/node-0", None),
        (None, None),
    ],
)
def test_no_other_certificate_serves(
    certificates: Path,
    name: str | None,
    reason: str | None,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Neither to dial with, nor to be dialled."""
    path = None if name is None else certificates / name
    wrong = None if path is None else shown(path.parent, path.name)

    async def work() -> None:
        async with stations(wrong, shown(certificates, "node-1")) as (zero, one):
            for station, other in ((zero, 1), (one, 0)):
                for _ in range(2):
                    station.events.clear()
                    await station.happened("troubled", other)
            assert zero.gate.admitted == one.gate.admitted == []
            asking = RememberingGate(identity(0), tls=wrong).handshake
            with pytest.raises((HandshakeRefused, OSError)):
                await probe((HOST, one.port), asking, 5)

    with caplog.at_level(logging.INFO):
        on_uvloop(work)
    if reason is not None:
        assert any(reason in record.getMessage() for record in caplog.records)


@on_real_loops
def test_during_a_move_to_tls_nodes_speak_it_as_soon_as_both_can(
    run: Callable[[Work], None], certificates: Path
) -> None:
    async def work() -> None:
        moving = [shown(certificates, f"node-{node}", takes_clear=True) for node in range(2)]
        for secret in (None, b"s" * 32):
            async with stations(None, moving[1], secret=secret) as (zero, one):
                for speaker, hearer in ((zero, one), (one, zero)):
                    await speaker.happened("connected", hearer.gate.identity.node)
                    assert not is_encrypted(speaker, hearer.gate.identity.node)
        async with stations(*moving) as (zero, one):
            await zero.happened("connected", 1)
            assert is_encrypted(zero, 1)

    run(work)


@on_real_loops
def test_links_are_made_anew_without_a_gap(run: Callable[[Work], None], certificates: Path) -> None:
    async def work() -> None:
        async with stations(shown(certificates, "node-0"), shown(certificates, "node-1")) as (zero, one):
            await zero.happened("connected", 1)
            for _ in range(2):
                zero.events.clear()
                zero.links.renew()
                await zero.happened("connected", 1)
                assert zero.events == [("renewed", 1, Direction.OUTGOING), ("connected", 1)]
                await say(zero, one, "still here")

    run(work)


@on_real_loops
def test_whose_authority_is_withdrawn_is_closed_and_comes_back_with_a_new_certificate(
    run: Callable[[Work], None], certificates: Path
) -> None:
    async def work() -> None:
        old, new = certificates, certificates / "strangers"
        used = [shown(old, "node-0"), shown(old, "node-1")]
        async with stations(*used) as (zero, one):
            await zero.happened("connected", 1)
            await one.happened("connected", 0)
            renewed = shown(new, "node-1")
            used[1].dialling = renewed.dialling
            used[1].credentials.change(renewed.credentials.context, lambda certificate: False)
            await one.happened("lost", 0, Direction.INCOMING)
            one.links.renew()
            await one.happened("lost", 0, Direction.OUTGOING)
            for station in (zero, one):
                station.events.clear()
            await zero.happened("troubled", 1)
            assert not zero.links.by_peer[1].connected
            renewed = shown(new, "node-0")
            used[0].dialling = renewed.dialling
            used[0].credentials.change(renewed.credentials.context, lambda certificate: True)
            await zero.happened("connected", 1)
            await one.happened("connected", 0)
            await say(zero, one, "here again")

    run(work)
