"""Buffers the unparsed input of one ZooKeeper connection, and validates the lengths of its frames."""

from __future__ import annotations

from struct import Struct
from typing import Final

from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.net.wire.zookeeper.protocol import PING_XID, ConnectRequest

FRAME_HEADER: Final = Struct(">iii")
"""Length, xid, operation."""
FRAME_HEADER_AND_PATH_LENGTH: Final = Struct(">iiii")
"""The frame header, followed by the length of the path that starts most records."""
PING_FRAME: Final = FRAME_HEADER.pack(8, PING_XID, 11)

MIN_CONNECT_BYTES: Final = 28
MAX_CONNECT_BYTES: Final = 256


class FrameError(Exception):
    """Raised for input that is not a valid ZooKeeper frame. Its attributes are the arguments of `Connection.fail`."""

    def __init__(self, kind: str, reason: str) -> None:
        super().__init__(reason)
        self.kind = kind
        self.reason = reason


class RequestBuffer:
    """The input that a ZooKeeper connection cannot parse yet, because it is paused or a frame is incomplete."""

    __slots__ = ("backlog", "bytes_since_read_index", "following_bytes", "needed_bytes")

    def __init__(self) -> None:
        self.backlog = bytearray()
        self.needed_bytes = 0
        """Parsing cannot make progress until the backlog has this many bytes."""
        self.following_bytes = 0
        """The input between the local request that is being handled and the backlog."""
        self.bytes_since_read_index = 0
        """The input that has arrived since a sync last requested a read index, or all input before the first sync."""

    def arrived_before_read_index(self) -> bool:
        """Return whether the request that is being handled had fully arrived when the last read index was requested."""
        return self.bytes_since_read_index <= self.following_bytes + len(self.backlog)

    def is_ready(self) -> bool:
        """Return whether parsing the backlog can make progress."""
        return len(self.backlog) >= (self.needed_bytes or 1)

    def take(self, max_bytes: int) -> bytes:
        """Remove and return up to `max_bytes` of the backlog, or more if its first frame is longer."""
        size = max(self.needed_bytes, max_bytes)
        data = bytes(self.backlog[:size])
        del self.backlog[:size]
        return data

    def take_pings(self) -> int:
        """Remove the pings from the backlog, even those behind other requests, and return their number."""
        backlog, offset, count = self.backlog, 0, 0
        if not backlog.endswith(PING_FRAME):
            return 0  # Avoid walking through the backlog for every other input.
        while offset < len(backlog):
            if backlog.startswith(PING_FRAME, offset):
                del backlog[offset : offset + len(PING_FRAME)]
                count += 1
            else:
                offset += 4 + int.from_bytes(backlog[offset : offset + 4], "big")
        return count

    def expect_frame(self, data: bytes, offset: int, max_bytes: int) -> str | None:
        """Record how many bytes the incomplete frame at `offset` needs, or return why its length is invalid."""
        if len(data) - offset < 4:
            self.needed_bytes = 4
            return None
        length = int.from_bytes(data[offset : offset + 4], "big", signed=True)
        if length < 8:
            return f"sent a frame of {length} bytes, but the minimum is 8"
        if length > max_bytes:
            return f"sent a frame of {length} bytes, but the limit is {max_bytes}"
        self.needed_bytes = 4 + length
        return None

    def read_connect_request(self, data: bytes) -> tuple[ConnectRequest | None, int]:
        """Return the connect request that starts `data` and its size, or `(None, 0)` if it is incomplete.

        `data` must have at least 4 bytes. Raise `FrameError` if it is not a connect request.
        """
        word = data[:4]
        length = int.from_bytes(word, "big", signed=True)
        if not MIN_CONNECT_BYTES <= length <= MAX_CONNECT_BYTES:
            if all(32 <= byte < 127 or byte in b"\r\n\t" for byte in word):
                reason = (
                    f"started with {word!r}, which is neither a connect request nor a supported four-letter command"
                )
                raise FrameError("text", reason)
            reason = f"started with a frame of {length} bytes, which is not a valid size for a connect request"
            raise FrameError("handshake", reason)
        if len(data) < 4 + length:
            self.needed_bytes = 4 + length
            return None, 0
        self.needed_bytes = 0
        try:
            return ConnectRequest.decode(JuteReader(data[4 : 4 + length])), 4 + length
        except JuteError as error:
            raise FrameError("handshake", f"sent a connect request that cannot be decoded: {error}") from error
