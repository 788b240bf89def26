"""Provides the three event loops that Quorate runs on, and a protocol that records its transport's callbacks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar

import pytest
import uvloop

from quorate.simulation.runtime.loop import SimulatedLoop
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.deadlines import scaled

T = TypeVar("T")
LoopFactory: TypeAlias = Callable[[], asyncio.AbstractEventLoop]

LOCALHOST = "127.0.0.1"
TIMEOUT_S = scaled(30.0)


def simulated_loop() -> asyncio.AbstractEventLoop:
    return Simulation(0).boot("10.0.0.1").loop


on_every_loop = pytest.mark.parametrize(
    "build",
    [
        pytest.param(asyncio.SelectorEventLoop, id="asyncio"),
        pytest.param(uvloop.new_event_loop, id="uvloop"),
        pytest.param(simulated_loop, id="simulated"),
    ],
)


def run(build: LoopFactory, coroutine: Coroutine[Any, Any, T]) -> T:
    with asyncio.Runner(loop_factory=build) as runner:
        return runner.run(asyncio.wait_for(coroutine, TIMEOUT_S))


def is_simulated() -> bool:
    return isinstance(asyncio.get_running_loop(), SimulatedLoop)


def is_uvloop() -> bool:
    return isinstance(asyncio.get_running_loop(), uvloop.Loop)


class Recorder(asyncio.Protocol):
    """A protocol that records every callback from its transport in order, merging consecutive data."""

    def __init__(self) -> None:
        self.transport: Any = None
        self.events: list[object] = []
        self.stays_half_open = False
        self.resumed_at_bytes: list[int] = []
        """The size of the write buffer at each `resume_writing` call."""
        self._changed = asyncio.Event()

    def _record(self, event: object) -> None:
        self.events.append(event)
        self._changed.set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self._record("made")

    def data_received(self, data: bytes) -> None:
        if isinstance(self.events[-1], bytes):
            data = self.events.pop() + data  # type: ignore[operator]
        self._record(data)

    def eof_received(self) -> bool:
        self._record("eof")
        return self.stays_half_open

    def pause_writing(self) -> None:
        self._record("pause")

    def resume_writing(self) -> None:
        self.resumed_at_bytes.append(self.transport.get_write_buffer_size())
        self._record("resume")

    def connection_lost(self, exc: Exception | None) -> None:
        self._record(("lost", type(exc) if exc is not None else None))

    @property
    def received(self) -> bytes:
        return b"".join(part for part in self.events if isinstance(part, bytes))

    @property
    def lost(self) -> bool:
        return isinstance(self.events[-1], tuple)

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    async def until_lost(self) -> None:
        await self.until(lambda: self.lost)

    async def until_received(self, size: int) -> None:
        await self.until(lambda: len(self.received) >= size)


@dataclass(slots=True)
class ConnectionPair:
    """Both ends of a connection, and the server that accepted it."""

    client: Recorder
    accepted: Any
    server: asyncio.Server
    port: int

    def close(self) -> None:
        for end in (self.client, self.accepted):
            # An asyncio transport fails if it is aborted after a close that had to flush its buffer.
            if not end.lost:
                end.transport.abort()
        self.server.close()


async def connect(protocol_factory: Callable[[], asyncio.BaseProtocol] = Recorder) -> ConnectionPair:
    """Open a loopback connection on the running loop. `protocol_factory` creates the protocol of the server's end."""
    loop = asyncio.get_running_loop()
    accepted: asyncio.Future[asyncio.BaseProtocol] = loop.create_future()

    def accept() -> asyncio.BaseProtocol:
        instance = protocol_factory()
        accepted.set_result(instance)
        return instance

    server = await loop.create_server(accept, LOCALHOST, 0)
    port = port_of(server)
    _, client = await loop.create_connection(Recorder, LOCALHOST, port)
    server_end: Any = await accepted
    while server_end.transport is None:  # noqa: ASYNC110 (one or two loop iterations)
        await asyncio.sleep(0)
    return ConnectionPair(client, server_end, server, port)


def port_of(server: asyncio.Server) -> int:
    port: int = server.sockets[0].getsockname()[1]
    return port
