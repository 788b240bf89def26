"""The network between nodes on one machine: connections that can be held up as a partition does it.

What is sent meanwhile is not lost: TCP would send it again, so it arrives when the partition is over, if both ends are
still there.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import Collection

import msgspec

from quorate.net.framing import HEADER_BYTES
from quorate.net.peer.handshake_messages import Hello

HOST = "127.0.0.1"
READ_BYTES = 1 << 16


class Relays:
    """One listener for each node, which the others take for the node itself."""

    def __init__(self) -> None:
        self._cut_off: frozenset[int] = frozenset()
        self._changed = asyncio.Event()
        self._servers: list[asyncio.Server] = []

    async def open(self, port: int) -> int:
        """A new listener in front of the node that listens on `port`; returns the listener's port."""

        async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
                await self._relay(reader, writer, port)

        server = await asyncio.start_server(connected, HOST, 0)
        self._servers.append(server)
        return int(server.sockets[0].getsockname()[1])

    async def cut_off(self, nodes: Collection[int]) -> None:
        """From now on these hear nobody and nobody hears them; all others are connected."""
        self._cut_off = frozenset(nodes)
        self._changed.set()
        self._changed = asyncio.Event()

    async def close(self) -> None:
        for server in self._servers:
            server.close()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        """Raises OSError, IncompleteReadError."""
        header = await reader.readexactly(HEADER_BYTES)
        body = await reader.readexactly(*struct.unpack(">I", header))
        hello = msgspec.msgpack.decode(body, type=Hello)
        ends = {hello.node, hello.to_node}
        await self._connected(ends)
        far_reader, far_writer = await asyncio.open_connection(HOST, port)
        with contextlib.closing(far_writer):
            far_writer.write(header + body)
            there = asyncio.ensure_future(self._pass_on(reader, far_writer, ends))
            back = asyncio.ensure_future(self._pass_on(far_reader, writer, ends))
            try:
                # Nodes never close one direction alone.
                await asyncio.wait([there, back], return_when=asyncio.FIRST_COMPLETED)
            finally:
                await _cancel(there, back)

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: set[int]) -> None:
        while data := await reader.read(READ_BYTES):
            await self._connected(ends)
            writer.write(data)
            await writer.drain()
        await self._connected(ends)

    async def _connected(self, ends: set[int]) -> None:
        """Until nothing keeps the two nodes apart."""
        while ends & self._cut_off:
            await self._changed.wait()


async def _cancel(*tasks: asyncio.Future[None]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
