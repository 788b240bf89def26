"""Lightweight concurrent HTTP/1.1 clients for attacks."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any, cast

import uvloop

from attacks.connections import raise_fd_limit
from attacks.target import AttackTarget

_CHUNKED = -1
RECONNECT_DELAY_S = 0.1
"""The delay before reconnecting after a connection was lost or refused."""


def get(path: str, headers: str = "") -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode()


def post(path: str, arguments: dict[str, Any]) -> bytes:
    body = json.dumps(arguments).encode()
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
    return f"{head}\r\n\r\n".encode() + body


def put(path: str, body: bytes, headers: str = "") -> bytes:
    return f"PUT {path} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {len(body)}\r\n\r\n".encode() + body


class _RequestLoop(asyncio.Protocol):
    """An HTTP/1.1 connection that sends the next request as soon as the previous response is complete."""

    def __init__(self, target: AttackTarget, next_request: Callable[[bytes], bytes]) -> None:
        self._target = target
        self._next_request = next_request
        self._buffer = bytearray()
        self._response_size = 0
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(self._next_request(b""))

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if not self._response_size:
            head, separator, _ = self._buffer.partition(b"\r\n\r\n")
            length = head.lower().partition(b"content-length:")[2].partition(b"\r\n")[0]
            if not separator:
                return
            self._response_size = len(head) + len(separator) + int(length) if length else _CHUNKED
        if self._response_size == _CHUNKED and not self._buffer.endswith(b"\r\n0\r\n\r\n"):
            del self._buffer[12:-200]  # Keep only the status and the end.
            return
        if len(self._buffer) >= self._response_size:
            response = bytes(self._buffer)
            self._buffer.clear()
            self._response_size = 0
            self._target.record(response[9:12].decode())
            self._transport.write(self._next_request(response))

    def connection_lost(self, error: Exception | None) -> None:
        self.closed.set_result(None)


def run_clients(
    target: AttackTarget, clients: int, make_client: Callable[[int], Callable[[bytes], bytes]], port: int = 0
) -> None:
    """Run `clients` request loops forever.

    `make_client` takes a client number and returns a function that builds the next request from the previous response,
    which is empty at first.
    """

    async def client(number: int) -> None:
        loop = asyncio.get_running_loop()
        while True:
            protocol = _RequestLoop(target, make_client(number))
            try:
                await loop.create_connection(lambda: protocol, target.address[0], port or target.address[1])  # noqa: B023
                await protocol.closed
            except OSError as error:
                target.record(type(error).__name__)
            await asyncio.sleep(RECONNECT_DELAY_S)

    async def run_all() -> None:
        await asyncio.gather(*map(client, range(clients)))

    raise_fd_limit()
    target.wait_for_start()
    uvloop.run(run_all())


def constant_request(request: bytes) -> Callable[[int], Callable[[bytes], bytes]]:
    """Return a `make_client` function for `run_clients` that always sends the same request."""
    return lambda number: lambda response: request
