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

from quorate.common.runtime.framing import FrameDecoder, with_length

REQUEST_HEADER: Final = Struct(">Q")
REPLY_HEADER: Final = Struct(">QB")


class ReplyStatus(enum.IntEnum):
    """The outcome of a command, as reported in a reply of the simulator's framed client protocol."""

    DONE = 0
    REFUSED = 1
    """The command was not applied, and never will be."""
    UNKNOWN = 2
    """The command may have been applied, or may still be."""


def encode_request(request_id: int, command: bytes) -> bytes:
    return with_length(REQUEST_HEADER.pack(request_id) + command)


def encode_reply(request_id: int, status: ReplyStatus, result: bytes) -> bytes:
    return with_length(REPLY_HEADER.pack(request_id, status) + result)


def describe(data: bytes, from_client: bool) -> str:
    """Return a short trace label for the frames in `data`."""
    return ", ".join(_labels(data, from_client))


def _labels(data: bytes, from_client: bool) -> Iterator[str]:
    header = REQUEST_HEADER if from_client else REPLY_HEADER
    try:
        for body in FrameDecoder(min_frame_bytes=header.size).frames(data):
            if from_client:
                (request_id,) = header.unpack_from(body)
                yield f"call #{request_id} {body[header.size :]!r}"
            else:
                request_id, status = header.unpack_from(body)
                yield f"{ReplyStatus(status).name.lower()} #{request_id} {body[header.size :]!r}"
    except ValueError:
        # The data starts in the middle of a frame.
        yield f"{len(data)} bytes"
