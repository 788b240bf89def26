"""Tests for the gRPC server with grpcio, Google's Python client built on the gRPC C core."""

from __future__ import annotations

import asyncio
import json
import queue
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

import grpc
import pytest

from quorate.net.grpc.api import ServerOptions
from quorate.net.grpc.status import Code
from tests.support.net.grpc_echo_service import TIMEOUT_S, ServerThread

ECHO = "/test.Echo/Echo"
HELD_METHOD = "/test.Echo/Keep"


@pytest.fixture(params=["asyncio", "uvloop"])
def server(request: pytest.FixtureRequest) -> Iterator[ServerThread]:
    with ServerThread(ServerOptions(drain_timeout_s=1.0), on_uvloop=request.param == "uvloop") as running:
        yield running


def channel(server: ServerThread, **options: Any) -> AbstractContextManager[Any]:
    """Open an untyped channel, because grpcio's stubs do not cover calls that send and return raw bytes."""
    return grpc.insecure_channel(server.target, options=list(options.items()))


def aio_channel(server: ServerThread) -> Any:
    return grpc.aio.insecure_channel(server.target)


def failure(call: Callable[[], object]) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as raised:
        call()
    error: Any = raised.value
    return error.code(), error.details()


def test_unary_and_streaming_calls_succeed(server: ServerThread) -> None:
    with channel(server) as client:
        assert client.unary_unary(ECHO)(b"hello", timeout=TIMEOUT_S) == b"hello"
        assert client.unary_unary(ECHO)(b"", timeout=TIMEOUT_S) == b""
        assert client.unary_unary("/test.Echo/Later")(b"later", timeout=TIMEOUT_S) == b"later"
        assert list(client.unary_stream("/test.Echo/Repeat")(b"3 x", timeout=TIMEOUT_S)) == [b"x"] * 3
        assert list(client.unary_stream("/test.Echo/Repeat")(b"0 x", timeout=TIMEOUT_S)) == []
        messages = [b"one", b"", b"three"]
        assert client.stream_unary("/test.Echo/Join")(iter(messages), timeout=TIMEOUT_S) == b"onethree"
        assert list(client.stream_stream("/test.Echo/Bidi")(iter(messages), timeout=TIMEOUT_S)) == messages


def test_bidi_stream_alternates_requests_and_responses(server: ServerThread) -> None:
    """Each request is sent only after the previous response has arrived."""
    requests: queue.Queue[bytes | None] = queue.Queue()
    with channel(server) as client:
        call = client.stream_stream("/test.Echo/Bidi")(iter(requests.get, None), timeout=TIMEOUT_S)
        for number in range(5):
            requests.put(b"%d" % number)
            assert next(call) == b"%d" % number
        requests.put(None)
        assert list(call) == []
        assert call.code() is grpc.StatusCode.OK


@pytest.mark.parametrize(
    ("path", "message", "expected"),
    [
        ("/test.Echo/Fail", "9 etcdserver: 100 % schön\n".encode(), "FAILED_PRECONDITION etcdserver: 100 % schön\n"),
        ("/test.Echo/Fail", b"14 ", "UNAVAILABLE "),
        ("/test.Echo/Nothing", b"", "UNIMPLEMENTED unknown method Nothing for service test.Echo"),
        ("/test.Nobody/Echo", b"", "UNIMPLEMENTED unknown service test.Nobody"),
    ],
)
def test_errors_arrive_with_code_and_message(server: ServerThread, path: str, message: bytes, expected: str) -> None:
    with channel(server) as client:
        code, details = failure(lambda: client.unary_unary(path)(message, timeout=TIMEOUT_S))
        assert f"{code.name} {details}" == expected


def test_stream_error_arrives_after_earlier_messages(server: ServerThread) -> None:
    with channel(server) as client:
        call = client.stream_stream("/test.Echo/Bidi")(iter([b"1", b"fail", b"2"]), timeout=TIMEOUT_S)
        assert next(call) == b"1"
        assert failure(lambda: next(call)) == (grpc.StatusCode.ABORTED, "as you say")


def test_metadata_reaches_the_service_and_binary_metadata_does_not(server: ServerThread) -> None:
    with channel(server) as client:
        sent = (("token", "a"), ("hasleader", "true"), ("token", "b"), ("trace-bin", b"\x00\x01"))
        response = client.unary_unary("/test.Echo/Metadata")(b"", metadata=sent, timeout=TIMEOUT_S)
        metadata = json.loads(response)
        assert metadata["token"] == "a, b"
        assert metadata["hasleader"] == "true"
        assert "grpc-python" in metadata["user-agent"]
        assert not {"trace-bin", "te", ":path"} & metadata.keys()


