"""Sends messages between two processes in length-prefixed MessagePack batches.

The messages of one event loop iteration are normally sent as one array, in one write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from struct import Struct
from typing import Any, Final, cast

import msgspec

from quorate.common.runtime.framing import HEADER_BYTES, FrameDecoder

BATCH_HEADER: Final = Struct(">IcI")
"""The length prefix and the array header, which are filled in when the batch is flushed."""
ARRAY32_MARKER: Final = b"\xdd"
"""The MessagePack marker for an array with a four-byte length."""
FLUSH_MESSAGES: Final = 32
FLUSH_BYTES: Final = 1 << 14
"""A batch that reaches either limit is flushed immediately, so that the other process can start working on it."""


class WorkerPipe(asyncio.Protocol):
    """One end of the connection between a node and its worker process, which batches and frames messages."""

    def __init__(self, message_type: Any, on_message: Callable[[Any], None], on_closed: Callable[[], None]) -> None:
        """Create a pipe that decodes incoming messages as `message_type`."""
        self._decode: Callable[[bytes], list[Any]] = msgspec.msgpack.Decoder(list[message_type]).decode
        self._encode_into = msgspec.msgpack.Encoder().encode_into
        self._on_message = on_message
        self._on_closed = on_closed
        self._transport: asyncio.Transport | None = None
        self._frames = FrameDecoder()
        self._send_buffer = bytearray()
        self._buffered_count = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._on_closed()

    def data_received(self, data: bytes) -> None:
        for frame in self._frames.feed(data):
            for message in self._decode(frame):
                self._on_message(message)

    def send(self, message: Any) -> None:
        """Add a message to the current batch. It is dropped if the connection is closed."""
        buffer = self._send_buffer
        if not buffer:
            buffer += bytes(BATCH_HEADER.size)
            asyncio.get_running_loop().call_soon(self._flush)
        self._encode_into(message, buffer, len(buffer))
        self._buffered_count += 1
        if self._buffered_count >= FLUSH_MESSAGES or len(buffer) >= FLUSH_BYTES:
            self._flush()

    def _flush(self) -> None:
        buffer, self._send_buffer = self._send_buffer, bytearray()
        count, self._buffered_count = self._buffered_count, 0
        if count and self._transport is not None:
            BATCH_HEADER.pack_into(buffer, 0, len(buffer) - HEADER_BYTES, ARRAY32_MARKER, count)
            self._transport.write(buffer)

    def close(self) -> None:
        if self._transport is not None:
            self._flush()
            self._transport.close()
