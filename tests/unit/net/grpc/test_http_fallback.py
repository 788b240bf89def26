"""Whoever speaks no gRPC at a gRPC server's port is answered by the HTTP server beside it, and bounded like others."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest
import uvloop

from quorate.net.grpc.api import ServerOptions
from quorate.net.grpc.server import http_fallback
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http1.messages import Answering, Request, Stream, text_answer
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import ResponseReceived, StreamReset
from quorate.net.http2.headers import encode
from quorate.net.http2.limits import Limits
from quorate.net.server import input_scheduler
from quorate.net.server.protocol_sniffer import FIRST_BYTES
from tests.support.gc_checks import alive, without_collector
from tests.support.net.raw_grpc_clients import (
    EMPTY_SETTINGS,
    PORT,
    PREFACE,
    SERVER,
    BadClient,
    World,
    bad_client,
    settle,
    until,
)

CHUNK = b"x" * 30_000


class Pages:
    """`/long` is a stream without an end, `/slow` an answer that never comes, all else is told back."""

    def __init__(self) -> None:
        self.chunks = 0
        self.closed = 0
        self.http = HttpServer(self._answer, HttpOptions(max_connections=100, max_body_bytes=100_000, keep_alive_s=60))

    def _answer(self, request: Request) -> Answering:
        if request.path == "/long":
            return Stream("text/plain", self._go_on())
        if request.path == "/slow":
            return self._never()
        told = f"{request.method} {request.path}?{request.query} {request.headers['host']} {len(request.body)}"
        return text_answer(told)

    async def _go_on(self) -> AsyncIterator[bytes]:
        try:
            while True:
                self.chunks += 1
                yield CHUNK
        finally:
            self.closed += 1

    async def _never(self) -> Stream:
        try:
            await asyncio.sleep(3_600)
        finally:
            self.closed += 1
        raise AssertionError


def ask(client: BadClient, path: str, body: bytes = b"") -> int:
    """Over HTTP/2; returns the stream."""
    fields = [(":method", "POST" if body else "GET"), (":scheme", "https"), (":path", path), (":authority", "a")]
    stream_id = client.http2.open_stream(encode(fields), not body)
    if body:
        client.http2.send_data(stream_id, body, True)
    client.write()
    return stream_id


def status_of(client: BadClient, stream_id: int) -> str | None:
    found = [event for event in client.events if isinstance(event, ResponseReceived) and event.stream_id == stream_id]
    return found[0].headers.status if found else None


def test_the_first_bytes_tell_what_is_spoken() -> None:
    """However few come at a time."""
    world = World(http=Pages().http)

    async def work() -> None:
        reader, writer = await asyncio.open_connection(SERVER, PORT)
        for byte in b"PUT /a?b=c HTTP/1.1\r\nHost: x\r\n\r\n":
            writer.write(bytes([byte]))
            await asyncio.sleep(0.01)
        assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        assert (await reader.readuntil(b" x 0")).endswith(b"PUT /a?b=c x 0")
        writer.close()
        reader, writer = await asyncio.open_connection(SERVER, PORT)
        for byte in PREFACE + EMPTY_SETTINGS:
            writer.write(bytes([byte]))
            await asyncio.sleep(0.01)
        assert (await reader.readexactly(9))[3:4] == b"\x04", "the server's SETTINGS"
        writer.close()

    world.misbehave(work)


def test_silent_connections_keep_nobody_out() -> None:
    world = World(ServerOptions(max_connections=5, handshake_s=3), Pages().http)

    async def work() -> None:
        silent = [await asyncio.open_connection(SERVER, PORT) for _ in range(20)]
        await settle()
        assert world.server.counters.connections_refused >= 15
        await asyncio.sleep(3)
        assert all(reader.at_eof() or reader.exception() for reader, _ in silent)
        assert world.server.connections() <= 1
        for _, writer in silent:
            writer.close()

    world.misbehave(work)


def test_connections_of_both_kinds_are_counted_together() -> None:
    world = World(ServerOptions(max_connections=5), Pages().http)

    async def work() -> None:
        asked = [await asyncio.open_connection(SERVER, PORT) for _ in range(4)]
        for reader, writer in asked:
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await reader.readline()
        assert world.server.connections() >= 4
        more = [await asyncio.open_connection(SERVER, PORT) for _ in range(3)]
        await settle()
        assert world.server.connections() <= 5
        for _, writer in asked + more:
            writer.close()
        await settle()

    world.misbehave(work)


def test_requests_on_http2_that_are_no_grpc_are_answered() -> None:
    world = World(http=Pages().http)

    async def work() -> None:
        async with bad_client() as client:
            client.is_consuming = True
            streams = [ask(client, "/a?b", b"1" * 90_000), ask(client, "/c"), ask(client, "/d", b"1" * 200_000)]
            echo = client.call("Echo", b"between them")
            client.write()
            await until(lambda: None not in [status_of(client, stream_id) for stream_id in (*streams, echo)])
            assert [status_of(client, stream_id) for stream_id in streams] == ["200", "200", "413"]

    world.misbehave(work)


def test_a_stream_on_http2_waits_for_its_reader_and_ends_with_him() -> None:
    pages = Pages()
    world = World(http=pages.http)

    async def work() -> None:
        async with bad_client(Limits(stream_window_bytes=1 << 20)) as client:
            stream_id = ask(client, "/long")
            await settle()
            most = pages.chunks
            assert most * len(CHUNK) < 2 << 20
            await settle()
            assert pages.chunks == most, "it waits"
            client.consume()
            await until(lambda: pages.chunks > most + 100)
            client.http2.reset(stream_id, ErrorCode.CANCEL)
            client.write()
            await until(lambda: pages.closed == 1)
            ask(client, "/slow")
            await settle()
        await until(lambda: pages.closed == 2)

    world.misbehave(work)


def test_a_request_whose_client_has_left_is_freed_at_once() -> None:
    pages = Pages()

    async def work() -> None:
        async with bad_client() as client:
            ask(client, "/slow")
            await settle()
            assert alive(http_fallback._Exchange)
        await settle()
        assert not alive(http_fallback._Exchange)

    with without_collector():
        World(http=pages.http).misbehave(work)


def test_one_connection_has_a_hundred_requests_at_a_time() -> None:
    pages = Pages()
    world = World(http=pages.http)

    async def work() -> None:
        async with bad_client() as client:
            for _ in range(http_fallback.MAX_EXCHANGES + 5):
                ask(client, "/slow")
            await settle()
            refused = [event for event in client.events if isinstance(event, StreamReset)]
            assert [event.code for event in refused] == [ErrorCode.REFUSED_STREAM] * 5
        await until(lambda: pages.closed == http_fallback.MAX_EXCHANGES)

    world.misbehave(work)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("is_late", [False, True], ids=["at-once", "in-turns"])
def test_little_is_read_of_newcomers_and_nothing_lost(
    run: Callable[[Coroutine[Any, Any, None]], None], is_late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thousand may come in one turn of the loop."""
    if is_late:
        monkeypatch.setattr(input_scheduler, "LITTLE_BYTES", 0)
    openings: list[bytes] = []
    go_on = GrpcServer._go_on

    def note(server: GrpcServer, transport: asyncio.Transport, opening: bytes) -> None:
        openings.append(opening)
        go_on(server, transport, opening)

    monkeypatch.setattr(GrpcServer, "_go_on", note)

    async def work() -> None:
        server = GrpcServer({}, ServerOptions(drain_s=0.1), http=Pages().http)
        await server.start("127.0.0.1", 0)
        body = bytes(90_000)
        request = b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        clients = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(3)]
        for _, writer in clients:
            writer.write(request)
        for reader, writer in clients:
            assert (await reader.readuntil(b" 90000")).startswith(b"HTTP/1.1 200 OK\r\n")
            writer.close()
        await server.stop()

    run(work())
    assert len(openings) == 3
    assert max(map(len, openings)) <= FIRST_BYTES
