"""Sends large gRPC responses under flow control, a few chunks per step of a bulk job.

Sending such a response in one step would fill the socket and stall the event loop, however large the client's windows
are.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.framing import PREFIX
from quorate.net.grpc.server.request_headers import encode_trailers
from quorate.net.grpc.status import GrpcError
from quorate.net.http2.connection import Http2Connection

MAX_CHUNKS_PER_FLUSH: Final = 12
"""The chunks of one step, which are written to the socket together."""


class _StreamQueue:
    """The unsent output of one gRPC response stream, starting at its first large message."""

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
        """Return the next chunk. Raise `GrpcError` if its message was aborted."""
        item = self.items[0]
        chunk = bytes(item) if isinstance(item, bytearray) else item.read_chunk()
        if isinstance(item, bytearray) or not item.size_bytes:
            self.items.popleft()
        self.size_bytes -= len(chunk)
        return chunk


class LargeResponseSender:
    """Sends one connection's large gRPC responses in round-robin chunks, so that a long one does not delay others."""

    def __init__(self, http2: Http2Connection) -> None:
        self.stream_count = 0
        """Number of streams with a large response in progress."""
        self.largest_bytes = 0
        """Memory held by the largest stream queue."""
        self.backlog_bytes = 0
        """Memory held by all other streams. Only this counts as the connection's backlog: one response of any size
        must not block the other calls of its connection."""
        self._http2 = http2
        self._queues: dict[int, _StreamQueue] = {}
        """Queues by stream id, in round-robin order."""

    def add(self, stream_id: int, message: ChunkedMessage) -> None:
        """Queue a large message. The response headers were already sent."""
        queue = self._queues.get(stream_id)
        if queue is None:
            queue = self._queues[stream_id] = _StreamQueue()
            self._account(message.held_bytes)
        queue.add_bytes(PREFIX.pack(0, message.size_bytes))
        queue.items.append(message)
        queue.size_bytes += message.size_bytes

    def append_if_queued(self, stream_id: int, data: bytes) -> bool:
        """Queue a framed message behind the stream's large messages. Return False if the stream has none."""
        queue = self._queues.get(stream_id)
        if queue is not None:
            queue.add_bytes(data)
        return queue is not None

    def end_stream(self, stream_id: int, trailer_block: bytes) -> None:
        """End a stream with these trailers, after its queued messages if it has any."""
        queue = self._queues.get(stream_id)
        if queue is None:
            self._http2.send_headers(stream_id, trailer_block, True)
        else:
            queue.trailers = trailer_block

    def queued_bytes(self, stream_id: int) -> int:
        queue = self._queues.get(stream_id)
        return 0 if queue is None else queue.size_bytes

    def discard(self, stream_id: int) -> None:
        """Discard the response of a stream that was reset. The next `send` updates the counters."""
        self._queues.pop(stream_id, None)

    def clear(self) -> None:
        self._queues.clear()

    def send(self, on_done: Callable[[int, bool], None]) -> bool:
        """Send as many chunks as the flow-control windows and the per-flush budget allow.

        Args:
            on_done: Called with the id of each stream whose queue is finished, and whether it was aborted.

        Returns:
            True if the budget ran out, so that sending should continue in the next step.
        """
        chunk_budget = MAX_CHUNKS_PER_FLUSH
        for stream_id in list(self._queues):
            if chunk_budget and not self._http2.queued_bytes(stream_id):
                chunk_budget = self._send_chunks(stream_id, chunk_budget, on_done)
        self.stream_count = self.largest_bytes = self.backlog_bytes = 0
        for queue in self._queues.values():
            self._account(queue.held_bytes())
        return not chunk_budget

    def _send_chunks(self, stream_id: int, chunk_budget: int, on_done: Callable[[int, bool], None]) -> int:
        """Send up to `chunk_budget` chunks of one stream, and return the remaining budget."""
        http2, queue = self._http2, self._queues.pop(stream_id)
        try:
            while chunk_budget and queue.items and not http2.queued_bytes(stream_id):
                http2.send_data(stream_id, queue.read_chunk(), False)
                chunk_budget -= 1
        except GrpcError as error:
            http2.send_headers(stream_id, encode_trailers(error.code, error.message), True)
            on_done(stream_id, True)
            return chunk_budget
        if queue.items:
            self._queues[stream_id] = queue
            return chunk_budget
        if queue.trailers is not None:
            http2.send_headers(stream_id, queue.trailers, True)
        on_done(stream_id, False)
        return chunk_budget

    def _account(self, held_bytes: int) -> None:
        self.stream_count += 1
        self.backlog_bytes += min(held_bytes, self.largest_bytes)
        self.largest_bytes = max(held_bytes, self.largest_bytes)
