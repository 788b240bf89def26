"""HTTP/2 send-side flow control: the output buffer, the peer's windows and the data that waits for them.

See RFC 9113, sections 5.2 and 6.9.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from quorate.net.http2 import frames

_MAX_SENT_FRAME_BYTES = 64 << 10
"""Applies even if the peer allows larger frames, which would save nothing and delay all other streams."""
_MIN_USEFUL_FRAME_BYTES = 1_024
"""A DATA frame is useful if it has at least this size or empties its queue. Smaller ones result from tiny peer
windows.
"""


class Stream:
    """The state of one open HTTP/2 stream: its flow-control windows, half-close flags and send queue.

    A stream is closed when both sides have ended it and its queue is empty, or when either side resets it.
    """

    __slots__ = (
        "content_length",
        "has_response",
        "id",
        "is_local_open",
        "is_remote_open",
        "queue",
        "receive_window",
        "received_bytes",
        "send_window",
        "trailers",
        "unacknowledged_bytes",
    )

    def __init__(self, stream_id: int, send_window: int, receive_window: int, is_remote_open: bool) -> None:
        self.id = stream_id
        self.send_window = send_window
        self.receive_window = receive_window
        self.is_remote_open = is_remote_open
        self.is_local_open = True
        """False once the application has ended the stream, even if END_STREAM is still queued."""
        self.unacknowledged_bytes = 0
        """Processed bytes for which no WINDOW_UPDATE has been sent yet."""
        self.content_length = -1
        self.received_bytes = 0
        self.has_response = False
        """Whether the final response headers have been received (client) or sent (server)."""
        self.queue: bytearray | None = None
        self.trailers: bytes | None = None
        """Trailers to send with END_STREAM after the queued data."""

    @property
    def is_closed(self) -> bool:
        return not (self.is_local_open or self.is_remote_open or self.queue)


class ResponseTemplate:
    """Pre-encoded frames for HTTP/2 responses that share their headers and trailers and differ only in the body.

    A response consists of three frames. It is built by joining these four parts with the stream id:

        HEADERS prefix | headers and DATA prefix | data and HEADERS prefix | trailers
    """

    __slots__ = ("headers", "headers_prefix", "short_data_prefixes", "trailers", "trailers_prefix")

    def __init__(self, headers: bytes, trailers: bytes) -> None:
        """Build the template from two header blocks produced by `encode_headers`."""
        assert max(len(headers), len(trailers)) <= frames.DEFAULT_FRAME_BYTES, "each block must fit in one frame"
        self.headers: Final = headers
        self.trailers: Final = trailers
        self.headers_prefix: Final = frames.frame_prefix(len(headers), frames.HEADERS, frames.END_HEADERS)
        self.trailers_prefix: Final = frames.frame_prefix(
            len(trailers), frames.HEADERS, frames.END_HEADERS | frames.END_STREAM
        )
        self.short_data_prefixes: Final = tuple(map(self.data_prefix, range(frames.SHORT_DATA_BYTES)))
        """Precomputed results of `data_prefix`, indexed by data size."""

    def data_prefix(self, size: int) -> bytes:
        return self.headers + frames.frame_prefix(size, frames.DATA, 0)


class FrameSender:
    """Buffers the outgoing frames of one HTTP/2 connection and holds back data that exceeds the peer's windows.

    Invariant: a stream is in `_ready` if it has queued data and its own window is open. Only the connection window
    blocks such a stream, so that window is exhausted whenever `_ready` is not empty.
    """

    def __init__(self) -> None:
        self.chunks: list[bytes | bytearray | memoryview] = []
        self.window = frames.DEFAULT_WINDOW_BYTES
        self.initial_window = frames.DEFAULT_WINDOW_BYTES
        self.max_frame_bytes = frames.DEFAULT_FRAME_BYTES
        self.total_queued_bytes = 0
        self.useful_frames = 0
        """Number of DATA frames sent for which the peer may legitimately send control frames in return."""
        self.must_shrink_table = False
        """Whether the next header block must start with a dynamic table size update to zero."""
        self._has_shrunk_table = False
        self._ready: dict[int, Stream] = {}

    def set_max_frame_bytes(self, size: int) -> None:
        self.max_frame_bytes = min(size, _MAX_SENT_FRAME_BYTES)

    def set_table_bytes(self, size: int) -> None:
        """Apply the peer's SETTINGS_HEADER_TABLE_SIZE.

        After a reduction, the next header block must signal the new size (RFC 7541, section 4.2). This encoder never
        uses the dynamic table, so it signals zero once.
        """
        if size < 4_096 and not self._has_shrunk_table:
            self.must_shrink_table = True

    def send_headers(self, stream: Stream, block: bytes, end_stream: bool) -> None:
        if stream.queue:
            assert end_stream, "headers that follow data must be trailers"
            stream.trailers = block
            return
        if self.must_shrink_table:
            self.must_shrink_table = False
            self._has_shrunk_table = True
            block = b"\x20" + block
        self.chunks.append(frames.header_frames(stream.id, block, end_stream, self.max_frame_bytes))

    def send_data(self, stream: Stream, data: bytes, end_stream: bool) -> None:
        """Send as much of `data` as the windows allow and queue the rest.

        For `end_stream`, the caller clears `is_local_open` first.
        """
        if stream.queue:
            stream.queue += data
            self.total_queued_bytes += len(data)
            return
        size = len(data)
        allowed_bytes = min(size, self.window, stream.send_window)  # may be negative
        offset = 0
        source = memoryview(data) if size > self.max_frame_bytes else data  # Slices of a view are not copies.
        while offset < allowed_bytes or (size == 0 and end_stream):
            payload = source[offset : min(offset + self.max_frame_bytes, allowed_bytes)]
            offset += len(payload)
            ends_stream = end_stream and offset == size
            self.chunks += (frames.FRAME_HEADER.pack(len(payload) << 8, ends_stream, stream.id), payload)
            self.useful_frames += 1
            if ends_stream:
                break
        self.window -= offset
        stream.send_window -= offset
        if offset < size:
            stream.queue = bytearray(data[offset:])
            self.total_queued_bytes += size - offset
            if stream.send_window > 0:
                self._ready[stream.id] = stream

    def increase_connection_window(self, increment: int) -> list[Stream]:
        """Grow the connection window and send queued data. Return the streams whose queues became empty."""
        self.window += increment
        return self._send_ready()

    def increase_stream_window(self, stream: Stream, increment: int) -> list[Stream]:
        """Grow a stream's window and send queued data. Return the streams whose queues became empty."""
        stream.send_window += increment
        if stream.queue and stream.send_window > 0:
            self._ready[stream.id] = stream
            return self._send_ready()
        return []

    def change_initial_window(self, size: int, streams: Iterable[Stream]) -> list[Stream]:
        """Adjust all stream windows by the change in the initial size, which may make them negative (section 6.9.2)."""
        delta = size - self.initial_window
        self.initial_window = size
        for stream in streams:
            stream.send_window += delta
            if stream.queue and stream.send_window > 0:
                self._ready[stream.id] = stream
            else:
                self._ready.pop(stream.id, None)
        return self._send_ready()

    def discard_queue(self, stream: Stream) -> None:
        """Discard the queued data of a stream that was reset."""
        if stream.queue:
            self.total_queued_bytes -= len(stream.queue)
            stream.queue = None
            self._ready.pop(stream.id, None)

    def _send_ready(self) -> list[Stream]:
        """Send one frame per ready stream in round-robin order until the connection window is exhausted."""
        drained = []
        while self.window > 0 and self._ready:
            stream = self._ready.pop(next(iter(self._ready)))
            queue = stream.queue
            assert queue and stream.send_window > 0
            payload = queue[: min(self.window, stream.send_window, self.max_frame_bytes)]
            size = len(payload)
            del queue[:size]
            self.window -= size
            stream.send_window -= size
            self.total_queued_bytes -= size
            ends_stream = not (queue or stream.is_local_open or stream.trailers is not None)
            self.chunks += (frames.FRAME_HEADER.pack(size << 8, ends_stream, stream.id), payload)
            if not queue or size >= _MIN_USEFUL_FRAME_BYTES:
                self.useful_frames += 1
            if queue:
                if stream.send_window > 0:
                    self._ready[stream.id] = stream
                continue
            stream.queue = None
            drained.append(stream)
            if stream.trailers is not None:
                self.send_headers(stream, stream.trailers, end_stream=True)
        return drained
