"""Tests for the HTTP/1.1 server, over simulated sockets.

Time and size limits without keep-alive are tested in tests/components/node/admin/test_server.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing
from dataclasses import replace
from http import HTTPStatus
from http.client import HTTPConnection
from itertools import count
from typing import Any, TypeVar

import pytest

from quorate.common.runtime.scheduler import Scheduler
from quorate.net.http1.client import HttpClient
from quorate.net.http1.fast_path import SimpleRequestParser, encode_head
from quorate.net.http1.messages import (
    DeferredResponse,
    HandlerResult,
    Request,
    Response,
    StreamingResponse,
    text_response,
)
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.deadlines import scaled

T = TypeVar("T")
OPTIONS = HttpOptions(max_connections=4, max_body_bytes=100_000, keep_alive_s=5.0)


def echo_handler(request: Request) -> HandlerResult:
    """Echo the request.

    After one second, `/slow` returns a streaming response and `/coming` resolves a deferred one.
    """
    echo = f"{request.method} {request.path}?{request.query} {request.headers.get('x', '')} {request.body.decode()};"

    async def wait() -> StreamingResponse:
        await asyncio.sleep(1)

        async def chunks() -> AsyncIterator[bytes]:
            yield echo.encode()

        return StreamingResponse("text/plain", chunks())

    if request.path == "/coming":
        deferred = DeferredResponse()
        asyncio.get_running_loop().call_later(1, deferred.resolve, text_response(echo))
        return deferred
    return wait() if request.path == "/slow" else text_response(echo)


def send_and_read(*parts: bytes) -> tuple[str, float]:
    """Send `parts`, and return all data received until the server closes the connection, and the elapsed seconds."""

    async def exchange() -> tuple[str, float]:
        server = HttpServer(echo_handler, OPTIONS)
        await server.listener.bind("127.0.0.1", 80)
        loop = asyncio.get_running_loop()
        start_s = loop.time()
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        for part in parts:
            writer.write(part)
            await asyncio.sleep(0.1)
        received = (await reader.read(-1)).decode()
        writer.close()
        await server.stop()
        return received, loop.time() - start_s

    simulation = Simulation()
    return simulation.run(simulation.boot("10.0.0.1"), exchange())


def test_keep_alive_connection_serves_sequential_requests() -> None:
    raw_request = b"GET /a?b=c HTTP/1.1\r\nHost: x\r\nX: 1\r\nX: 2\r\n\r\n"
    received, elapsed_s = send_and_read(raw_request, b"POST /d HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi")
    assert received.count("HTTP/1.1 200") == 2
    assert "GET /a?b=c 1, 2 ;" in received and "POST /d?  hi;" in received
    assert OPTIONS.keep_alive_s <= elapsed_s < OPTIONS.keep_alive_s + 1


def test_pipelined_requests_get_responses_in_order() -> None:
    paths = ("1", "slow", "3", "coming", "5")
    received, _ = send_and_read(b"".join(b"GET /%b HTTP/1.1\r\nHost: x\r\n\r\n" % path.encode() for path in paths))
    offsets = [received.index(f"/{path}?") for path in paths]
    assert offsets == sorted(offsets) and received.count("HTTP/1.1 200") == 5


def test_pipelined_head_request_with_an_unknown_version_is_rejected() -> None:
    received, _ = send_and_read(b"GET /1 HTTP/1.1\r\nHost: x\r\n\r\nHEAD /2 HTTP/2.0\r\nHost: x\r\n\r\n")
    assert "HTTP/1.1 200" in received and "HTTP/1.1 400" in received


def test_request_timeout_on_a_closing_connection_aborts_it() -> None:
    """The client has half-closed and does not read, so the transport cannot finish closing."""

    async def exchange() -> None:
        server = HttpServer(echo_handler, OPTIONS)
        await server.listener.bind("127.0.0.1", 80)
        _, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n")
        await asyncio.sleep(1)
        (connection,) = server.connections
        assert connection._transport is not None
        connection._transport.write(bytes(20_000_000))
        connection._transport.close()
        await asyncio.sleep(OPTIONS.request_timeout_s)
        assert not server.connections
        writer.close()
        await server.stop()

    simulation = Simulation()
    simulation.run(simulation.boot("10.0.0.1"), exchange())


def test_next_request_is_handled_after_deferred_response() -> None:
    head = b"POST /coming HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n"
    chunks = (head + b"hi", b"GET /ahead HTTP/1.1\r\nHost: x\r\n\r\n", head, b"ho")
    received, elapsed_s = send_and_read(*chunks)
    offsets = [received.index(marker) for marker in ("hi;", "/ahead?", "ho;")]
    assert offsets == sorted(offsets) and received.count("HTTP/1.1 200") == 3
    assert elapsed_s >= 2 + OPTIONS.keep_alive_s


def test_resolving_deferred_response_after_disconnect_is_harmless() -> None:
    deferred = DeferredResponse()

    async def client(server: HttpServer) -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(0.1)
        writer.transport.abort()
        await asyncio.sleep(0.1)
        assert not server.connections
        deferred.resolve(text_response("late"))

    with_server(client, handle=lambda _: deferred)


def test_body_with_too_many_small_chunks_is_rejected() -> None:
    head = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    received, _ = send_and_read(head + b"1\r\na\r\n" * 10_000)
    assert received.startswith(f"HTTP/1.1 {HTTPStatus.BAD_REQUEST.value}") and "too many small chunks" in received
    assert send_and_read(head + (b"400\r\n" + b"a" * 1024 + b"\r\n") * 50 + b"0\r\n\r\n")[0].startswith("HTTP/1.1 200")


def test_expect_100_continue_is_honored() -> None:
    head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n"
    received, _ = send_and_read(head, b"hi")
    assert received.startswith("HTTP/1.1 100") and "HTTP/1.1 200" in received


def test_connection_limit_evicts_only_idle_connections() -> None:
    raw_request = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"

    async def client(server: HttpServer) -> None:
        """Keep one connection active while each of the others sends one request and then goes idle."""
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        idle_clients = []
        for _ in range(3 * OPTIONS.max_connections):
            writer.write(raw_request)
            assert b"HTTP/1.1 200" in await reader.readuntil(b"GET /?  ;")
            other_reader, other_writer = await asyncio.open_connection("127.0.0.1", 80)
            other_writer.write(raw_request)
            await other_reader.readuntil(b"GET /?  ;")
            idle_clients.append((other_reader, other_writer))
        assert len(server.connections) == OPTIONS.max_connections
        for _, other_writer in (*idle_clients, (reader, writer)):
            other_writer.transport.abort()

    with_server(client)


# --- backpressure and connection lifecycle ------------------------------------------------------


def with_server(
    client: Callable[[HttpServer], Awaitable[T]],
    options: HttpOptions = OPTIONS,
    handle: Callable[[Request], HandlerResult] = echo_handler,
) -> T:
    async def exchange() -> T:
        server = HttpServer(handle, options)
        await server.listener.bind("127.0.0.1", 80)
        try:
            return await client(server)
        finally:
            await server.stop()

    simulation = Simulation()
    return simulation.run(simulation.boot("10.0.0.1"), exchange())


@pytest.mark.integration
def test_request_handling_pauses_while_client_does_not_read() -> None:
    """The client pipelines 1,000 requests, and each response is about 100 times as large as its request."""
    handled_paths: list[str] = []

    def large_response(request: Request) -> Response:
        handled_paths.append(request.path)
        return text_response("x" * 4_000)

    async def client(server: HttpServer) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", 80, limit=1_000)
        requests = [b"GET /%d HTTP/1.1\r\nHost: x\r\n\r\n" % number for number in range(1_000)]
        writer.write(b"".join(requests[:500]))
        await asyncio.sleep(1)
        writer.write(b"".join(requests[500:]))
        await asyncio.sleep(1)
        before = len(handled_paths)
        assert before < 300
        assert server.output_budget.used_bytes < 200_000
        for _ in range(1_000):
            await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(4_000)
        assert handled_paths == [f"/{number}" for number in range(1_000)]
        writer.close()

    with_server(client, handle=large_response)


def test_oldest_incomplete_bodies_are_evicted_when_over_budget() -> None:
    """A client that is only waiting for its response is not evicted."""

    async def client(server: HttpServer) -> None:
        server.output_budget.limit_bytes = 150_000
        slow_reader, slow_writer = await asyncio.open_connection("127.0.0.1", 80)
        slow_writer.write(b"POST /slow HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi")
        await asyncio.sleep(0.1)
        head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 60000\r\n\r\n"
        clients = [await asyncio.open_connection("127.0.0.1", 80) for _ in range(4)]
        for _, writer in clients:
            writer.write(head + b"a" * 50_000)
            await asyncio.sleep(0.1)
        clients[3][1].write(b"a" * 10_000)
        assert (await clients[3][0].readline()).startswith(b"HTTP/1.1 200")
        assert (await slow_reader.readline()).startswith(b"HTTP/1.1 200")
        disconnected = [reader.at_eof() or reader.exception() is not None for reader, _ in clients]
        assert disconnected == [True, True, False, False]
        slow_writer.close()
        for _, writer in clients:
            writer.close()

    with_server(client)


def test_half_close_cancels_handler_when_not_allowed() -> None:
    """Otherwise, the handler could acquire a resource, such as a lock, for a client that has gone."""
    cancelled = asyncio.Event()

    async def wait() -> Response:
        try:
            await asyncio.sleep(60)
        finally:
            cancelled.set()
        return text_response("late")

    async def client(server: HttpServer) -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(1)
        assert not cancelled.is_set()
        writer.write_eof()
        await asyncio.wait_for(cancelled.wait(), 5)
        writer.close()

    with_server(client, replace(OPTIONS, allow_half_close=False), lambda _: wait())


def test_streaming_response_is_closed_even_if_never_started() -> None:
    """A generator that never started runs no cleanup code, so its resources, such as a watch, would leak."""
    ready, ended = asyncio.Event(), asyncio.Event()

    async def chunks() -> AsyncIterator[bytes]:
        yield b"late"

    async def wait() -> StreamingResponse:
        await ready.wait()
        return StreamingResponse("text/plain", chunks(), on_close=ended.set)

    async def client(server: HttpServer) -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(1)
        [connection] = server.connections
        ready.set()
        connection.abort()
        await asyncio.wait_for(ended.wait(), 5)
        writer.close()

    with_server(client, handle=lambda _: wait())


def test_abandoned_stream_can_be_collected_while_it_awaits_a_chunk() -> None:
    """The garbage collector closes the coroutines of a killed simulated node, or of a closed event loop."""
    tasks: list[Any] = []
    ended = asyncio.Event()

    async def chunks() -> AsyncIterator[bytes]:
        tasks.append(asyncio.current_task())
        yield await asyncio.Future[bytes]()

    async def request() -> None:
        server = HttpServer(lambda _: StreamingResponse("text/plain", chunks(), on_close=ended.set), OPTIONS)
        await server.listener.bind("127.0.0.1", 80)
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.readline()
        writer.close()

    simulation = Simulation()
    simulation.run(simulation.boot("10.0.0.1"), request())
    assert not ended.is_set()
    tasks[0].get_coro().close()
    assert ended.is_set()


def test_streaming_response_yields_to_event_loop_between_chunks() -> None:
    """A client that reads megabytes at a time never causes backpressure, so the server must yield explicitly."""
    sent: list[int] = []
    started = asyncio.Event()

    async def chunks() -> AsyncIterator[bytes]:
        for number in range(100):
            sent.append(number)
            started.set()
            yield b"x"

    async def client(server: HttpServer) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await started.wait()
        assert len(sent) < 5
        await reader.readuntil(b"0\r\n\r\n")
        writer.close()

    with_server(client, handle=lambda _: StreamingResponse("text/plain", chunks()))


def test_stopping_server_completes_in_flight_requests() -> None:
    async def client(server: HttpServer) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        idle = (await asyncio.open_connection("127.0.0.1", 80))[1]
        writer.write(b"GET /slow HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(0.1)
        await server.stop(drain_timeout_s=5)
        received = await reader.read(-1)
        writer.close()
        idle.close()
        return received

    assert b"GET /slow?" in with_server(client)


def test_stopping_server_flushes_partly_sent_response() -> None:
    async def client(server: HttpServer) -> int:
        reader, writer = await asyncio.open_connection("127.0.0.1", 80, limit=1_000)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(0.1)
        stopping = asyncio.create_task(server.stop(drain_timeout_s=5))
        await asyncio.sleep(0.1)
        received = await reader.read(-1)
        await stopping
        writer.close()
        return len(received)

    assert with_server(client, handle=lambda _: text_response("x" * 1_000_000)) > 1_000_000


@pytest.mark.parametrize("path", ["a", "slow", "coming"])
def test_half_closed_client_gets_all_responses_before_close(path: str) -> None:
    """This also holds if the requests are still queued in the input scheduler when the client half-closes."""

    async def client(plain_server: HttpServer) -> tuple[str, float]:
        loop = asyncio.get_running_loop()
        server = HttpServer(echo_handler, OPTIONS, Scheduler(count().__next__, loop.call_soon))
        await server.listener.bind("127.0.0.1", 81)
        reader, writer = await asyncio.open_connection("127.0.0.1", 81)
        writer.write(f"GET /{path} HTTP/1.1\r\nHost: x\r\n\r\n".encode() * 3)
        writer.write_eof()
        start_s = loop.time()
        received = (await reader.read(-1)).decode()
        writer.close()
        await server.stop()
        return received, loop.time() - start_s

    received, elapsed_s = with_server(client)
    assert received.count(f"GET /{path}") == 3
    assert elapsed_s < 4


HOST = b"HTTP/1.1\r\nHost: x\r\n"


@pytest.mark.parametrize(
    ("raw_request", "uses_fast_path"),
    [
        (b"GET /a?b=%20 " + HOST + b"X:  1 2 \r\nY:\r\n\r\n", True),
        (b"POST /a " + HOST + b"Content-Length: 2\r\n\r\nhi", True),
        (b"POST /slow " + HOST + b"Content-Length: 2\r\n\r\nhi", True),
        (b"HEAD /a " + HOST + b"\r\n", False),
        (b"GET /a HTTP/1.0\r\nHost: x\r\n\r\n", False),
        (b"GET /a HTTP/1.1\r\n\r\n", False),
        (b"GET /a " + HOST + b"Host: y\r\n\r\n", False),
        (b"GET /a " + HOST + b"X : 1\r\n\r\n", False),
        (b"GET /a " + HOST + b"X: 1\r\n 2\r\n\r\n", False),
        (b"GET /a " + HOST + b"X: 1\n\r\n\r\n", False),
        (b"GET /a " + HOST + b"X: \x001\r\n\r\n", False),
        (b"GET /a " + HOST + b"Connection: close\r\n\r\n", True),
        (b"GET /a " + HOST + b"Connection: Keep-Alive\r\n\r\n", True),
        (b"GET /a " + HOST + b"Connection: close, x\r\n\r\n", False),
        (b"POST /a " + HOST + b"Content-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", False),
        (b"POST /a " + HOST + b"Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", False),
        (b"POST /a " + HOST + b"Content-Length: +2\r\n\r\nhi", False),
        (b"POST /a " + HOST + b"Content-Length: 2\r\n\r\nhi" + b"GET /b " + HOST + b"\r\n", False),
        (b"POST /a " + HOST + b"Content-Length: 2\r\n\r\nh", False),
    ],
)
def test_fast_path_gives_same_response_as_h11(raw_request: bytes, uses_fast_path: bool) -> None:
    assert (SimpleRequestParser(1000).parse(raw_request) is not None) == uses_fast_path
    assert send_and_read(raw_request)[0] == send_and_read(raw_request[:9], raw_request[9:])[0]


@pytest.mark.parametrize("path", [b"/a", b"/slow", b"/coming"])
def test_fast_path_closes_the_connection_on_request(path: bytes) -> None:
    received, elapsed_s = send_and_read(b"GET %b %bConnection: Close\r\n\r\n" % (path, HOST))
    assert received.count("Connection: close") == 1 and elapsed_s < OPTIONS.keep_alive_s


def test_cached_headers_still_check_content_length() -> None:
    parser = SimpleRequestParser(1000)
    raw_request = b"POST /a " + HOST + b"Content-Length: 2\r\n\r\n"
    for path, body, uses_fast_path in [
        ("/a", b"hi", True),
        ("/b", b"ho", True),
        ("/a", b"h", False),
        ("/a", b"hi!", False),
    ]:
        parsed = parser.parse(raw_request.replace(b"/a", path.encode()) + body)
        assert parsed == (("POST", path, {"host": "x", "content-length": "2"}, body) if uses_fast_path else None)


def test_client_does_not_reuse_connection_closed_by_server() -> None:
    async def exchange() -> list[int]:
        server = HttpServer(echo_handler, OPTIONS)
        await server.listener.bind("127.0.0.1", 80)
        client = HttpClient("127.0.0.1", 80)
        statuses = []
        for pause_s in (0, OPTIONS.keep_alive_s + 1, 0):
            await asyncio.sleep(pause_s)
            statuses.append((await client.request("GET", "/a", {})).status)
        await client.close()
        await server.stop()
        return statuses

    simulation = Simulation()
    assert simulation.run(simulation.boot("10.0.0.1"), exchange()) == [200, 200, 200]


def test_invalid_header_error_does_not_leak_value() -> None:
    with pytest.raises(ValueError, match=r"contains a line break: \['authorization'\]$"):
        encode_head("GET / HTTP/1.1", [("host", "a"), ("authorization", "Bearer secret\n")])


@pytest.mark.parametrize(("path", "status"), [("/", 413), ("/upload", 403)])
def test_client_that_sends_all_of_a_refused_body_gets_the_response(path: str, status: int) -> None:
    """This uses real sockets, because closing one with unread input resets the connection."""

    def upload(port: int) -> int:
        with closing(HTTPConnection("127.0.0.1", port, timeout=scaled(60))) as connection:
            connection.request("PUT", path, bytes(8 << 20))
            return connection.getresponse().status

    async def run() -> int:
        options = replace(
            OPTIONS,
            request_timeout_s=60,
            max_body_bytes_by_path={"/upload": 16 << 20},
            authorize_upload=lambda request: text_response("denied", HTTPStatus.FORBIDDEN),
        )
        server = HttpServer(echo_handler, options)
        await server.listener.bind("127.0.0.1", 0)
        try:
            return await asyncio.to_thread(upload, server.listener.port)
        finally:
            await server.stop()

    assert asyncio.run(run()) == status
