"""Tests that servers and connections behave the same on asyncio, uvloop and the simulated loop.

Where the two real loops differ, or the kernel's behavior can vary, a test says so and checks only the common
guarantees.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
from random import Random
from typing import Any

import pytest

from tests.support.event_loops import (
    LOCALHOST,
    LoopFactory,
    Recorder,
    connect,
    is_uvloop,
    on_every_loop,
    port_of,
    run,
)

VARIABLE: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="default")
RESET_ERRORS = (ConnectionResetError, BrokenPipeError)


class SmallBufferProtocol(asyncio.BufferedProtocol):
    """A buffered protocol that reads into a buffer of a few bytes."""

    def __init__(self) -> None:
        self.transport: Any = None
        self.received = bytearray()
        self.hints = list[int]()
        self.ended: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        self._buffer = bytearray(7)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def get_buffer(self, sizehint: int) -> bytearray:
        self.hints.append(sizehint)
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        assert nbytes > 0
        self.received += self._buffer[:nbytes]

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended.set_result(exc)

    @property
    def lost(self) -> bool:
        return self.ended.done()


# --- callback order ------------------------------------------------------------------------------------


@on_every_loop
def test_callbacks_are_ordered_and_connection_lost_is_called_once(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        assert pair.client.events == ["made"]
        pair.client.transport.write(b"hello")
        await pair.accepted.until_received(5)
        pair.accepted.transport.write(b"you")
        await pair.client.until_received(3)
        pair.client.transport.close()
        assert pair.client.transport.is_closing()
        assert not pair.client.lost, "connection_lost must run in a later iteration"
        await pair.client.until_lost()
        await pair.accepted.until_lost()
        pair.client.transport.close()
        pair.client.transport.abort()
        await asyncio.sleep(0.005)
        assert pair.client.events == ["made", b"you", ("lost", None)]
        assert pair.accepted.events == ["made", b"hello", "eof", ("lost", None)]
        pair.close()

    run(build, main())


@on_every_loop
def test_buffered_protocol_receives_all_bytes(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect(SmallBufferProtocol)
        data = Random(1).randbytes(1000)
        pair.client.transport.write(data)
        pair.client.transport.close()
        assert await pair.accepted.ended is None
        assert pair.accepted.received == data
        pair.close()

    run(build, main())


@on_every_loop
def test_half_closed_connection_works_in_other_direction(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        pair.accepted.stays_half_open = True
        assert pair.client.transport.can_write_eof()
        pair.client.transport.write(b"question")
        pair.client.transport.write_eof()
        with pytest.raises(RuntimeError, match="write_eof"):
            pair.client.transport.write(b"too late")
        await pair.accepted.until(lambda: "eof" in pair.accepted.events)
        assert pair.accepted.events == ["made", b"question", "eof"]
        assert not pair.client.transport.is_closing()
        pair.accepted.transport.write(b"answer")
        await pair.client.until_received(6)
        pair.accepted.transport.close()
        await pair.client.until_lost()
        await pair.accepted.until_lost()
        assert pair.client.events == ["made", b"answer", "eof", ("lost", None)]
        assert pair.accepted.events == ["made", b"question", "eof", ("lost", None)]
        pair.close()

    run(build, main())


@on_every_loop
def test_set_protocol_replaces_protocol(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        first, second = pair.accepted, Recorder()
        assert first.transport.get_protocol() is first
        first.transport.set_protocol(second)
        second.events.append("replaced")
        pair.client.transport.write(b"hello")
        await second.until_received(5)
        pair.client.transport.close()
        await second.until_lost()
        assert first.events == ["made"]
        assert second.events == ["replaced", b"hello", "eof", ("lost", None)]
        pair.close()

    run(build, main())


@on_every_loop
def test_protocol_error_closes_connection_and_is_reported(build: LoopFactory) -> None:
    class FailingRecorder(Recorder):
        """A recorder that raises an exception when it receives data."""

        def data_received(self, data: bytes) -> None:
            super().data_received(data)
            raise LookupError("on purpose")

    async def main() -> None:
        contexts = list[dict[str, Any]]()
        asyncio.get_running_loop().set_exception_handler(lambda _, context: contexts.append(context))
        pair = await connect(FailingRecorder)
        pair.client.transport.write(b"hello")
        await pair.accepted.until_lost()
        await pair.client.until_lost()
        assert pair.accepted.events == ["made", b"hello", ("lost", LookupError)]
        assert [type(context["exception"]) for context in contexts] == [LookupError]
        pair.close()

    run(build, main())


@on_every_loop
def test_protocols_run_in_context_of_server_or_connecting_task(build: LoopFactory) -> None:
    seen = list[tuple[str, str]]()

    class ContextRecorder(Recorder):
        """A recorder that also records the context variable's value in each callback."""

        def __init__(self, name: str) -> None:
            super().__init__()
            self.name = name

        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            seen.append((f"{self.name} made", VARIABLE.get()))
            VARIABLE.set("set by a protocol")
            super().connection_made(transport)

        def data_received(self, data: bytes) -> None:
            value = VARIABLE.get()
            # The real loops differ in whether a callback sees values set by an earlier callback of its protocol.
            seen.append((f"{self.name} data", VARIABLE.get() if value != "set by a protocol" else self.name))
            super().data_received(data)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        VARIABLE.set("server")
        created: asyncio.Future[ContextRecorder] = loop.create_future()

        def accept() -> ContextRecorder:
            protocol = ContextRecorder("server")
            created.set_result(protocol)
            return protocol

        server = await loop.create_server(accept, LOCALHOST, 0)
        VARIABLE.set("client")
        _, client = await loop.create_connection(lambda: ContextRecorder("client"), LOCALHOST, port_of(server))
        assert VARIABLE.get() == "client", "a protocol's context must not leak to the caller"
        VARIABLE.set("later")
        client.transport.write(b"hello")
        accepted = await created
        await accepted.until_received(5)
        accepted.transport.write(b"you")
        await client.until_received(3)
        assert sorted(seen) == [(name, name.split()[0]) for name in sorted(dict(seen))]
        assert len(seen) == 4
        for protocol in (client, accepted):
            protocol.transport.abort()
        server.close()

    run(build, main())


