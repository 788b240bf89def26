"""Clients made of HTTP/2 by hand, so that they can leave out what a good one does, and the world that they live in."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from quorate.net.grpc.api import ServerOptions
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.framing import encode_message
from quorate.net.grpc.server.connection import ServerConnection
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http1.server import HttpServer
from quorate.net.http2.connection import Connection, Role
from quorate.net.http2.events import DataReceived, Event, ResponseReceived, TrailersReceived
from quorate.net.http2.headers import encode
from quorate.net.http2.limits import Limits
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.net.grpc_echo_service import EchoService

SERVER, GOOD, BAD = "10.0.0.1", "10.0.0.2", "10.0.0.3"
PORT = 2379
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
EMPTY_SETTINGS = bytes(3) + b"\x04" + bytes(5)


def head(method: str, *more: tuple[str, str]) -> bytes:
    fields = [(":method", "POST"), (":scheme", "http"), (":path", f"/test.Echo/{method}"), (":authority", "a")]
    return encode([*fields, ("te", "trailers"), ("content-type", "application/grpc"), *more])


class World:
    """A server on a machine of its own."""

    def __init__(self, options: ServerOptions | None = None, http: HttpServer | None = None) -> None:
        self.simulation = Simulation(0)
        self.service = EchoService()
        self.server = GrpcServer(self.service.methods(), options or ServerOptions(), http=http)
        self.simulation.run(self.simulation.boot(SERVER), self.server.start(SERVER, PORT))
        self.good = self.simulation.boot(GOOD)
        self.bad = self.simulation.boot(BAD)

    def misbehave(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run this on the bad client's machine, and see that a good one is served before, behind and meanwhile."""

        async def all_of_it() -> None:
            await work()

        good = self.simulation.start(self.good, self._ask_politely())
        self.simulation.run(self.bad, all_of_it())
        self.simulation.run(self.good, self._ask())
        assert not good.done()

    async def _ask(self) -> None:
        client = Channel(SERVER, PORT)
        await client.connect()
        assert await client.unary("/test.Echo/Echo", b"still there?", timeout_s=1) == b"still there?"
        await client.close()

    async def _ask_politely(self) -> None:
        """A call every second, and no answer later than another."""
        while True:
            await self._ask()
            await asyncio.sleep(1)

    @property
    def connection(self) -> ServerConnection:
        """The server's end of the bad client's connection."""
        (found,) = (one for one in self.server._open if one.peer.startswith(BAD))
        return found

    def is_cut_off(self) -> bool:
        return not any(one.peer.startswith(BAD) for one in self.server._open)

    def told(self) -> list[str]:
        return [self.service.told.get()[0] for _ in range(self.service.told.qsize())]


class BadClient(asyncio.Protocol):
    """HTTP/2 without manners: it gives no credit for what it receives, unless `is_consuming`."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.http2 = Connection(Role.CLIENT, limits or Limits())
        self.events: list[Event] = []
        self.received_bytes = 0
        self.not_consumed: list[tuple[int, int]] = []
        self.is_consuming = False
        self.lost = asyncio.Event()
        self.transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        for event in self.http2.receive(data, asyncio.get_running_loop().time()):
            if isinstance(event, DataReceived):
                self.received_bytes += len(event.data)
                self.not_consumed.append((event.stream_id, len(event.data)))
            else:
                self.events.append(event)
        if self.is_consuming:
            self.consume()
        self.write()

    def consume(self) -> None:
        """Give the credit for all that has come, and from now on."""
        self.is_consuming = True
        for stream_id, count in self.not_consumed:
            self.http2.consumed(stream_id, count)
        self.not_consumed.clear()
        self.write()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()

    def write(self) -> None:
        self.transport.write(self.http2.take_output())

    def call(self, method: str, *messages: bytes, half_close: bool = True) -> int:
        stream_id = self.http2.open_stream(head(method), False)
        data = b"".join(map(encode_message, messages))
        self.http2.send_data(stream_id, data, half_close)
        return stream_id

    def statuses(self) -> list[str]:
        return [
            dict(event.headers.fields)["grpc-status"]
            for event in self.events
            if isinstance(event, TrailersReceived) or (isinstance(event, ResponseReceived) and event.end_stream)
        ]


@asynccontextmanager
async def bad_client(limits: Limits | None = None) -> AsyncIterator[BadClient]:
    loop = asyncio.get_running_loop()
    _, client = await loop.create_connection(lambda: BadClient(limits), SERVER, PORT)
    client.write()
    await until(lambda: client.http2.has_started)
    yield client
    client.transport.abort()


async def until(condition: Callable[[], bool], limit_s: float = 300.0) -> None:
    async with asyncio.timeout(limit_s):
        while not condition():  # noqa: ASYNC110 (it is no event's)
            await asyncio.sleep(0.01)


async def settle() -> None:
    """Long enough for whatever is under way to arrive and be answered."""
    await asyncio.sleep(1)
