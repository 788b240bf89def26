"""Sends large responses under flow control, a few chunks per iteration of the event loop.

Sent at once, they would fill the socket and stall the loop, however large the client's windows are.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from quorate.net.grpc.chunked_message import CHUNK_BYTES, ChunkedMessage
from quorate.net.grpc.framing import PREFIX
from quorate.net.grpc.server.request_headers import trailers
from quorate.net.grpc.status import GrpcError
from quorate.net.http2.connection import Connection

CHUNKS_AT_ONCE: Final = 8
"""Per connection and loop iteration."""
SENT_AT_ONCE_BYTES: Final = CHUNKS_AT_ONCE * CHUNK_BYTES


class _StreamQueue:
    """The unsent output of one stream, from its first large message on."""

    def __init__(self) -> None:
        self.items: deque[ChunkedMessage | bytearray] = deque()
        """Large messages, and the framed bytes between them."""
        self.size_bytes = 0
        self.trailers: bytes | None = None
        """Set once the call has ended."""

    def add_bytes(self, data: bytes) -> None:
        last = self.items[-1] if self.items else None
        if isinstance(last, bytearray):
            last.extend(data)
        else:
            self.items.append(bytearray(data))
        self.size_bytes += len(data)

    def held_bytes(self) -> int:
        return sum([len(item) if isinstance(item, bytearray) else item.held_bytes for item in self.items])

    def read_chunk(self) -> bytes:
        """Return the next bytes. Raises GrpcError if their message was aborted."""
        item = self.items[0]
        chunk = bytes(item) if isinstance(item, bytearray) else item.read_chunk()
        if isinstance(item, bytearray) or not item.size_bytes:
            self.items.popleft()
        self.size_bytes -= len(chunk)
        return chunk


class LongAnswers:
    """The large responses of one connection. They take turns, so a short one does not wait for a long one."""

    def __init__(self, http2: Connection) -> None:
        self.count = 0
        """Streams that have a large response in progress."""
        self.largest_bytes = 0
        """Memory held by the stream that holds the most."""
        self.other_bytes = 0
        """Memory held by all other streams. Only this counts as the connection's backlog: one response of any size
        must not block the other calls of its connection."""
        self._http2 = http2
        self._queues: dict[int, _StreamQueue] = {}
        """By stream id, in the order of their next turns."""

    def add(self, stream_id: int, message: ChunkedMessage) -> None:
        """Queue a large message. The response headers were already sent."""
        queue = self._queues.get(stream_id)
        if queue is None:
            queue = self._queues[stream_id] = _StreamQueue()
            self._account(message.held_bytes)
        queue.add_bytes(PREFIX.pack(0, message.size_bytes))
        queue.items.append(message)
        queue.size_bytes += message.size_bytes

    def add_behind(self, stream_id: int, data: bytes) -> bool:
        """Queue a framed message behind the stream's large messages. Return False if the stream has none."""
        queue = self._queues.get(stream_id)
        if queue is not None:
            queue.add_bytes(data)
        return queue is not None

    def end(self, stream_id: int, block: bytes) -> None:
        """End any stream with these trailers, after its queued messages."""
        queue = self._queues.get(stream_id)
        if queue is None:
            self._http2.send_headers(stream_id, block, True)
        else:
            queue.trailers = block

    def queued_bytes(self, stream_id: int) -> int:
        queue = self._queues.get(stream_id)
        return 0 if queue is None else queue.size_bytes

    def drop(self, stream_id: int) -> None:
        """Forget the response of a stream that was reset. The next `send` updates the counts."""
        self._queues.pop(stream_id, None)

    def clear(self) -> None:
        self._queues.clear()

    def send(self, on_done: Callable[[int, bool], None]) -> bool:
        """Send more chunks, as far as the windows allow. Return True if the next loop iteration should continue.

        Args:
            on_done: Called with the id of each stream that has nothing queued any more, and whether it was aborted.
        """
        room = CHUNKS_AT_ONCE
        for stream_id in list(self._queues):
            if room and not self._http2.queued_bytes(stream_id):
                room = self._send_chunks(stream_id, room, on_done)
        self.count = self.largest_bytes = self.other_bytes = 0
        for queue in self._queues.values():
            self._account(queue.held_bytes())
        return not room

    def _send_chunks(self, stream_id: int, room: int, on_done: Callable[[int, bool], None]) -> int:
        """Send up to `room` chunks of one stream, and return the room that is left."""
        http2, queue = self._http2, self._queues.pop(stream_id)
        try:
            while room and queue.items and not http2.queued_bytes(stream_id):
                http2.send_data(stream_id, queue.read_chunk(), False)
                room -= 1
        except GrpcError as error:
            http2.send_headers(stream_id, trailers(error.code, error.message), True)
            on_done(stream_id, True)
            return room
        if queue.items:
            self._queues[stream_id] = queue
            return room
        if queue.trailers is not None:
            http2.send_headers(stream_id, queue.trailers, True)
        on_done(stream_id, False)
        return room

    def _account(self, held_bytes: int) -> None:
        self.count += 1
        self.other_bytes += min(held_bytes, self.largest_bytes)
        self.largest_bytes = max(held_bytes, self.largest_bytes)
