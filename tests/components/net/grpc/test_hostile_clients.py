"""Tests that misbehaving or silent gRPC clients use bounded resources and do not affect other clients.

Most tests run on the simulated event loop, where long timeouts take no real time.
"""

from __future__ import annotations

import asyncio
import gzip
import os
import socket
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from typing import Any

import pytest
import uvloop
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.common.runtime.memory import REQUESTS, MemoryBudget
from quorate.net.grpc.api import Call, ServerOptions, UnaryMethod
from quorate.net.grpc.framing import encode_message
from quorate.net.grpc.server import connection, server
from quorate.net.grpc.server.call import ServerCall
from quorate.net.grpc.server.half_closed_streams import MAX_HALF_CLOSED_STREAMS
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http2 import frames
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import (
    DataReceived,
    PingAcknowledged,
    StreamReset,
)
from quorate.net.http2.limits import Http2Limits
from tests.support.event_loops import Recorder
from tests.support.gc_checks import count_instances, gc_disabled
from tests.support.net.grpc_echo_service import HOST, TIMEOUT_S, ServerThread
from tests.support.net.raw_grpc_clients import (
    BAD_HOST,
    EMPTY_SETTINGS,
    PORT,
    PREFACE,
    SERVER,
    SimulatedServer,
    bad_client,
    request_headers,
    settle,
    until,
)

# --- silent clients --------------------------------------------------------------------------

REQUEST_BUDGET = MemoryBudget().for_use(REQUESTS)


def test_incomplete_handshake_times_out() -> None:
    harness = SimulatedServer(ServerOptions(handshake_timeout_s=3))

    async def work() -> None:
        loop = asyncio.get_running_loop()
        for prefix in (b"", PREFACE[:10], PREFACE):
            start_s = loop.time()
            _, silent = await loop.create_connection(Recorder, SERVER, PORT)
            silent.transport.write(prefix)
            await silent.until_lost()
            assert 3 <= loop.time() - start_s < 4

    harness.run_bad_client(work)
    assert harness.server.counters.connections_dropped == 3


@pytest.mark.integration
def test_unreachable_client_is_disconnected() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            client.call("Bidi", b"1", half_close=False)
            client.call("Keep", b"1")
            client.write()
            await settle()
            assert not {"closed", "over"} & set(harness.drain_events())
            harness.simulation.network.cut(BAD_HOST, SERVER)
            harness.simulation.network.cut(SERVER, BAD_HOST)
            await asyncio.sleep(connection.MAX_SILENCE_S - 5)
            assert not harness.is_disconnected()
            await asyncio.sleep(20)
            assert harness.is_disconnected()
            assert {"closed", "over"} <= set(harness.drain_events())

    harness.run_bad_client(work)


@pytest.mark.integration
def test_idle_client_that_acknowledges_pings_stays_connected() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            client.call("Bidi", b"1", half_close=False)
            client.write()
            await asyncio.sleep(600)
            assert not client.lost.is_set()
            assert not harness.is_disconnected()

    harness.run_bad_client(work)


# --- clients that do not read ----------------------------------------------------------------


def test_stalled_client_is_dropped_if_service_ignores_backpressure() -> None:
    options = ServerOptions()
    harness = SimulatedServer(options)

    async def work() -> None:
        async with bad_client() as client:
            stream_id = client.call("Heedless", half_close=False)
            peak_bytes = 0
            for _ in range(100):
                client.http2.send_data(stream_id, encode_message(b"more"), False)
                client.write()
                await asyncio.sleep(0.1)
                if client.lost.is_set():
                    break
                peak_bytes = max(peak_bytes, harness.service.streamed_bytes - client.received_bytes)
            assert client.lost.is_set()
            assert options.max_unread_bytes < peak_bytes < 1.2 * options.max_unread_bytes

    harness.run_bad_client(work)
    assert harness.server.counters.connections_dropped == 1
    assert "closed" in harness.drain_events()


def test_unread_data_of_cancelled_calls_is_released() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            for _ in range(10):
                stream_id = client.call("Heedless", *[b""] * 20, half_close=False)
                client.write()
                await settle()
                client.http2.reset(stream_id, ErrorCode.CANCEL)
                client.write()
                await settle()
            assert not client.lost.is_set()
            assert harness.server.output_budget.used_bytes == 0

    harness.run_bad_client(work)


