"""The gRPC client's connection: it routes HTTP/2 events to calls and flushes requests once per loop iteration.

A unary call is cheap: it is one dict entry with a future and a deadline, and one timer serves all deadlines. Most
responses arrive as a single `CompleteResponseReceived` event. Only the others need a `UnaryResponseStream` to assemble
them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final, cast

from quorate.net.grpc.framing import IDENTITY, MAX_MESSAGE_BYTES, PREFIX_BYTES, MessageDecoder, encode_message
from quorate.net.grpc.headers import code_from_http_status, decode_status_message, is_grpc_content_type, parse_status
from quorate.net.grpc.status import Code, GrpcError, NotSentError
from quorate.net.http2.connection import CannotOpenStreamError, Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import (
    CompleteResponseReceived,
    ConnectionFailed,
    DataReceived,
    Event,
    GoAwayReceived,
    ResponseReceived,
    StreamReset,
    TrailersReceived,
)
from quorate.net.http2.headers import Headers
from quorate.net.http2.limits import Http2Limits
from quorate.net.upload_progress import UploadProgress


class ClientStream:
    """The client side of one gRPC call, which sends and receives messages. `Channel.stream` creates it."""

    def __init__(self, connection: ClientConnection, stream_id: int) -> None:
        self._connection = connection
        self._stream_id = stream_id
        self._decoder = MessageDecoder(MAX_MESSAGE_BYTES, IDENTITY)
        self._messages: deque[bytes] = deque()
        self._unacknowledged_bytes = 0
        """Received bytes not yet returned to the flow-control window, because their messages are waiting for
        `receive`.
        """
        self._half_closed = False
        self._status: GrpcError | None = None
        """The final status, which may be OK, or None while the call is in progress."""
        self._waiter: asyncio.Future[None] | None = None

    def send(self, message: bytes) -> None:
        """Queue one message. Do nothing if the call has ended."""
        self._send(encode_message(message), end_stream=False)

    def half_close(self) -> None:
        """Tell the server that no more messages will be sent."""
        if not self._half_closed:
            self._send(b"", end_stream=True)

    def send_last(self, message: bytes) -> None:
        """Queue a final message and half-close the stream."""
        self._send(encode_message(message), end_stream=True)

    def _send(self, data: bytes, *, end_stream: bool) -> None:
        assert not self._half_closed, "nothing can be sent after half_close"
        self._half_closed = end_stream
        if self._status is None:
            self._connection.http2.send_data(self._stream_id, data, end_stream)
            self._connection.schedule_flush()

    def cancel(self) -> None:
        """Cancel the call unless it has ended. `receive` returns the buffered messages and then raises CANCELLED."""
        self.end(GrpcError(Code.CANCELLED, "cancelled by the client"))

    async def receive(self) -> bytes | None:
        """Return the next message, or None if the call ended with OK. Raise `GrpcError` for any other status."""
        while not self._messages and self._status is None:
            assert self._waiter is None, "concurrent calls to receive are not allowed"
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        if self._messages:
            message = self._messages.popleft()
            self._replenish_window()
            return message
        assert self._status is not None
        if self._status.code is Code.OK:
            return None
        raise self._status

    def __aiter__(self) -> ClientStream:
        return self

    async def __anext__(self) -> bytes:
        message = await self.receive()
        if message is None:
            raise StopAsyncIteration
        return message

    # --- Called by the connection ------------------------------------------------------------

    def on_headers(self, headers: Headers, end_stream: bool) -> None:
        if end_stream or headers.status != "200":
            self.on_trailers(headers)
        elif not is_grpc_content_type(dict(headers.fields).get("content-type", "")):
            self.end(GrpcError(Code.UNKNOWN, "the response does not have a gRPC content type"))

    def on_data(self, data: bytes, end_stream: bool) -> None:
        self._unacknowledged_bytes += len(data)
        try:
            self._messages += self._decoder.feed(data)
        except GrpcError as error:
            self.end(error)
            return
        self._replenish_window()
        if end_stream:
            self.end(GrpcError(Code.INTERNAL, "the response ended without a status"))
        else:
            self._wake()

    def on_trailers(self, headers: Headers) -> None:
        self.end(status_from_headers(headers))

    def end(self, status: GrpcError) -> None:
        """End the call with a status from the server or a local error. Do nothing if it has already ended."""
        if self._status is not None:
            return
        if status.code is Code.OK and self._decoder.buffered_bytes:
            status = GrpcError(Code.INTERNAL, "the response ended in the middle of a message")
        self._status = status
        # The reset does nothing if both sides have already closed the stream.
        self._connection.http2.reset(self._stream_id, ErrorCode.CANCEL)
        self._connection.remove_stream(self._stream_id)
        self._replenish_window()
        self._wake()

    def _replenish_window(self) -> None:
        """Replenish the flow-control window if no complete message is waiting to be read, or if the call has ended."""
        if self._unacknowledged_bytes and (not self._messages or self._status is not None):
            self._connection.http2.acknowledge_data(self._stream_id, self._unacknowledged_bytes)
            self._unacknowledged_bytes = 0
            self._connection.schedule_flush()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class UnaryResponseStream(ClientStream):
    """Assembles a unary gRPC response that arrives in several HTTP/2 events, and resolves a future with it."""

    def __init__(self, connection: ClientConnection, stream_id: int, future: asyncio.Future[bytes]) -> None:
        super().__init__(connection, stream_id)
        self._half_closed = True
        self._future = future

    def _wake(self) -> None:
        if self._status is None:
            if len(self._messages) > 1:
                self.end(GrpcError(Code.OK, ""))
        elif not self._future.done():
            if self._status.code is not Code.OK:
                self._future.set_exception(self._status)
            elif len(self._messages) == 1:
                self._future.set_result(self._messages[0])
            else:
                reason = "cardinality violation: a unary response must have exactly one message"
                self._future.set_exception(GrpcError(Code.INTERNAL, reason))


def status_from_headers(headers: Headers) -> GrpcError:
    """Return the final status, which may be OK, from the trailers or from a Trailers-Only response."""
    fields = dict(headers.fields)
    message = decode_status_message(fields.get("grpc-message", ""))
    status = fields.get("grpc-status")
    if status is not None:
        return GrpcError(parse_status(status), message)
    if headers.status:
        return GrpcError(code_from_http_status(headers.status), f"HTTP status {headers.status}")
    return GrpcError(Code.INTERNAL, "the response ended without a status")


KEEPALIVE_INTERVAL_S: Final = 10.0
"""While calls are in flight, the client sends a PING after this much silence. etcd treats pings at intervals below five
seconds as abuse.
"""
MAX_SILENCE_S: Final = 20.0
"""The connection is aborted after this much silence."""
_PING_PAYLOAD: Final = b"quorate!"
_NO_DEADLINE_S: Final = float("inf")
_KNOWN_OK: Final = "validated OK headers or trailers"


class ClientConnection(asyncio.Protocol):
    """The asyncio protocol that multiplexes the gRPC calls of a `Channel` over one HTTP/2 connection."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.http2 = Http2Connection(Role.CLIENT, Http2Limits())
        self.http2.coalesce_responses = True
        self.started: asyncio.Future[None] = self._loop.create_future()
        """Resolves when the server's connection preface arrives, or fails with `NotSentError`."""
        self.closed: asyncio.Future[None] = self._loop.create_future()
        self.shutting_down: asyncio.Future[None] = self._loop.create_future()
        """Resolves when no new calls can be started. In-flight calls may continue."""
        self._transport: asyncio.Transport | None = None
        self._streams: dict[int, ClientStream] = {}
        self._unary_calls: dict[int, tuple[asyncio.Future[bytes], float]] = {}
        """The future and deadline (in event loop time) of each unary call, by stream id. A call whose response arrives
        in several events is also in `_streams`.
        """
        self._stream_waiters: dict[asyncio.Future[None], None] = {}
        self._last_stream_id = 0
        self._last_written_stream_id = 0
        """The highest stream id at the time of the last write. Streams with higher ids have not been sent."""
        self._is_flush_scheduled = False
        self._goaway_received = False
        """Whether the server has asked the client to start no more calls."""
        self._is_write_paused = False
        self.last_received_s = self._loop.time()
        """Event loop time at which data last arrived from the server."""
        self._upload = UploadProgress()
        self._ping_sent = False
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._next_deadline_s = _NO_DEADLINE_S
        """The time at which `_deadline_timer` fires. No call has an earlier deadline."""

    @property
    def is_usable(self) -> bool:
        return self._transport is not None and not self._goaway_received and not self.http2.has_failed

    @property
    def last_activity_s(self) -> float:
        return max(self.last_received_s, self._upload.sample(self._transport))

    # --- Transport callbacks -----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._flush()  # If the connect is cancelled, uvloop closes the transport without calling `connection_lost`.

    def data_received(self, data: bytes) -> None:
        data = bytes(data)  # asyncio's loop for Windows can pass a bytearray.
        self.last_received_s = now_s = self._loop.time()
        coalesced_bytes = 0
        for event in self.http2.receive(data, now_s):
            if type(event) is CompleteResponseReceived:
                coalesced_bytes += len(event.data)
                self._on_complete_response(event)
            else:
                self._handle_event(event)
        if coalesced_bytes:
            self.http2.acknowledge_data(0, coalesced_bytes)
        if not self.started.done() and self.http2.has_started:
            self.started.set_result(None)
        self._wake_stream_waiters()
        self.schedule_flush()

    def pause_writing(self) -> None:
        self._is_write_paused = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self.schedule_flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        reason = "the connection was closed" if exc is None else f"the connection was lost: {exc}"
        if not self.started.done():
            self.started.set_exception(NotSentError(Code.UNAVAILABLE, reason))
            self.started.exception()  # Mark it as retrieved, because the waiter may be gone.
        self._fail_all(reason)
        self._wake_stream_waiters()
        self._mark_shutting_down()
        for timer in (self._keepalive_timer, self._deadline_timer):
            if timer is not None:
                timer.cancel()
        self.closed.set_result(None)

    def _fail_all(self, reason: str) -> None:
        """Fail all calls with UNAVAILABLE. Calls that were never written get a `NotSentError`."""
        for stream_id in sorted({*self._streams, *self._unary_calls}):
            was_sent = stream_id <= self._last_written_stream_id
            self.fail(
                stream_id, GrpcError(Code.UNAVAILABLE, reason) if was_sent else NotSentError(Code.UNAVAILABLE, reason)
            )

    # --- Responses ---------------------------------------------------------------------------

    def _on_complete_response(self, event: CompleteResponseReceived) -> None:
        """Handle a response whose headers, data and trailers arrived together."""
        stream_id, headers, data, trailers = event.stream_id, event.headers, event.data, event.trailers
        is_ok = (headers.derived is _KNOWN_OK or _check_headers_ok(headers)) and (
            trailers.derived is _KNOWN_OK or _check_trailers_ok(trailers)
        )
        if is_ok and data[:1] == b"\0" and int.from_bytes(data[1:PREFIX_BYTES], "big") == len(data) - PREFIX_BYTES:
            unary_call = self._unary_calls.pop(stream_id, None)
            if unary_call is not None:
                if not unary_call[0].done():
                    unary_call[0].set_result(data[PREFIX_BYTES:])
                return
        stream = self._find_stream(stream_id)
        if stream is not None:
            stream.on_headers(headers, False)
            stream.on_data(data, False)
            stream.on_trailers(trailers)

    def _find_stream(self, stream_id: int) -> ClientStream | None:
        stream = self._streams.get(stream_id)
        if stream is None:
            unary_call = self._unary_calls.get(stream_id)
            if unary_call is not None:
                self._streams[stream_id] = stream = UnaryResponseStream(self, stream_id, unary_call[0])
        return stream

    def _handle_event(self, event: Event) -> None:
        if isinstance(event, ResponseReceived | DataReceived | TrailersReceived):
            stream = self._find_stream(event.stream_id)
            if stream is None:
                if isinstance(event, DataReceived):
                    self.http2.acknowledge_data(event.stream_id, len(event.data))
            elif isinstance(event, DataReceived):
                stream.on_data(event.data, event.end_stream)
            elif isinstance(event, ResponseReceived):
                stream.on_headers(event.headers, event.end_stream)
            else:
                stream.on_trailers(event.headers)
        elif isinstance(event, StreamReset):
            self.fail(event.stream_id, _error_from_reset(event))
        elif isinstance(event, GoAwayReceived):
            self._goaway_received = True
            self._mark_shutting_down()
        elif isinstance(event, ConnectionFailed):
            self._fail_all(f"the server violated the HTTP/2 protocol: {event.reason}")

    def _mark_shutting_down(self) -> None:
        if not self.shutting_down.done():
            self.shutting_down.set_result(None)

    # --- Calls -------------------------------------------------------------------------------

    def start_unary(
        self, header_block: bytes, message: bytes, deadline_s: float
    ) -> tuple[int, asyncio.Future[bytes]] | None:
        """Start a unary call.

        Returns:
            The stream id, which can be passed to `fail`, and a future for the response. None if the server's limit on
            concurrent streams has been reached (see `wait_for_free_stream`).

        Raises:
            NotSentError: The connection no longer accepts calls.
        """
        try:
            stream_id = self.http2.send_request(header_block, encode_message(message))
        except CannotOpenStreamError as error:
            if self.is_usable:
                return None
            raise NotSentError(Code.UNAVAILABLE, "the server is not accepting new calls") from error
        self._last_stream_id = stream_id
        future = self._loop.create_future()
        self._unary_calls[stream_id] = (future, deadline_s)
        if deadline_s < self._next_deadline_s:
            self._arm_deadline_timer(deadline_s)
        if self._keepalive_timer is None:
            self._start_keepalive()
        if not self._is_flush_scheduled:
            self.schedule_flush()
        return stream_id, future

    def open_stream(self, header_block: bytes) -> ClientStream:
        """Open a stream for a call of any type. Raise `NotSentError` if no stream can be opened."""
        try:
            stream_id = self.http2.open_stream(header_block, False)
        except CannotOpenStreamError as error:
            raise NotSentError(Code.UNAVAILABLE, "the server is not accepting new calls") from error
        self._last_stream_id = stream_id
        self._streams[stream_id] = stream = ClientStream(self, stream_id)
        if self._keepalive_timer is None:
            self._start_keepalive()
        self.schedule_flush()
        return stream

    def fail(self, stream_id: int, error: GrpcError) -> None:
        """End a call with `error`. Do nothing if it has already ended."""
        stream = self._find_stream(stream_id)
        if stream is not None:
            stream.end(error)

    def remove_stream(self, stream_id: int) -> None:
        del self._streams[stream_id]
        self._unary_calls.pop(stream_id, None)
        self._wake_stream_waiters()
        self.schedule_flush()

    async def wait_for_free_stream(self) -> None:
        """Wait until the server's concurrent stream limit allows another call, or the connection is unusable."""
        while self.is_usable and not self.http2.streams_available:
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._stream_waiters[waiter] = None
            try:
                await waiter
            finally:
                self._stream_waiters.pop(waiter, None)

    def _wake_stream_waiters(self) -> None:
        for waiter in self._stream_waiters:
            if not waiter.done():
                waiter.set_result(None)

    # --- Deadlines and keep-alive ------------------------------------------------------------

    def now_s(self) -> float:
        return self._loop.time()

    def _arm_deadline_timer(self, deadline_s: float) -> None:
        if self._deadline_timer is not None:
            self._deadline_timer.cancel()
        self._next_deadline_s = deadline_s
        self._deadline_timer = self._loop.call_at(deadline_s, self._expire_calls)

    def _expire_calls(self) -> None:
        # The timer may fire early by up to the resolution of the event loop's clock.
        now_s = max(self._loop.time(), self._next_deadline_s)
        self._deadline_timer = None
        self._next_deadline_s = _NO_DEADLINE_S
        expired_ids = [stream_id for stream_id, (_, deadline_s) in self._unary_calls.items() if deadline_s <= now_s]
        for stream_id in expired_ids:
            self.fail(stream_id, GrpcError(Code.DEADLINE_EXCEEDED, "no response before the deadline"))
        earliest_s = min((deadline_s for _, deadline_s in self._unary_calls.values()), default=_NO_DEADLINE_S)
        if earliest_s < _NO_DEADLINE_S:
            self._arm_deadline_timer(earliest_s)

    def _start_keepalive(self) -> None:
        self.last_received_s = self._loop.time()
        self._keepalive_timer = self._loop.call_later(KEEPALIVE_INTERVAL_S, self._check_keepalive)

    def _check_keepalive(self) -> None:
        self._keepalive_timer = None
        if not (self._streams or self._unary_calls) or self._transport is None:
            return
        silent_s = self._loop.time() - self.last_activity_s
        if silent_s >= MAX_SILENCE_S:
            self._transport.abort()
            return
        if silent_s < KEEPALIVE_INTERVAL_S:
            self._ping_sent = False
        elif not self._ping_sent:
            self._ping_sent = True
            self.http2.ping(_PING_PAYLOAD)
            self.schedule_flush()
        limit_s = MAX_SILENCE_S if self._ping_sent else KEEPALIVE_INTERVAL_S
        self._keepalive_timer = self._loop.call_later(limit_s - silent_s, self._check_keepalive)

    # --- Writing -----------------------------------------------------------------------------

    def schedule_flush(self) -> None:
        """Schedule a write of the pending output for the end of this event loop iteration."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        transport = self._transport
        if transport is None or self._is_write_paused:
            return
        output = self.http2.take_output()
        if output:
            transport.write(output)
            self._last_written_stream_id = self._last_stream_id
        if self.http2.has_failed or (self._goaway_received and not (self._streams or self._unary_calls)):
            transport.close()

    def close(self) -> None:
        """Fail all calls with CANCELLED, send GOAWAY and close the connection."""
        for stream_id in [*self._streams, *self._unary_calls]:
            self.fail(
                stream_id, GrpcError(Code.CANCELLED, "the client closed the connection before a response arrived")
            )
        if self._transport is not None:
            self.http2.terminate(ErrorCode.NO_ERROR, "")
            self._is_write_paused = False
            self._flush()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _check_headers_ok(headers: Headers) -> bool:
    """Return whether these headers start a gRPC response. Success is cached, because servers repeat their headers."""
    is_ok = headers.status == "200" and is_grpc_content_type(dict(headers.fields).get("content-type", ""))
    if is_ok:
        headers.derived = _KNOWN_OK
    return is_ok


def _check_trailers_ok(trailers: Headers) -> bool:
    is_ok = status_from_headers(trailers).code is Code.OK
    if is_ok:
        trailers.derived = _KNOWN_OK
    return is_ok


def _error_from_reset(event: StreamReset) -> GrpcError:
    """Map an RST_STREAM error code to a gRPC status, as specified under "Errors" in "gRPC over HTTP2"."""
    message = f"the stream was reset (HTTP/2 error code {event.code})"
    if event.code == ErrorCode.REFUSED_STREAM:
        return NotSentError(Code.UNAVAILABLE, message)
    if event.code == ErrorCode.CANCEL:
        return GrpcError(Code.CANCELLED, message)
    if event.code == ErrorCode.ENHANCE_YOUR_CALM:
        return GrpcError(Code.RESOURCE_EXHAUSTED, message)
    if event.code == ErrorCode.INADEQUATE_SECURITY:
        return GrpcError(Code.PERMISSION_DENIED, message)
    return GrpcError(Code.INTERNAL, message)
