"""Messages between two processes: those of one turn of the loop are one list, behind its length, in one write."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, cast

import msgspec

LENGTH_BYTES: Final = 4
HEAD_BYTES: Final = LENGTH_BYTES + 5
"""With that of the list, whose length is written when it is known."""
ARRAY_32: Final = b"\xdd"
"""In MessagePack, a list whose length has four bytes."""
FULL: Final = 32
FULL_BYTES: Final = 1 << 14
"""So many messages, or so much, does not wait for the end of the turn: the other end can begin."""


class Pipe(asyncio.Protocol):
    """One end."""

    def __init__(self, shape: Any, heard: Callable[[Any], None], lost: Callable[[], None]) -> None:
        """`shape`: the type of what comes in."""
        self._decode: Callable[[bytes], list[Any]] = msgspec.msgpack.Decoder(list[shape]).decode
        self._encode_into = msgspec.msgpack.Encoder().encode_into
        self._heard = heard
        self._lost = lost
        self._transport: asyncio.Transport | None = None
        self._in = bytearray()
        self._out = bytearray()
        self._count = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._lost()

    def data_received(self, data: bytes) -> None:
        received = self._in
        received += data
        begin, end = 0, len(received)
        while begin + LENGTH_BYTES <= end:
            next_ = begin + LENGTH_BYTES + int.from_bytes(received[begin : begin + LENGTH_BYTES], "little")
            if next_ > end:
                break
            messages = self._decode(bytes(received[begin + LENGTH_BYTES : next_]))
            begin = next_
            for message in messages:
                self._heard(message)
        del received[:begin]

    def send(self, message: Any) -> None:
        """Without effect where the other end is gone."""
        out = self._out
        if not out:
            out += bytes(HEAD_BYTES)
            asyncio.get_running_loop().call_soon(self._flush)
        self._encode_into(message, out, len(out))
        self._count += 1
        if self._count >= FULL or len(out) >= FULL_BYTES:
            self._flush()

    def _flush(self) -> None:
        out, self._out = self._out, bytearray()
        count, self._count = self._count, 0
        if count and self._transport is not None:
            length = len(out) - LENGTH_BYTES
            out[:HEAD_BYTES] = length.to_bytes(LENGTH_BYTES, "little") + ARRAY_32 + count.to_bytes(4, "big")
            self._transport.write(out)

    def close(self) -> None:
        if self._transport is not None:
            self._flush()
            self._transport.close()