@pytest.mark.integration
def test_backpressure_bounds_unsent_bytes_for_stalled_client() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            client.call("Flood", b"100000")
            client.write()
            await asyncio.sleep(600)
            assert not client.lost.is_set()
            assert harness.service.streamed_bytes - client.received_bytes < 100_000

    harness.run_bad_client(work)


@gc_disabled()
def test_unsent_bytes_are_bounded_across_calls() -> None:
    options = ServerOptions()
    harness = SimulatedServer(options)

    async def work() -> None:
        async with bad_client() as client:
            streams = [client.call("Flood", half_close=False) for _ in range(300)]
            client.write()
            await settle()
            for stream_id in streams:
                client.http2.send_data(stream_id, encode_message(b"10"), True)
            client.write()
            await asyncio.sleep(60)
            unsent_bytes = harness.service.streamed_bytes - client.received_bytes
            assert 0 < unsent_bytes - options.max_unread_bytes <= 10_005
            client.consume()
            await until(lambda: client.statuses() == ["0"] * 300)
            assert client.received_bytes == 300 * 10 * 10_005
            assert count_instances(ServerCall) == 0

    harness.run_bad_client(work)


def test_client_not_reading_socket_uses_bounded_memory_and_is_dropped() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client(Http2Limits(stream_window_bytes=1 << 30, connection_window_bytes=1 << 30)) as client:
            client.call("Flood", b"1000000")
            client.call("Heedless", *[b""] * 30)
            client.write()
            client.transport.pause_reading()
            await settle()
            counters = harness.server.counters
            assert harness.service.streamed_bytes < counters.sent_bytes < 4 << 20
            received_bytes = counters.received_bytes
            client.call("Keep", bytes(10_000))
            client.write()
            await settle()
            assert counters.received_bytes - received_bytes < 10_000, "the server must stop reading this socket"
            await asyncio.sleep(connection.MAX_SILENCE_S + 20)
            assert harness.is_disconnected()
            assert harness.drain_events().count("closed") == 2

    harness.run_bad_client(work)


@pytest.mark.integration
def test_requests_are_deferred_until_client_reads_responses() -> None:
    options = ServerOptions()
    harness = SimulatedServer(options)

    async def work() -> None:
        async with bad_client() as client:
            large = bytes(1_500_000)
            for _ in range(20):
                client.call("Echo", large)
            client.write()
            await asyncio.sleep(60)
            assert 0 < harness.server.output_budget.used_bytes < options.max_unread_bytes + 2 * len(large)
            assert not client.lost.is_set()
            client.consume()
            await until(lambda: client.statuses() == ["0"] * 20)
            assert client.received_bytes == 20 * (len(large) + 5)

    harness.run_bad_client(work)


@gc_disabled()
def test_responses_are_deferred_until_earlier_ones_are_read() -> None:
    """All requests reach the service before the first response is produced."""
    options = ServerOptions()
    harness = SimulatedServer(options)

    async def work() -> None:
        async with bad_client() as client:
            for _ in range(100):
                client.call("Large", b"")
            client.write()
            await settle()
            assert 0 < harness.server.output_budget.used_bytes <= options.max_unread_bytes + 1_000_000
            client.consume()
            await until(lambda: client.statuses() == ["0"] * 100)
            assert client.received_bytes == 100 * 1_000_005
            assert count_instances(ServerCall) == 0

    harness.run_bad_client(work)


@gc_disabled()
def test_deferred_responses_are_discarded_on_cancel() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            calls = [client.call("Large", b"") for _ in range(100)]
            client.write()
            await settle()
            assert count_instances(ServerCall) > 0
            for stream_id in calls:
                client.http2.reset(stream_id, ErrorCode.CANCEL)
            client.write()
            await settle()
            assert count_instances(ServerCall) == 0
            client.consume()
            completed = len(client.statuses())
            client.call("Echo", b"goes on")
            client.write()
            await until(lambda: len(client.statuses()) == completed + 1)

    harness.run_bad_client(work)


# --- clients that send too much --------------------------------------------------------------


