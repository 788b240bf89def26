"""The server side of one gRPC connection, which turns HTTP/2 events into calls and bounds the client's memory use.

Responses accumulate in the HTTP/2 output buffer. The server flushes the connection once at the end of each event loop
iteration that produced output, so a batch of responses takes one write.

Every way in which a client can make the server use memory is bounded (see `quorate.common.runtime.memory`):

- Headers of open calls: above the connection's limit for `REQUESTS`, new calls are rejected.
- Pending requests: above the connection's or the listener's limit for `REQUESTS`, the
  flow-control windows are not replenished until some requests complete. The socket is still read, so that pings and
  cancellations are processed. The listener's limit does not apply to a connection within `GUARANTEED_REQUEST_BYTES`.
- Compressed requests: they are decompressed within the same limits, and only up to `server.MAX_DECOMPRESSED_BYTES` per
  event loop iteration. The rest stays compressed, and its window updates are withheld.
- Incomplete messages: above the connection's limit for `BUFFERS`, the call that adds more data fails. This limit is
  higher, because flow control cannot enforce it: if window updates were withheld, none of the messages might ever
  complete. Legitimate clients also interleave the frames of many large messages. A unary request is incomplete until
  its stream ends.
- Unread unary responses: above `max_unread_bytes`, new unary requests are deferred, and services postpone the responses
  that they have not built yet (`Call.defer_if_backlogged`). A `ChunkedMessage` is charged for the memory that it holds,
  not for its size.
- Streaming responses: a service pauses at `low_water_bytes` per call or `max_unread_bytes` per connection
  (`Call.unsent_bytes`). If it keeps sending and the excess reaches `max_unread_bytes`, the client is disconnected.
- The total, including the overhead of open calls: above the listener's limit for `BUFFERS`, the slowest
  client is disconnected.
- A socket that is not writable is not read either, and a silent client is disconnected (`check_keepalive`).

If the server has an `HttpServer`, requests that are not gRPC are passed to it (see `http_fallback`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from itertools import islice
from time import perf_counter
from typing import TYPE_CHECKING, Final, cast

from quorate.common.runtime.scheduler import Job, Priority
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.common.security.principal import ANONYMOUS, principal_of
from quorate.common.text import get_logger
from quorate.net.grpc.api import Call, StreamingMethod, UnaryMethod
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.framing import IDENTITY, PREFIX, PREFIX_BYTES, MessageDecoder, encode_message
from quorate.net.grpc.server.call import ServerCall
from quorate.net.grpc.server.call_metrics import count_failure
from quorate.net.grpc.server.half_closed_streams import HalfClosedStreams
from quorate.net.grpc.server.large_responses import LargeResponseSender
from quorate.net.grpc.server.non_call_streams import NonCallStreams
from quorate.net.grpc.server.request_headers import (
    OK_RESPONSE,
    OK_TRAILERS,
    OK_TRAILERS_ONLY,
    RESPONSE_HEADERS,
    RequestInfo,
    encode_trailers,
    encode_trailers_only,
    get_request_info,
)
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import (
    ConnectionFailed,
    DataReceived,
    Event,
    RequestReceived,
    StreamDrained,
    StreamReset,
    TrailersReceived,
)
from quorate.net.server.error_reporting import report_contained_error

if TYPE_CHECKING:
    from quorate.net.grpc.server.server import GrpcServer

_log = get_logger(__name__)

CALL_OVERHEAD_BYTES: Final = 500
"""Memory charged for each open call in addition to its headers."""
FREE_ALLOWANCE_BYTES: Final = 64 << 10
"""A connection whose open calls use no more memory than this is not charged for them."""
GUARANTEED_REQUEST_BYTES: Final = 256 << 10
"""A connection whose pending requests are no larger than this never waits for those of other connections."""
RESUME_BATCH_SIZE: Final = 256
"""Maximum number of calls resumed per event loop iteration. The first few may fill the connection again."""
CANCEL_WORK: Final = 4
"""The scheduler's units of work for cancelling one call after a disconnect."""
KEEPALIVE_INTERVAL_S: Final = 60.0
"""The server sends a PING to a client that has been silent for this long. etcd's default is two hours."""
MAX_SILENCE_S: Final = 80.0
"""A client that has been silent for this long is disconnected. As in etcd, it has 20 s to acknowledge the PING."""

