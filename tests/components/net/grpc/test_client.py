"""Tests for Quorate's gRPC client against its gRPC server, on every supported event loop."""

from __future__ import annotations

import asyncio
import itertools
import json
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import uvloop

from quorate.net.grpc.api import Call, Method, ServerOptions, StreamHandler, StreamingMethod, UnaryMethod
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.client.connection import ClientConnection
from quorate.net.grpc.server.connection import ServerConnection
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.grpc.status import Code, GrpcError, NotSentError
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import RequestReceived
from quorate.net.http2.flow_control import ResponseTemplate
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from quorate.net.server.errors import ContainedError
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.event_loops import LOCALHOST, LoopFactory, on_every_loop, run
from tests.support.net.grpc_echo_service import EchoService

ECHO = "/test.Echo/Echo"
KEEP = "/test.Echo/Keep"
BIDI = "/test.Echo/Bidi"


class Pair:
    """An echo server and a client connected to it, on the same event loop."""

    def __init__(self, options: ServerOptions | None = None) -> None:
        self.service = EchoService()
        self.server = GrpcServer(self.service.methods(), options or ServerOptions(drain_timeout_s=1))
        self.client: Channel

    async def start(self) -> None:
        await self.server.start(LOCALHOST, 0)
        self.client = Channel(LOCALHOST, self.server.listener.port)
        await self.client.connect()

    async def wait_for_event(self, event_name: str) -> None:
        """Wait until the service has recorded the named event."""
        events = self.service.events
        await until(lambda: not events.empty() and events.get()[0] == event_name)


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 (there is no event to wait for)
        await asyncio.sleep(0.001)


@asynccontextmanager
async def pair(options: ServerOptions | None = None) -> AsyncIterator[Pair]:
    created = Pair(options)
    await created.start()
    yield created
    await created.client.close()
    await created.server.stop()
    assert created.server.connection_count() == 0


async def expect_error(client: Channel, path: str, message: bytes, timeout_s: float | None = None) -> GrpcError:
    with pytest.raises(GrpcError) as raised:
        await client.unary(path, message, timeout_s)
    return raised.value


