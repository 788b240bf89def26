"""The sans-I/O state machine for one endpoint of an HTTP/2 connection. Section numbers refer to RFC 9113.

`frame_reader` splits the input into frames, assembles header blocks and calls `on_header_block`, `on_data` or
`on_control`. This module applies each frame to its stream, and `flow_control` manages the output that waits for the
peer's windows. A protocol violation is either a stream error (`_fail_stream` sends RST_STREAM) or a connection error
(`receive` catches `ProtocolError` and sends GOAWAY).

Most of a busy server's traffic is a HEADERS frame of indexed fields followed by a DATA frame that ends the stream,
answered with `send_response`. This case allocates only one event and one `Stream`, even if a client sends the headers
of many requests before their bodies.

Priorities are deprecated, so they are parsed and ignored. PUSH_PROMISE, CONNECT and the h2c upgrade are not supported.
"""

from __future__ import annotations

import enum
from collections import deque

from quorate.common.runtime.token_bucket import TokenBucket
from quorate.net.http2 import frames
from quorate.net.http2.errors import ErrorCode, ProtocolError
from quorate.net.http2.events import (
    CompleteResponseReceived,
    ConnectionFailed,
    DataReceived,
    Event,
    GoAwayReceived,
    PingAcknowledged,
    RequestReceived,
    ResponseReceived,
    SettingsAcknowledged,
    SettingsReceived,
    StreamDrained,
    StreamReset,
    TrailersReceived,
)
from quorate.net.http2.flow_control import FrameSender, ResponseTemplate, Stream
from quorate.net.http2.frame_reader import FrameReader, content_bounds
from quorate.net.http2.headers import HeaderBlockDecoder, Headers
from quorate.net.http2.limits import Http2Limits

_CONTROL_TOKENS_PER_DATA_FRAME = 4
"""Control frames that the peer may send per DATA frame that it receives: two WINDOW_UPDATEs, a bandwidth-probing PING
and a spare.
"""
_MAX_INDEXED_HEADER_BYTES = 8 << 10
"""The most that a header list can take from the HPACK tables without repeating a field: 4 KiB of dynamic entries plus
the small static ones. A tiny block that references a long entry many times only wastes CPU time.
"""
_MAX_RECENT_RESETS = 1_000
"""Frames still in flight on a recently reset stream are ignored. Data on an older one triggers another RST_STREAM."""
_MAX_SKIPPED_ID_RANGES = 100
"""Number of skipped stream id ranges to remember. An id in an older range is treated as a closed stream."""
_GOAWAY_PING_PAYLOAD = b"go away\0"
"""The acknowledgement of this PING shows that the peer has read the first GOAWAY."""


class Role(enum.Enum):
    """Whether an HTTP/2 endpoint is the client or the server."""

    CLIENT = "client"
    SERVER = "server"


class CannotOpenStreamError(Exception):
    """No new HTTP/2 stream can be opened, because of the peer's limit, a shutdown, a failure or exhausted ids."""


