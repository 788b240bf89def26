"""Length-prefixed framing: each frame is a 4-byte big-endian length followed by one msgpack value.

An empty frame is a keep-alive. A frame whose declared length exceeds the limit is rejected before its body is buffered,
so a peer cannot make a node allocate unbounded memory.
"""

from __future__ import annotations

import struct
from typing import Any

import msgspec

_LENGTH_PREFIX = struct.Struct(">I")
HEADER_BYTES = _LENGTH_PREFIX.size
KEEP_ALIVE = _LENGTH_PREFIX.pack(0)


class FrameError(ValueError):
    """The received bytes are not a valid length-prefixed msgpack frame, so the connection must be closed."""


class FrameEncoder:
    """Encodes values as length-prefixed frames, reusing one msgpack encoder."""

    def __init__(self) -> None:
        self._encode_into = msgspec.msgpack.Encoder().encode_into

    def encode(self, value: Any) -> bytearray:
        frame = bytearray(64)
        self._encode_into(value, frame, HEADER_BYTES)
        _LENGTH_PREFIX.pack_into(frame, 0, len(frame) - HEADER_BYTES)
        return frame


class FrameDecoder:
    """Incrementally splits a received byte stream into the bodies of its length-prefixed frames.

    `max_frame_bytes` limits the size of one body. It may be raised after the peer has authenticated.
    """

    def __init__(self, max_frame_bytes: int) -> None:
        self.max_frame_bytes = max_frame_bytes
        self._chunks: list[bytes] = []
        """The received chunks of the incomplete frame. They are joined only once, so a large frame is not copied
        repeatedly.
        """
        self._buffered_bytes = 0
        """Total size of `_chunks`."""
        self._needed_bytes = HEADER_BYTES
        """Number of buffered bytes at which parsing can continue."""

    def feed(self, data: bytes) -> list[bytes]:
        """Return the frame bodies that `data` completes, in order.

        Raises:
            FrameError: A frame declares a length above `max_frame_bytes`.
        """
        chunks = self._chunks
        if chunks:
            chunks.append(data)
            self._buffered_bytes += len(data)
            if self._buffered_bytes < self._needed_bytes:
                return []
            data = b"".join(chunks)
            chunks.clear()
        bodies = []
        start, available = 0, len(data)
        while True:
            if available - start < HEADER_BYTES:
                self._needed_bytes = HEADER_BYTES
                break
            (length,) = _LENGTH_PREFIX.unpack_from(data, start)
            if length > self.max_frame_bytes:
                raise FrameError(f"frame length of {length} bytes exceeds the limit of {self.max_frame_bytes}")
            end = start + HEADER_BYTES + length
            if end > available:
                self._needed_bytes = HEADER_BYTES + length
                break
            bodies.append(data[start + HEADER_BYTES : end])
            start = end
        if start < available:
            chunks.append(data[start:])
            self._buffered_bytes = available - start
        return bodies
