"""Tests that the peer transport, listener and probe work on asyncio, uvloop and the simulated event loop."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any

import pytest

from quorate._version import __version__
from quorate.net.peer.connection import HANDSHAKE_TIMEOUT_S, Direction
from quorate.net.peer.handshake import WIRE_VERSION, LocalIdentity
from quorate.net.peer.handshake_messages import ANY_NODE, HandshakeError, NodeInfo, RejectionCode
from quorate.net.peer.probe import probe
from quorate.net.resolver import resolve
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.net.fake_peer_admission import FakePeerAdmission, identity, incarnation
from tests.support.net.socket_peers import (
    HOST,
    PeerEndpoint,
    Work,
    free_ports,
    on_asyncio,
    on_uvloop,
)

ANONYMOUS_HANDSHAKE = FakePeerAdmission(LocalIdentity("", "", ANY_NODE, "", "")).handshake


def on_simulated_loop(work: Work) -> None:
    simulation = Simulation()
    simulation.run(simulation.boot(HOST), work())


every_loop = pytest.mark.parametrize("run", [on_asyncio, on_uvloop, on_simulated_loop])


@every_loop
def test_peers_can_be_added_moved_and_removed(run: Callable[[Work], None]) -> None:
    async def work() -> None:
        ports = free_ports(3)
        node0, node1 = PeerEndpoint(0, ports), PeerEndpoint(1, ports)
        await node0.start()
        await node1.start()
        node0.transport.set_peer(1, (HOST, ports[2]))
        node1.transport.set_peer(0, (HOST, ports[0]))
        await node1.wait_for("connected", 0)
        node0.transport.set_peer(1, (HOST, ports[1]))
        await node0.wait_for("connected", 1)
        assert node0.listener.incarnation_of(1) == incarnation(1)
        node0.transport.links[1].enqueue("hello")
        node0.transport.flush()
        await node1.wait_for("received", 0, ["hello"])

        node0.events.clear()
        node0.transport.remove(1)
        node0.transport.set_peer(1, (HOST, ports[1]))
        await node0.wait_for("connected", 1)
        assert node0.events == [("lost", 1, Direction.OUTGOING), ("connected", 1)]

        node0.admission.members = set()
        node0.transport.remove(1)
        node0.listener.disconnect(1)
        await node0.wait_for("lost", 1, Direction.INCOMING)
        await node1.wait_for("lost", 0, Direction.OUTGOING)
        await node1.wait_for("refused", 0, RejectionCode.UNKNOWN)
        assert node1.admission.rejections[0] == (0, RejectionCode.UNKNOWN, "", "node 1 is not a member")
        await node0.stop()
        await node1.stop()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run(work)


@every_loop
def test_invalid_host_name_is_retried(run: Callable[[Work], None]) -> None:
    """Python raises `UnicodeError` for such a name, which is not an `OSError`."""

    async def work() -> None:
        ports = free_ports(2)
        node0, node1 = PeerEndpoint(0, ports), PeerEndpoint(1, ports)
        await node0.start()
        await node1.start()
        node0.transport.set_peer(1, ("node1..example", ports[1]))
        for _ in range(2):
            await node0.wait_for("error", 1)
            node0.events.clear()
        node0.transport.set_peer(1, (HOST, ports[1]))
        await node0.wait_for("connected", 1)
        await node0.stop()
        await node1.stop()

    run(work)


@every_loop
def test_probe_returns_node_info(run: Callable[[Work], None]) -> None:
    async def work() -> None:
        ports = free_ports(2)
        node1 = PeerEndpoint(1, ports)
        await node1.start()
        node1.admission.members = set()
        info = await probe((HOST, ports[1]), ANONYMOUS_HANDSHAKE, 5)
        local = identity(1)
        assert info == NodeInfo(
            WIRE_VERSION, __version__, "orders", "", "raft", 1, incarnation(1), local.address, local.services
        )
        assert node1.admission.admitted == [] and node1.events == []
        with pytest.raises(OSError):
            await probe((HOST, ports[0]), ANONYMOUS_HANDSHAKE, 5)
        await node1.stop()

    run(work)


@every_loop
@pytest.mark.parametrize(
    ("reply", "expected_error"),
    [
        (b"", "it closed the connection during the handshake"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "response length of 1213486160 bytes exceeds the limit"),
        (b"\0\0\0\5hello", "the reply is not a Quorate handshake"),
    ],
)
def test_probe_of_another_service_raises_handshake_error(
    run: Callable[[Work], None], reply: bytes, expected_error: str
) -> None:
    async def work() -> None:
        [port] = free_ports(1)

        async def other_service(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(1)
            writer.write(reply)
            writer.close()

        server = await asyncio.start_server(other_service, HOST, port)
        with pytest.raises(HandshakeError, match=expected_error):
            await probe((HOST, port), ANONYMOUS_HANDSHAKE, 5)
        server.close()

    run(work)


@every_loop
def test_probe_times_out(run: Callable[[Work], None]) -> None:
    async def work() -> None:
        [port] = free_ports(1)
        done = asyncio.Event()

        async def silent_server(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await done.wait()
            writer.close()

        server = await asyncio.start_server(silent_server, HOST, port)
        with pytest.raises(TimeoutError):
            await probe((HOST, port), ANONYMOUS_HANDSHAKE, 0.05)
        done.set()
        server.close()

    run(work)


def test_peer_is_reached_by_name_while_every_lookup_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each lookup waits for a name server that is down, and the peer listens only on the name's second address."""

    async def getaddrinfo(loop: object, host: str, port: int, **options: Any) -> list[Any]:
        await asyncio.sleep(HANDSHAKE_TIMEOUT_S + 1)
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, port)) for ip in ("10.0.0.2", HOST)]

    async def work() -> None:
        monkeypatch.setattr(type(asyncio.get_running_loop()), "getaddrinfo", getaddrinfo)
        dialer, peer = (PeerEndpoint(node, [3181, 3182]) for node in (0, 1))
        await dialer.start()
        await peer.start()
        dialer.transport.set_peer(1, ("peer.example", peer.port))
        await dialer.wait_for("connected", 1)
        assert (await probe(("peer.example", peer.port), ANONYMOUS_HANDSHAKE, 60)).node == 1
        await dialer.stop()
        await peer.stop()

    simulation = Simulation()
    simulation.boot("10.0.0.2")
    simulation.run(simulation.boot(HOST), work())


def test_link_local_address_of_a_name_keeps_its_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    index, interface = socket.if_nameindex()[0]
    found = [(socket.AF_INET6, socket.SOCK_STREAM, 0, "", ("fe80::1", 0, 0, index))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: found)
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(resolve("peer.local")) == [f"fe80::1%{interface}"]
