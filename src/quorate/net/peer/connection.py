"""The base class and event callbacks of incoming and outgoing peer connections, which carry length-prefixed frames."""

from __future__ import annotations

import asyncio
import enum
from typing import Any, Protocol, cast

import msgspec

from quorate.common.forks import release_connection_in_child
from quorate.common.runtime.framing import HEADER_BYTES, FrameDecoder, FrameError
from quorate.net.peer.handshake_messages import HandshakeError

MAX_HANDSHAKE_FRAME_BYTES = 4096
HANDSHAKE_TIMEOUT_S = 5.0
IDLE_TIMEOUT_S = 5.0
"""A connection that receives nothing for this long, not even a keep-alive, is considered half-open and is closed."""
RECEIPT = b"\xc0"
"""The body (msgpack's nil) of a frame in which the accepting side confirms that data is still arriving.

On a slow link, a keep-alive can wait behind megabytes of entries for longer than `IDLE_TIMEOUT_S`. A receipt is sent
only when data arrives, so it cannot hide a link that has stopped. Unlike an echo, it measures no round trip.
"""
RECEIPT_INTERVAL_S = 1.5
"""The time without an echo or a receipt after which one is due. A link whose keep-alives are on time needs none."""


class Direction(enum.Enum):
    """Distinguishes the connection on which this node sends to a peer from the one on which it receives."""

    OUTGOING = "outgoing"
    INCOMING = "incoming"


class PeerEventHandler(Protocol):
    """The callbacks through which a node receives messages from its peers and learns of connection changes."""

    def on_messages(self, peer: int, items: list[Any]) -> None:
        """Handle the messages of one frame, in order."""
        ...

    def on_batch_end(self, peer: int) -> None:
        """Called after all complete frames received so far have been delivered."""
        ...

    def on_connected(self, peer: int) -> None:
        """Called when the outgoing connection is ready, so that messages can be sent to the peer."""
        ...

    def on_accepted(self, peer: int) -> None:
        """Called when an incoming connection from the peer has passed the handshake."""
        ...

    def on_disconnected(self, peer: int, direction: Direction) -> None:
        """Called when an established connection with the peer has ended."""
        ...

    def on_connection_replaced(self, peer: int, direction: Direction) -> None:
        """Called instead of `on_disconnected` if the peer is still up and a new connection replaces the old one."""
        ...

    def on_peer_error(self, peer: int) -> None:
        """Called when the peer is unreachable or a connection with it has failed. The reason is logged separately."""
        ...


class FramedConnection(asyncio.Protocol):
    """Base asyncio protocol for connections between nodes, which splits input into frames and records its arrival."""

    def __init__(self, max_frame_bytes: int) -> None:
        self.transport: asyncio.Transport | None = None
        self.decoder = FrameDecoder(MAX_HANDSHAKE_FRAME_BYTES)
        self.max_frame_bytes = max_frame_bytes
        self.last_received_s = 0.0
        self._loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[None] = self._loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        release_connection_in_child(transport)
        self.last_received_s = self._loop.time()

    def data_received(self, data: bytes) -> None:
        self.last_received_s = self._loop.time()
        try:
            for body in self.decoder.feed(data):
                if self.transport is None:
                    return
                self.on_frame(body)
            self.on_frames_end()
        except (FrameError, msgspec.DecodeError, HandshakeError) as error:
            self.on_error(error)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        if not self.closed.done():
            self.closed.set_result(None)

    def abort(self) -> None:
        transport, self.transport = self.transport, None
        if transport is not None:
            transport.abort()

    def on_frames_end(self) -> None:
        """Called after all complete frames of one read have been passed to `on_frame`."""

    def on_frame(self, body: bytes) -> None:
        raise AssertionError("subclasses must implement on_frame")

    def on_error(self, error: Exception) -> None:
        raise AssertionError("subclasses must implement on_error")


async def read_frame(reader: asyncio.StreamReader, max_bytes: int) -> bytes:
    """Return the body of the next frame that is not a keep-alive.

    Raises:
        FrameError: The frame is larger than `max_bytes`.
        EOFError: The peer closed the connection.
        OSError: The connection failed.
    """
    while True:
        length = int.from_bytes(await reader.readexactly(HEADER_BYTES), "big")
        if length > max_bytes:
            raise FrameError(f"response length of {length} bytes exceeds the limit of {max_bytes}")
        if length:
            return await reader.readexactly(length)
