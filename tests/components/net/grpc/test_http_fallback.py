"""Tests for serving non-gRPC HTTP requests on the gRPC port, and for the limits that apply to them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest
import uvloop

from quorate.net.grpc.api import ServerOptions
from quorate.net.grpc.server import http_fallback
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http1.messages import HandlerResult, Request, StreamingResponse, text_response
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import ResponseReceived, StreamReset
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from quorate.net.server import input_scheduler
from quorate.net.server.protocol_sniffer import FIRST_READ_BYTES
from tests.support.gc_checks import count_instances, gc_disabled
from tests.support.net.raw_grpc_clients import (
    EMPTY_SETTINGS,
    PORT,
    PREFACE,
    SERVER,
    BadClient,
    SimulatedServer,
    bad_client,
    settle,
    until,
)

CHUNK = b"x" * 30_000


class Pages:
    """An HTTP server on which `/long` streams forever, `/slow` never responds, and other paths echo the request."""

    def __init__(self) -> None:
        self.chunks = 0
        self.closed = 0
        self.http = HttpServer(self._handle, HttpOptions(max_connections=100, max_body_bytes=100_000, keep_alive_s=60))

    def _handle(self, request: Request) -> HandlerResult:
        if request.path == "/long":
            return StreamingResponse("text/plain", self._endless_chunks())
        if request.path == "/slow":
            return self._hang()
        echo = f"{request.method} {request.path}?{request.query} {request.headers['host']} {len(request.body)}"
        return text_response(echo)

    async def _endless_chunks(self) -> AsyncIterator[bytes]:
        try:
            while True:
                self.chunks += 1
                yield CHUNK
        finally:
            self.closed += 1

    async def _hang(self) -> StreamingResponse:
        try:
            await asyncio.sleep(3_600)
        finally:
            self.closed += 1
        raise AssertionError


def send_request(client: BadClient, path: str, body: bytes = b"") -> int:
    """Send an HTTP/2 request and return its stream ID."""
    fields = [(":method", "POST" if body else "GET"), (":scheme", "https"), (":path", path), (":authority", "a")]
    stream_id = client.http2.open_stream(encode_headers(fields), not body)
    if body:
        client.http2.send_data(stream_id, body, True)
    client.write()
    return stream_id


def status_of(client: BadClient, stream_id: int) -> str | None:
    responses = [
        event for event in client.events if isinstance(event, ResponseReceived) and event.stream_id == stream_id
    ]
    return responses[0].headers.status if responses else None


def test_protocol_is_detected_from_first_bytes() -> None:
    """Detection works even if the bytes arrive one at a time."""
    harness = SimulatedServer(http=Pages().http)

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
        assert (await reader.readexactly(9))[3:4] == b"\x04", "expected the server's SETTINGS frame"
        writer.close()

    harness.run_bad_client(work)


def test_silent_connections_do_not_block_other_clients() -> None:
    harness = SimulatedServer(ServerOptions(max_connections=5, handshake_timeout_s=3), Pages().http)

    async def work() -> None:
        silent = [await asyncio.open_connection(SERVER, PORT) for _ in range(20)]
        await settle()
        assert harness.server.counters.connections_rejected >= 15
        await asyncio.sleep(3)
        assert all(reader.at_eof() or reader.exception() for reader, _ in silent)
        assert harness.server.connection_count() <= 1
        for _, writer in silent:
            writer.close()

    harness.run_bad_client(work)


def test_http1_and_grpc_share_connection_limit() -> None:
    harness = SimulatedServer(ServerOptions(max_connections=5), Pages().http)

    async def work() -> None:
        http_clients = [await asyncio.open_connection(SERVER, PORT) for _ in range(4)]
        for reader, writer in http_clients:
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await reader.readline()
        assert harness.server.connection_count() >= 4
        extra_clients = [await asyncio.open_connection(SERVER, PORT) for _ in range(3)]
        await settle()
        assert harness.server.connection_count() <= 5
        for _, writer in http_clients + extra_clients:
            writer.close()
        await settle()

    harness.run_bad_client(work)


def test_non_grpc_requests_over_http2_are_served() -> None:
    harness = SimulatedServer(http=Pages().http)

    async def work() -> None:
        async with bad_client() as client:
            client.is_consuming = True
            streams = [
                send_request(client, "/a?b", b"1" * 90_000),
                send_request(client, "/c"),
                send_request(client, "/d", b"1" * 200_000),
            ]
            echo = client.call("Echo", b"between them")
            client.write()
            await until(lambda: None not in [status_of(client, stream_id) for stream_id in (*streams, echo)])
            assert [status_of(client, stream_id) for stream_id in streams] == ["200", "200", "413"]

    harness.run_bad_client(work)


def test_http2_streaming_response_respects_backpressure_and_cancellation() -> None:
    pages = Pages()
    harness = SimulatedServer(http=pages.http)

    async def work() -> None:
        async with bad_client(Http2Limits(stream_window_bytes=1 << 20)) as client:
            stream_id = send_request(client, "/long")
            await settle()
            chunks_at_stall = pages.chunks
            assert chunks_at_stall * len(CHUNK) < 2 << 20
            await settle()
            assert pages.chunks == chunks_at_stall, "the stream must stay paused"
            client.consume()
            await until(lambda: pages.chunks > chunks_at_stall + 100)
            client.http2.reset(stream_id, ErrorCode.CANCEL)
            client.write()
            await until(lambda: pages.closed == 1)
            send_request(client, "/slow")
            await settle()
        await until(lambda: pages.closed == 2)

    harness.run_bad_client(work)


def test_request_is_freed_without_gc_after_disconnect() -> None:
    pages = Pages()

    async def work() -> None:
        async with bad_client() as client:
            send_request(client, "/slow")
            await settle()
            assert count_instances(http_fallback._HttpExchange)
        await settle()
        assert not count_instances(http_fallback._HttpExchange)

    with gc_disabled():
        SimulatedServer(http=pages.http).run_bad_client(work)


def test_concurrent_requests_are_limited_per_connection() -> None:
    pages = Pages()
    harness = SimulatedServer(http=pages.http)

    async def work() -> None:
        async with bad_client() as client:
            for _ in range(http_fallback.MAX_CONCURRENT_REQUESTS + 5):
                send_request(client, "/slow")
            await settle()
            resets = [event for event in client.events if isinstance(event, StreamReset)]
            assert [event.code for event in resets] == [ErrorCode.REFUSED_STREAM] * 5
        await until(lambda: pages.closed == http_fallback.MAX_CONCURRENT_REQUESTS)

    harness.run_bad_client(work)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("is_scheduled", [False, True], ids=["immediate", "scheduled"])
def test_first_read_of_new_connection_is_bounded_and_loses_no_data(
    run: Callable[[Coroutine[Any, Any, None]], None], is_scheduled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thousand connections may arrive in one event loop iteration."""
    if is_scheduled:
        monkeypatch.setattr(input_scheduler, "SMALL_INPUT_BYTES", 0)
    first_reads: list[bytes] = []
    route_connection = GrpcServer._route_connection

    def record_and_route(server: GrpcServer, transport: asyncio.Transport, first_bytes: bytes) -> None:
        first_reads.append(first_bytes)
        route_connection(server, transport, first_bytes)

    monkeypatch.setattr(GrpcServer, "_route_connection", record_and_route)

    async def work() -> None:
        server = GrpcServer({}, ServerOptions(drain_timeout_s=0.1), http=Pages().http)
        await server.start("127.0.0.1", 0)
        body = bytes(90_000)
        request = b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        clients = [await asyncio.open_connection("127.0.0.1", server.listener.port) for _ in range(3)]
        for _, writer in clients:
            writer.write(request)
        for reader, writer in clients:
            assert (await reader.readuntil(b" 90000")).startswith(b"HTTP/1.1 200 OK\r\n")
            writer.close()
        await server.stop()

    run(work())
    assert len(first_reads) == 3
    assert max(map(len, first_reads)) <= FIRST_READ_BYTES
