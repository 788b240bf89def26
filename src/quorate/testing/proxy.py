"""A TCP proxy between local nodes that simulates network partitions by pausing their connections.

Data that is sent during a partition is delayed rather than lost, as it would be with TCP retransmission. It arrives
when the partition heals, if both ends are still connected.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import Collection

import msgspec

from quorate.common.runtime.framing import HEADER_BYTES
from quorate.net.peer.handshake_messages import Hello

HOST = "127.0.0.1"
READ_CHUNK_BYTES = 1 << 16


class PartitionProxy:
    """A TCP proxy between a test cluster's nodes that isolates a node by pausing its traffic instead of dropping it."""

    def __init__(self) -> None:
        self._isolated: frozenset[int] = frozenset()
        self._changed = asyncio.Event()
        self._servers: list[asyncio.Server] = []

    async def open(self, port: int) -> int:
        """Start a listener that forwards to the node on `port`, and return the listener's port."""

        async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
                await self._relay(reader, writer, port)

        server = await asyncio.start_server(on_connection, HOST, 0)
        self._servers.append(server)
        return int(server.sockets[0].getsockname()[1])

    async def set_isolated(self, nodes: Collection[int]) -> None:
        """Pause all traffic to and from `nodes`, and resume traffic between all other nodes."""
        self._isolated = frozenset(nodes)
        self._changed.set()
        self._changed = asyncio.Event()

    async def close(self) -> None:
        for server in self._servers:
            server.close()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        """Identify both nodes from the handshake, and then forward data in both directions until one side closes.

        Raises:
            OSError: A connection failed.
            IncompleteReadError: The connection closed during the handshake.
        """
        header = await reader.readexactly(HEADER_BYTES)
        body = await reader.readexactly(*struct.unpack(">I", header))
        hello = msgspec.msgpack.decode(body, type=Hello)
        endpoints = {hello.node, hello.to_node}
        await self._wait_until_connected(endpoints)
        upstream_reader, upstream_writer = await asyncio.open_connection(HOST, port)
        with contextlib.closing(upstream_writer):
            upstream_writer.write(header + body)
            to_upstream = asyncio.ensure_future(self._forward(reader, upstream_writer, endpoints))
            from_upstream = asyncio.ensure_future(self._forward(upstream_reader, writer, endpoints))
            try:
                # Nodes never half-close a connection, so the end of either direction ends both.
                await asyncio.wait([to_upstream, from_upstream], return_when=asyncio.FIRST_COMPLETED)
            finally:
                await _cancel(to_upstream, from_upstream)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, endpoints: set[int]) -> None:
        while data := await reader.read(READ_CHUNK_BYTES):
            await self._wait_until_connected(endpoints)
            writer.write(data)
            await writer.drain()
        await self._wait_until_connected(endpoints)

    async def _wait_until_connected(self, endpoints: set[int]) -> None:
        """Wait until neither of the two nodes is isolated."""
        while endpoints & self._isolated:
            await self._changed.wait()


async def _cancel(*tasks: asyncio.Future[None]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
