"""A TCP proxy between the nodes of a cluster, which delays and counts their traffic without needing root privileges."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Mapping
from functools import partial

import uvloop


class PeerProxy:
    """Forwards ports on loopback in a background thread, while its context is entered.

    Attributes:
        delay_s: The time that data takes in each direction. It may be changed at any time.
        forwarded_bytes: The bytes that have passed in both directions of all connections.
    """

    def __init__(self, routes: Mapping[int, int]) -> None:
        """`routes` maps each port to listen on to the port to connect to."""
        self.delay_s = 0.0
        self.forwarded_bytes = 0
        self._routes = routes
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=lambda: uvloop.run(self._serve()), daemon=True)

    def __enter__(self) -> PeerProxy:
        self._thread.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stopping.set()
        self._thread.join()

    async def _serve(self) -> None:
        servers = [
            await asyncio.start_server(partial(self._connect, target), "127.0.0.1", port)
            for port, target in self._routes.items()
        ]
        await asyncio.to_thread(self._stopping.wait)
        for server in servers:
            server.close()

    async def _connect(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(self._forward(reader, target_writer), self._forward(target_reader, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy one direction of a connection. A queue keeps the order, which timers with equal deadlines would not."""
        loop = asyncio.get_running_loop()
        queue = asyncio.Queue[tuple[float, bytes]]()

        async def receive() -> None:
            with contextlib.suppress(OSError):
                while data := await reader.read(1 << 16):
                    queue.put_nowait((loop.time() + self.delay_s, data))
            queue.put_nowait((0.0, b""))

        async def send() -> None:
            with contextlib.closing(writer):
                while True:
                    due_s, data = await queue.get()
                    await asyncio.sleep(due_s - loop.time())
                    if not data or writer.is_closing():
                        return
                    self.forwarded_bytes += len(data)
                    writer.write(data)

        await asyncio.gather(receive(), send())
