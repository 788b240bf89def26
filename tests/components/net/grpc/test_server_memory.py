"""Tests for the gRPC server's memory use with large responses and after a client disconnects."""

from __future__ import annotations

import asyncio
import socket

import pytest
import uvloop

from quorate.net.grpc.api import Call, ServerOptions, UnaryMethod
from quorate.net.grpc.chunked_message import CHUNK_BYTES, ChunkedMessage, DeferredPart
from quorate.net.grpc.framing import encode_message
from quorate.net.grpc.server.call import ServerCall
from quorate.net.grpc.server.connection import ServerConnection
from quorate.net.grpc.server.large_responses import MAX_CHUNKS_PER_FLUSH
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.grpc.status import Code
from quorate.net.http1.messages import text_response
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from tests.support.gc_checks import count_instances, gc_disabled
from tests.support.net.grpc_echo_service import HOST, EchoService
from tests.support.net.raw_grpc_clients import SimulatedServer, bad_client, request_headers, settle, until


def test_lost_connection_is_freed_without_gc() -> None:
    """Otherwise, the garbage collector would have to free thousands of connections and their buffers in one pass."""

    http = HttpServer(lambda request: text_response("here"), HttpOptions(max_connections=10, max_body_bytes=10))

    async def work() -> None:
        server = GrpcServer(EchoService().methods(), ServerOptions(drain_timeout_s=0.1), http=http)
        await server.start(HOST, 0)
        client = Http2Connection(Role.CLIENT, Http2Limits())
        for method in ("Keep", "Heedless", "Bidi", "Large"):
            client.send_data(
                client.open_stream(request_headers(method), False), encode_message(b"x" * 10), method == "Large"
            )
        page = [(":method", "GET"), (":scheme", "http"), (":path", "/"), (":authority", "a")]
        client.open_stream(encode_headers(page), True)
        with gc_disabled():
            with socket.create_connection((HOST, server.listener.port)) as connection:
                connection.sendall(client.take_output())
                await until(lambda: server.counters.calls == 4)
                assert count_instances(ServerConnection, ServerCall)
            await until(lambda: not server.connection_count())
            await asyncio.sleep(0.05)
            assert not count_instances(ServerConnection, ServerCall)
        await server.stop()

    uvloop.run(work())


def test_large_response_is_written_as_client_reads_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds regardless of the size of the client's flow-control windows."""
    harness = SimulatedServer()
    parts = [b"%04d" % number + bytes(1_000) for number in range(8_000)]

    def handle(call: Call, message: bytes) -> None:
        call.reply_chunked(ChunkedMessage(parts))

    monkeypatch.setitem(harness.server.methods, "/test.Echo/Echo", UnaryMethod(handle))

    async def work() -> None:
        limits = Http2Limits(stream_window_bytes=1 << 30, connection_window_bytes=1 << 30)
        async with bad_client(limits) as client:
            client.transport.pause_reading()
            client.call("Echo", b"x")
            client.write()
            await settle()
            assert harness.server.output_budget.used_bytes > 6_000_000
            transport = harness.connection._transport
            assert transport is not None
            assert transport.get_write_buffer_size() <= MAX_CHUNKS_PER_FLUSH * CHUNK_BYTES + (1 << 16)
            client.transport.resume_reading()
            await until(lambda: client.statuses() == ["0"])
            assert client.received_bytes == 5 + sum(map(len, parts))
            assert harness.server.output_budget.used_bytes == 0
            client.transport.pause_reading()
            stream_id = client.call("Echo", b"x")
            client.write()
            await settle()
            client.http2.reset(stream_id, ErrorCode.CANCEL)
            client.write()
            client.transport.resume_reading()
            await settle()
            assert harness.server.output_budget.used_bytes == 0
            assert client.received_bytes < 2 * sum(map(len, parts))

    harness.simulation.run(harness.bad, work())


def test_an_unread_large_response_holds_little_and_blocks_no_other_call(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = SimulatedServer()
    encoded: list[int] = []

    def encode_part() -> bytes:
        encoded.append(1)
        return bytes(50_000)

    message = ChunkedMessage([DeferredPart(encode_part, 50_000, 100) for _ in range(20_000)])
    assert message.size_bytes > harness.server.output_budget.limit_bytes
    assert message.held_bytes > harness.server.options.max_unread_bytes
    monkeypatch.setitem(
        harness.server.methods, "/test.Echo/Large", UnaryMethod(lambda call, _: call.reply_chunked(message))
    )

    async def work() -> None:
        limits = Http2Limits(stream_window_bytes=1 << 30, connection_window_bytes=1 << 30)
        async with bad_client(limits) as client:
            client.transport.pause_reading()
            client.call("Large", b"x")
            client.write()
            await settle()
            assert len(encoded) < 100 and not client.lost.is_set()
            client.call("Echo", b"x")
            client.write()
            client.transport.resume_reading()
            await until(lambda: client.statuses() == ["0"])
            assert message.size_bytes
            message.abort(Code.UNAVAILABLE, "aborted")
            await until(lambda: client.statuses() == ["0", "14"])

    harness.simulation.run(harness.bad, work())
