"""The gRPC client's connection and calls.  HTTP/2 events come in, and requests are flushed once per loop iteration.

A unary call costs little: its future stands in a dict, and its deadline beside it.  One timer serves all deadlines.
Most answers come in one piece (`AnswerReceived`).  The others take an object that puts them together (`UnaryAnswer`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import Final, cast

from quorate.net.grpc.framing import IDENTITY, MAX_MESSAGE_BYTES, PREFIX_BYTES, MessageDecoder, encode_message
from quorate.net.grpc.headers import code_of_http_status, decode_status_message, is_grpc, parse_status
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http2.connection import CannotOpenStream, Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import (
    AnswerReceived,
    ConnectionFailed,
    DataReceived,
    Event,
    GoAwayReceived,
    ResponseReceived,
    StreamReset,
    TrailersReceived,
)
from quorate.net.http2.headers import Headers
from quorate.net.http2.limits import Limits


class NotSentError(GrpcError):
    """The call certainly had no effect: it did not leave, or the server says that it has not looked at it."""


class ClientStream:
    """One call.  Made by `Channel.stream`."""

    def __init__(self, connection: ClientConnection, stream_id: int) -> None:
        self._connection = connection
        self._stream_id = stream_id
        self._decoder = MessageDecoder(MAX_MESSAGE_BYTES, IDENTITY)
        self._messages: deque[bytes] = deque()
        self._uncredited_bytes = 0
        """Received, and not given back to the server's window: the messages are waiting for `receive`."""
        self._half_closed = False
        self._status: GrpcError | None = None
        """How the call ended, also with OK."""
        self._waiter: asyncio.Future[None] | None = None

    def send(self, message: bytes) -> None:
        """Queue one message; no effect where the call is over."""
        self._send(encode_message(message), end_stream=False)

    def half_close(self) -> None:
        """Say that no more messages come."""
        if not self._half_closed:
            self._send(b"", end_stream=True)

    def send_last(self, message: bytes) -> None:
        """`send` and `half_close`."""
        self._send(encode_message(message), end_stream=True)

    def _send(self, data: bytes, *, end_stream: bool) -> None:
        assert not self._half_closed, "nothing can be sent after half_close"
        self._half_closed = end_stream
        if self._status is None:
            self._connection.http2.send_data(self._stream_id, data, end_stream)
            self._connection.schedule()

    def cancel(self) -> None:
        """End the call; no effect where it is over.  `receive` raises CANCELLED behind the messages that have come."""
        self.end(GrpcError(Code.CANCELLED, "cancelled by the client"))

    async def receive(self) -> bytes | None:
        """The next message; None where the call has ended with OK.  Raises GrpcError where it has not."""
        while not self._messages and self._status is None:
            assert self._waiter is None, "one receives at a time"
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        if self._messages:
            message = self._messages.popleft()
            self._give_credit()
            return message
        assert self._status is not None
        if self._status.code is Code.OK:
            return None
        raise self._status

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (message := await self.receive()) is not None:
            yield message

    # --- the connection's side ---------------------------------------------------------------

    def response(self, headers: Headers, end_stream: bool) -> None:
        if end_stream or headers.status != "200":
            self.trailers(headers)
        elif not is_grpc(dict(headers.fields).get("content-type", "")):
            self.end(GrpcError(Code.UNKNOWN, "the answer is not gRPC"))

    def data(self, data: bytes, end_stream: bool) -> None:
        self._uncredited_bytes += len(data)
        try:
            self._messages += self._decoder.feed(data)
        except GrpcError as error:
            self.end(error)
            return
        self._give_credit()
        if end_stream:
            self.end(GrpcError(Code.INTERNAL, "the answer ended without a status"))
        else:
            self._wake()

    def trailers(self, headers: Headers) -> None:
        self.end(status_of(headers))

    def end(self, status: GrpcError) -> None:
        """By the server, or for a reason of our own; no effect where it is over."""
        if self._status is not None:
            return
        if status.code is Code.OK and self._decoder.buffered_bytes:
            status = GrpcError(Code.INTERNAL, "the answer ended amid a message")
        self._status = status
        # No effect where both sides have ended theirs.
        self._connection.http2.reset(self._stream_id, ErrorCode.CANCEL)
        self._connection.forget(self._stream_id)
        self._give_credit()
        self._wake()

    def _give_credit(self) -> None:
        """The server may send more once all messages were taken; also where it is still amid the first."""
        if self._uncredited_bytes and (not self._messages or self._status is not None):
            self._connection.http2.consumed(self._stream_id, self._uncredited_bytes)
            self._uncredited_bytes = 0
            self._connection.schedule()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class UnaryAnswer(ClientStream):
    """The answer to a unary call, as it comes in pieces.  `future` gets its one message."""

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
                words = "cardinality violation: a unary answer has one message"
                self._future.set_exception(GrpcError(Code.INTERNAL, words))