@pytest.mark.integration
def test_pending_request_bytes_are_bounded_per_connection() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            client.is_consuming = True
            for _ in range(60):
                client.call("Keep", bytes(1_000_000))
                client.write()
                await settle()
            assert len(harness.service.held_calls) < 60
            held_bytes = harness.server.request_budget.used_bytes
            bound_bytes = REQUEST_BUDGET.connection_limit_bytes + Http2Limits().connection_window_bytes
            assert REQUEST_BUDGET.connection_limit_bytes < held_bytes < bound_bytes
            client.http2.ping(b"you hear")
            client.write()
            await settle()
            assert PingAcknowledged(b"you hear") in client.events
            while len(client.statuses()) < 60:
                while harness.service.held_calls:
                    harness.service.held_calls.pop().reply(b"")
                await settle()
            assert harness.server.request_budget.used_bytes == 0

    harness.run_bad_client(work)


@pytest.mark.integration
def test_pending_request_bytes_are_bounded_across_connections() -> None:
    """The bound is the server-wide limit plus each connection's flow-control window."""
    harness = SimulatedServer()

    async def work() -> None:
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(bad_client()) for _ in range(6)]
            for client in clients:
                client.is_consuming = True
                for _ in range(30):
                    client.call("Keep", bytes(1_000_000))
                client.write()
                await settle()
            held_bytes = harness.server.request_budget.used_bytes
            bound_bytes = REQUEST_BUDGET.limit_bytes + len(clients) * Http2Limits().connection_window_bytes
            assert REQUEST_BUDGET.limit_bytes < held_bytes < bound_bytes < 6 * REQUEST_BUDGET.connection_limit_bytes
            completed = 0
            while completed < 180:
                while harness.service.held_calls:
                    harness.service.held_calls.pop().reply(b"")
                    completed += 1
                await settle()
            assert harness.server.request_budget.used_bytes == 0
            clients[0].call("Keep", bytes(1_000_000))
            clients[0].write()
            await until(lambda: harness.server.request_budget.used_bytes > 0)
        await until(lambda: harness.server.request_budget.used_bytes == 0)

    harness.run_bad_client(work)


@pytest.mark.integration
@pytest.mark.parametrize("half_close", [True, False], ids=["unanswered", "never ended"])
def test_full_request_budget_does_not_stall_another_client(half_close: bool) -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with AsyncExitStack() as stack:
            *attackers, client = [await stack.enter_async_context(bad_client()) for _ in range(4)]
            for attacker in attackers:
                for _ in range(20):
                    attacker.call("Keep", bytes(1_000_000), half_close=half_close)
                attacker.write()
                await settle()
            assert harness.server.request_budget.is_exceeded
            if not half_close:  # No service limits these requests.
                assert harness.server.output_budget.used_bytes >= harness.server.request_budget.used_bytes
            client.is_consuming = True
            for _ in range(10):
                client.call("Echo", bytes(1_500_000))
            compressed = gzip.compress(b"small")
            stream_id = client.http2.open_stream(request_headers("Echo", ("grpc-encoding", "gzip")), False)
            client.http2.send_data(stream_id, b"\x01" + len(compressed).to_bytes(4, "big") + compressed, True)
            client.write()
            await asyncio.sleep(30)
            assert client.statuses() == ["0"] * 11
            for attacker in attackers:
                attacker.transport.abort()
            await settle()
            assert harness.server.request_budget.used_bytes == harness.server.output_budget.used_bytes == 0

    harness.run_bad_client(work)


