"""The parts of a response that is being built."""

from __future__ import annotations

from typing import Final

from quorate.net.grpc.chunked_message import Part

ENCODED_BYTES: Final = 1 << 20
"""The first keys and values of a response, up to this size, are encoded immediately. The rest is only measured, and is
encoded when the client reads it. That takes a second pass, but only 8 bytes of memory per key."""


class Parts(list[Part]):
    """The fields of a response, in order."""

    __slots__ = ("room_bytes",)

    def __init__(self) -> None:
        super().__init__()
        self.room_bytes = ENCODED_BYTES
        """How many more bytes of keys and values may be encoded immediately."""