def test_compressed_requests_are_read(server: ServerThread) -> None:
    with channel(server) as client:
        message = bytes(500_000)
        call = client.unary_unary(ECHO)
        assert call(message, compression=grpc.Compression.Gzip, timeout=TIMEOUT_S) == message
        bidi = client.stream_stream("/test.Echo/Bidi")
        assert list(bidi(iter([message] * 3), compression=grpc.Compression.Gzip, timeout=TIMEOUT_S)) == [message] * 3


def test_unsupported_compression_is_rejected(server: ServerThread) -> None:
    with channel(server) as client:
        call = client.unary_unary(ECHO)
        code, details = failure(lambda: call(bytes(5000), compression=grpc.Compression.Deflate, timeout=TIMEOUT_S))
        assert code is grpc.StatusCode.UNIMPLEMENTED
        assert details == 'grpc: Decompressor is not installed for grpc-encoding "deflate"'


@pytest.mark.parametrize("size", [16_379, 16_380, 65_530, 65_536, 1 << 20, (2 << 20) - 1, 2 << 20])
def test_large_messages_pass_up_to_the_limit(server: ServerThread, size: int) -> None:
    with channel(server) as client:
        message = bytes(range(256)) * (size // 256) + bytes(size % 256)
        assert client.unary_unary(ECHO)(message, timeout=TIMEOUT_S) == message


def test_oversized_message_is_rejected_with_grpc_go_error_text(server: ServerThread) -> None:
    with channel(server) as client:
        code, details = failure(lambda: client.unary_unary(ECHO)(bytes((2 << 20) + 1), timeout=TIMEOUT_S))
        assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert details == "grpc: received message larger than max (2097153 vs. 2097152)"
        assert client.unary_unary(ECHO)(b"goes on", timeout=TIMEOUT_S) == b"goes on"


def test_a_deadline_ends_the_call_on_both_sides(server: ServerThread) -> None:
    with channel(server) as client:
        code, _ = failure(lambda: client.unary_unary(HELD_METHOD)(b"", timeout=0.1))
        assert code is grpc.StatusCode.DEADLINE_EXCEEDED
        server.service.wait_for("over")
        call = client.stream_stream("/test.Echo/Bidi")(iter([b"1"]), timeout=TIMEOUT_S)
        assert next(call) == b"1"


def test_response_after_deadline_is_dropped(server: ServerThread) -> None:
    with channel(server) as client:
        failure(lambda: client.unary_unary(HELD_METHOD)(b"", timeout=0.1))
        server.service.wait_for("over")
        call = server.service.held_calls[0]
        server.call(lambda: call.reply(b"too late"))
        server.call(lambda: call.fail(Code.INTERNAL, "too late"))
        assert client.unary_unary(ECHO)(b"goes on", timeout=TIMEOUT_S) == b"goes on"


def test_cancelling_unary_call_notifies_service(server: ServerThread) -> None:
    with channel(server) as client:
        future = client.unary_unary(HELD_METHOD).future(b"")
        server.service.wait_for("kept")
        future.cancel()
        server.service.wait_for("over")
        assert server.service.held_calls[0].is_done


def test_cancelling_stream_notifies_service(server: ServerThread) -> None:
    with channel(server) as client:
        requests: queue.Queue[bytes | None] = queue.Queue()
        requests.put(b"1")
        call = client.stream_stream("/test.Echo/Bidi")(iter(requests.get, None))
        assert next(call) == b"1"
        call.cancel()
        assert server.service.wait_for("closed") == b"_Bidi"
        requests.put(None)


def test_client_disconnect_ends_its_calls(server: ServerThread) -> None:
    client: Any = grpc.insecure_channel(server.target)
    future = client.unary_unary(HELD_METHOD).future(b"")
    server.service.wait_for("kept")
    client.close()
    server.service.wait_for("over")
    assert future.code() is grpc.StatusCode.CANCELLED
    assert server.service.held_calls[0].is_done


def test_two_thousand_calls_on_one_connection(server: ServerThread) -> None:
    async def work() -> None:
        async with aio_channel(server) as client:
            call = client.unary_unary(ECHO)

            async def call_batch(first: int) -> None:
                for number in range(first, first + 20):
                    message = b"%d" % number
                    assert await call(message, timeout=TIMEOUT_S) == message

            await asyncio.gather(*(call_batch(first) for first in range(0, 2_000, 20)))

    asyncio.run(work())
    assert server.server.counters.calls == 2_000


def test_concurrent_streams_do_not_interfere(server: ServerThread) -> None:
    async def work() -> None:
        async with aio_channel(server) as client:

            async def run_stream(number: int) -> None:
                call = client.stream_stream("/test.Echo/Bidi")()
                for round_number in range(20):
                    message = b"%d %d" % (number, round_number) * (number + 1)
                    await call.write(message)
                    assert await call.read() == message
                await call.done_writing()
                assert await call.read() is grpc.aio.EOF
                assert await call.code() is grpc.StatusCode.OK

            await asyncio.gather(*(run_stream(number) for number in range(50)))

    asyncio.run(work())


def test_calls_beyond_max_streams_are_queued() -> None:
    async def work(server: ServerThread) -> None:
        async with aio_channel(server) as client:
            later = client.unary_unary("/test.Echo/Later")
            responses = await asyncio.gather(*(later(b"%d" % number, timeout=TIMEOUT_S) for number in range(100)))
            assert responses == [b"%d" % number for number in range(100)]

    with ServerThread(ServerOptions(max_streams=7)) as server:
        asyncio.run(work(server))
        assert server.server.connection_count() <= 1


def test_slow_reader_causes_backpressure_and_receives_all_messages(server: ServerThread) -> None:
    with channel(server) as client:
        call = client.unary_stream("/test.Echo/Flood")(b"2000", timeout=TIMEOUT_S)
        first = next(call)
        unsent_bytes = int(server.service.wait_for("full"))
        assert unsent_bytes < 2 * ServerOptions().low_water_bytes
        assert [len(first), *map(len, call)] == [10_000] * 2000
        server.service.wait_for("writable")
        server.service.wait_for("closed")


# --- server shutdown -------------------------------------------------------------------------


def test_shutdown_finishes_in_flight_calls_and_rejects_new_ones() -> None:
    with ServerThread(ServerOptions(drain_timeout_s=TIMEOUT_S)) as server, channel(server) as client:
        future = client.unary_unary(HELD_METHOD).future(b"last", timeout=TIMEOUT_S)
        server.service.wait_for("kept")
        stopping = asyncio.run_coroutine_threadsafe(server.server.stop(), server.loop)

        def call_until_failure() -> None:
            """Call until one fails. Calls already in flight when the client reads GOAWAY still get a response."""
            while True:
                client.unary_unary(ECHO)(b"", timeout=TIMEOUT_S)

        code, _ = failure(call_until_failure)
        assert code is grpc.StatusCode.UNAVAILABLE
        call = server.service.held_calls[0]
        server.call(lambda: call.reply(b"answered"))
        assert future.result(TIMEOUT_S) == b"answered"
        stopping.result(TIMEOUT_S)
        assert server.server.connection_count() == 0


def test_calls_that_outlast_the_drain_end_with_unavailable() -> None:
    with ServerThread(ServerOptions(drain_timeout_s=0.05)) as server, channel(server) as client:
        future = client.unary_unary(HELD_METHOD).future(b"", timeout=TIMEOUT_S)
        server.service.wait_for("kept")
        server.run_coroutine(server.server.stop())
        error: Any = future.exception(TIMEOUT_S)
        assert error.code() is grpc.StatusCode.UNAVAILABLE
        assert error.details() == "the server is stopping"
        assert server.server.connection_count() == 0


def test_connections_beyond_limit_are_rejected() -> None:
    with ServerThread(ServerOptions(max_connections=1)) as server, channel(server) as client:
        assert client.unary_unary(ECHO)(b"in", timeout=TIMEOUT_S) == b"in"
        with channel(server, **{"grpc.use_local_subchannel_pool": 1}) as other:
            code, _ = failure(lambda: other.unary_unary(ECHO)(b"out", timeout=TIMEOUT_S))
            assert code is grpc.StatusCode.UNAVAILABLE
        assert client.unary_unary(ECHO)(b"in", timeout=TIMEOUT_S) == b"in"
        assert server.server.counters.connections_rejected >= 1