@pytest.mark.skipif("QUORATE_COMPILED" in os.environ, reason="methods of compiled classes cannot be patched")
def test_decompressed_bytes_are_bounded_per_flush() -> None:
    harness = SimulatedServer()
    decompressed_sizes = []
    flush = harness.server._flush

    def record_and_flush() -> None:
        decompressed_sizes.append(harness.server.decompressed_bytes)
        flush()

    harness.server._flush = record_and_flush  # type: ignore[method-assign]

    async def work() -> None:
        async with bad_client() as client:
            client.is_consuming = True
            large = gzip.compress(bytes(1_500_000), 9)
            compressed_message = b"\x01" + len(large).to_bytes(4, "big") + large
            for method in ("Keep", "Echo"):
                for _ in range(100):
                    stream_id = client.http2.open_stream(request_headers(method, ("grpc-encoding", "gzip")), False)
                    # Send the message in two parts, so that the first DATA frame is not a complete request.
                    client.http2.send_data(stream_id, compressed_message[:200], False)
                    client.http2.send_data(stream_id, compressed_message[200:], True)
            cancelled = client.http2.open_stream(request_headers("Keep", ("grpc-encoding", "gzip")), False)
            client.http2.send_data(cancelled, compressed_message, True)
            client.http2.reset(cancelled, ErrorCode.CANCEL)
            client.write()
            await settle()
            assert harness.server.request_budget.used_bytes < REQUEST_BUDGET.connection_limit_bytes + 3_000_000
            while len(client.statuses()) < 200:
                while harness.service.held_calls:
                    harness.service.held_calls.pop().reply(b"")
                await settle()
            assert client.statuses() == ["0"] * 200
            assert client.received_bytes == 100 * 1_500_005 + 100 * 5
            assert max(decompressed_sizes) < server.MAX_DECOMPRESSED_BYTES + 3_000_000
            assert not harness.connection._withheld_window_updates

    harness.run_bad_client(work)


@pytest.mark.integration
def test_partial_message_bytes_are_bounded() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            streams = [client.call("Bidi", half_close=False) for _ in range(160)]
            for stream_id in streams:
                client.http2.send_data(stream_id, encode_message(bytes(1_000_000))[:900_000], False)
                client.write()
            await asyncio.sleep(60)
            assert set(client.statuses()) == {"8"}
            held_bytes = 900_000 * (len(streams) - len(client.statuses()))
            assert held_bytes <= harness.server.output_budget.connection_limit_bytes
            for stream_id in streams:
                client.http2.reset(stream_id, ErrorCode.CANCEL)
            client.write()
            await settle()
            assert harness.server.output_budget.used_bytes == 0
            assert not client.lost.is_set()

    harness.run_bad_client(work)


@pytest.mark.integration
def test_header_bytes_of_open_calls_are_bounded() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            block = request_headers("Bidi", ("token", "x" * 30_000))
            streams = [client.http2.open_stream(block, False) for _ in range(900)]
            client.write()
            await settle()
            max_calls = REQUEST_BUDGET.connection_limit_bytes // 30_000
            opened_calls = harness.drain_events().count("opened")
            assert 0.95 * max_calls < opened_calls <= max_calls
            assert client.statuses() == ["8"] * (900 - opened_calls)
            for stream_id in streams:
                client.http2.reset(stream_id, ErrorCode.CANCEL)
            client.call("Echo", b"")
            client.write()
            await until(lambda: client.statuses()[-1] == "0")
            for _ in streams:
                client.http2.open_stream(block, False)
            client.write()
            await settle()
            assert harness.drain_events().count("opened") == opened_calls, "the whole limit must be available again"

    harness.run_bad_client(work)


def test_excess_half_closed_streams_are_reset() -> None:
    harness = SimulatedServer(ServerOptions(max_streams=1000))

    async def work() -> None:
        async with bad_client() as client:
            for _ in range(10):
                for _ in range(90):
                    client.call("Nothing", half_close=False)
                client.write()
                await settle()
            assert client.statuses() == ["12"] * 900
            assert client.http2.open_stream_count == MAX_HALF_CLOSED_STREAMS
            assert sum(isinstance(event, StreamReset) for event in client.events) == 800

    harness.run_bad_client(work)


def test_messages_after_end_of_call_are_dropped() -> None:
    """All messages arrive in one frame. The service asserts that it receives none after the call has ended."""
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            client.call("Bidi", b"fail", b"more", b"and more")
            client.write()
            await until(lambda: client.statuses() == ["10"])

    harness.run_bad_client(work)