@on_every_loop
def test_unary_and_streaming_calls(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair() as endpoints:
            client = endpoints.client
            assert await client.unary(ECHO, b"hello") == b"hello"
            assert await client.unary("/test.Echo/Later", b"later", timeout_s=5) == b"later"

            join = client.stream("/test.Echo/Join")
            for word in (b"one", b"", b"two"):
                join.send(word)
            join.half_close()
            assert [message async for message in join] == [b"onetwo"]

            repeat = client.stream("/test.Echo/Repeat")
            repeat.send_last(b"3 x")
            assert [message async for message in repeat] == [b"x"] * 3

            bidi = client.stream(BIDI)
            for number in range(10):
                bidi.send(b"%d" % number)
                assert await bidi.receive() == b"%d" % number
            bidi.half_close()
            assert await bidi.receive() is None
            assert await bidi.receive() is None
            (connection,) = endpoints.server._connections
            assert not connection._half_closed_streams, "the client half-closed all of these streams"

    run(build, work())


@on_every_loop
def test_errors_carry_code_and_message(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair() as endpoints:
            error = await expect_error(endpoints.client, "/test.Echo/Fail", "11 schön 100 %".encode())
            assert (error.code, error.message) == (Code.OUT_OF_RANGE, "schön 100 %")
            assert not isinstance(error, NotSentError)
            stream = endpoints.client.stream(BIDI)
            stream.send(b"1")
            stream.send(b"fail")
            stream.send(b"nobody hears this")
            assert await stream.receive() == b"1"
            with pytest.raises(GrpcError, match="ABORTED: as you say"):
                await stream.receive()

    run(build, work())


@on_every_loop
def test_metadata_and_timeout_reach_the_service(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair() as endpoints:
            response = await endpoints.client.unary(
                "/test.Echo/Metadata", b"", 5.0, [("token", "secret"), ("token", "b")]
            )
            metadata = json.loads(response)
            assert metadata["token"] == "secret, b"
            assert metadata["grpc-timeout"].endswith(("u", "m"))
            assert not endpoints.server.deadlines._slots, "a completed call must not stay in the deadline queue"

    run(build, work())


@on_every_loop
def test_a_deadline_ends_the_call_on_both_sides(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair() as endpoints:
            error = await expect_error(endpoints.client, KEEP, b"", timeout_s=0.1)
            assert error.code is Code.DEADLINE_EXCEEDED
            assert not isinstance(error, NotSentError)
            await endpoints.wait_for_event("over")
            assert endpoints.service.held_calls[0].is_done

    run(build, work())


@on_every_loop
def test_server_enforces_deadline_independently_of_client(build: LoopFactory) -> None:
    """The client sends the deadline only as metadata and would otherwise wait forever."""

    async def work() -> None:
        async with pair() as endpoints:
            with pytest.raises(GrpcError, match="DEADLINE_EXCEEDED: context deadline exceeded"):
                await endpoints.client.unary(KEEP, b"", metadata=[("grpc-timeout", "50m")])
            await endpoints.wait_for_event("over")
            stream = endpoints.client.stream(BIDI, metadata=[("grpc-timeout", "50m")])
            stream.send(b"1")
            assert await stream.receive() == b"1"
            with pytest.raises(GrpcError, match="DEADLINE_EXCEEDED"):
                await stream.receive()
            await endpoints.wait_for_event("closed")
            with pytest.raises(GrpcError, match="INTERNAL: malformed grpc-timeout"):
                await endpoints.client.unary(ECHO, b"", metadata=[("grpc-timeout", "soon")])

    run(build, work())


@on_every_loop
def test_a_cancelled_task_cancels_its_call(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair() as endpoints:
            task = asyncio.ensure_future(endpoints.client.unary(KEEP, b""))
            await endpoints.wait_for_event("kept")
            task.cancel()
            await endpoints.wait_for_event("over")
            stream = endpoints.client.stream(BIDI)
            stream.send(b"1")
            assert await stream.receive() == b"1"
            stream.cancel()
            with pytest.raises(GrpcError, match="CANCELLED"):
                await stream.receive()
            await endpoints.wait_for_event("closed")
            (connection,) = endpoints.server._connections
            assert not connection._half_closed_streams

    run(build, work())


@on_every_loop
def test_small_requests_can_total_more_than_connection_window(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair() as endpoints:
            message = bytes(15_000)
            for _ in range(7):
                responses = await asyncio.gather(*(endpoints.client.unary(ECHO, message, 20) for _ in range(100)))
                assert responses == [message] * 100

    run(build, work())


@on_every_loop
def test_calls_over_stream_limit_wait_or_fail_as_not_sent(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair(ServerOptions(max_streams=2, drain_timeout_s=1)) as endpoints:
            responses = await asyncio.gather(*(endpoints.client.unary(ECHO, b"%d" % number) for number in range(20)))
            assert responses == [b"%d" % number for number in range(20)]
            streams = [endpoints.client.stream(BIDI) for _ in range(2)]
            with pytest.raises(NotSentError, match="UNAVAILABLE"):
                endpoints.client.stream(BIDI)
            error = await expect_error(endpoints.client, ECHO, b"", timeout_s=0.05)
            assert isinstance(error, NotSentError)
            assert error.code is Code.DEADLINE_EXCEEDED
            waiting = asyncio.ensure_future(endpoints.client.unary(ECHO, b"waits"))
            await asyncio.sleep(0)
            streams[0].cancel()
            assert await waiting == b"waits"

    run(build, work())


@on_every_loop
def test_connection_refused_raises_not_sent_error(build: LoopFactory) -> None:
    async def work() -> None:
        client = Channel(LOCALHOST, 1)
        with pytest.raises(NotSentError, match="UNAVAILABLE: cannot connect to"):
            await client.connect()
        assert isinstance(await expect_error(client, ECHO, b""), NotSentError)

    run(build, work())


@on_every_loop
def test_lost_connection_gives_unknown_outcome_and_allows_reconnect(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair(ServerOptions(drain_timeout_s=0.01)) as endpoints:
            client = endpoints.client
            call = asyncio.ensure_future(client.unary(KEEP, b""))
            stream = client.stream(BIDI)
            await endpoints.wait_for_event("kept")
            for connection in list(endpoints.server._connections):
                connection.abort()
            for lost in (call, stream.receive()):
                with pytest.raises(GrpcError) as raised:
                    await lost
                assert raised.value.code is Code.UNAVAILABLE
                assert not isinstance(raised.value, NotSentError)
            await endpoints.wait_for_event("over")
            assert not client.is_connected
            assert isinstance(await expect_error(client, ECHO, b""), NotSentError)
            await client.connect()
            assert await client.unary(ECHO, b"again") == b"again"

    run(build, work())


@on_every_loop
def test_stopping_server_drains_in_flight_unary_calls(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair(ServerOptions(drain_timeout_s=10)) as endpoints:
            call = asyncio.ensure_future(endpoints.client.unary(KEEP, b""))
            await endpoints.wait_for_event("kept")
            stopping = asyncio.ensure_future(endpoints.server.stop())
            await until(lambda: not endpoints.client.is_connected)
            assert isinstance(await expect_error(endpoints.client, ECHO, b""), NotSentError)
            endpoints.service.held_calls[0].reply(b"at last")
            assert await call == b"at last"
            await stopping

    run(build, work())


@on_every_loop
def test_stopping_server_does_not_wait_for_streams(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair(ServerOptions(drain_timeout_s=1000)) as endpoints:
            streams = [endpoints.client.stream(path) for path in (BIDI, BIDI, "/test.Echo/Flood")]
            streams[0].send(b"1")
            assert await streams[0].receive() == b"1"
            await endpoints.server.stop()
            for stream in streams:
                with pytest.raises(GrpcError, match="UNAVAILABLE: the server is stopping"):
                    await stream.receive()
            assert endpoints.service.events.queue.count(("closed", b"_Bidi")) == 2

    run(build, work())


@pytest.mark.integration
@on_every_loop
def test_large_messages_both_ways(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair(ServerOptions(max_message_bytes=8 << 20, max_unread_bytes=1 << 20)) as endpoints:
            message = bytes(range(256)) * (5 << 12)
            assert await endpoints.client.unary(ECHO, message) == message
            stream = endpoints.client.stream(BIDI)
            for _ in range(3):
                stream.send(message)
                assert await stream.receive() == message
            stream.cancel()

    run(build, work())


@on_every_loop
def test_slow_reader_applies_backpressure_to_service(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair() as endpoints:
            stream = endpoints.client.stream("/test.Echo/Flood")
            stream.send_last(b"3000")
            await endpoints.wait_for_event("full")
            assert await endpoints.client.unary(ECHO, b"others go on") == b"others go on"
            sizes = [len(message) async for message in stream]
            assert sizes == [10_000] * 3000

    run(build, work())


@on_every_loop
def test_responses_of_one_loop_iteration_are_sent_in_one_write(build: LoopFactory) -> None:
    """This is the case for calls that wait for the same event, such as the commit of one batch."""

    async def work() -> None:
        waiting: list[Call] = []
        server = GrpcServer(
            {"/a.B/C": UnaryMethod(lambda call, _: waiting.append(call))}, ServerOptions(drain_timeout_s=1)
        )
        await server.start(LOCALHOST, 0)
        client = Channel(LOCALHOST, server.listener.port)
        await client.connect()
        calls = [asyncio.ensure_future(client.unary("/a.B/C", b"")) for _ in range(50)]
        await until(lambda: len(waiting) == 50)
        (connection,) = server._connections
        transport = connection._transport
        assert transport is not None
        written: list[int] = []
        connection._transport = WriteSpy(transport, written)  # type: ignore[assignment]
        for call in waiting:
            call.reply(b"x")
        assert await asyncio.gather(*calls) == [b"x"] * 50
        assert len(written) == 1
        connection._transport = transport
        await client.close()
        await server.stop()

    run(build, work())


class BuggyHandler(StreamHandler):
    """A stream handler that raises an exception in `on_writable`."""

    def on_message(self, message: bytes) -> None: ...

    def on_half_close(self) -> None: ...

    def on_writable(self) -> None:
        raise ZeroDivisionError("a mistake")

    def on_close(self) -> None: ...


def test_handler_exception_does_not_affect_other_clients() -> None:
    async def work() -> None:
        errors: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["exception"]))
        waiting: dict[str, Call] = {}

        def open_buggy_stream(call: Call) -> StreamHandler:
            waiting["trap"] = call
            return BuggyHandler()

        methods: dict[str, Method] = {
            "/a.B/Trap": StreamingMethod(open_buggy_stream),
            "/a.B/C": UnaryMethod(lambda call, _: waiting.update(good=call)),
        }
        server = GrpcServer(methods, ServerOptions(drain_timeout_s=1))
        await server.start(LOCALHOST, 0)
        clients = [Channel(LOCALHOST, server.listener.port) for _ in range(2)]
        for client in clients:
            await client.connect()
        clients[0].stream("/a.B/Trap")
        response = asyncio.ensure_future(clients[1].unary("/a.B/C", b""))
        await until(lambda: len(waiting) == 2)
        waiting["trap"].send(bytes(100_000))
        assert waiting["trap"].unsent_bytes() > 100_000
        waiting["good"].reply(b"unharmed")
        assert await response == b"unharmed"
        (reported,) = errors
        assert isinstance(reported, ContainedError) and str(reported.__cause__) == "a mistake"
        for client in clients:
            await client.close()
        await server.stop()

    asyncio.run(work())


class WriteSpy:
    """Wraps a transport and records the size of each write."""

    def __init__(self, transport: asyncio.Transport, written: list[int]) -> None:
        self._transport = transport
        self._written = written

    def write(self, data: bytes) -> None:
        self._written.append(len(data))
        self._transport.write(data)


@on_every_loop
def test_data_for_cancelled_calls_does_not_leak_window(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair() as endpoints:
            for _ in range(30):
                stream = endpoints.client.stream("/test.Echo/Flood")
                stream.send_last(b"1000")
                assert await stream.receive() == bytes(10_000)
                stream.cancel()
            assert await endpoints.client.unary(ECHO, bytes(2_000_000), 20) == bytes(2_000_000)

    run(build, work())


def test_stopped_server_does_not_admit_connections() -> None:
    """This can happen to a connection with a slow TLS handshake."""

    async def work() -> None:
        async with pair() as endpoints:
            await endpoints.server.stop()
            assert not endpoints.server.admit(ServerConnection(endpoints.server))

    asyncio.run(work())


# --- misbehaving servers ---------------------------------------------------------------------


class ScriptedServer(asyncio.Protocol):
    """An HTTP/2 server that responds to every call by running `steps`."""

    def __init__(self, steps: Callable[[Http2Connection, int], None]) -> None:
        self.http2 = Http2Connection(Role.SERVER, Http2Limits())
        self.steps = steps
        self.transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.transport.write(self.http2.take_output())

    def data_received(self, data: bytes) -> None:
        for event in self.http2.receive(data, 0.0):
            if isinstance(event, RequestReceived):
                self.steps(self.http2, event.stream_id)
        self.transport.write(self.http2.take_output())


OK_HEADERS = encode_headers([(":status", "200"), ("content-type", "application/grpc")])
OK_STATUS = encode_headers([("grpc-status", "0")])
MESSAGE = b"\0\0\0\0\1x"


def respond_with(
    data: bytes, trailers: bytes = OK_STATUS, headers: bytes = OK_HEADERS
) -> Callable[[Http2Connection, int], None]:
    return lambda http2, stream_id: http2.send_response(stream_id, ResponseTemplate(headers, trailers), data)


@pytest.mark.parametrize(
    ("steps", "error"),
    [
        pytest.param(
            respond_with(MESSAGE[:3]), "INTERNAL: the response ended in the middle of a message", id="half a message"
        ),
        pytest.param(respond_with(b""), "INTERNAL", id="no message"),
        pytest.param(respond_with(MESSAGE * 2), "INTERNAL", id="two messages"),
        pytest.param(respond_with(b"\7\0\0\0\0"), "INTERNAL", id="invalid message prefix"),
        pytest.param(respond_with(MESSAGE, encode_headers([("server", "rude")])), "INTERNAL", id="no status"),
        pytest.param(respond_with(MESSAGE, encode_headers([("grpc-status", "what")])), "UNKNOWN", id="invalid status"),
        pytest.param(respond_with(b"<html>", headers=encode_headers([(":status", "200")])), "UNKNOWN", id="a web page"),
        pytest.param(
            respond_with(b"<html>", headers=encode_headers([(":status", "503")])), "UNAVAILABLE", id="a proxy's 503"
        ),
        pytest.param(lambda http2, stream_id: http2.reset(stream_id, ErrorCode.CANCEL), "CANCELLED", id="CANCEL"),
        pytest.param(
            lambda http2, stream_id: http2.reset(stream_id, ErrorCode.REFUSED_STREAM), "not sent", id="REFUSED_STREAM"
        ),
    ],
)
def test_invalid_responses_raise_errors(steps: Callable[[Http2Connection, int], None], error: str) -> None:
    async def work() -> None:
        server = await asyncio.get_running_loop().create_server(lambda: ScriptedServer(steps), LOCALHOST, 0)
        client = Channel(LOCALHOST, server.sockets[0].getsockname()[1])
        await client.connect()
        raised = await expect_error(client, ECHO, b"", timeout_s=10)
        description = f"not sent: {raised}" if isinstance(raised, NotSentError) else str(raised)
        assert description.startswith(error)
        await client.close()
        server.close()

    asyncio.run(work())


@pytest.mark.integration
def test_queued_call_fails_as_not_sent_when_connection_is_lost() -> None:
    """The server stops reading in the middle of a large message, so the next call stays queued in the client."""

    class NonReadingServer(asyncio.Protocol):
        """Advertises large flow-control windows and never reads."""

        def connection_made(self, transport: Any) -> None:
            created.append(transport)
            windows = Http2Limits(stream_window_bytes=64 << 20, connection_window_bytes=64 << 20)
            transport.write(Http2Connection(Role.SERVER, windows).take_output())
            transport.pause_reading()

    async def work() -> None:
        server = await asyncio.get_running_loop().create_server(NonReadingServer, LOCALHOST, 0)
        client = Channel(LOCALHOST, server.sockets[0].getsockname()[1])
        await client.connect()
        large = asyncio.ensure_future(client.unary(ECHO, bytes(32 << 20)))
        await asyncio.sleep(0)
        await until(lambda: client._connection is not None and client._connection._is_write_paused)
        small = asyncio.ensure_future(client.unary(ECHO, b""))
        await asyncio.sleep(0)
        created[0].abort()
        results = await asyncio.gather(large, small, return_exceptions=True)
        assert [type(result) for result in results] == [GrpcError, NotSentError]
        server.close()

    created: list[Any] = []
    asyncio.run(work())


def test_connect_to_non_http2_server_raises_not_sent_error() -> None:
    class Http1Server(asyncio.Protocol):
        """Sends an HTTP/1.1 error response to every new connection."""

        def connection_made(self, transport: Any) -> None:
            transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    async def work() -> None:
        server = await asyncio.get_running_loop().create_server(Http1Server, LOCALHOST, 0)
        with pytest.raises(NotSentError):
            await Channel(LOCALHOST, server.sockets[0].getsockname()[1]).connect()
        server.close()

    asyncio.run(work())


# --- simulation ------------------------------------------------------------------------------


def simulated_run(seed: int) -> tuple[list[str], str]:
    """Simulate a server and two clients with a temporary partition.

    Return the clients' results and the trace digest.
    """
    simulation = Simulation(seed)
    seen: list[str] = []
    service = EchoService()

    async def serve() -> None:
        server = GrpcServer(service.methods(), ServerOptions())
        await server.start("10.0.0.1", 2379)

    async def run_client(name: str) -> None:
        loop = asyncio.get_running_loop()
        client = Channel("10.0.0.1", 2379)
        for number in range(40):
            try:
                await client.connect()
                response = await client.unary("/test.Echo/Later", b"%d" % number, timeout_s=0.5)
                seen.append(f"{loop.time():.9f} {name} {response.decode()}")
            except GrpcError as error:
                seen.append(f"{loop.time():.9f} {name} {error}")
            await asyncio.sleep(0.1)
        await client.close()

    simulation.run(simulation.boot("10.0.0.1"), serve())
    tasks = [simulation.start(simulation.boot(host), run_client(host)) for host in ("10.0.0.2", "10.0.0.3")]
    simulation.after(1, simulation.network.cut, "10.0.0.1", "10.0.0.2")
    simulation.after(3, simulation.network.heal, "10.0.0.1", "10.0.0.2")
    simulation.step_while(lambda: not all(task.done() for task in tasks))
    return seen, simulation.digest()


def test_keep_alive_detects_dead_server() -> None:
    simulation = Simulation()

    async def serve() -> None:
        await GrpcServer(EchoService().methods(), ServerOptions()).start("10.0.0.1", 2379)

    async def watch() -> None:
        client = Channel("10.0.0.1", 2379)
        await client.connect()
        stream = client.stream(BIDI)
        stream.send(b"1")
        assert await stream.receive() == b"1"
        # An idle connection stays open as long as pings are acknowledged.
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(stream.receive(), 100)
        simulation.kill("10.0.0.1", power_loss=True)
        with pytest.raises(GrpcError, match="UNAVAILABLE"):
            await asyncio.wait_for(stream.receive(), 25)

    simulation.run(simulation.boot("10.0.0.1"), serve())
    simulation.run(simulation.boot("10.0.0.2"), watch())


@on_every_loop
def test_concurrent_connects_share_one_connection(build: LoopFactory) -> None:
    async def work() -> None:
        async with pair() as endpoints:
            await endpoints.client.close()
            await until(lambda: endpoints.server.connection_count() == 0)
            await asyncio.gather(endpoints.client.connect(), endpoints.client.connect())
            assert endpoints.server.connection_count() == 1

    run(build, work())


def test_simulated_run_is_deterministic(monkeypatch: pytest.MonkeyPatch) -> None:
    first, other = simulated_run(1), simulated_run(2)
    with monkeypatch.context() as slow_machine:
        slow_machine.setattr("time.perf_counter", itertools.count(0.0).__next__)
        again = simulated_run(1)
    assert first == again
    assert first != other
    assert any("DEADLINE_EXCEEDED" in line for line in first[0])
    assert first[0][-1].endswith(" 39")


@pytest.mark.parametrize("iterations", range(6))
def test_cancelled_connect_writes_nothing_to_its_closed_transport(iterations: int) -> None:
    """uvloop closes the transport without calling `connection_lost`, and raises an error for a later write."""

    async def work() -> None:
        loop, errors = asyncio.get_running_loop(), list[object]()
        loop.set_exception_handler(lambda _, context: errors.append(context))
        with socket.create_server((LOCALHOST, 0)) as listener:
            connecting = loop.create_task(loop.create_connection(ClientConnection, *listener.getsockname()))
            for _ in range(iterations):
                await asyncio.sleep(0)
            if not connecting.cancel():
                connecting.result()[1].abort()
            await asyncio.sleep(0.01)
        assert not errors

    run(uvloop.new_event_loop, work())
