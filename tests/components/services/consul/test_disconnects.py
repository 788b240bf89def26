"""Checks that the HTTP server, with the options of the Consul API, notices clients that leave while they wait."""

from __future__ import annotations

import asyncio

from quorate.net.http1.messages import DeferredResponse
from quorate.net.http1.server import HttpOptions, HttpServer
from tests.support.deadlines import scaled


def test_request_that_was_queued_is_abandoned_when_its_client_disconnects() -> None:
    async def run() -> None:
        received, abandoned, response = asyncio.Event(), asyncio.Event(), DeferredResponse()
        response.on_abandoned = abandoned.set

        def handle(request: object) -> DeferredResponse:
            received.set()
            return response

        server = HttpServer(handle, HttpOptions(10, 1 << 20, 60, allow_half_close=False))
        await server.listener.bind("127.0.0.1", 0)
        _, writer = await asyncio.open_connection("127.0.0.1", server.listener.port)
        try:
            # Large input goes through the scheduler's queue, as all input does on a busy node.
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 20000\r\n\r\n" + bytes(20_000))
            await asyncio.wait_for(received.wait(), scaled(5))
            writer.close()
            await asyncio.wait_for(abandoned.wait(), scaled(5))
        finally:
            await server.stop()

    asyncio.run(run())
