"""Nodes of a cluster with a secret: who knows it is let in, and who does not gets nothing but a closed connection."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.net.framing import FrameEncoder
from quorate.net.peer.handshake import Handshake, greet
from quorate.net.peer.handshake_messages import ANY_NODE, HandshakeRefused, Purpose
from quorate.net.peer.probe import probe
from quorate.net.peer.shared_secret_auth import AcceptingProof, Challenge, DiallingProof, Response, Secret
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.net.fake_peer_admission import RememberingGate, identity
from tests.unit.net.peer.test_transport import HOSTS, PORT, Station, start, wait

SECRET, OTHER = b"s" * 32, b"t" * 32
ELSEWHERE = "10.0.0.9"
HELLO = bytes(FrameEncoder().encode(greet(identity(0), 1, Purpose.MESSAGES)))
"""Node 0's, in a cluster without a secret."""


def linked(simulation: Simulation, zeros: bytes | None, ones: bytes | None) -> tuple[Station, Station]:
    zero, one = start(simulation, 0, lambda: Station(0, zeros)), start(simulation, 1, lambda: Station(1, ones))
    wait(simulation, 3)
    return zero, one


def elsewhere(simulation: Simulation) -> Machine:
    return simulation.machines.get(ELSEWHERE) or simulation.boot(ELSEWHERE)


def say(simulation: Simulation, *flights: bytes) -> bytes:
    """What node 1 answers to a stranger, until it hangs up."""

    async def stranger() -> bytes:
        reader, writer = await asyncio.open_connection(HOSTS[1], PORT)
        heard = b""
        for flight in flights:
            writer.write(flight)
            heard += await reader.read(1 << 16)
        heard += await reader.read()
        writer.close()
        return heard

    return simulation.run(elsewhere(simulation), stranger())


def test_who_knows_the_secret_is_let_in_and_may_ask_who_is_there() -> None:
    simulation = Simulation()
    zero, one = linked(simulation, SECRET, SECRET)
    zero.say(1, "a")
    one.say(0, "b")
    wait(simulation, 1)
    assert (one.heard, zero.heard) == ([(0, ["a"])], [(1, ["b"])])
    asking = RememberingGate(identity(7), secret=SECRET).handshake
    assert simulation.run(elsewhere(simulation), probe((HOSTS[1], PORT), asking, 5)).node == 1


@pytest.mark.parametrize("secret", [None, OTHER])
def test_who_does_not_know_it_hears_nothing(secret: bytes | None, caplog: pytest.LogCaptureFixture) -> None:
    simulation = Simulation()
    with caplog.at_level(logging.WARNING):
        zero, one = linked(simulation, secret, SECRET)
    assert not zero.links.by_peer[1].connected and not one.links.by_peer[0].connected
    assert zero.gate.admitted == one.gate.admitted == []
    assert zero.gate.refusals == [], "not even that it is refused"
    logged = [record.getMessage() for record in caplog.records]
    assert any(
        "refused a peer connection" in line and "give every node the same `secret_file`" in line for line in logged
    )
    asking: Handshake = RememberingGate(identity(7), secret=secret).handshake
    with pytest.raises(HandshakeRefused, match="closed the connection"):
        simulation.run(elsewhere(simulation), probe((HOSTS[1], PORT), asking, 5))
    for nonsense in (HELLO, b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\1x", b""):
        assert say(simulation, nonsense) == b""


def test_what_was_recorded_lets_nobody_in() -> None:
    """A node's first frame gets a challenge, which nobody can answer with what was said before."""
    simulation = Simulation()
    recorded: list[bytes] = []

    async def record() -> None:
        async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            there, here = await asyncio.open_connection(HOSTS[1], PORT)
            for _ in range(2):
                recorded.append(await reader.read(1 << 16))
                here.write(recorded[-1])
                writer.write(await there.read(1 << 16))

        await asyncio.start_server(pass_on, ELSEWHERE, PORT)

    simulation.run(simulation.boot(ELSEWHERE), record())
    one = start(simulation, 1, lambda: Station(1, SECRET))

    async def begin() -> Station:
        station = Station(0, SECRET)
        station.links.ensure(1, (ELSEWHERE, PORT))
        station.links.start()
        return station

    simulation.run(simulation.boot(HOSTS[0]), begin())
    wait(simulation, 1)
    assert [peer.node for peer in one.gate.admitted] == [0]
    simulation.kill(HOSTS[0])
    simulation.kill(ELSEWHERE)
    one.gate.admitted.clear()
    wait(simulation, 1)
    message = bytes(FrameEncoder().encode(["do this"]))
    answer = say(simulation, recorded[0], recorded[1] + message)
    assert b"challenge" in answer and len(answer) < 100
    assert one.gate.admitted == [] and one.heard == []


def test_a_proof_is_for_one_node_and_one_hello() -> None:
    zero, one = Secret(SECRET, Random(0)), Secret(SECRET, Random(1))
    dialling = DiallingProof(zero, 1, b"hello")
    for node, is_meant in ((1, True), (2, False)):
        accepting = AcceptingProof(one, node)
        if not is_meant:
            with pytest.raises(HandshakeRefused, match="wants node 1"):
                accepting.hear(_body(dialling.opening))
            continue
        challenge = accepting.hear(_body(dialling.opening))
        assert isinstance(challenge, Challenge)
        response = dialling.respond(_body(challenge))
        with pytest.raises(HandshakeRefused):
            accepting.hear(_body(Response(response.proof, b"another")))
        assert accepting.hear(_body(response)) == b"hello"
    assert isinstance(AcceptingProof(one, 2).hear(_body(DiallingProof(zero, ANY_NODE, b"").opening)), Challenge)


@given(noise=st.binary(max_size=60), place=st.integers(0, 80))
def test_any_bytes_are_a_proof_or_refused(noise: bytes, place: int) -> None:
    secret = Secret(SECRET, Random(0))
    dialling = DiallingProof(secret, 1, b"hello")
    for frame in (_body(dialling.opening), _body(Response(bytes(32), b""))):
        for body in (noise, frame[:place] + noise + frame[place + len(noise) :]):
            accepting = AcceptingProof(secret, 1)
            with contextlib.suppress(HandshakeRefused):
                accepting.hear(body)
                assert dialling.opening.proof in body
            with contextlib.suppress(HandshakeRefused):
                dialling.respond(body)
                raise AssertionError("nobody else knows the secret")


def test_a_node_without_the_secret_says_what_is_missing(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        linked(Simulation(), SECRET, None)
    assert any("the dialling node has a secret, this one has none" in record.getMessage() for record in caplog.records)


def _body(frame: object) -> bytes:
    return bytes(FrameEncoder().encode(frame))[4:]
