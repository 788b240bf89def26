"""Sends messages between two processes in length-prefixed MessagePack batches.

The messages of one event loop iteration are normally sent as one array, in one write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, cast

import msgspec

LENGTH_BYTES: Final = 4
HEADER_BYTES: Final = LENGTH_BYTES + 5
"""The length prefix plus the array header. Both are filled in when the batch is flushed."""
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
        self._receive_buffer = bytearray()
        self._send_buffer = bytearray()
        self._buffered_count = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._on_closed()

    def data_received(self, data: bytes) -> None:
        buffer = self._receive_buffer
        buffer += data
        offset, end = 0, len(buffer)
        while offset + LENGTH_BYTES <= end:
            frame_end = offset + LENGTH_BYTES + int.from_bytes(buffer[offset : offset + LENGTH_BYTES], "little")
            if frame_end > end:
                break
            messages = self._decode(bytes(buffer[offset + LENGTH_BYTES : frame_end]))
            offset = frame_end
            for message in messages:
                self._on_message(message)
        del buffer[:offset]

    def send(self, message: Any) -> None:
        """Add a message to the current batch. It is dropped if the connection is closed."""
        buffer = self._send_buffer
        if not buffer:
            buffer += bytes(HEADER_BYTES)
            asyncio.get_running_loop().call_soon(self._flush)
        self._encode_into(message, buffer, len(buffer))
        self._buffered_count += 1
        if self._buffered_count >= FLUSH_MESSAGES or len(buffer) >= FLUSH_BYTES:
            self._flush()

    def _flush(self) -> None:
        buffer, self._send_buffer = self._send_buffer, bytearray()
        count, self._buffered_count = self._buffered_count, 0
        if count and self._transport is not None:
            length = len(buffer) - LENGTH_BYTES
            buffer[:HEADER_BYTES] = length.to_bytes(LENGTH_BYTES, "little") + ARRAY32_MARKER + count.to_bytes(4, "big")
            self._transport.write(buffer)

    def close(self) -> None:
        if self._transport is not None:
            self._flush()
            self._transport.close()
