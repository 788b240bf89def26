"""Tests that asyncio streams behave the same on asyncio's loop, uvloop and the simulated loop."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.event_loops import LOCALHOST, LoopFactory, is_simulated, on_every_loop, port_of, run


async def echo_upper(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Echo each line in upper case until EOF."""
    while line := await reader.readline():
        writer.write(line.upper())
        await writer.drain()
    writer.close()
    await writer.wait_closed()


@on_every_loop
def test_streams_echo_until_eof(build: LoopFactory) -> None:
    async def main() -> None:
        server = await asyncio.start_server(echo_upper, "localhost" if is_simulated() else LOCALHOST, 0)
        reader, writer = await asyncio.open_connection(LOCALHOST, port_of(server))
        assert writer.get_extra_info("peername") == server.sockets[0].getsockname()
        writer.writelines([b"hello\n", b"you\n"])
        await writer.drain()
        assert await reader.readuntil(b"LO") == b"HELLO"
        assert await reader.readexactly(1) == b"\n"
        writer.write(b"the rest")
        writer.write_eof()
        assert await reader.read() == b"YOU\nTHE REST"
        assert reader.at_eof()
        writer.close()
        await writer.wait_closed()
        server.close()
        await server.wait_closed()

    run(build, main())


@on_every_loop
def test_streams_report_incomplete_read_and_limit_overrun(build: LoopFactory) -> None:
    async def main() -> None:
        server = await asyncio.start_server(echo_upper, LOCALHOST, 0, limit=100)
        reader, writer = await asyncio.open_connection(LOCALHOST, port_of(server), limit=100)
        writer.write(b"some")
        writer.write_eof()
        with pytest.raises(asyncio.IncompleteReadError) as caught:
            await reader.readexactly(10)
        assert (caught.value.partial, caught.value.expected) == (b"SOME", 10)
        writer.close()
        await writer.wait_closed()
        reader, writer = await asyncio.open_connection(LOCALHOST, port_of(server), limit=3)
        writer.write(b"a long line\n")
        with pytest.raises(asyncio.LimitOverrunError):
            await reader.readuntil(b"\n")
        writer.write_eof()
        assert await reader.read() == b"A LONG LINE\n"
        writer.close()
        await writer.wait_closed()
        server.close()

    run(build, main())


@on_every_loop
def test_drain_waits_for_slow_reader_and_fails_on_reset(build: LoopFactory) -> None:
    async def main() -> None:
        accepted: asyncio.Future[asyncio.StreamWriter] = asyncio.get_running_loop().create_future()

        async def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.transport.pause_reading()  # type: ignore[attr-defined]
            accepted.set_result(writer)

        server = await asyncio.start_server(accept, LOCALHOST, 0)
        _, writer = await asyncio.open_connection(LOCALHOST, port_of(server))

        async def write_forever() -> None:
            while True:
                writer.write(bytes(100_000))
                await writer.drain()

        server_writer = await accepted
        writing = asyncio.create_task(write_forever())
        await asyncio.wait([writing], timeout=0.02)
        assert not writing.done()
        buffered_bytes = writer.transport.get_write_buffer_size()
        assert 0 < buffered_bytes < 200_000
        server_writer.transport.abort()
        with pytest.raises((ConnectionResetError, BrokenPipeError)):
            await writing
        server.close()

    run(build, main())
