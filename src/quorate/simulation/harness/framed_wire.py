"""The simulator's length-prefixed protocol for byte commands and their replies, which are matched by request ID.

Each frame consists of a four-byte length and a body:

    request   id (8 bytes), command
    reply     id (8 bytes), status (1 byte), result (or the reason for a rejection, as text)

Replies can arrive in any order, and carry the ID that the client chose for the request. Integers are unsigned and
big-endian.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from struct import Struct
from typing import Final

LENGTH_PREFIX: Final = Struct(">I")
REQUEST_HEADER: Final = Struct(">Q")
REPLY_HEADER: Final = Struct(">QB")


class ReplyStatus(enum.IntEnum):
    """The outcome of a command, as reported in a reply of the simulator's framed client protocol."""

    DONE = 0
    REFUSED = 1
    """The command was not applied, and never will be."""
    UNKNOWN = 2
    """The command may have been applied, or may still be."""


class FrameError(ValueError):
    """The peer sent a frame with an invalid length."""


def encode_request(request_id: int, command: bytes) -> bytes:
    return LENGTH_PREFIX.pack(REQUEST_HEADER.size + len(command)) + REQUEST_HEADER.pack(request_id) + command


def encode_reply(request_id: int, status: ReplyStatus, result: bytes) -> bytes:
    return LENGTH_PREFIX.pack(REPLY_HEADER.size + len(result)) + REPLY_HEADER.pack(request_id, status) + result


class FrameDecoder:
    """Splits the byte stream of the simulator's client protocol into length-prefixed frames.

    The buffer is unbounded, so a caller that stops taking frames must also stop reading from the socket.
    """

    def __init__(self, header: Struct, max_frame_bytes: int | None = None) -> None:
        self._buffer = bytearray()
        self._min_frame_bytes = header.size
        self._max_frame_bytes = max_frame_bytes

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_frame(self) -> bytes | None:
        """Return the next complete body, or None if there is none yet. Raises `FrameError` for an invalid length."""
        buffer = self._buffer
        if len(buffer) < LENGTH_PREFIX.size:
            return None
        (length,) = LENGTH_PREFIX.unpack_from(buffer)
        if length < self._min_frame_bytes:
            raise FrameError(f"frame of {length} bytes is too short: expected at least {self._min_frame_bytes}")
        if self._max_frame_bytes is not None and length > self._max_frame_bytes:
            raise FrameError(f"frame of {length} bytes is too long: the limit is {self._max_frame_bytes}")
        end = LENGTH_PREFIX.size + length
        if len(buffer) < end:
            return None
        body = bytes(buffer[LENGTH_PREFIX.size : end])
        del buffer[:end]
        return body


def describe(data: bytes, from_client: bool) -> str:
    """Return a short trace label for the frames in `data`."""
    return ", ".join(_labels(data, from_client))


def _labels(data: bytes, from_client: bool) -> Iterator[str]:
    header = REQUEST_HEADER if from_client else REPLY_HEADER
    decoder = FrameDecoder(header)
    decoder.feed(data)
    try:
        while (body := decoder.next_frame()) is not None:
            if from_client:
                (request_id,) = header.unpack_from(body)
                yield f"call #{request_id} {body[header.size :]!r}"
            else:
                request_id, status = header.unpack_from(body)
                yield f"{ReplyStatus(status).name.lower()} #{request_id} {body[header.size :]!r}"
    except ValueError:
        # The data starts in the middle of a frame.
        yield f"{len(data)} bytes"