class Http2Connection:
    """One endpoint of an HTTP/2 connection, without I/O: it turns bytes into events and method calls into bytes.

    Pass input to `receive`, and write the result of `take_output` to the socket. The output initially holds the
    connection preface. Operations on a closed stream do nothing, because `receive` may already have processed the
    stream's end by the time the caller handles an earlier event.

    Example:
        ```python
        connection = Http2Connection(Role.SERVER, Limits())
        for event in connection.receive(data, now_s):
            if type(event) is RequestReceived:
                connection.acknowledge_data(event.stream_id, len(event.data))
                connection.send_headers(event.stream_id, encode_headers([(":status", "204")]), True)
        transport.write(connection.take_output())
        ```
    """

    def __init__(self, role: Role, limits: Http2Limits) -> None:
        assert limits.stream_window_bytes >= frames.DEFAULT_WINDOW_BYTES, (
            "the peer may use the default window before our SETTINGS"
        )
        assert limits.connection_window_bytes >= frames.DEFAULT_WINDOW_BYTES >= limits.max_frame_bytes
        self._is_server = role is Role.SERVER
        self._limits = limits
        self._sender = FrameSender()
        self._sender.chunks.append(_encode_preface(limits, self._is_server))
        self.coalesce_responses = False
        """Client only: emit a single `CompleteResponseReceived` if the request is complete and all response frames
        arrive together.
        """
        self._decoder = HeaderBlockDecoder(limits)
        self._control_budget = TokenBucket(limits.control_burst, limits.control_rate)
        self._reset_budget = TokenBucket(limits.reset_burst, limits.reset_rate)
        self._events: list[Event] = []
        self._bodyless_requests: dict[int, RequestReceived] = {}
        """The request events in `_events` that have no data yet, by stream id. A body that arrives in one frame during
        the same `receive` call is merged into its request's event.
        """

        self._reader = FrameReader(limits, self._is_server)
        self._has_started = False
        self._has_failed = False

        self._streams: dict[int, Stream] = {}
        self._highest_stream_id = 0  # Client streams up to this id are open or closed.
        self._skipped_id_ranges: deque[range] = deque(maxlen=_MAX_SKIPPED_ID_RANGES)
        self._recent_resets: dict[int, None] = {}
        self._receive_window = limits.connection_window_bytes
        self._unacknowledged_bytes = 0
        self._max_peer_streams = 100  # Assumed until its SETTINGS arrive (see section 6.5.2).
        self._is_shutting_down = False
        self._final_goaway_sent = False
        self._goaway_received = False

    # --- Application interface ---------------------------------------------------------------------------------

    def take_output(self) -> bytes:
        """Return and clear the bytes that are ready to be written, which may be empty."""
        output = b"".join(self._sender.chunks)
        self._sender.chunks.clear()
        return output

    def open_stream(self, block: bytes, end_stream: bool) -> int:
        """Send request headers on a new stream and return its id (client only). May raise `CannotOpenStreamError`."""
        assert not self._is_server
        if self.streams_available <= 0:
            raise CannotOpenStreamError
        self._highest_stream_id = stream_id = (self._highest_stream_id + 1) | 1
        stream = Stream(stream_id, self._sender.initial_window, self._limits.stream_window_bytes, True)
        self._streams[stream_id] = stream
        stream.is_local_open = not end_stream
        self._sender.send_headers(stream, block, end_stream)
        return stream_id

    def send_request(self, block: bytes, data: bytes) -> int:
        """Send a complete request on a new stream and return its id (client only).

        This is the fast path for unary calls.

        Raises:
            CannotOpenStreamError: No stream is available.
        """
        sender = self._sender
        size = len(data)
        if (
            size > sender.window
            or size > sender.initial_window
            or size > sender.max_frame_bytes
            or len(block) > sender.max_frame_bytes
            or sender.must_shrink_table
        ):
            stream_id = self.open_stream(block, False)
            self.send_data(stream_id, data, True)
            return stream_id
        is_closing = self._has_failed or self._is_shutting_down or self._goaway_received
        if (
            is_closing
            or len(self._streams) >= self._max_peer_streams
            or self._highest_stream_id >= frames.MAX_STREAM_ID - 1
        ):
            raise CannotOpenStreamError
        self._highest_stream_id = stream_id = (self._highest_stream_id + 1) | 1
        stream = Stream(stream_id, 0, self._limits.stream_window_bytes, True)
        self._streams[stream_id] = stream
        stream.is_local_open = False
        sender.window -= size
        sender.useful_frames += 1
        pack = frames.FRAME_HEADER.pack
        headers_frame_header = pack(len(block) << 8 | frames.HEADERS, frames.END_HEADERS, stream_id)
        sender.chunks += (
            headers_frame_header,
            block,
            pack(size << 8 | frames.DATA, frames.END_STREAM, stream_id),
            data,
        )
        return stream_id

    def send_headers(self, stream_id: int, block: bytes, end_stream: bool) -> None:
        """Send response headers or trailers, as encoded by `encode_headers`. Trailers wait behind any queued data."""
        stream = self._streams.get(stream_id)
        if stream is None or not stream.is_local_open:
            return
        stream.is_local_open = not end_stream
        stream.has_response |= self._is_server
        self._sender.send_headers(stream, block, end_stream)
        if end_stream and stream.is_closed:
            del self._streams[stream_id]

    def send_data(self, stream_id: int, data: bytes, end_stream: bool) -> None:
        """Send body data. Data that exceeds the peer's flow-control windows is queued until they open."""
        stream = self._streams.get(stream_id)
        if stream is None or not stream.is_local_open:
            return
        stream.is_local_open = not end_stream
        self._sender.send_data(stream, data, end_stream)
        if end_stream and stream.is_closed:
            del self._streams[stream_id]

    def send_response(self, stream_id: int, template: ResponseTemplate, data: bytes) -> None:
        """Send a complete response on a stream that has sent nothing yet. This is the fast path for unary calls."""
        stream = self._streams.get(stream_id)
        if stream is None or not stream.is_local_open:
            return
        sender = self._sender
        size = len(data)
        if (
            size > sender.window
            or size > stream.send_window
            or size > sender.max_frame_bytes
            or sender.must_shrink_table
        ):
            self.send_headers(stream_id, template.headers, False)
            self.send_data(stream_id, data, False)
            self.send_headers(stream_id, template.trailers, True)
            return
        sender.window -= size
        sender.useful_frames += 1
        data_prefix = (
            template.short_data_prefixes[size] if size < frames.SHORT_DATA_BYTES else template.data_prefix(size)
        )
        parts = (template.headers_prefix, data_prefix, data + template.trailers_prefix, template.trailers)
        sender.chunks.append(frames.UINT32.pack(stream_id).join(parts))
        if stream.is_remote_open:
            stream.is_local_open = False
            stream.has_response = True
        else:
            del self._streams[stream_id]

    def queued_bytes(self, stream_id: int) -> int:
        """Return the number of bytes on this stream that are blocked by flow control, or 0 if it is closed."""
        stream = self._streams.get(stream_id)
        return len(stream.queue) if stream is not None and stream.queue else 0

    def total_queued_bytes(self) -> int:
        """Return the number of bytes on all streams that are blocked by flow control."""
        return self._sender.total_queued_bytes

    def acknowledge_data(self, stream_id: int, size_bytes: int) -> None:
        """Return processed bytes to the flow-control windows, so that the peer may send more.

        The caller must acknowledge every byte of every event's data, even on closed streams, or the connection window
        leaks.

        Args:
            stream_id: The stream that carried the data. An id that is not open, such as 0, updates only the connection
                window.
            size_bytes: The number of bytes processed.
        """
        if self._has_failed:
            return
        unacknowledged_bytes = self._unacknowledged_bytes + size_bytes
        if unacknowledged_bytes * 2 >= self._limits.connection_window_bytes:
            self._sender.chunks.append(frames.window_update(0, unacknowledged_bytes))
            self._receive_window += unacknowledged_bytes
            assert self._receive_window <= self._limits.connection_window_bytes, "acknowledged more than was received"
            unacknowledged_bytes = 0
        self._unacknowledged_bytes = unacknowledged_bytes
        stream = self._streams.get(stream_id)
        if stream is None or not stream.is_remote_open:
            return
        stream.unacknowledged_bytes += size_bytes
        if stream.unacknowledged_bytes * 2 >= self._limits.stream_window_bytes:
            self._sender.chunks.append(frames.window_update(stream_id, stream.unacknowledged_bytes))
            stream.receive_window += stream.unacknowledged_bytes
            assert stream.receive_window <= self._limits.stream_window_bytes, "acknowledged more than was received"
            stream.unacknowledged_bytes = 0

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """Send RST_STREAM and discard the stream's queued data. No `StreamReset` event is emitted."""
        stream = self._streams.pop(stream_id, None)
        if stream is None:
            return
        self._sender.discard_queue(stream)
        self._sender.chunks.append(frames.rst_stream(stream_id, code))
        if stream.is_remote_open:
            self._remember_reset(stream_id)

    def ping(self, payload: bytes) -> None:
        """Send a PING with an 8-byte payload. The peer's reply produces a `PingAcknowledged` event."""
        assert len(payload) == 8
        assert payload != _GOAWAY_PING_PAYLOAD
        if not self._has_failed:
            self._sender.chunks.append(frames.ping(payload))

    def go_away(self) -> None:
        """Start a graceful shutdown (section 6.8).

        A server first sends GOAWAY with the maximum stream id, followed by a PING. When the PING is acknowledged, it
        sends a second GOAWAY with the actual last stream id and refuses later streams. A client sends only one GOAWAY,
        because its peer opens no streams. Open streams continue until `is_drained`.
        """
        if self._has_failed or self._is_shutting_down:
            return
        self._is_shutting_down = True
        if self._is_server:
            self._sender.chunks += (
                frames.goaway(frames.MAX_STREAM_ID, ErrorCode.NO_ERROR),
                frames.ping(_GOAWAY_PING_PAYLOAD),
            )
        else:
            self._send_final_goaway()

    def terminate(self, code: ErrorCode, reason: str) -> None:
        """End the connection immediately: queue a final GOAWAY and ignore all further input."""
        if self._has_failed:
            return
        self._has_failed = True
        last_id = self._highest_stream_id if self._is_server else 0
        self._sender.chunks.append(frames.goaway(last_id, code, reason.encode()))
        for stream in self._streams.values():
            self._sender.discard_queue(stream)
        self._streams.clear()

    @property
    def is_drained(self) -> bool:
        """Whether a graceful shutdown is complete, so that the caller should write the output and close the socket."""
        return self._final_goaway_sent and not self._streams

    @property
    def has_started(self) -> bool:
        """Whether the peer's connection preface, including its SETTINGS frame, has arrived."""
        return self._has_started

    @property
    def has_failed(self) -> bool:
        """Whether a connection error occurred or `terminate` was called."""
        return self._has_failed

    @property
    def open_stream_count(self) -> int:
        """The number of streams that are not closed."""
        return len(self._streams)

    @property
    def streams_available(self) -> int:
        """The number of additional streams that may be opened now (client only)."""
        if self._has_failed or self._is_shutting_down or self._goaway_received:
            return 0
        ids_left = (frames.MAX_STREAM_ID - self._highest_stream_id) // 2
        return max(0, min(self._max_peer_streams - len(self._streams), ids_left))

    # --- Received frames ---------------------------------------------------------------------------------------

    def receive(self, data: bytes, now_s: float) -> list[Event]:
        """Process bytes from the peer.

        Invalid input never raises. It queues RST_STREAM or GOAWAY and produces `StreamReset` or `ConnectionFailed`.
        After `ConnectionFailed`, all input is ignored.

        Args:
            data: The bytes read from the socket.
            now_s: A monotonic time in seconds, used for rate limiting.

        Returns:
            The resulting events, in order.
        """
        if self._has_failed:
            return []
        events: list[Event] = []
        self._events = events
        self._bodyless_requests.clear()
        self._control_budget.refill(now_s, self._sender.useful_frames * _CONTROL_TOKENS_PER_DATA_FRAME)
        self._reset_budget.refill(now_s)
        self._sender.useful_frames = 0
        try:
            self._reader.read(data, self)
        except ProtocolError as error:
            self.terminate(error.code, error.reason)
            events.append(ConnectionFailed(error.code, error.reason))
        return events

    def on_header_block(self, block: bytes, stream_id: int, end_stream: bool, data: bytes, offset: int) -> int:
        """Handle a complete header block that ends at `offset`.

        Return the offset in `data` at which parsing continues.
        """
        headers = self._decoder.block_cache.get(block)
        if headers is None:
            headers = self._decoder.decode(block)
            repeated_bytes = headers.list_bytes - 2 * len(block) - _MAX_INDEXED_HEADER_BYTES
            if repeated_bytes > 0:
                self._charge_control_budget(repeated_bytes >> 8)
        if stream_id == self._highest_stream_id + 2 and stream_id & 1 and self._is_server:
            self._highest_stream_id = stream_id
            return self._on_request(stream_id, headers, end_stream, data, offset)
        stream = self._streams.get(stream_id)
        if stream is not None:
            if not stream.is_remote_open:
                self._fail_stream(stream_id, ErrorCode.STREAM_CLOSED)
            elif headers.list_bytes > self._limits.max_header_list_bytes:
                self._fail_stream(stream_id, ErrorCode.ENHANCE_YOUR_CALM)
            elif self._is_server or stream.has_response:
                self._on_trailers(stream, headers, end_stream)
            else:
                return self._on_response(stream, headers, end_stream, data, offset)
            return offset
        if self._is_server and stream_id > self._highest_stream_id and stream_id & 1:
            if stream_id > self._highest_stream_id + 2:
                self._skipped_id_ranges.append(range(self._highest_stream_id + 1, stream_id))
            self._highest_stream_id = stream_id
            return self._on_request(stream_id, headers, end_stream, data, offset)
        if self._is_idle(stream_id) or any(stream_id in gap for gap in self._skipped_id_ranges):
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, f"HEADERS on stream {stream_id}, which cannot be opened")
        if stream_id not in self._recent_resets:
            raise ProtocolError(ErrorCode.STREAM_CLOSED, f"HEADERS on closed stream {stream_id}")
        self._charge_control_budget()
        return offset

    def _on_request(self, stream_id: int, headers: Headers, end_stream: bool, data: bytes, offset: int) -> int:
        """Open a stream for a request.

        If an ordinary DATA frame for it follows directly, include it in the same event.
        """
        limits = self._limits
        if not headers.is_request or headers.list_bytes > limits.max_header_list_bytes:
            is_too_long = headers.list_bytes > limits.max_header_list_bytes
            self._fail_stream(stream_id, ErrorCode.ENHANCE_YOUR_CALM if is_too_long else ErrorCode.PROTOCOL_ERROR)
            return offset
        if len(self._streams) >= limits.max_streams or self._final_goaway_sent:
            self._charge_control_budget()
            self._remember_reset(stream_id)
            self._sender.chunks.append(frames.rst_stream(stream_id, ErrorCode.REFUSED_STREAM))
            return offset
        content_length = headers.content_length
        if end_stream and content_length > 0:
            self._fail_stream(stream_id, ErrorCode.PROTOCOL_ERROR)
            return offset
        body = b""
        if not end_stream and len(data) - offset >= frames.FRAME_HEADER_BYTES and data[offset + 3] == frames.DATA:
            length_and_type, flags, body_stream_id = frames.FRAME_HEADER.unpack_from(data, offset)
            size = length_and_type >> 8
            stop = offset + frames.FRAME_HEADER_BYTES + size
            if (
                body_stream_id == stream_id
                and (flags == frames.END_STREAM or (flags == 0 and size and content_length < 0))
                and content_length in (-1, size)
                and stop <= len(data)
                and size <= limits.max_frame_bytes
                and size <= self._receive_window
            ):
                body = data[offset + frames.FRAME_HEADER_BYTES : stop]
                self._receive_window -= size
                end_stream = flags == frames.END_STREAM
                offset = stop
        window = limits.stream_window_bytes - len(body)
        self._streams[stream_id] = stream = Stream(stream_id, self._sender.initial_window, window, not end_stream)
        if content_length >= 0:
            stream.content_length = content_length
        request_event = RequestReceived(stream_id, headers, body, end_stream)
        self._events.append(request_event)
        if not (body or end_stream):
            self._bodyless_requests[stream_id] = request_event
        return offset

    def _on_response(self, stream: Stream, headers: Headers, end_stream: bool, data: bytes, offset: int) -> int:
        """Handle response headers (client only). Interim (1xx) responses are discarded."""
        is_interim = headers.status[:1] == "1"
        if not headers.is_response or (is_interim and end_stream):
            self._fail_stream(stream.id, ErrorCode.PROTOCOL_ERROR)
        elif is_interim:
            self._charge_control_budget()
        else:
            if self.coalesce_responses and not (end_stream or stream.is_local_open or stream.queue):
                end_offset = self._coalesce_response(stream, headers, data, offset)
                if end_offset:
                    return end_offset
            stream.has_response = True
            stream.content_length = headers.content_length
            self._events.append(ResponseReceived(stream.id, headers, end_stream))
            if end_stream:
                self._close_remote(stream)
        return offset

    def _coalesce_response(self, stream: Stream, headers: Headers, data: bytes, offset: int) -> int:
        """Consume a DATA frame and trailers that directly follow the response headers, and return their end offset.

        Return 0 if they are missing or unusual, in which case the frames are parsed individually.
        """
        if len(data) - offset < 2 * frames.FRAME_HEADER_BYTES:
            return 0
        length_and_type, flags, stream_id = frames.FRAME_HEADER.unpack_from(data, offset)
        size = length_and_type >> 8
        start = offset + frames.FRAME_HEADER_BYTES
        stop = start + size
        if (
            stream_id != stream.id
            or length_and_type & 0xFF != frames.DATA
            or flags
            or len(data) - stop < frames.FRAME_HEADER_BYTES
            or headers.content_length not in (-1, size)
            or size > min(self._limits.max_frame_bytes, self._receive_window, stream.receive_window)
        ):
            return 0
        length_and_type, flags, stream_id = frames.FRAME_HEADER.unpack_from(data, stop)
        block_start = stop + frames.FRAME_HEADER_BYTES
        end: int = block_start + (length_and_type >> 8)
        if (
            stream_id != stream.id
            or length_and_type & 0xFF != frames.HEADERS
            or flags != frames.END_HEADERS | frames.END_STREAM
            or end > len(data)
        ):
            return 0
        # Accept only a cached block, which is known not to modify the HPACK dynamic table.
        trailers = self._decoder.block_cache.get(data[block_start:end])
        if trailers is None or not trailers.is_trailers or trailers.list_bytes > self._limits.max_header_list_bytes:
            return 0
        self._receive_window -= size
        del self._streams[stream_id]
        self._events.append(CompleteResponseReceived(stream_id, headers, data[start:stop], trailers))
        return end

    def _on_trailers(self, stream: Stream, headers: Headers, end_stream: bool) -> None:
        if not headers.is_trailers or not end_stream or self._has_length_mismatch(stream):
            self._fail_stream(stream.id, ErrorCode.PROTOCOL_ERROR)
            return
        self._events.append(TrailersReceived(stream.id, headers))
        self._close_remote(stream)

    def on_data(self, payload: bytes, flags: int, stream_id: int) -> None:
        """Handle a DATA frame: charge it to the flow-control windows, validate it and emit its payload."""
        size = len(payload)
        if size > self._receive_window:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "connection flow-control window exceeded")
        self._receive_window -= size
        stream = self._streams.get(stream_id)
        if (
            flags == frames.END_STREAM
            and stream is not None
            and stream.is_remote_open
            and not stream.received_bytes
            and stream.content_length in (-1, size)
            and size <= stream.receive_window
            and self._is_server
        ):
            # Fast path: the whole body is in one frame.
            request_event = self._bodyless_requests.get(stream_id)
            if request_event is None:
                self._events.append(DataReceived(stream_id, payload, True))
            else:
                request_event.data, request_event.end_stream = payload, True
            stream.is_remote_open = False
            if not stream.is_local_open:
                self._close_remote(stream)
            return
        if flags & frames.PADDED:
            start, stop = content_bounds(payload, 0, size, frames.PADDED)
            payload = payload[start:stop]
        if stream is None or not stream.is_remote_open:
            if self._is_idle(stream_id):
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, f"DATA on idle stream {stream_id}")
            self.acknowledge_data(0, size)
            if stream is None and stream_id in self._recent_resets:
                self._charge_control_budget()
            else:
                self._fail_stream(stream_id, ErrorCode.STREAM_CLOSED)
            return
        stream.receive_window -= size
        stream.received_bytes += len(payload)
        end_stream = bool(flags & frames.END_STREAM)
        is_beyond_window = stream.receive_window < 0
        is_before_headers = not (self._is_server or stream.has_response)
        is_too_long = 0 <= stream.content_length < stream.received_bytes
        if is_beyond_window or is_before_headers or is_too_long or (end_stream and self._has_length_mismatch(stream)):
            self.acknowledge_data(0, size)
            self._fail_stream(stream_id, ErrorCode.FLOW_CONTROL_ERROR if is_beyond_window else ErrorCode.PROTOCOL_ERROR)
            return
        if size > len(payload):
            self.acknowledge_data(stream_id, size - len(payload))
        if not (payload or end_stream):
            self._charge_control_budget()
            return
        self._events.append(DataReceived(stream_id, payload, end_stream))
        if end_stream:
            self._close_remote(stream)

    def on_control(self, frame_type: int, payload: bytes, flags: int, stream_id: int) -> None:
        """Handle a frame that carries neither headers nor data. Each one counts against `Http2Limits.control_burst`."""
        self._charge_control_budget()
        if frame_type == frames.WINDOW_UPDATE:
            self._on_window_update(payload, stream_id)
        elif frame_type == frames.RST_STREAM:
            self._on_rst_stream(payload, stream_id)
        elif frame_type == frames.PRIORITY:
            if stream_id == 0:
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
            if len(payload) != 5:
                self._fail_stream(stream_id, ErrorCode.FRAME_SIZE_ERROR)
        elif frame_type == frames.PUSH_PROMISE:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE")
        elif frame_type in (frames.SETTINGS, frames.PING, frames.GOAWAY):
            if stream_id != 0:
                raise ProtocolError(
                    ErrorCode.PROTOCOL_ERROR, f"frame of type {frame_type} is not allowed on stream {stream_id}"
                )
            if frame_type == frames.SETTINGS:
                self._on_settings(payload, flags)
            elif frame_type == frames.PING:
                self._on_ping(payload, flags)
            else:
                self._on_goaway(payload)

    def _on_window_update(self, payload: bytes, stream_id: int) -> None:
        increment = _parse_uint32(payload) & frames.MAX_WINDOW_BYTES
        sender = self._sender
        if stream_id == 0:
            if increment == 0:
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0")
            if sender.window + increment > frames.MAX_WINDOW_BYTES:
                raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "connection flow-control window overflow")
            self._emit_drained(sender.increase_connection_window(increment))
            return
        stream = self._streams.get(stream_id)
        if stream is None:
            if self._is_idle(stream_id):
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, f"WINDOW_UPDATE on idle stream {stream_id}")
        elif increment == 0:
            self._fail_stream(stream_id, ErrorCode.PROTOCOL_ERROR)
        elif stream.send_window + increment > frames.MAX_WINDOW_BYTES:
            self._fail_stream(stream_id, ErrorCode.FLOW_CONTROL_ERROR)
        else:
            self._emit_drained(sender.increase_stream_window(stream, increment))

    def _on_rst_stream(self, payload: bytes, stream_id: int) -> None:
        code = _parse_uint32(payload)
        stream = self._streams.pop(stream_id, None)
        if stream is None:
            if self._is_idle(stream_id):
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, f"RST_STREAM on idle stream {stream_id}")
            return
        self._sender.discard_queue(stream)
        self._events.append(StreamReset(stream_id, code, True))
        if self._is_server and not stream.has_response and not self._reset_budget.consume():
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "too many streams were reset before their response")

    def _on_settings(self, payload: bytes, flags: int) -> None:
        if flags & frames.ACK:
            if payload:
                raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS acknowledgement with a payload")
            self._events.append(SettingsAcknowledged())
            return
        values = _parse_settings(payload, self._is_server)
        sender = self._sender
        self._max_peer_streams = values.get(frames.SETTINGS_MAX_CONCURRENT_STREAMS, self._max_peer_streams)
        if frames.SETTINGS_MAX_FRAME_SIZE in values:
            sender.set_max_frame_bytes(values[frames.SETTINGS_MAX_FRAME_SIZE])
        if frames.SETTINGS_HEADER_TABLE_SIZE in values:
            sender.set_table_bytes(values[frames.SETTINGS_HEADER_TABLE_SIZE])
        sender.chunks.append(frames.SETTINGS_ACK)
        self._has_started = True
        self._events.append(SettingsReceived())
        window = values.get(frames.SETTINGS_INITIAL_WINDOW_SIZE)
        if window is not None and window != sender.initial_window:
            self._charge_control_budget(len(self._streams))  # Every stream must be updated.
            largest_window = max((stream.send_window for stream in self._streams.values()), default=0)
            if largest_window + window - sender.initial_window > frames.MAX_WINDOW_BYTES:
                raise ProtocolError(
                    ErrorCode.FLOW_CONTROL_ERROR, "SETTINGS_INITIAL_WINDOW_SIZE overflows a stream's window"
                )
            self._emit_drained(sender.change_initial_window(window, self._streams.values()))

    def _on_ping(self, payload: bytes, flags: int) -> None:
        if len(payload) != 8:
            raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, f"PING payload has {len(payload)} bytes, expected 8")
        if not flags & frames.ACK:
            self._sender.chunks.append(frames.ping(payload, frames.ACK))
        elif payload != _GOAWAY_PING_PAYLOAD:
            self._events.append(PingAcknowledged(payload))
        elif self._is_shutting_down and not self._final_goaway_sent:
            self._send_final_goaway()

    def _on_goaway(self, payload: bytes) -> None:
        if len(payload) < 8:
            raise ProtocolError(
                ErrorCode.FRAME_SIZE_ERROR, f"GOAWAY payload has {len(payload)} bytes, expected at least 8"
            )
        last_id = _parse_uint32(payload[:4]) & frames.MAX_STREAM_ID
        self._goaway_received = True
        self._events.append(GoAwayReceived(last_id, _parse_uint32(payload[4:8]), payload[8:]))
        if not self._is_server:
            for stream_id in [stream_id for stream_id in self._streams if stream_id > last_id]:
                self._sender.discard_queue(self._streams.pop(stream_id))
                self._events.append(StreamReset(stream_id, ErrorCode.REFUSED_STREAM, True))

    # --- Helpers -----------------------------------------------------------------------------------------------

    def _is_idle(self, stream_id: int) -> bool:
        """Return whether this stream was never opened. That includes id 0 and all server-initiated ids."""
        return stream_id > self._highest_stream_id or not stream_id & 1

    def _has_length_mismatch(self, stream: Stream) -> bool:
        """Return whether a finished body differs in size from its Content-Length (section 8.1.1).

        A response without content may declare the length that it would otherwise have.
        """
        if stream.content_length < 0 or stream.content_length == stream.received_bytes:
            return False
        return self._is_server or stream.received_bytes > 0

    def _close_remote(self, stream: Stream) -> None:
        stream.is_remote_open = False
        if stream.is_closed:
            del self._streams[stream.id]

    def _emit_drained(self, drained: list[Stream]) -> None:
        for stream in drained:
            self._events.append(StreamDrained(stream.id))
            if stream.is_closed:
                del self._streams[stream.id]

    def _charge_control_budget(self, count: int = 1) -> None:
        if not self._control_budget.consume(count):
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "too many control frames")

    def _fail_stream(self, stream_id: int, code: ErrorCode) -> None:
        """Reset a stream after a stream error. This counts against the same rate limit as resets by the peer."""
        self._sender.chunks.append(frames.rst_stream(stream_id, code))
        self._remember_reset(stream_id)
        stream = self._streams.pop(stream_id, None)
        if stream is not None:
            self._sender.discard_queue(stream)
            self._events.append(StreamReset(stream_id, code, False))
        if not self._reset_budget.consume():
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "too many stream errors")

    def _remember_reset(self, stream_id: int) -> None:
        recent_resets = self._recent_resets
        recent_resets[stream_id] = None
        if len(recent_resets) > _MAX_RECENT_RESETS:
            del recent_resets[next(iter(recent_resets))]

    def _send_final_goaway(self) -> None:
        self._final_goaway_sent = True
        self._sender.chunks.append(frames.goaway(self._highest_stream_id if self._is_server else 0, ErrorCode.NO_ERROR))


