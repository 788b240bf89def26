"""Length-prefixed framing: each frame is a 4-byte big-endian length followed by a body.

Between peers, the body is one msgpack value, and an empty frame is a keep-alive. A frame whose declared length exceeds
the limit is rejected before its body is buffered, so the sender cannot make the receiver allocate unbounded memory.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

_LENGTH_PREFIX = struct.Struct(">I")
HEADER_BYTES = _LENGTH_PREFIX.size
KEEP_ALIVE = _LENGTH_PREFIX.pack(0)


class FrameError(ValueError):
    """The received bytes are not a valid length-prefixed frame, so the connection must be closed."""

    preceding: Sequence[bytes] = ()
    """The valid frames that the same call of `FrameDecoder.feed` had completed."""


def with_length(body: bytes) -> bytes:
    """Return the frame that carries `body`."""
    return _LENGTH_PREFIX.pack(len(body)) + body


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

    def __init__(self, max_frame_bytes: int = (1 << 32) - 1, min_frame_bytes: int = 0) -> None:
        self.max_frame_bytes = max_frame_bytes
        self._min_frame_bytes = min_frame_bytes
        self._chunks: list[bytes] = []
        """The received chunks of the incomplete frame. They are joined only once, so a large frame is not copied
        repeatedly.
        """
        self._buffered_bytes = 0
        """Total size of `_chunks`."""
        self._needed_bytes = HEADER_BYTES
        """Number of buffered bytes at which parsing can continue."""

    def has_partial_frame(self) -> bool:
        return bool(self._chunks)

    def feed(self, data: bytes) -> list[bytes]:
        """Return the frame bodies that `data` completes, in order.

        Raises:
            FrameError: A frame declares a length outside the limits.
        """
        chunks = self._chunks
        if chunks:
            chunks.append(data)
            self._buffered_bytes += len(data)
            if self._buffered_bytes < self._needed_bytes:
                return []
            data = b"".join(chunks)
            chunks.clear()
        bodies: list[bytes] = []
        start, available = 0, len(data)
        while True:
            if available - start < HEADER_BYTES:
                self._needed_bytes = HEADER_BYTES
                break
            (length,) = _LENGTH_PREFIX.unpack_from(data, start)
            if not self._min_frame_bytes <= length <= self.max_frame_bytes:
                error = FrameError(
                    f"frame length of {length} bytes is not from {self._min_frame_bytes} to {self.max_frame_bytes}"
                )
                error.preceding = bodies
                raise error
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

    def frames(self, data: bytes) -> Iterator[bytes]:
        """Like `feed`, but yield the valid frames that precede an invalid one before raising `FrameError`."""
        try:
            yield from self.feed(data)
        except FrameError as error:
            yield from error.preceding
            raise