@gc_disabled()
def test_disconnect_releases_all_call_state() -> None:
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            for method in ("Keep", "Bidi", "Flood", "Heedless", "Join"):
                stream_id = client.call(method, b"100", half_close=False)
                client.http2.send_data(stream_id, b"\0\0\0", False)
            client.call("Keep", b"1")
            client.call("Flood", b"100000")  # This call is blocked by flow control when the client disconnects.
            client.write()
            await settle()
            connection = harness.connection
        await settle()
        assert harness.is_disconnected()
        assert harness.service.held_calls.pop().is_done
        assert count_instances(ServerCall) == 0, f"the connection to {connection.peer} must not keep its calls"
        assert harness.server.request_budget.used_bytes == harness.server.output_budget.used_bytes == 0
        assert harness.drain_events().count("closed") == 5

    harness.run_bad_client(work)


# --- invalid input ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "garbage",
    [
        pytest.param(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", id="HTTP/1.1"),
        pytest.param(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(100), id="TLS"),
        pytest.param(b"\x00\x00\x00\x2d" + bytes(45), id="ZooKeeper"),
        pytest.param(PREFACE + b"\xff" * 100, id="invalid frames"),
        pytest.param(PREFACE + EMPTY_SETTINGS + bytes(100), id="DATA on stream 0"),
    ],
)
def test_invalid_input_closes_connection(garbage: bytes) -> None:
    harness = SimulatedServer()

    async def work() -> None:
        _, client = await asyncio.get_running_loop().create_connection(Recorder, SERVER, PORT)
        client.transport.write(garbage)
        await client.until_lost()

    harness.run_bad_client(work)
    assert harness.server.counters.connections_failed == 1


METHODS = ("Echo", "Later", "Keep", "Fail", "Join", "Repeat", "Bidi", "Flood", "Nothing")
MESSAGES = st.one_of(
    st.sampled_from([b"", b"3 x", b"100", b"5 words", b"fail"]).map(encode_message),
    st.binary(max_size=30),
    st.binary(max_size=30).map(encode_message),
)
FIELDS = st.sampled_from(
    [(), (("grpc-timeout", "10m"),), (("grpc-timeout", "0n"),), (("grpc-timeout", "x"),), (("grpc-encoding", "gzip"),)]
)
STREAMS = st.sampled_from([1, 3, 5, 7])


def header_frame(stream_id: int, method: str, fields: tuple[tuple[str, str], ...], end: bool) -> bytes:
    return bytes(frames.header_frames(stream_id, request_headers(method, *fields), end, 16_384))


def data_frame(stream_id: int, data: bytes, end: bool) -> bytes:
    return frames.FRAME_HEADER.pack(len(data) << 8, int(end), stream_id) + data


FRAMES = st.one_of(
    st.builds(header_frame, STREAMS, st.sampled_from(METHODS), FIELDS, st.booleans()),
    st.builds(data_frame, STREAMS, MESSAGES, st.booleans()),
    st.builds(lambda stream_id, code: frames.rst_stream(stream_id, code), STREAMS, st.integers(0, 13)),
    st.builds(
        lambda stream_id, increment: frames.window_update(stream_id, increment),
        st.just(0) | STREAMS,
        st.integers(1, 1000),
    ),
)


@pytest.mark.integration
@settings(suppress_health_check=[HealthCheck.too_slow], deadline=None)
@given(st.lists(st.lists(st.one_of(FRAMES, FRAMES, FRAMES, st.binary(max_size=20)), max_size=12), max_size=4))
def test_random_frames_do_not_crash_server(batches: list[list[bytes]]) -> None:
    """An unhandled exception would end the simulation."""
    harness = SimulatedServer()

    async def work() -> None:
        _, client = await asyncio.get_running_loop().create_connection(Recorder, SERVER, PORT)
        client.transport.write(PREFACE + EMPTY_SETTINGS)
        for batch in batches:
            client.transport.write(b"".join(batch))
            await asyncio.sleep(0.1)
        for call in harness.service.held_calls:
            call.reply(b"")
        await settle()
        client.transport.abort()
        await settle()
        events = harness.drain_events()
        assert events.count("opened") == events.count("closed")

    harness.run_bad_client(work)