def _parse_uint32(payload: bytes) -> int:
    if len(payload) != 4:
        raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, f"frame payload has {len(payload)} bytes, expected 4")
    return int.from_bytes(payload, "big")


def _encode_preface(limits: Http2Limits, is_server: bool) -> bytes:
    """Return an endpoint's first bytes: the client preface if applicable, SETTINGS and the connection WINDOW_UPDATE."""
    values = [
        (frames.SETTINGS_INITIAL_WINDOW_SIZE, limits.stream_window_bytes),
        (frames.SETTINGS_MAX_FRAME_SIZE, limits.max_frame_bytes),
        (frames.SETTINGS_MAX_HEADER_LIST_SIZE, limits.max_header_list_bytes),
    ]
    if is_server:
        values.append((frames.SETTINGS_MAX_CONCURRENT_STREAMS, limits.max_streams))
    else:
        values.append((frames.SETTINGS_ENABLE_PUSH, 0))
    output = frames.settings(values) if is_server else frames.PREFACE + frames.settings(values)
    increment = limits.connection_window_bytes - frames.DEFAULT_WINDOW_BYTES
    return output + frames.window_update(0, increment) if increment else output


def _parse_settings(payload: bytes, is_server: bool) -> dict[int, int]:
    """Return the last value of each setting in a SETTINGS payload. Raise `ProtocolError` if one is invalid.

    Only the last value is observable, and applying each would let one frame resize all windows 2,730 times. Unknown
    settings are included, and callers ignore them.
    """
    if len(payload) % frames.SETTING.size:
        raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS payload length is not a multiple of 6")
    values: dict[int, int] = {}
    for identifier, value in frames.SETTING.iter_unpack(payload):
        if identifier == frames.SETTINGS_ENABLE_PUSH and value > (1 if is_server else 0):
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "bad SETTINGS_ENABLE_PUSH")
        if identifier == frames.SETTINGS_INITIAL_WINDOW_SIZE and value > frames.MAX_WINDOW_BYTES:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "bad SETTINGS_INITIAL_WINDOW_SIZE")
        if (
            identifier == frames.SETTINGS_MAX_FRAME_SIZE
            and not frames.DEFAULT_FRAME_BYTES <= value <= frames.MAX_FRAME_BYTES
        ):
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "bad SETTINGS_MAX_FRAME_SIZE")
        values[identifier] = value
    return values
