"""Sends large unary responses under flow control, a few chunks per iteration of the event loop.

Sent at once, they would fill the socket and stall the loop, however large the client's windows are.
"""

from __future__ import annotations

from typing import Final

from quorate.net.grpc.chunked import CHUNK_BYTES, ChunkedMessage
from quorate.net.grpc.request import OK_TRAILERS, trailers
from quorate.net.grpc.status import GrpcError
from quorate.net.http2.connection import Connection

CHUNKS_AT_ONCE: Final = 8
"""Per connection and loop iteration."""
SENT_AT_ONCE_BYTES: Final = CHUNKS_AT_ONCE * CHUNK_BYTES


class LongAnswers:
    """The large responses of one connection. They take turns, so a short one does not wait for a long one."""

    def __init__(self, http2: Connection) -> None:
        self.count = 0
        self.largest_bytes = 0
        """Memory held by the response that holds the most."""
        self.other_bytes = 0
        """Memory held by all other responses. Only this counts as the connection's backlog: one response of any size
        must not block the other calls of its connection."""
        self._http2 = http2
        self._messages: dict[int, ChunkedMessage] = {}
        """By stream id, in the order of their next turns."""

    def add(self, stream_id: int, message: ChunkedMessage) -> None:
        """Send `message` and then the trailers. The headers and the message's prefix were already sent."""
        self._messages[stream_id] = message
        self._account(message)

    def drop(self, stream_id: int) -> None:
        """Forget the response of a stream that was reset. The next `send` updates the counts."""
        self._messages.pop(stream_id, None)

    def clear(self) -> None:
        self._messages.clear()

    def send(self) -> bool:
        """Send more chunks, as far as the windows allow. Return True if the next loop iteration should continue."""
        room = CHUNKS_AT_ONCE
        for stream_id in list(self._messages):
            if room and not self._http2.queued_bytes(stream_id):
                room = self._send_chunks(stream_id, room)
        self.count = self.largest_bytes = self.other_bytes = 0
        for message in self._messages.values():
            self._account(message)
        return not room

    def _send_chunks(self, stream_id: int, room: int) -> int:
        """Send up to `room` chunks of one response, and return the room that is left."""
        http2, message = self._http2, self._messages.pop(stream_id)
        try:
            while room and message.size_bytes and not http2.queued_bytes(stream_id):
                http2.send_data(stream_id, message.read_chunk(), False)
                room -= 1
        except GrpcError as error:
            http2.send_headers(stream_id, trailers(error.code, error.message), True)
            return room
        if message.size_bytes:
            self._messages[stream_id] = message
        else:
            http2.send_headers(stream_id, OK_TRAILERS, True)
        return room

    def _account(self, message: ChunkedMessage) -> None:
        self.count += 1
        self.other_bytes += min(message.held_bytes, self.largest_bytes)
        self.largest_bytes = max(message.held_bytes, self.largest_bytes)
