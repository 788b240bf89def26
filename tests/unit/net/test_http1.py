"""HTTP/1.1 for servers, over simulated sockets.

Bounds of time and size where each answer closes its connection are tried in tests/unit/node/admin/test_server.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from http import HTTPStatus
from itertools import count
from typing import TypeVar

import pytest

from quorate.net.http1.client import HttpClient
from quorate.net.http1.fast_path import PlainReader, write_head
from quorate.net.http1.messages import Answer, Answering, Coming, Request, Stream, text_answer
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.server.input_scheduler import Turns
from quorate.simulation.runtime.scheduler import Simulation

T = TypeVar("T")
OPTIONS = HttpOptions(max_connections=4, max_body_bytes=100_000, keep_alive_s=5.0)


def answer(request: Request) -> Answering:
    """What it was asked; slowly, or as a stream, if the path says so."""
    told = f"{request.method} {request.path}?{request.query} {request.headers.get('x', '')} {request.body.decode()};"

    async def wait() -> Stream:
        await asyncio.sleep(1)

        async def chunks() -> AsyncIterator[bytes]:
            yield told.encode()

        return Stream("text/plain", chunks())

    if request.path == "/coming":
        coming = Coming()
        asyncio.get_running_loop().call_later(1, coming.tell, text_answer(told))
        return coming
    return wait() if request.path == "/slow" else text_answer(told)


def said_to(*parts: bytes) -> tuple[str, float]:
    """All that comes back until the server closes, and after how many seconds that is."""

    async def exchange() -> tuple[str, float]:
        server = HttpServer(answer, OPTIONS)
        await server.start("127.0.0.1", 80)
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        for part in parts:
            writer.write(part)
            await asyncio.sleep(0.1)
        back = (await reader.read(-1)).decode()
        writer.close()
        await server.stop()
        return back, loop.time() - began_s

    simulation = Simulation()
    return simulation.run(simulation.boot("10.0.0.1"), exchange())


def test_a_connection_serves_one_request_after_another() -> None:
    asked = b"GET /a?b=c HTTP/1.1\r\nHost: x\r\nX: 1\r\nX: 2\r\n\r\n"
    back, ended_s = said_to(asked, b"POST /d HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi")
    assert back.count("HTTP/1.1 200") == 2
    assert "GET /a?b=c 1, 2 ;" in back and "POST /d?  hi;" in back
    assert OPTIONS.keep_alive_s <= ended_s < OPTIONS.keep_alive_s + 1


def test_requests_that_are_sent_ahead_are_answered_in_their_order() -> None:
    paths = ("1", "slow", "3", "coming", "5")
    back, _ = said_to(b"".join(b"GET /%b HTTP/1.1\r\nHost: x\r\n\r\n" % path.encode() for path in paths))
    places = [back.index(f"/{path}?") for path in paths]
    assert places == sorted(places) and back.count("HTTP/1.1 200") == 5


def test_pipelined_head_request_with_an_unknown_version_is_refused() -> None:
    back, _ = said_to(b"GET /1 HTTP/1.1\r\nHost: x\r\n\r\nHEAD /2 HTTP/2.0\r\nHost: x\r\n\r\n")
    assert "HTTP/1.1 200" in back and "HTTP/1.1 400" in back


def test_request_timeout_on_a_closing_connection_aborts_it() -> None:
    """The client has half-closed and does not read, so the transport cannot finish closing."""

    async def exchange() -> None:
        server = HttpServer(answer, OPTIONS)
        await server.start("127.0.0.1", 80)
        _, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n")
        await asyncio.sleep(1)
        (connection,) = server.connections
        assert connection._transport is not None
        connection._transport.write(bytes(20_000_000))
        connection._transport.close()
        await asyncio.sleep(OPTIONS.request_s)
        assert not server.connections
        writer.close()
        await server.stop()

    simulation = Simulation()
    simulation.run(simulation.boot("10.0.0.1"), exchange())


def test_an_answer_that_is_told_later_lets_the_next_request_in() -> None:
    plain = b"POST /coming HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n"
    pieces = (plain + b"hi", b"GET /ahead HTTP/1.1\r\nHost: x\r\n\r\n", plain, b"ho")
    back, ended_s = said_to(*pieces)
    places = [back.index(told) for told in ("hi;", "/ahead?", "ho;")]
    assert places == sorted(places) and back.count("HTTP/1.1 200") == 3
    assert ended_s >= 2 + OPTIONS.keep_alive_s


def test_an_answer_that_is_told_to_nobody_harms_nobody() -> None:
    coming = Coming()

    async def client(server: HttpServer) -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(0.1)
        writer.transport.abort()
        await asyncio.sleep(0.1)
        assert not server.connections
        coming.tell(text_answer("late"))

    with_server(client, handle=lambda _: coming)


def test_a_body_in_a_thousand_pieces_is_refused() -> None:
    head = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    back, _ = said_to(head + b"1\r\na\r\n" * 10_000)
    assert back.startswith(f"HTTP/1.1 {HTTPStatus.BAD_REQUEST.value}") and "too many pieces" in back
    assert said_to(head + (b"400\r\n" + b"a" * 1024 + b"\r\n") * 50 + b"0\r\n\r\n")[0].startswith("HTTP/1.1 200")


def test_a_client_that_waits_for_leave_gets_it() -> None:
    head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n"
    back, _ = said_to(head, b"hi")
    assert back.startswith("HTTP/1.1 100") and "HTTP/1.1 200" in back


def test_a_crowd_of_silent_clients_drives_out_silent_ones_only() -> None:
    asked = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"

    async def client(server: HttpServer) -> None:
        """The others ask once, and then no more."""
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        crowd = []
        for _ in range(3 * OPTIONS.max_connections):
            writer.write(asked)
            assert b"HTTP/1.1 200" in await reader.readuntil(b"GET /?  ;")
            other, its_writer = await asyncio.open_connection("127.0.0.1", 80)
            its_writer.write(asked)
            await other.readuntil(b"GET /?  ;")
            crowd.append((other, its_writer))
        assert len(server.connections) == OPTIONS.max_connections
        for _, its_writer in (*crowd, (reader, writer)):
            its_writer.transport.abort()

    with_server(client)


# --- clients that ask for more than they take ---------------------------------------------------


def with_server(
    client: Callable[[HttpServer], Awaitable[T]],
    options: HttpOptions = OPTIONS,
    handle: Callable[[Request], Answering] = answer,
) -> T:
    async def exchange() -> T:
        server = HttpServer(handle, options)
        await server.start("127.0.0.1", 80)
        try:
            return await client(server)
        finally:
            await server.stop()

    simulation = Simulation()
    return simulation.run(simulation.boot("10.0.0.1"), exchange())


def test_who_does_not_read_is_answered_no_further() -> None:
    """A thousand requests, each for a hundred times its size."""
    asked: list[str] = []

    def tell_much(request: Request) -> Answer:
        asked.append(request.path)
        return text_answer("x" * 4_000)

    async def client(server: HttpServer) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", 80, limit=1_000)
        requests = [b"GET /%d HTTP/1.1\r\nHost: x\r\n\r\n" % number for number in range(1_000)]
        writer.write(b"".join(requests[:500]))
        await asyncio.sleep(1)
        writer.write(b"".join(requests[500:]))
        await asyncio.sleep(1)
        before = len(asked)
        assert before < 300
        assert server.unsent._total_bytes < 200_000
        for _ in range(1_000):
            await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(4_000)
        assert asked == [f"/{number}" for number in range(1_000)]
        writer.close()

    with_server(client, handle=tell_much)


def test_bodies_that_never_end_give_way_to_others() -> None:
    """Nor does somebody suffer from them who only waits for an answer."""

    async def client(server: HttpServer) -> None:
        server.unsent.most_bytes = 150_000
        waiting, asking = await asyncio.open_connection("127.0.0.1", 80)
        asking.write(b"POST /slow HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi")
        await asyncio.sleep(0.1)
        head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 60000\r\n\r\n"
        clients = [await asyncio.open_connection("127.0.0.1", 80) for _ in range(4)]
        for _, writer in clients:
            writer.write(head + b"a" * 50_000)
            await asyncio.sleep(0.1)
        clients[3][1].write(b"a" * 10_000)
        assert (await clients[3][0].readline()).startswith(b"HTTP/1.1 200")
        assert (await waiting.readline()).startswith(b"HTTP/1.1 200")
        cut = [reader.at_eof() or reader.exception() is not None for reader, _ in clients]
        assert cut == [True, True, False, False]
        asking.close()
        for _, writer in clients:
            writer.close()

    with_server(client)


def test_a_client_that_has_closed_its_side_has_gone_where_the_options_say_so() -> None:
    """What it waited for may be held for it, as a lock is."""
    given_up = asyncio.Event()

    async def wait() -> Answer:
        try:
            await asyncio.sleep(60)
        finally:
            given_up.set()
        return text_answer("late")

    async def client(server: HttpServer) -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(1)
        assert not given_up.is_set()
        writer.write_eof()
        await asyncio.wait_for(given_up.wait(), 5)
        writer.close()

    with_server(client, replace(OPTIONS, answers_half_closed=False), lambda _: wait())


def test_a_stream_ends_though_nothing_of_it_was_taken() -> None:
    """What it held would stay for ever, as a watch does: a generator that has not begun cleans nothing up."""
    ready, ended = asyncio.Event(), asyncio.Event()

    async def chunks() -> AsyncIterator[bytes]:
        yield b"late"

    async def wait() -> Stream:
        await ready.wait()
        return Stream("text/plain", chunks(), ended=ended.set)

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


def test_a_stream_lets_others_in_between_although_all_of_it_is_there() -> None:
    """A client that takes megabytes at once is never waited for."""
    sent: list[int] = []
    has_begun = asyncio.Event()

    async def chunks() -> AsyncIterator[bytes]:
        for number in range(100):
            sent.append(number)
            has_begun.set()
            yield b"x"

    async def client(server: HttpServer) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await has_begun.wait()
        assert len(sent) < 5
        await reader.readuntil(b"0\r\n\r\n")
        writer.close()

    with_server(client, handle=lambda _: Stream("text/plain", chunks()))


def test_a_server_that_stops_still_answers_what_it_was_asked() -> None:
    async def client(server: HttpServer) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        idle = (await asyncio.open_connection("127.0.0.1", 80))[1]
        writer.write(b"GET /slow HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(0.1)
        await server.stop(drain_s=5)
        said = await reader.read(-1)
        writer.close()
        idle.close()
        return said

    assert b"GET /slow?" in with_server(client)


def test_an_answer_on_its_way_comes_whole_though_the_server_stops() -> None:
    async def client(server: HttpServer) -> int:
        reader, writer = await asyncio.open_connection("127.0.0.1", 80, limit=1_000)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(0.1)
        stopping = asyncio.create_task(server.stop(drain_s=5))
        await asyncio.sleep(0.1)
        said = await reader.read(-1)
        await stopping
        writer.close()
        return len(said)

    assert with_server(client, handle=lambda _: text_answer("x" * 1_000_000)) > 1_000_000


@pytest.mark.parametrize("path", ["a", "slow", "coming"])
def test_who_has_closed_his_side_is_answered_all_that_he_asked_and_then_left(path: str) -> None:
    """Also where it waits for its turn when he does."""

    async def client(plain_server: HttpServer) -> tuple[str, float]:
        loop = asyncio.get_running_loop()
        server = HttpServer(answer, OPTIONS, Turns(count().__next__, loop.call_soon))
        await server.start("127.0.0.1", 81)
        reader, writer = await asyncio.open_connection("127.0.0.1", 81)
        writer.write(f"GET /{path} HTTP/1.1\r\nHost: x\r\n\r\n".encode() * 3)
        writer.write_eof()
        began_s = loop.time()
        said = (await reader.read(-1)).decode()
        writer.close()
        await server.stop()
        return said, loop.time() - began_s

    said, took_s = with_server(client)
    assert said.count(f"GET /{path}") == 3
    assert took_s < 4


HOST = b"HTTP/1.1\r\nHost: x\r\n"


@pytest.mark.parametrize(
    ("asked", "is_plain"),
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
        (b"GET /a " + HOST + b"Connection: close\r\n\r\n", False),
        (b"POST /a " + HOST + b"Content-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", False),
        (b"POST /a " + HOST + b"Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", False),
        (b"POST /a " + HOST + b"Content-Length: +2\r\n\r\nhi", False),
        (b"POST /a " + HOST + b"Content-Length: 2\r\n\r\nhi" + b"GET /b " + HOST + b"\r\n", False),
        (b"POST /a " + HOST + b"Content-Length: 2\r\n\r\nh", False),
    ],
)
def test_a_request_in_one_piece_is_answered_as_h11_would(asked: bytes, is_plain: bool) -> None:
    assert (PlainReader(1000).read(asked) is not None) == is_plain
    assert said_to(asked)[0] == said_to(asked[:9], asked[9:])[0]


def test_headers_that_come_again_are_known_with_their_length() -> None:
    reader = PlainReader(1000)
    asked = b"POST /a " + HOST + b"Content-Length: 2\r\n\r\n"
    for path, body, is_plain in [("/a", b"hi", True), ("/b", b"ho", True), ("/a", b"h", False), ("/a", b"hi!", False)]:
        found = reader.read(asked.replace(b"/a", path.encode()) + body)
        assert found == (("POST", path, {"host": "x", "content-length": "2"}, body) if is_plain else None)


def test_a_client_does_not_use_a_connection_that_the_server_has_closed() -> None:
    async def exchange() -> list[int]:
        server = HttpServer(answer, OPTIONS)
        await server.start("127.0.0.1", 80)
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


def test_an_error_tells_no_secret() -> None:
    with pytest.raises(ValueError, match=r"a line break in it: \['authorization'\]$"):
        write_head("GET / HTTP/1.1", [("host", "a"), ("authorization", "Bearer secret\n")])