STOPPING_MESSAGE: Final = "the server is stopping"
HEADERS_LIMIT_RESPONSE: Final = encode_trailers_only(
    Code.RESOURCE_EXHAUSTED, "too many calls with long headers on this connection"
)

_PING_PAYLOAD: Final = b"quorate?"


class ServerConnection(asyncio.Protocol):
    """The asyncio protocol that serves the gRPC calls of one client connection, within memory limits.

    Only the transport, the connection's calls and the `GrpcServer` call its methods.
    """

    __slots__ = (
        "_calls",
        "_compressed_backlog",
        "_deferred_calls",
        "_dirty_calls",
        "_excess_bytes",
        "_half_closed_streams",
        "_handshake_timer",
        "_headers_bytes",
        "_http2",
        "_input_received_s",
        "_is_draining",
        "_is_in_output_budget",
        "_is_write_paused",
        "_large_responses",
        "_large_responses_job",
        "_last_received_s",
        "_loop",
        "_max_request_bytes",
        "_non_call_streams",
        "_partial_bytes",
        "_paused_calls",
        "_pending_request_bytes",
        "_ping_sent",
        "_reported_request_bytes",
        "_resume_callbacks",
        "_server",
        "_transport",
        "_unsent_bytes",
        "_window_blocked_calls",
        "_window_update_bytes",
        "_withheld_window_updates",
        "has_queued_input",
        "is_flush_scheduled",
        "peer",
        "principal",
    )

    def __init__(self, server: GrpcServer) -> None:
        self.peer = ""
        self.principal = ANONYMOUS
        self.is_flush_scheduled = False
        """Whether the server will flush this connection at the end of the current event loop iteration."""
        self.has_queued_input = False
        """Whether received input is queued in the `InputScheduler`."""
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._http2 = Http2Connection(Role.SERVER, server.limits)
        self._transport: asyncio.Transport | None = None
        self._handshake_timer: asyncio.TimerHandle | None = None
        self._last_received_s = self._loop.time()
        self._input_received_s = 0.0
        """The value of `perf_counter` when the socket was last read."""
        self._ping_sent = False
        self._calls: dict[int, ServerCall] = {}
        self._is_write_paused = False
        """Whether the socket's write buffer is full."""
        self._is_draining = False
        self._unsent_bytes = 0
        """Response bytes that had not reached the kernel after the last flush, plus those queued since."""
        self._large_responses_job: Job | None = None
        self._max_request_bytes = server.request_budget.connection_limit_bytes
        """Limits the pending requests, and separately their headers. 10,000 open watches have 3 MB of headers."""
        self._is_in_output_budget = False
        """Whether `GrpcServer.output_budget` has an entry for this connection."""
        self._headers_bytes = 0
        """Total header list size of the open calls, as HTTP/2 defines it."""
        self._pending_request_bytes = 0
        """Total size of the request messages of unfinished unary calls."""
        self._reported_request_bytes = 0
        """The value of `_pending_request_bytes` that was last reported to the server."""
        self._partial_bytes = 0
        """Total size of incomplete messages, and of the unary requests whose stream has not ended."""
        self._window_update_bytes = 0
        """Bytes of complete requests that the next flush returns to the connection's flow-control window."""
        self._withheld_window_updates: list[tuple[int, int]] = []
        """Window updates, as (stream id, bytes), that are withheld until memory use drops."""
        self._compressed_backlog: deque[tuple[ServerCall, bytes, bool]] = deque()
        """Request data that has not been decompressed yet, as (call, data, end of stream)."""
        self._deferred_calls: dict[ServerCall, None] = {}
        """Complete unary requests that are not dispatched until the client reads its pending responses."""
        self._resume_callbacks: dict[ServerCall, Callable[[Call], None]] = {}
        """Dispatched calls whose responses wait for the client to read, each with the callback that resumes it."""
        self._large_responses = LargeResponseSender(self._http2)
        self._dirty_calls: dict[ServerCall, None] = {}
        """Streaming calls to re-examine after the next write, because they sent data or observed backpressure."""
        self._window_blocked_calls: dict[ServerCall, None] = {}
        """Streaming calls whose responses are blocked by the client's flow-control windows."""
        self._paused_calls: dict[ServerCall, None] = {}
        """Paused calls with no unsent data of their own, which resume when the connection's backlog drains."""
        self._half_closed_streams = HalfClosedStreams(self._http2)
        self._non_call_streams = NonCallStreams(self._http2, self._half_closed_streams, self._schedule_flush)
        self._excess_bytes = 0
        """Bytes streamed by calls that should have paused."""

    # --- Transport callbacks -----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast(asyncio.Transport, transport)
        self.principal = principal_of(transport)
        address = transport.get_extra_info("peername")
        self.peer = f"{address[0]}:{address[1]}" if isinstance(address, tuple) else str(address)
        if self._server.admit(self):
            # Send nothing until the client does. A client that closes with unread data would reset the connection.
            self._handshake_timer = self._loop.call_later(
                self._server.options.handshake_timeout_s, self._on_handshake_timeout
            )
        else:
            transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        self._server.unregister(self)
        self._server.input_scheduler.remove(self)
        self._server.output_budget.update(self, 0)
        self._compressed_backlog.clear()
        self._large_responses.clear()
        self._non_call_streams.close()
        self._server.scheduler.start(self._cancel_all(), Priority.CONTROL, self._server)

    def is_idle(self) -> bool:
        """Return False. A gRPC client keeps its connection, and would reconnect at once."""
        return False

    def evict(self) -> None:
        self._server.counters.connections_dropped += 1
        self.abort()

    def _cancel_all(self) -> Steps[None]:
        """Cancel one call per step. There may be 10,000 watches."""
        for call in list(self._calls.values()):
            if call.connection is not None:
                self._cancel(call)
                yield CANCEL_WORK

    def eof_received(self) -> bool:
        return self._transport is not None and self._server.input_scheduler.close_soon(self._transport)

    def pause_writing(self) -> None:
        # Stop reading too: responses to a client that does not read would only accumulate.
        self._is_write_paused = True
        self._non_call_streams.set_write_paused(True)
        self.update_reading()

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._last_received_s = self._loop.time()
        self._non_call_streams.set_write_paused(False)
        if self._transport is not None:
            self.update_reading()
            self._schedule_flush()

    def update_reading(self) -> None:
        if self._transport is None:
            return
        if self._is_write_paused or self.has_queued_input:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        self._input_received_s = perf_counter()
        if self._server.input_scheduler.admit(self, data):
            self.process_input(data)

    def process_input(self, data: bytes) -> None:
        """Pass received bytes to HTTP/2, handle the resulting events, and schedule a flush."""
        self._last_received_s = now_s = self._loop.time()
        self._server.counters.received_bytes += len(data)
        calls = self._calls
        for event in self._http2.receive(data, now_s):
            if type(event) is RequestReceived:
                self._on_request(event)
            elif type(event) is DataReceived:
                call = calls.get(event.stream_id)
                if call is not None:
                    self._on_request_data(call, event.data, event.end_stream)
                else:
                    self._non_call_streams.on_data(event.stream_id, event.data, event.end_stream)
            else:
                self._on_other_event(event)
        if self._handshake_timer is not None and self._http2.has_started:
            self._handshake_timer.cancel()
            self._handshake_timer = None
        self._schedule_flush()

    # --- Requests ----------------------------------------------------------------------------

    def _on_request(self, event: RequestReceived) -> None:
        """Start a call for new request headers, reject it, or forward it to the HTTP server if it is not gRPC."""
        server = self._server
        request_info = event.headers.derived
        if type(request_info) is not RequestInfo:
            request_info = get_request_info(event.headers, server.methods, server.services)
        method = request_info.method
        if method is None or request_info.rejection is not None or self._headers_bytes > self._max_request_bytes:
            if request_info.is_grpc or server.http is None or self._transport is None:
                self._non_call_streams.reject(event, request_info.rejection or HEADERS_LIMIT_RESPONSE)
            else:
                self._non_call_streams.forward_to_http(event, server.http, self._transport)
            return
        stream_id, data = event.stream_id, event.data
        operation = server.operations[request_info.path]
        self._calls[stream_id] = call = ServerCall(self, stream_id, request_info, operation, self._input_received_s)
        self._headers_bytes += request_info.size_bytes
        server.counters.calls += 1
        if request_info.timeout_s is not None:
            call.deadline_s = self._last_received_s + request_info.timeout_s
            server.deadlines.add(call, call.deadline_s)
        if type(method) is StreamingMethod:
            self._open_streaming_call(call, method)
            if call.is_done:
                self._non_call_streams.on_data(stream_id, data, event.end_stream)
                return
        if data or event.end_stream:
            self._on_request_data(call, data, event.end_stream)

    def _open_streaming_call(self, call: ServerCall, method: StreamingMethod) -> None:
        handler = method.open(call)
        if call.is_done:
            # The call ended inside `open`, before there was a handler to notify.
            handler.on_close()
        else:
            call.handler = handler
            self._server.counters.streams_opened[call.request_info.path] += 1

    def _on_request_data(self, call: ServerCall, data: bytes, end_stream: bool) -> None:
        """Decode request data or defer its decompression. Withhold its window update while memory is short."""
        call.half_closed = end_stream
        size = len(data)
        if end_stream and call.request_info.is_uncompressed_unary and call.decoder is None and size >= PREFIX_BYTES:
            # Fast path: a complete, uncompressed unary request.
            compressed_flag, length = PREFIX.unpack_from(data)
            if (
                not compressed_flag
                and length == size - PREFIX_BYTES
                and length <= self._server.options.max_message_bytes
            ):
                self._window_update_bytes += size
                call.held_bytes = size
                self._pending_request_bytes += size
                self._dispatch(call, data[PREFIX_BYTES:])
                return
        defer_decompression = call.request_info.encoding != IDENTITY and (
            bool(self._compressed_backlog) or self._is_memory_short() or self._server.must_defer_decompression
        )
        if size:
            if defer_decompression or self._is_memory_short():
                self._withheld_window_updates.append((call.stream_id, size))
            else:
                self._http2.acknowledge_data(call.stream_id, size)
        if defer_decompression:
            self._compressed_backlog.append((call, data, end_stream))
        else:
            self._decode(call, data, end_stream)

    def _is_memory_short(self) -> bool:
        """Return whether further request data must wait until pending requests have completed."""
        return self._pending_request_bytes > self._max_request_bytes or (
            self._pending_request_bytes > GUARANTEED_REQUEST_BYTES and self._server.request_budget.is_exceeded
        )

    def _decompress_backlog(self) -> None:
        """Decode deferred compressed data, as far as the memory limits and this iteration's budget allow."""
        while self._compressed_backlog and not (self._is_memory_short() or self._server.must_defer_decompression):
            call, data, end_stream = self._compressed_backlog.popleft()
            if not call.is_done:
                self._decode(call, data, end_stream)
        if self._compressed_backlog and self._pending_request_bytes <= self._max_request_bytes:
            if self._is_memory_short():
                self._server.flush_when_memory_frees(self)
            else:
                self._schedule_flush()

    def _decode(self, call: ServerCall, data: bytes, end_stream: bool) -> None:
        try:
            if data:
                self._feed_decoder(call, data)
            if end_stream and not call.is_done:
                self._on_request_end(call)
        except GrpcError as error:
            self.fail(call, error.code, error.message)

    def _feed_decoder(self, call: ServerCall, data: bytes) -> None:
        """Decode `data` and deliver the complete messages. Raise `GrpcError` if the call must fail."""
        options = self._server.options
        decoder = call.decoder
        if decoder is None:
            call.decoder = decoder = MessageDecoder(options.max_message_bytes, call.request_info.encoding)
        previous_bytes = decoder.buffered_bytes
        try:
            messages = decoder.feed(data)
        finally:
            self._partial_bytes += decoder.buffered_bytes - previous_bytes
        if self._partial_bytes > max(self._server.output_budget.connection_limit_bytes, options.max_message_bytes):
            raise GrpcError(Code.RESOURCE_EXHAUSTED, "too many incomplete messages on this connection")
        if call.request_info.encoding != IDENTITY:
            self._server.decompressed_bytes += sum(map(len, messages))
        for message in messages:
            if call.is_done:
                return
            if call.handler is not None:
                call.handler.on_message(message)
            elif call.message is not None:
                raise GrpcError(Code.INTERNAL, "cardinality violation: a unary request must have exactly one message")
            else:
                call.message = message
                call.held_bytes = len(message)
                self._partial_bytes += len(message)
                self._pending_request_bytes += len(message)

    def _on_request_end(self, call: ServerCall) -> None:
        """Handle the end of the request stream. Errors have the same text as in the grpc-go version in etcd 3.4."""
        if call.decoder is not None and call.decoder.buffered_bytes:
            raise GrpcError(Code.UNKNOWN, "unexpected EOF")
        if call.handler is not None:
            call.handler.on_half_close()
        elif call.message is None:
            raise GrpcError(Code.UNKNOWN, "EOF")
        else:
            message, call.message = call.message, None
            self._partial_bytes -= len(message)
            self._dispatch(call, message)

    def _dispatch(self, call: ServerCall, message: bytes) -> None:
        """Pass a complete unary request to its handler, or defer it if the client is not reading its responses."""
        if self._deferred_calls or self._unsent_bytes > self._server.options.max_unread_bytes:
            call.message = message
            self._deferred_calls[call] = None
            return
        method = call.request_info.method
        assert type(method) is UnaryMethod
        call.is_dispatched = True
        method.handle(call, message)

    def _on_other_event(self, event: Event) -> None:
        if type(event) is StreamReset:
            self._non_call_streams.on_reset(event.stream_id)
            self._large_responses.discard(event.stream_id)
            call = self._calls.get(event.stream_id)
            if call is not None:
                call.half_closed = True
                self._cancel(call)
        elif type(event) is StreamDrained:
            call = self._calls.get(event.stream_id)
            if call is not None and self._window_blocked_calls.pop(call, self) is None:
                self._dirty_calls[call] = None
            elif call is None:
                self._non_call_streams.on_drained(event.stream_id)
        elif type(event) is TrailersReceived:
            # gRPC requests have no trailers, so treat them only as the end of the request.
            call = self._calls.get(event.stream_id)
            if call is not None:
                self._on_request_data(call, b"", True)
            else:
                self._non_call_streams.on_data(event.stream_id, b"", True)
        elif type(event) is ConnectionFailed:
            self._server.counters.connections_failed += 1
            _log.info("closing %s: %s", self.peer, event.reason)

    # --- Responses ---------------------------------------------------------------------------

    def reply(self, call: ServerCall, message: bytes) -> None:
        """Send a final response message, and end the call with status OK."""
        if call.headers_sent:
            self.send(call, message)
            self.finish(call)
            return
        self._http2.send_response(call.stream_id, OK_RESPONSE, encode_message(message))
        self._unsent_bytes += len(message)
        self._end_call(call)

    def reply_chunked(self, call: ServerCall, message: ChunkedMessage) -> None:
        """Like `reply`, for a large message that is sent incrementally."""
        self._queue_chunked(call, message)
        self.finish(call)

    def _queue_chunked(self, call: ServerCall, message: ChunkedMessage) -> None:
        if not call.headers_sent:
            call.headers_sent = True
            self._http2.send_headers(call.stream_id, RESPONSE_HEADERS, False)
        previous_bytes = self._large_responses.backlog_bytes
        self._large_responses.add(call.stream_id, message)
        self._unsent_bytes += self._large_responses.backlog_bytes - previous_bytes

    def fail(self, call: ServerCall, code: Code, message: str) -> None:
        """End the call with an error status."""
        block = encode_trailers(code, message) if call.headers_sent else encode_trailers_only(code, message)
        self._large_responses.end_stream(call.stream_id, block)
        count_failure(call.operation, code, call.received_s, message)
        self._end_call(call)

    def finish(self, call: ServerCall) -> None:
        """End the call with status OK, without another message."""
        self._large_responses.end_stream(call.stream_id, OK_TRAILERS if call.headers_sent else OK_TRAILERS_ONLY)
        self._end_call(call)

    def send(self, call: ServerCall, message: bytes) -> None:
        """Send one message of a streaming response, and keep the call open."""
        assert type(call.request_info.method) is StreamingMethod, "a unary method must respond with reply"
        if not call.headers_sent:
            call.headers_sent = True
            self._http2.send_headers(call.stream_id, RESPONSE_HEADERS, False)
        data = encode_message(message)
        if not (self._large_responses.stream_count and self._large_responses.append_if_queued(call.stream_id, data)):
            self._http2.send_data(call.stream_id, data, False)
        size = len(message) + PREFIX_BYTES
        if call.unsent_streamed_bytes > self._server.options.low_water_bytes:
            call.excess_bytes += size
            self._excess_bytes += size
        call.unsent_streamed_bytes += size
        self._unsent_bytes += size
        if call not in self._window_blocked_calls:
            self._dirty_calls[call] = None
        self._schedule_flush()

    def send_chunked(self, call: ServerCall, message: ChunkedMessage) -> None:
        assert type(call.request_info.method) is StreamingMethod, "a unary method must respond with reply"
        call.unsent_streamed_bytes += message.size_bytes + PREFIX_BYTES
        self._queue_chunked(call, message)
        if call not in self._window_blocked_calls:
            self._dirty_calls[call] = None
        self._schedule_flush()

    def unsent_bytes(self, call: ServerCall) -> int:
        """Implement `Call.unsent_bytes`. A result above the low-water mark also marks the call as paused."""
        unsent_bytes = call.unsent_streamed_bytes
        if self._is_write_paused and self._transport is not None:
            unsent_bytes += self._transport.get_write_buffer_size()
        if self._unsent_bytes > self._server.options.max_unread_bytes:
            unsent_bytes = self._unsent_bytes
        if unsent_bytes > self._server.options.low_water_bytes:
            call.is_paused = True
            if call not in self._window_blocked_calls:
                self._dirty_calls[call] = None
        return unsent_bytes

    def defer_if_backlogged(self, call: ServerCall, resume: Callable[[Call], None]) -> bool:
        if self._unsent_bytes <= self._server.options.max_unread_bytes:
            return False
        self._resume_callbacks[call] = resume
        return True

    def expire(self, call: ServerCall) -> None:
        """End `call` with DEADLINE_EXCEEDED."""
        block = (encode_trailers if call.headers_sent else encode_trailers_only)(
            Code.DEADLINE_EXCEEDED, "context deadline exceeded"
        )
        self._large_responses.end_stream(call.stream_id, block)
        count_failure(call.operation, Code.DEADLINE_EXCEEDED, call.received_s)
        self._end_call(call)

    def _cancel(self, call: ServerCall) -> None:
        """End a call that the service did not finish itself."""
        count_failure(call.operation, Code.CANCELLED, call.received_s)
        self._end_call(call)

    def _end_call(self, call: ServerCall) -> None:
        """Release all state of a call, and notify its stream handler if it has one."""
        call.connection = None
        call.operation.record(call.received_s)
        del self._calls[call.stream_id]
        self._headers_bytes -= call.request_info.size_bytes
        if call.deadline_s is not None:
            self._server.deadlines.remove(call, call.deadline_s)
        self._pending_request_bytes -= call.held_bytes
        if self._resume_callbacks:
            self._resume_callbacks.pop(call, None)
        if not call.is_dispatched:
            if call.decoder is not None:
                self._partial_bytes -= call.decoder.buffered_bytes
            if call.message is not None and call not in self._deferred_calls:
                self._partial_bytes -= len(call.message)
            self._deferred_calls.pop(call, None)
            self._dirty_calls.pop(call, None)
            self._window_blocked_calls.pop(call, None)
            self._paused_calls.pop(call, None)
            self._excess_bytes -= call.excess_bytes
            handler, call.handler = call.handler, None  # Break the reference cycle.
            if handler is not None:
                self._server.counters.streams_ended[call.request_info.path] += 1
                handler.on_close()
        if not call.half_closed:
            self._half_closed_streams.add(call.stream_id)
        if not self.is_flush_scheduled:
            self._schedule_flush()

    # --- Flushing ------------------------------------------------------------------------------

    def _schedule_flush(self) -> None:
        if not self.is_flush_scheduled:
            self._server.schedule_flush(self)

    def flush(self) -> None:
        """Write the output of this event loop iteration, then resume the calls that were waiting for it."""
        self.is_flush_scheduled = False
        self._write()

    def _write(self) -> None:
        if self._pending_request_bytes != self._reported_request_bytes:
            self._server.adjust_request_bytes(self._pending_request_bytes - self._reported_request_bytes)
            self._reported_request_bytes = self._pending_request_bytes
        transport, http2 = self._transport, self._http2
        if transport is None:
            return
        if self._compressed_backlog:
            self._decompress_backlog()
        self._replenish_windows()
        if self._is_draining:
            self._end_streaming_calls()
        if not self._is_write_paused or http2.has_failed:
            job = self._large_responses_job
            if self._large_responses.stream_count and (job is None or job.is_done):
                self._large_responses_job = self._server.scheduler.spawn(
                    self._send_large_responses(), Priority.BULK, self._server
                )
            output = http2.take_output()
            if output:
                self._server.counters.sent_bytes += len(output)
                transport.write(output)
            if http2.has_failed or http2.is_drained:
                transport.close()
                return
            self._after_write(transport)
        held_bytes = self._partial_bytes + self._headers_bytes + CALL_OVERHEAD_BYTES * len(self._calls)
        if held_bytes <= FREE_ALLOWANCE_BYTES:
            held_bytes = 0
        held_bytes += self._unsent_bytes + self._large_responses.largest_bytes
        if self._deferred_calls and self._server.request_budget.is_exceeded:
            held_bytes += self._pending_request_bytes  # They wait for the client, so no timeout of a service ends them.
        if held_bytes or self._is_in_output_budget:
            self._is_in_output_budget = held_bytes > 0
            self._server.output_budget.update(self, held_bytes)
        if self._excess_bytes > self._server.options.max_unread_bytes:
            self._disconnect(f"it has not read {self._excess_bytes} bytes")

    def _send_large_responses(self) -> Steps[None]:
        """Write a few chunks per step, until the socket or the windows are full. A later flush starts a new job."""
        while self._transport is not None and not self._is_write_paused and not self._http2.has_failed:
            try:
                # Streaming responses go first. A large response fills the socket in every step and would starve them.
                if self._paused_calls:
                    self._resume_paused_calls()
                has_more = self._large_responses.send(self._on_large_response_done)
                self._write()
            except Exception as error:
                self.abort()
                report_contained_error(error)
                return
            if not has_more:
                return
            yield 4 * TURN_WORK

    def _on_large_response_done(self, stream_id: int, was_aborted: bool) -> None:
        call = self._calls.get(stream_id)
        if call is None:
            return
        if was_aborted:
            self._cancel(call)
        else:
            self._window_blocked_calls.pop(call, None)
            self._dirty_calls[call] = None

    def _replenish_windows(self) -> None:
        """Send the pending window updates, including the withheld ones if memory use is within the limits again."""
        if self._window_update_bytes:
            # These requests are complete, so only the connection's window (stream 0) needs an update.
            self._http2.acknowledge_data(0, self._window_update_bytes)
            self._window_update_bytes = 0
        if (
            not self._withheld_window_updates
            or self._compressed_backlog
            or self._pending_request_bytes > self._max_request_bytes
        ):
            return
        if self._is_memory_short():
            self._server.flush_when_memory_frees(self)
        else:
            for stream_id, size_bytes in self._withheld_window_updates:
                self._http2.acknowledge_data(stream_id, size_bytes)
            self._withheld_window_updates.clear()

    def _after_write(self, transport: asyncio.Transport) -> None:
        """Recompute the backlog after a write, and resume the calls that can now proceed."""
        http2 = self._http2
        self._unsent_bytes = http2.total_queued_bytes() + self._large_responses.backlog_bytes
        if self._is_write_paused:
            self._unsent_bytes += transport.get_write_buffer_size()
        if self._dirty_calls:
            calls, self._dirty_calls = self._dirty_calls, {}
            for call in calls:
                self._update_call_backlog(call)
        if self._deferred_calls and self._unsent_bytes <= self._server.options.max_unread_bytes:
            self._dispatch_deferred()
        if self._resume_callbacks and self._unsent_bytes <= self._server.options.max_unread_bytes:
            callbacks, self._resume_callbacks = self._resume_callbacks, {}
            for call, resume in callbacks.items():
                resume(call)
        if self._paused_calls and not self._is_write_paused:
            self._resume_paused_calls()

    def _dispatch_deferred(self) -> None:
        for call in list(islice(self._deferred_calls, RESUME_BATCH_SIZE)):
            if self._unsent_bytes > self._server.options.max_unread_bytes:
                return
            if self._deferred_calls.pop(call, self) is None:
                method, message = call.request_info.method, call.message
                assert type(method) is UnaryMethod and message is not None
                call.message = None
                call.is_dispatched = True
                method.handle(call, message)
        if self._deferred_calls:
            self._schedule_flush()

    def _resume_paused_calls(self) -> None:
        for call in list(islice(self._paused_calls, RESUME_BATCH_SIZE)):
            if self._unsent_bytes > self._server.options.max_unread_bytes:
                return
            if self._paused_calls.pop(call, self) is None:
                call.is_paused = False
                assert call.handler is not None
                call.handler.on_writable()
        if self._paused_calls:
            self._schedule_flush()

    def _update_call_backlog(self, call: ServerCall) -> None:
        """Recompute a streaming call's unsent bytes. If none remain and the call is paused, queue it to be resumed."""
        if call.is_done:
            return
        queued_bytes = self._http2.queued_bytes(call.stream_id)
        if self._large_responses.stream_count:
            queued_bytes += self._large_responses.queued_bytes(call.stream_id)
        call.unsent_streamed_bytes = queued_bytes
        if queued_bytes:
            self._window_blocked_calls[call] = None
            return
        self._excess_bytes -= call.excess_bytes
        call.excess_bytes = 0
        if call.is_paused:
            self._paused_calls[call] = None

    # --- Timeouts and shutdown -----------------------------------------------------------------

    def _on_handshake_timeout(self) -> None:
        self._handshake_timer = None
        self._disconnect("timed out waiting for the HTTP/2 connection preface")

    def check_keepalive(self, now_s: float) -> None:
        """Ping or disconnect a silent client.

        This runs periodically, because a dead host does not close its connections.
        """
        silent_s = now_s - self._last_received_s
        if silent_s < KEEPALIVE_INTERVAL_S:
            self._ping_sent = False
        elif silent_s >= MAX_SILENCE_S:
            self._disconnect(f"it has been silent for {silent_s:.0f} s")
        elif not self._ping_sent:
            self._ping_sent = True
            self._http2.ping(_PING_PAYLOAD)
            self._schedule_flush()

    def go_away(self) -> None:
        """Send GOAWAY and accept no new calls. The connection closes after the last in-flight unary call."""
        self._is_draining = True
        self._half_closed_streams.start_draining()
        self._http2.go_away()
        self._schedule_flush()

    def _end_streaming_calls(self) -> None:
        """Fail all streaming calls once no unary call remains during shutdown.

        A stream may never end on its own.
        """
        calls = list(self._calls.values())
        if not any(isinstance(call.request_info.method, UnaryMethod) for call in calls):
            for call in calls:
                if not call.is_done:
                    self.fail(call, Code.UNAVAILABLE, STOPPING_MESSAGE)

    def terminate(self) -> None:
        """Fail all remaining calls with UNAVAILABLE and close the connection."""
        for call in list(self._calls.values()):
            if not call.is_done:
                self.fail(call, Code.UNAVAILABLE, STOPPING_MESSAGE)
        self._http2.terminate(ErrorCode.NO_ERROR, STOPPING_MESSAGE)
        self._schedule_flush()

    def abort(self) -> None:
        """Close the connection immediately, discarding any unsent data."""
        if self._transport is not None:
            self._transport.abort()

    def on_budget_exceeded(self) -> None:
        self._disconnect("it is the slowest client and the memory limit for all clients is exceeded")

    def _disconnect(self, reason: str) -> None:
        if self._transport is not None:
            self._server.counters.connections_dropped += 1
            _log.info("closing %s: %s", self.peer, reason)
            self._transport.abort()