def status_of(headers: Headers) -> GrpcError:
    """How a call has ended, also with OK, by its trailers or by the only headers of its answer."""
    fields = dict(headers.fields)
    message = decode_status_message(fields.get("grpc-message", ""))
    status = fields.get("grpc-status")
    if status is not None:
        return GrpcError(parse_status(status), message)
    if headers.status:
        return GrpcError(code_of_http_status(headers.status), f"HTTP status {headers.status}")
    return GrpcError(Code.INTERNAL, "the answer ended without a status")


PING_AFTER_S: Final = 10.0
"""With calls under way, a server of which nothing was heard for so long is asked for a sign of life.  etcd takes such
pings from five seconds on as an attack."""
SILENCE_LIMIT_S: Final = 20.0
"""And given up after this time."""
_PING: Final = b"quorate!"
_NEVER_S: Final = float("inf")
_GOOD: Final = "the headers or trailers of a call that went well"


class ClientConnection(asyncio.Protocol):
    """Made by `Channel`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.http2 = Connection(Role.CLIENT, Limits())
        self.http2.joins_answers = True
        self.started: asyncio.Future[None] = self._loop.create_future()
        """Done when the server's preface has come; fails with NotSentError."""
        self.closed: asyncio.Future[None] = self._loop.create_future()
        self.ended: asyncio.Future[None] = self._loop.create_future()
        """Done when no more calls can be made; those under way may go on."""
        self._transport: asyncio.Transport | None = None
        self._streams: dict[int, ClientStream] = {}
        self._unary: dict[int, tuple[asyncio.Future[bytes], float]] = {}
        """Unary calls and their deadlines in the loop's time.  Those whose answer comes in pieces are in `_streams`
        too."""
        self._waiting_for_room: dict[asyncio.Future[None], None] = {}
        self._newest_id = 0
        self._written_id = 0
        """The newest stream when anything was written last: those after it have not left."""
        self._is_scheduled = False
        self._is_leaving = False
        """The server wants no more calls."""
        self._paused = False
        self.heard_s = self._loop.time()
        """When anything came from the server last."""
        self._pinged = False
        self._watching: asyncio.TimerHandle | None = None
        self._expiring: asyncio.TimerHandle | None = None
        self._expires_s = _NEVER_S
        """When `_expiring` is due: no deadline is earlier."""

    @property
    def is_usable(self) -> bool:
        return self._transport is not None and not self._is_leaving and not self.http2.has_failed

    # --- the transport's side ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.schedule()

    def data_received(self, data: bytes) -> None:
        self.heard_s = now_s = self._loop.time()
        joined_bytes = 0
        for event in self.http2.receive(data, now_s):
            if type(event) is AnswerReceived:
                joined_bytes += len(event.data)
                self._answer(event)
            else:
                self._handle(event)
        if joined_bytes:
            self.http2.consumed(0, joined_bytes)
        if not self.started.done() and self.http2.has_started:
            self.started.set_result(None)
        self._make_room()
        self.schedule()

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self.schedule()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        why = "the connection was closed" if exc is None else f"the connection was lost: {exc}"
        if not self.started.done():
            self.started.set_exception(NotSentError(Code.UNAVAILABLE, why))
            self.started.exception()  # whoever waited for it may have given up
        self._fail_all(why)
        self._make_room()
        self._end()
        for timer in (self._watching, self._expiring):
            if timer is not None:
                timer.cancel()
        self.closed.set_result(None)

    def _fail_all(self, why: str) -> None:
        for stream_id in sorted({*self._streams, *self._unary}):
            has_left = stream_id <= self._written_id
            self.fail(stream_id, GrpcError(Code.UNAVAILABLE, why) if has_left else NotSentError(Code.UNAVAILABLE, why))

    # --- answers -----------------------------------------------------------------------------

    def _answer(self, event: AnswerReceived) -> None:
        """A whole answer has come."""
        stream_id, headers, data, trailers = event.stream_id, event.headers, event.data, event.trailers
        is_good = (headers.derived is _GOOD or _is_good_start(headers)) and (
            trailers.derived is _GOOD or _is_good_end(trailers)
        )
        if is_good and data[:1] == b"\0" and int.from_bytes(data[1:PREFIX_BYTES], "big") == len(data) - PREFIX_BYTES:
            unary = self._unary.pop(stream_id, None)
            if unary is not None:
                if not unary[0].done():
                    unary[0].set_result(data[PREFIX_BYTES:])
                return
        stream = self._stream(stream_id)
        if stream is not None:
            stream.response(headers, False)
            stream.data(data, False)
            stream.trailers(trailers)

    def _stream(self, stream_id: int) -> ClientStream | None:
        stream = self._streams.get(stream_id)
        if stream is None:
            unary = self._unary.get(stream_id)
            if unary is not None:
                self._streams[stream_id] = stream = UnaryAnswer(self, stream_id, unary[0])
        return stream

    def _handle(self, event: Event) -> None:
        if isinstance(event, ResponseReceived | DataReceived | TrailersReceived):
            stream = self._stream(event.stream_id)
            if stream is None:
                if isinstance(event, DataReceived):
                    self.http2.consumed(event.stream_id, len(event.data))
            elif isinstance(event, DataReceived):
                stream.data(event.data, event.end_stream)
            elif isinstance(event, ResponseReceived):
                stream.response(event.headers, event.end_stream)
            else:
                stream.trailers(event.headers)
        elif isinstance(event, StreamReset):
            self.fail(event.stream_id, _error_of_reset(event))
        elif isinstance(event, GoAwayReceived):
            self._is_leaving = True
            self._end()
        elif isinstance(event, ConnectionFailed):
            self._fail_all(f"the server broke HTTP/2's rules: {event.reason}")

    def _end(self) -> None:
        if not self.ended.done():
            self.ended.set_result(None)

    # --- calls -------------------------------------------------------------------------------

    def ask(self, block: bytes, message: bytes, deadline_s: float) -> tuple[int, asyncio.Future[bytes]] | None:
        """Send a unary call: its number, by which it can be made to fail, and the answer to come.

        None: as many calls are under way as the server allows (see `room`).  Raises NotSentError where it takes none.
        """
        try:
            stream_id = self.http2.send_request(block, encode_message(message))
        except CannotOpenStream as error:
            if self.is_usable:
                return None
            raise NotSentError(Code.UNAVAILABLE, "the server takes no more calls now") from error
        self._newest_id = stream_id
        future = self._loop.create_future()
        self._unary[stream_id] = (future, deadline_s)
        if deadline_s < self._expires_s:
            self._expire_at(deadline_s)
        if self._watching is None:
            self._watch()
        if not self._is_scheduled:
            self.schedule()
        return stream_id, future

    def open(self, block: bytes) -> ClientStream:
        """Raises NotSentError."""
        try:
            stream_id = self.http2.open_stream(block, False)
        except CannotOpenStream as error:
            raise NotSentError(Code.UNAVAILABLE, "the server takes no more calls now") from error
        self._newest_id = stream_id
        self._streams[stream_id] = stream = ClientStream(self, stream_id)
        if self._watching is None:
            self._watch()
        self.schedule()
        return stream

    def fail(self, stream_id: int, error: GrpcError) -> None:
        """End a call; no effect where it is over."""
        stream = self._stream(stream_id)
        if stream is not None:
            stream.end(error)

    def forget(self, stream_id: int) -> None:
        del self._streams[stream_id]
        self._unary.pop(stream_id, None)
        self._make_room()
        self.schedule()

    async def room(self) -> None:
        """Wait while as many calls are under way as the server allows."""
        while self.is_usable and not self.http2.streams_available:
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._waiting_for_room[waiter] = None
            try:
                await waiter
            finally:
                self._waiting_for_room.pop(waiter, None)

    def _make_room(self) -> None:
        for waiter in self._waiting_for_room:
            if not waiter.done():
                waiter.set_result(None)

    # --- time --------------------------------------------------------------------------------

    def now_s(self) -> float:
        return self._loop.time()

    def _expire_at(self, deadline_s: float) -> None:
        if self._expiring is not None:
            self._expiring.cancel()
        self._expires_s = deadline_s
        self._expiring = self._loop.call_at(deadline_s, self._expire)

    def _expire(self) -> None:
        # The loop may call a little early, by the resolution of its clock.
        now_s = max(self._loop.time(), self._expires_s)
        self._expiring = None
        self._expires_s = _NEVER_S
        late = [stream_id for stream_id, (_, deadline_s) in self._unary.items() if deadline_s <= now_s]
        for stream_id in late:
            self.fail(stream_id, GrpcError(Code.DEADLINE_EXCEEDED, "no answer within the time limit"))
        earliest_s = min((deadline_s for _, deadline_s in self._unary.values()), default=_NEVER_S)
        if earliest_s < _NEVER_S:
            self._expire_at(earliest_s)

    def _watch(self) -> None:
        self.heard_s = self._loop.time()
        self._watching = self._loop.call_later(PING_AFTER_S, self._watch_silence)

    def _watch_silence(self) -> None:
        self._watching = None
        if not (self._streams or self._unary) or self._transport is None:
            return
        silent_s = self._loop.time() - self.heard_s
        if silent_s >= SILENCE_LIMIT_S:
            self._transport.abort()
            return
        if silent_s < PING_AFTER_S:
            self._pinged = False
        elif not self._pinged:
            self._pinged = True
            self.http2.ping(_PING)
            self.schedule()
        limit_s = SILENCE_LIMIT_S if self._pinged else PING_AFTER_S
        self._watching = self._loop.call_later(limit_s - silent_s, self._watch_silence)

    # --- writing -----------------------------------------------------------------------------

    def schedule(self) -> None:
        """Write at the end of this turn."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_scheduled = False
        transport = self._transport
        if transport is None or self._paused:
            return
        output = self.http2.take_output()
        if output:
            transport.write(output)
            self._written_id = self._newest_id
        if self.http2.has_failed or (self._is_leaving and not (self._streams or self._unary)):
            transport.close()

    def close(self) -> None:
        for stream_id in [*self._streams, *self._unary]:
            self.fail(stream_id, GrpcError(Code.CANCELLED, "no answer had come when the client left this server"))
        if self._transport is not None:
            self.http2.terminate(ErrorCode.NO_ERROR, "")
            self._paused = False
            self._flush()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _is_good_start(headers: Headers) -> bool:
    """Remembered, because a server repeats its headers."""
    is_good = headers.status == "200" and is_grpc(dict(headers.fields).get("content-type", ""))
    if is_good:
        headers.derived = _GOOD
    return is_good


def _is_good_end(trailers: Headers) -> bool:
    is_good = status_of(trailers).code is Code.OK
    if is_good:
        trailers.derived = _GOOD
    return is_good


def _error_of_reset(event: StreamReset) -> GrpcError:
    """After "Errors" in "gRPC over HTTP2"."""
    message = f"the stream was reset (HTTP/2's code {event.code})"
    if event.code == ErrorCode.REFUSED_STREAM:
        return NotSentError(Code.UNAVAILABLE, message)
    if event.code == ErrorCode.CANCEL:
        return GrpcError(Code.CANCELLED, message)
    if event.code == ErrorCode.ENHANCE_YOUR_CALM:
        return GrpcError(Code.RESOURCE_EXHAUSTED, message)
    if event.code == ErrorCode.INADEQUATE_SECURITY:
        return GrpcError(Code.PERMISSION_DENIED, message)
    return GrpcError(Code.INTERNAL, message)
