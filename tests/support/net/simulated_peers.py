"""Peer transports that run on the simulated network."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.net.peer.connection import Direction
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.transport import PeerTransport
from quorate.net.server.input_scheduler import InputScheduler
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.net.fake_peer_admission import FakePeerAdmission, identity

PORT = 7400
HOSTS = {0: "10.0.0.1", 1: "10.0.0.2"}


class PeerEndpoint:
    """A node's transport and listener. It records received messages and connection events."""

    def __init__(self, node: int, secret: bytes | None = None, **changes: Any) -> None:
        self.received: list[tuple[int, list[Any]]] = []
        self.events: list[tuple[str, int]] = []
        self.admission = FakePeerAdmission(identity(node, **changes), secret=secret)
        self.transport = PeerTransport(self.admission.handshake, self, 1 << 20, Random(0))
        for peer, host in HOSTS.items():
            if peer != node:
                self.transport.set_peer(peer, (host, PORT))
        scheduler = InputScheduler(Scheduler(), MemoryBudget())
        self.listener = PeerListener(self.admission.handshake, self, self, msgspec.msgpack.decode, 1 << 20, scheduler)

    def on_messages(self, peer: int, items: list[Any]) -> None:
        self.received.append((peer, items))

    def on_batch_end(self, peer: int) -> None:
        pass

    def on_connected(self, peer: int) -> None:
        self.events.append(("connected", peer))

    def on_accepted(self, peer: int) -> None:
        assert self.listener.incarnation_of(peer) is not None

    def on_disconnected(self, peer: int, direction: Direction) -> None:
        self.events.append((f"lost {direction.name.lower()}", peer))

    def on_connection_replaced(self, peer: int, direction: Direction) -> None:
        self.events.append((f"renewed {direction.name.lower()}", peer))

    def on_peer_error(self, peer: int) -> None:
        pass

    def on_frame(self, connection: object, peer: int, body: bytes) -> None:
        raise AssertionError("unexpected snapshot connection")

    def on_close(self, connection: object) -> None:
        raise AssertionError("unexpected snapshot connection")

    async def start(self, node: int) -> None:
        await self.listener.start(HOSTS[node], PORT)
        self.transport.start()

    def send(self, peer: int, *items: Any) -> None:
        for item in items:
            self.transport.links[peer].enqueue(item)
        self.transport.flush()


def start(simulation: Simulation, node: int, factory: Callable[[], PeerEndpoint]) -> PeerEndpoint:
    async def begin() -> PeerEndpoint:
        endpoint = factory()
        await endpoint.start(node)
        return endpoint

    return simulation.run(simulation.boot(HOSTS[node]), begin())


def wait(simulation: Simulation, seconds: float) -> None:
    simulation.run_until(simulation.now_s + seconds)
