"""Peer transports that run on real sockets, with asyncio or uvloop."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from random import Random
from typing import Any

import msgspec
import uvloop

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.net.peer.connection import Direction
from quorate.net.peer.handshake import NodeTls
from quorate.net.peer.handshake_messages import RejectionCode
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.transport import PeerTransport
from quorate.net.server.input_scheduler import InputScheduler
from tests.support.deadlines import scaled
from tests.support.net.fake_peer_admission import FakePeerAdmission, identity

HOST = "127.0.0.1"
Work = Callable[[], Coroutine[Any, Any, None]]


def on_asyncio(work: Work) -> None:
    asyncio.run(work())


def on_uvloop(work: Work) -> None:
    uvloop.run(work())


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for sock in sockets:
            sock.bind((HOST, 0))
        return [sock.getsockname()[1] for sock in sockets]


class ReportingAdmission(FakePeerAdmission):
    """Also records each rejection as an event of its endpoint."""

    def __init__(self, endpoint: PeerEndpoint, node: int, tls: NodeTls | None, secret: bytes | None) -> None:
        super().__init__(identity(node), tls=tls, secret=secret)
        self.endpoint = endpoint

    def on_rejected_by(self, peer: int, code: RejectionCode, cluster_id: str, reason: str) -> None:
        super().on_rejected_by(peer, code, cluster_id, reason)
        self.endpoint.record("refused", peer, code)


class PeerEndpoint:
    """A node's transport and listener. It records their callbacks as events, which tests await with `wait_for`."""

    def __init__(self, node: int, ports: list[int], tls: NodeTls | None = None, secret: bytes | None = None) -> None:
        self.port = ports[node]
        self.events: list[tuple[Any, ...]] = []
        self.event_recorded = asyncio.Event()
        self.admission = ReportingAdmission(self, node, tls, secret)
        self.transport = PeerTransport(self.admission.handshake, self, 1 << 20, Random(0))
        scheduler = InputScheduler(Scheduler(), MemoryBudget())
        self.listener = PeerListener(self.admission.handshake, self, self, msgspec.msgpack.decode, 1 << 20, scheduler)

    async def start(self) -> None:
        await self.listener.start(HOST, self.port)
        self.transport.start()

    async def stop(self) -> None:
        await self.transport.stop()
        await self.listener.stop()

    async def wait_for(self, *event: Any) -> None:
        async with asyncio.timeout(scaled(10)):
            while event not in self.events:
                self.event_recorded.clear()
                await self.event_recorded.wait()

    def record(self, *event: Any) -> None:
        self.events.append(event)
        self.event_recorded.set()

    def on_messages(self, peer: int, items: list[Any]) -> None:
        self.record("received", peer, items)

    def on_batch_end(self, peer: int) -> None:
        pass

    def on_connected(self, peer: int) -> None:
        self.record("connected", peer)

    def on_accepted(self, peer: int) -> None:
        self.record("accepted", peer)

    def on_disconnected(self, peer: int, direction: Direction) -> None:
        self.record("lost", peer, direction)

    def on_connection_replaced(self, peer: int, direction: Direction) -> None:
        self.record("renewed", peer, direction)

    def on_peer_error(self, peer: int) -> None:
        self.record("error", peer)

    def on_frame(self, connection: object, peer: int, body: bytes) -> None:
        raise AssertionError("unexpected snapshot connection")

    def on_close(self, connection: object) -> None:
        raise AssertionError("unexpected snapshot connection")
