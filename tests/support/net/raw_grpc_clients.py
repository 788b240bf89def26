"""Raw HTTP/2 clients that can misbehave, and a simulated gRPC server to run them against."""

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
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.events import DataReceived, Event, ResponseReceived, TrailersReceived
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.net.grpc_echo_service import EchoService

SERVER, GOOD_HOST, BAD_HOST = "10.0.0.1", "10.0.0.2", "10.0.0.3"
PORT = 2379
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
EMPTY_SETTINGS = bytes(3) + b"\x04" + bytes(5)


def request_headers(method: str, *extra_fields: tuple[str, str]) -> bytes:
    fields = [(":method", "POST"), (":scheme", "http"), (":path", f"/test.Echo/{method}"), (":authority", "a")]
    return encode_headers([*fields, ("te", "trailers"), ("content-type", "application/grpc"), *extra_fields])


class SimulatedServer:
    """A gRPC echo server on a simulated machine, with separate machines for a well-behaved and a misbehaving client."""

    def __init__(self, options: ServerOptions | None = None, http: HttpServer | None = None) -> None:
        self.simulation = Simulation(0)
        self.service = EchoService()
        self.server = GrpcServer(self.service.methods(), options or ServerOptions(), http=http)
        self.simulation.run(self.simulation.boot(SERVER), self.server.start(SERVER, PORT))
        self.good = self.simulation.boot(GOOD_HOST)
        self.bad = self.simulation.boot(BAD_HOST)

    def run_bad_client(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` on the bad client's machine, and check that a good client is served during and after it."""

        async def run_work() -> None:
            await work()

        good = self.simulation.start(self.good, self._check_echo_forever())
        self.simulation.run(self.bad, run_work())
        self.simulation.run(self.good, self._check_echo())
        assert not good.done()

    async def _check_echo(self) -> None:
        client = Channel(SERVER, PORT)
        await client.connect()
        assert await client.unary("/test.Echo/Echo", b"still there?", timeout_s=1) == b"still there?"
        await client.close()

    async def _check_echo_forever(self) -> None:
        """Make one call per second, each of which must complete within its timeout."""
        while True:
            await self._check_echo()
            await asyncio.sleep(1)

    @property
    def connection(self) -> ServerConnection:
        """The server side of the bad client's connection."""
        (connection,) = (candidate for candidate in self.server._connections if candidate.peer.startswith(BAD_HOST))
        return connection

    def is_disconnected(self) -> bool:
        return not any(candidate.peer.startswith(BAD_HOST) for candidate in self.server._connections)

    def drain_events(self) -> list[str]:
        return [self.service.events.get()[0] for _ in range(self.service.events.qsize())]


class BadClient(asyncio.Protocol):
    """A raw HTTP/2 client that returns no flow-control credit unless `is_consuming` is set."""

    def __init__(self, limits: Http2Limits | None = None) -> None:
        self.http2 = Http2Connection(Role.CLIENT, limits or Http2Limits())
        self.events: list[Event] = []
        self.received_bytes = 0
        self.unacknowledged: list[tuple[int, int]] = []
        self.is_consuming = False
        self.lost = asyncio.Event()
        self.transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        for event in self.http2.receive(data, asyncio.get_running_loop().time()):
            if isinstance(event, DataReceived):
                self.received_bytes += len(event.data)
                self.unacknowledged.append((event.stream_id, len(event.data)))
            else:
                self.events.append(event)
        if self.is_consuming:
            self.consume()
        self.write()

    def consume(self) -> None:
        """Return flow-control credit for all data received so far, and keep doing so for new data."""
        self.is_consuming = True
        for stream_id, count in self.unacknowledged:
            self.http2.acknowledge_data(stream_id, count)
        self.unacknowledged.clear()
        self.write()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()

    def write(self) -> None:
        self.transport.write(self.http2.take_output())

    def call(self, method: str, *messages: bytes, half_close: bool = True) -> int:
        stream_id = self.http2.open_stream(request_headers(method), False)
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
async def bad_client(limits: Http2Limits | None = None) -> AsyncIterator[BadClient]:
    loop = asyncio.get_running_loop()
    _, client = await loop.create_connection(lambda: BadClient(limits), SERVER, PORT)
    client.write()
    await until(lambda: client.http2.has_started)
    yield client
    client.transport.abort()


async def until(condition: Callable[[], bool], timeout_s: float = 300.0) -> None:
    async with asyncio.timeout(timeout_s):
        while not condition():  # noqa: ASYNC110 (there is no event to wait for)
            await asyncio.sleep(0.01)


async def settle() -> None:
    """Wait long enough for all in-flight requests to arrive and be handled."""
    await asyncio.sleep(1)
