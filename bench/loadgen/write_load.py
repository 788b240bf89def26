"""Generates a continuous ZooKeeper write load that survives server restarts.

Usage: `python write_load.py --pause 0 HOST:PORT...`

Each connection is a session that keeps `window` setData requests of 100 bytes in flight, and waits `pause` seconds
after a response before it sends the next request. After a disconnect it reconnects to the same address and resumes its
session if the server still has it. The program runs until SIGTERM or until stdin is closed, and then prints the number
of acknowledged writes.

Unlike `zkload`, it continues through elections and does not measure latency.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
import struct
import sys
from typing import cast

import uvloop

RECONNECT_SECONDS = 0.05
SESSION_TIMEOUT_MS = 30_000
PING_SECONDS = 5.0
VALUE = b"x" * 100
PREFIX = "/write-load"
CREATE, SET_DATA, PING = 1, 5, 11
_OPEN_ACL = struct.pack(">ii", 1, 31) + b"\0\0\0\x05world" + b"\0\0\0\x06anyone" + bytes(4)


def _length_prefixed(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data


def _encode_request(xid: int, operation: int, record: bytes = b"") -> bytes:
    return _length_prefixed(struct.pack(">ii", xid, operation) + record)


class WriterSession(asyncio.Protocol):
    """A ZooKeeper session that writes one znode continuously and reconnects when it is disconnected."""

    acknowledged = 0

    def __init__(self, host: str, port: int, number: int, window: int, pause_s: float) -> None:
        self._host, self._port = host, port
        self._window, self._pause_s = window, pause_s
        path = _length_prefixed(f"{PREFIX}-{number}".encode())
        # Servers only echo the xid, so the same encoded request can be sent repeatedly.
        self._set_request = _encode_request(1, SET_DATA, path + _length_prefixed(VALUE) + struct.pack(">i", -1))
        self._create_request = _encode_request(2, CREATE, path + _length_prefixed(VALUE) + _OPEN_ACL)
        self._session_id, self._password = 0, bytes(16)
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._handshake_done = False
        self._disconnected = asyncio.Event()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._disconnected.clear()
            self._received.clear()
            self._handshake_done = False
            with contextlib.suppress(OSError):
                await loop.create_connection(lambda: self, self._host, self._port)
                await self._ping_until_disconnected()
            await asyncio.sleep(RECONNECT_SECONDS)

    async def _ping_until_disconnected(self) -> None:
        while not self._disconnected.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._disconnected.wait(), PING_SECONDS)
                return
            if self._handshake_done and self._transport is not None:
                self._transport.write(_encode_request(-2, PING))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        record = (
            struct.pack(">iqiq", 0, 0, SESSION_TIMEOUT_MS, self._session_id) + _length_prefixed(self._password) + b"\0"
        )
        self._transport.write(_length_prefixed(record))

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._disconnected.set()

    def data_received(self, data: bytes) -> None:
        self._received += data
        received = self._received
        offset = replies = 0
        while len(received) - offset >= 4:
            (size,) = struct.unpack_from(">i", received, offset)
            if len(received) - offset < 4 + size:
                break
            if self._handshake_done:
                replies += self._handle_reply(offset + 4)
            else:
                self._handle_connect_response(bytes(received[offset + 4 : offset + 4 + size]))
            offset += 4 + size
        del received[:offset]
        if replies and self._pause_s:
            asyncio.get_running_loop().call_later(self._pause_s, self._send, replies)
        elif replies:
            self._send(replies)

    def _handle_reply(self, offset: int) -> bool:
        """Return whether the reply at `offset` is for a setData request, and count it if it succeeded."""
        xid, _, code = struct.unpack_from(">iqi", self._received, offset)
        self.acknowledged += xid == 1 and code == 0
        return bool(xid == 1)

    def _handle_connect_response(self, response: bytes) -> None:
        _, timeout_ms, self._session_id = struct.unpack_from(">iiq", response)
        self._password = response[20:36]
        if timeout_ms <= 0:
            self._session_id, self._password = 0, bytes(16)
            if self._transport is not None:
                self._transport.abort()
            return
        self._handshake_done = True
        if self._transport is not None:
            self._transport.write(self._create_request)
        self._send(self._window)

    def _send(self, count: int) -> None:
        if self._transport is not None and self._handshake_done:
            self._transport.write(self._set_request * count)


async def run(addresses: list[tuple[str, int]], connections: int, window: int, pause_s: float) -> None:
    """Run the load until SIGTERM or until stdin is closed."""
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stopping.set)
    # The parent holds the other end of stdin, so the load stops if the parent is killed.
    loop.add_reader(sys.stdin.fileno(), stopping.set)
    sessions = [WriterSession(*addresses[i % len(addresses)], i, window, pause_s) for i in range(connections)]
    tasks = [loop.create_task(session.run()) for session in sessions]
    await stopping.wait()
    for task in tasks:
        task.cancel()
    print(sum(session.acknowledged for session in sessions))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--connections", type=int, default=32)
    parser.add_argument("--window", type=int, default=1)
    parser.add_argument("--pause", type=float, default=0.0, metavar="SECONDS")
    parser.add_argument("addresses", nargs="+", metavar="HOST:PORT")
    arguments = parser.parse_args()
    parts = [address.rpartition(":") for address in arguments.addresses]
    addresses = [(host, int(port)) for host, _, port in parts]
    uvloop.run(run(addresses, arguments.connections, arguments.window, arguments.pause))


if __name__ == "__main__":
    main()