# --- real sockets ----------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("on_uvloop", [False, True], ids=["asyncio", "uvloop"])
def test_unread_real_socket_has_bounded_buffer_and_loses_no_data(on_uvloop: bool) -> None:
    peer = Http2Connection(Role.CLIENT, Http2Limits(stream_window_bytes=1 << 30, connection_window_bytes=1 << 30))
    with (
        ServerThread(ServerOptions(drain_timeout_s=1.0), on_uvloop=on_uvloop) as server,
        socket.create_connection((HOST, server.port), TIMEOUT_S) as client,
    ):
        peer.send_data(peer.open_stream(request_headers("Flood"), False), encode_message(b"3000"), True)
        client.sendall(peer.take_output())
        server.service.wait_for("full")
        (connection,) = server.server._connections
        transport: Any = connection._transport
        assert server.call(transport.get_write_buffer_size) < 1 << 20
        received = 0
        while received < 3000 * 10_005:
            events = peer.receive(client.recv(1 << 20), 0.0)
            received += sum(len(event.data) for event in events if isinstance(event, DataReceived))
            client.sendall(peer.take_output())
        server.service.wait_for("closed")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_small_input_is_not_starved_by_large_input(run: Callable[[Coroutine[Any, Any, None]], None]) -> None:
    """Both inputs arrive before the server polls its sockets, and the large one arrives first."""
    handled: list[bytes] = []

    def handle(call: Call, message: bytes) -> None:
        handled.append(message)
        call.reply(message)

    def requests(message: bytes, count: int) -> bytes:
        client = Http2Connection(Role.CLIENT, Http2Limits())
        client.take_output()
        streams = [client.open_stream(request_headers("Echo"), False) for _ in range(100)]
        for stream_id in streams[:count]:
            client.send_data(stream_id, encode_message(message), True)
        return client.take_output()

    async def work() -> None:
        server = GrpcServer({"/test.Echo/Echo": UnaryMethod(handle)}, ServerOptions(drain_timeout_s=0.1))
        await server.start(HOST, 0)
        busy_client, light_client = (socket.create_connection((HOST, server.listener.port)) for _ in range(2))
        with busy_client, light_client:
            for client in (busy_client, light_client):
                client.sendall(PREFACE + EMPTY_SETTINGS)
            await until(lambda: server.connection_count() == 2)
            busy_client.sendall(requests(bytes(500), 100))
            light_client.sendall(requests(b"1", 1))
            await until(lambda: len(handled) == 101)
        await server.stop()

    run(work())
    assert handled.index(b"1") < 100


def test_calls_of_lost_connection_are_cancelled_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CANCEL_WORK", 400)
    harness = SimulatedServer()

    async def work() -> None:
        async with bad_client() as client:
            for _ in range(25):
                client.call("Bidi", half_close=False)
            client.write()
            await settle()
            assert harness.drain_events() == ["opened"] * 25
        await settle()
        assert harness.drain_events() == ["closed"] * 25

    harness.run_bad_client(work)


def test_oldest_stalled_client_is_dropped_when_over_budget() -> None:
    harness = SimulatedServer()
    harness.server.output_budget.limit_bytes = 5_000_000

    async def work() -> None:
        limits = Http2Limits(stream_window_bytes=1 << 16, connection_window_bytes=1 << 16)
        async with bad_client(limits) as first, bad_client(limits) as second, bad_client(limits) as third:
            for client in (first, second, third):
                client.call("Large", b"")
                client.call("Large", b"")
                client.write()
                await settle()
            assert [client.lost.is_set() for client in (first, second, third)] == [True, False, False]

    harness.run_bad_client(work)


@pytest.mark.parametrize("resource", ["partial messages", "calls"])
def test_oldest_client_with_partial_requests_is_dropped_when_over_budget(resource: str) -> None:
    harness = SimulatedServer()
    harness.server.output_budget.limit_bytes = 2_500_000 if resource == "partial messages" else 1_500_000

    async def work() -> None:
        async with bad_client() as first, bad_client() as second, bad_client() as third:
            for client in (first, second, third):
                if resource == "calls":
                    for _ in range(900):
                        client.call("Bidi", half_close=False)
                else:
                    stream_id = client.call("Bidi", half_close=False)
                    client.http2.send_data(stream_id, encode_message(bytes(1_000_000))[:900_000], False)
                client.write()
                await settle()
            assert [client.lost.is_set() for client in (first, second, third)] == [True, False, False]

    harness.run_bad_client(work)
