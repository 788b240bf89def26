"""Tests for shared-secret authentication between nodes. A client without the secret is disconnected without a reply."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.framing import FrameEncoder
from quorate.net.peer.handshake import Handshake, make_hello
from quorate.net.peer.handshake_messages import ANY_NODE, ConnectionPurpose, HandshakeError
from quorate.net.peer.probe import probe
from quorate.net.peer.shared_secret_auth import (
    AuthChallenge,
    AuthResponse,
    ClientAuthenticator,
    ServerAuthenticator,
    SharedSecret,
)
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.net.fake_peer_admission import FakePeerAdmission, identity
from tests.support.net.simulated_peers import HOSTS, PORT, PeerEndpoint, start, wait

SECRET, WRONG_SECRET = b"s" * 32, b"t" * 32
OUTSIDE_HOST = "10.0.0.9"
HELLO = bytes(FrameEncoder().encode(make_hello(identity(0), 1, ConnectionPurpose.MESSAGES)))
"""Node 0's `Hello` frame in a cluster without a secret."""


def start_pair(
    simulation: Simulation, secret0: bytes | None, secret1: bytes | None
) -> tuple[PeerEndpoint, PeerEndpoint]:
    node0, node1 = (
        start(simulation, 0, lambda: PeerEndpoint(0, secret0)),
        start(simulation, 1, lambda: PeerEndpoint(1, secret1)),
    )
    wait(simulation, 3)
    return node0, node1


def outside_machine(simulation: Simulation) -> Machine:
    return simulation.machines.get(OUTSIDE_HOST) or simulation.boot(OUTSIDE_HOST)


def send_raw(simulation: Simulation, *flights: bytes) -> bytes:
    """Send `flights` to node 1 from outside the cluster, and return all data received until the connection closes."""

    async def client() -> bytes:
        reader, writer = await asyncio.open_connection(HOSTS[1], PORT)
        received = b""
        for flight in flights:
            writer.write(flight)
            received += await reader.read(1 << 16)
        received += await reader.read()
        writer.close()
        return received

    return simulation.run(outside_machine(simulation), client())


def test_node_with_secret_can_connect_and_probe() -> None:
    simulation = Simulation()
    node0, node1 = start_pair(simulation, SECRET, SECRET)
    node0.send(1, "a")
    node1.send(0, "b")
    wait(simulation, 1)
    assert (node1.received, node0.received) == ([(0, ["a"])], [(1, ["b"])])
    prober = FakePeerAdmission(identity(7), secret=SECRET).handshake
    assert simulation.run(outside_machine(simulation), probe((HOSTS[1], PORT), prober, 5)).node == 1


@pytest.mark.parametrize("secret", [None, WRONG_SECRET])
def test_client_without_correct_secret_receives_nothing(secret: bytes | None, caplog: pytest.LogCaptureFixture) -> None:
    simulation = Simulation()
    with caplog.at_level(logging.WARNING):
        node0, node1 = start_pair(simulation, secret, SECRET)
    assert not node0.transport.links[1].is_connected and not node1.transport.links[0].is_connected
    assert node0.admission.admitted == node1.admission.admitted == []
    assert node0.admission.rejections == [], "the client must not even receive a rejection"
    logged = [record.getMessage() for record in caplog.records]
    assert any(
        "rejected a peer connection" in line and "give every node the same `secret_file`" in line for line in logged
    )
    prober: Handshake = FakePeerAdmission(identity(7), secret=secret).handshake
    with pytest.raises(HandshakeError, match="closed the connection"):
        simulation.run(outside_machine(simulation), probe((HOSTS[1], PORT), prober, 5))
    for garbage in (HELLO, b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\1x", b""):
        assert send_raw(simulation, garbage) == b""


def test_replayed_handshake_is_rejected() -> None:
    """The replayed first frame gets a new challenge, which the recorded response does not satisfy."""
    simulation = Simulation()
    recorded: list[bytes] = []
    writers: list[asyncio.StreamWriter] = []  # Unreferenced streams close.

    async def record() -> None:
        async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            upstream_reader, upstream_writer = await asyncio.open_connection(HOSTS[1], PORT)
            writers.extend((writer, upstream_writer))
            for _ in range(2):
                recorded.append(await reader.read(1 << 16))
                upstream_writer.write(recorded[-1])
                writer.write(await upstream_reader.read(1 << 16))

        await asyncio.start_server(proxy, OUTSIDE_HOST, PORT)

    simulation.run(simulation.boot(OUTSIDE_HOST), record())
    node1 = start(simulation, 1, lambda: PeerEndpoint(1, SECRET))

    async def begin() -> PeerEndpoint:
        endpoint = PeerEndpoint(0, SECRET)
        endpoint.transport.set_peer(1, (OUTSIDE_HOST, PORT))
        endpoint.transport.start()
        return endpoint

    simulation.run(simulation.boot(HOSTS[0]), begin())
    wait(simulation, 1)
    assert [peer.node for peer in node1.admission.admitted] == [0]
    simulation.kill(HOSTS[0])
    simulation.kill(OUTSIDE_HOST)
    node1.admission.admitted.clear()
    wait(simulation, 1)
    message = bytes(FrameEncoder().encode(["do this"]))
    reply = send_raw(simulation, recorded[0], recorded[1] + message)
    assert b"AuthChallenge" in reply and len(reply) < 100
    assert node1.admission.admitted == [] and node1.received == []


def test_proof_is_bound_to_target_node_and_hello() -> None:
    node0, node1 = SharedSecret(SECRET, Random(0)), SharedSecret(SECRET, Random(1))
    client_auth = ClientAuthenticator(node0, 1, b"Hello")
    for node, is_target in ((1, True), (2, False)):
        server_auth = ServerAuthenticator(node1, node)
        if not is_target:
            with pytest.raises(HandshakeError, match="tried to reach node 1"):
                server_auth.on_frame(_body(client_auth.request))
            continue
        challenge = server_auth.on_frame(_body(client_auth.request))
        assert isinstance(challenge, AuthChallenge)
        response = client_auth.respond(_body(challenge))
        with pytest.raises(HandshakeError):
            server_auth.on_frame(_body(AuthResponse(response.proof, b"another")))
        assert server_auth.on_frame(_body(response)) == b"Hello"
    assert isinstance(
        ServerAuthenticator(node1, 2).on_frame(_body(ClientAuthenticator(node0, ANY_NODE, b"").request)), AuthChallenge
    )


@given(noise=st.binary(max_size=60), offset=st.integers(0, 80))
def test_bytes_without_valid_proof_are_rejected(noise: bytes, offset: int) -> None:
    secret = SharedSecret(SECRET, Random(0))
    client_auth = ClientAuthenticator(secret, 1, b"Hello")
    for frame in (_body(client_auth.request), _body(AuthResponse(bytes(32), b""))):
        for body in (noise, frame[:offset] + noise + frame[offset + len(noise) :]):
            server_auth = ServerAuthenticator(secret, 1)
            with contextlib.suppress(HandshakeError):
                server_auth.on_frame(body)
                assert client_auth.request.proof in body
            with contextlib.suppress(HandshakeError):
                client_auth.respond(body)
                raise AssertionError("a challenge made without the secret was accepted")


def test_node_without_secret_logs_the_mismatch(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        start_pair(Simulation(), SECRET, None)
    assert any(
        "the dialing node has a secret, but this node has none" in record.getMessage() for record in caplog.records
    )


def _body(frame: object) -> bytes:
    return bytes(FrameEncoder().encode(frame))[4:]