# --- closing connections -------------------------------------------------------------------------------


@on_every_loop
def test_close_flushes_buffered_data(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        data = Random(2).randbytes(3_000_000)
        pair.client.transport.write(data)
        pair.client.transport.close()
        await pair.accepted.until_lost()
        await pair.client.until_lost()
        assert pair.accepted.received == data
        assert pair.accepted.events[-2:] == ["eof", ("lost", None)]
        assert pair.client.events[-1] == ("lost", None)
        pair.close()

    run(build, main())


@on_every_loop
def test_write_after_close_is_dropped(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        pair.client.transport.write(b"before")
        pair.client.transport.close()
        pair.client.transport.write(b"after")
        await pair.accepted.until_lost()
        assert pair.accepted.received == b"before"
        pair.close()

    run(build, main())


@on_every_loop
def test_closing_transport_delivers_no_more_data(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        pair.accepted.transport.pause_reading()
        pair.client.stays_half_open = True
        pair.client.transport.write(b"unread")
        await asyncio.sleep(0.01)
        pair.accepted.transport.close()
        await pair.accepted.until_lost()
        # The kernel sends a reset if unread data remains. On the simulated loop, the reset follows the EOF.
        await pair.client.until_lost()
        assert pair.accepted.events == ["made", ("lost", None)]
        assert pair.client.events[-1] == ("lost", ConnectionResetError)
        pair.close()

    run(build, main())


@on_every_loop
def test_abort_resets_connection(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        pair.accepted.transport.pause_reading()
        pair.client.transport.write(b"unread")
        await asyncio.sleep(0.01)
        pair.accepted.transport.abort()
        assert not pair.accepted.lost, "connection_lost must run in a later iteration"
        await pair.accepted.until_lost()
        await pair.client.until_lost()
        assert pair.accepted.events == ["made", ("lost", None)]
        # Without unread data, Linux would close gracefully instead. The simulated loop always sends a reset.
        assert pair.client.events == ["made", ("lost", ConnectionResetError)]
        pair.close()

    run(build, main())


@on_every_loop
def test_write_to_closed_peer_causes_reset(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        pair.accepted.stays_half_open = True
        pair.client.transport.close()
        await pair.accepted.until(lambda: "eof" in pair.accepted.events)
        await pair.client.until_lost()
        while not pair.accepted.lost:
            pair.accepted.transport.write(b"anyone?")
            await asyncio.sleep(0.001)
        (_, error) = pair.accepted.events[-1]
        assert error in RESET_ERRORS
        pair.close()

    run(build, main())


# --- flow control ----------------------------------------------------------------------------


@on_every_loop
def test_paused_reader_receives_all_data_after_resume(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        transport = pair.accepted.transport
        assert transport.is_reading()
        transport.pause_reading()
        assert not transport.is_reading()
        pair.client.transport.write(b"held")
        await asyncio.sleep(0.01)
        assert pair.accepted.events == ["made"]
        transport.resume_reading()
        await pair.accepted.until_received(4)
        transport.pause_reading()
        pair.client.transport.write(b" back")
        pair.client.transport.close()
        await asyncio.sleep(0.01)
        assert pair.accepted.events == ["made", b"held"]
        transport.resume_reading()
        await pair.accepted.until_lost()
        assert pair.accepted.events == ["made", b"held back", "eof", ("lost", None)]
        pair.close()

    run(build, main())


@on_every_loop
def test_stalled_reader_pauses_writer(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        writer, reader = pair.client, pair.accepted
        writer.transport.set_write_buffer_limits(high=50_000, low=10_000)
        assert writer.transport.get_write_buffer_size() == 0
        reader.transport.pause_reading()
        data = Random(3).randbytes(100_000)
        sent = bytearray()
        while writer.events[-1] != "pause":
            # Data in the kernel buffers does not count toward the limit, regardless of its size.
            writer.transport.write(data)
            sent += data
            await asyncio.sleep(0)
        assert writer.transport.get_write_buffer_size() > 50_000
        writer.transport.close()
        await asyncio.sleep(0.01)
        assert writer.events == ["made", "pause"], "close must wait for buffered data"
        reader.transport.resume_reading()
        await writer.until_lost()
        await reader.until_lost()
        assert writer.events == ["made", "pause", "resume", ("lost", None)]
        assert writer.resumed_at_bytes[0] <= 10_000
        assert reader.received == sent
        pair.close()

    run(build, main())


@pytest.mark.integration
@on_every_loop
def test_large_transfer_alternates_pause_and_resume_without_loss(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        data = Random(4).randbytes(10_000_000)
        writer, offset = pair.client, 0
        while offset < len(data):
            size = min(len(data) - offset, 60_000)
            writer.transport.write(memoryview(data)[offset : offset + size])
            offset += size
            await writer.until(lambda: writer.events[-1] != "pause")
        writer.transport.close()
        await pair.accepted.until_lost()
        await writer.until_lost()
        assert pair.accepted.received == data
        flow = [event for event in writer.events if event in ("pause", "resume")]
        assert max(writer.resumed_at_bytes) <= 16_384
        assert flow and flow == ["pause", "resume"] * (len(flow) // 2)
        pair.close()

    run(build, main())


@on_every_loop
def test_zero_write_limit_pauses_writer_when_kernel_buffer_is_full(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        pair.client.transport.set_write_buffer_limits(high=0)
        pair.accepted.transport.pause_reading()
        while pair.client.events[-1] != "pause":
            pair.client.transport.write(bytes(40_000))
            await asyncio.sleep(0)
        pair.accepted.transport.resume_reading()
        await pair.client.until(lambda: pair.client.events[-1] == "resume")
        with pytest.raises(ValueError, match="high"):
            pair.client.transport.set_write_buffer_limits(high=1, low=2)
        pair.close()

    run(build, main())


@on_every_loop
def test_buffer_can_be_modified_after_write(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        data = bytearray(b"hello")
        pair.client.transport.write(data)
        data[:] = b"wrong"
        pair.client.transport.write(memoryview(b"-you-")[1:4])
        pair.client.transport.write(b"")
        pair.client.transport.writelines([b"!", bytearray(b"?")])
        await pair.accepted.until_received(10)
        assert pair.accepted.received == b"helloyou!?"
        with pytest.raises(TypeError):
            pair.client.transport.write("text")
        pair.close()

    run(build, main())


# --- servers ---------------------------------------------------------------------------------


@on_every_loop
def test_sockname_and_peername_match_between_ends(build: LoopFactory) -> None:
    async def main() -> None:
        pair = await connect()
        client, accepted = pair.client.transport, pair.accepted.transport
        assert client.get_extra_info("peername") == accepted.get_extra_info("sockname")
        assert client.get_extra_info("sockname") == accepted.get_extra_info("peername")
        assert client.get_extra_info("peername") == pair.server.sockets[0].getsockname()
        assert client.get_extra_info("sockname")[1] not in (0, pair.port)
        assert client.get_extra_info("nothing") is None
        assert client.get_extra_info("nothing", "default") == "default"
        pair.close()

    run(build, main())


@on_every_loop
def test_port_zero_allocates_unique_port(build: LoopFactory) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        servers = [await loop.create_server(Recorder, LOCALHOST, 0) for _ in range(3)]
        ports = {port_of(server) for server in servers}
        assert len(ports) == 3 and 0 not in ports
        with pytest.raises(OSError) as caught:
            await loop.create_server(Recorder, LOCALHOST, port_of(servers[0]))
        assert caught.value.errno == errno.EADDRINUSE
        servers[0].close()
        await servers[0].wait_closed()
        with pytest.raises(OSError):
            await loop.create_server(Recorder, LOCALHOST, port_of(servers[1]))
        for server in servers:
            server.close()

    run(build, main())


@on_every_loop
def test_connection_is_refused_without_listener(build: LoopFactory) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        server = await loop.create_server(Recorder, LOCALHOST, 0)
        port = port_of(server)
        server.close()
        await server.wait_closed()
        with pytest.raises(ConnectionRefusedError) as caught:
            await loop.create_connection(Recorder, LOCALHOST, port)
        assert caught.value.errno == errno.ECONNREFUSED
        with pytest.raises(OSError):
            await asyncio.open_connection(LOCALHOST, port)

    run(build, main())


@on_every_loop
def test_server_accepts_only_between_start_serving_and_close(build: LoopFactory) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        created = list[Recorder]()

        def accept() -> Recorder:
            created.append(Recorder())
            return created[-1]

        server = await loop.create_server(accept, LOCALHOST, 0, start_serving=False)
        port = port_of(server)
        assert not server.is_serving() and server.get_loop() is loop
        with pytest.raises(ConnectionRefusedError):
            await loop.create_connection(Recorder, LOCALHOST, port)
        await server.start_serving()
        await server.start_serving()
        assert server.is_serving()
        _, client = await loop.create_connection(Recorder, LOCALHOST, port)
        client.transport.write(b"hello")
        while not created or created[0].transport is None:  # noqa: ASYNC110 (a turn or two)
            await asyncio.sleep(0)
        server.close()
        server.close()
        assert not server.is_serving()
        assert list(server.sockets) == []
        with pytest.raises(ConnectionRefusedError):
            await loop.create_connection(Recorder, LOCALHOST, port)
        await created[0].until_received(5)
        created[0].transport.write(b"goes on")
        await client.until_received(7)
        client.transport.abort()
        created[0].transport.abort()

    run(build, main())


@on_every_loop
def test_cancelling_serve_forever_stops_server(build: LoopFactory) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        server = await loop.create_server(Recorder, LOCALHOST, 0, start_serving=False)
        serving = asyncio.create_task(server.serve_forever())
        await asyncio.sleep(0.002)
        assert server.is_serving()
        serving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await serving
        assert not server.is_serving()

        async with await loop.create_server(Recorder, LOCALHOST, 0) as another:
            port = port_of(another)
        with pytest.raises(ConnectionRefusedError):
            await loop.create_connection(Recorder, LOCALHOST, port)

    run(build, main())


@on_every_loop
def test_cancelled_connect_does_not_leak_connection(build: LoopFactory) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        server = await loop.create_server(Recorder, LOCALHOST, 0)
        created = list[Recorder]()

        def build_protocol() -> Recorder:
            created.append(Recorder())
            return created[-1]

        cancelled_count = 0
        for iterations in range(60):
            created.clear()
            connecting = asyncio.create_task(loop.create_connection(build_protocol, LOCALHOST, port_of(server)))
            for _ in range(iterations):
                await asyncio.sleep(0)
            connecting.cancel()
            try:
                transport, _ = await connecting
            except asyncio.CancelledError:
                cancelled_count += 1
            else:
                transport.abort()
            await asyncio.sleep(0.002)
            # uvloop leaks a connection that is cancelled in the same iteration in which it is established.
            if not is_uvloop():
                assert all(protocol.events in ([], ["made", ("lost", None)]) for protocol in created)
        assert 0 < cancelled_count < 60
        server.close()

    run(build, main())
