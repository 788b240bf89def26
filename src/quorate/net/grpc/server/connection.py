"""One client's connection to the server: HTTP/2's events in, calls up, answers out.

What answers a client gathers in HTTP/2's output until the server flushes the connection, once at the end of each turn
of the loop in which something was added.  So a batch of answers is one write.

What a client can make the server hold is bounded on every side:

- Headers of calls that are open: beyond `MAX_HEADERS_BYTES` further calls are refused.
- Requests that are not answered: beyond `MAX_HELD_BYTES`, or `server.MAX_HELD_BYTES` of all clients, the client gets no
  more credit (HTTP/2's windows) until some are.  It is still read, so that its pings and cancellations are heard.
- Compressed requests: they are decompressed as far as the same bounds allow, and some in each turn of the loop
  (`server.MAX_INFLATED_BYTES`); the rest waits as it came, for which there is no more credit.
- Messages of which only a part has come: beyond `MAX_PARTIAL_BYTES` the call that adds one more part is ended.
- Unary answers that the client has asked for and does not take: beyond `max_unread_bytes` further unary requests wait,
  and services let answers wait that they have yet to make (`Call.must_wait`).  A `ChunkedMessage` counts with the
  memory that it holds, not with its size.
- Streamed answers: a service pauses at `low_water_bytes` of each call and `max_unread_bytes` of all that is unsent
  (`Call.unsent_bytes`).  Where it does not, and what it sent in excess comes to `max_unread_bytes`, the client is cut
  off.
- All of these together, and what is kept for open calls: beyond `unsent.MAX_UNSENT_BYTES` of all clients the slowest
  one is cut off.
- A socket that takes nothing is not read either, and a client of which nothing is heard is cut off (`look_after`).

Where the server has an `HttpServer` beside it, that answers requests that are no gRPC (`plain`).
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Final, cast

from quorate.net.grpc.api import Call, Streaming, Unary
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.framing import IDENTITY, PREFIX, PREFIX_BYTES, MessageDecoder, encode_message
from quorate.net.grpc.server.call import ServerCall
from quorate.net.grpc.server.half_closed_streams import Lingering
from quorate.net.grpc.server.large_responses import LongAnswers
from quorate.net.grpc.server.rejected_streams import NoCalls
from quorate.net.grpc.server.request_headers import (
    OK_RESPONSE,
    OK_TRAILERS,
    ONLY_OK_TRAILERS,
    RESPONSE_HEADERS,
    RequestHead,
    head_of,
    only_trailers,
    trailers,
)
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http2.connection import Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import (
    ConnectionFailed,
    DataReceived,
    Drained,
    Event,
    RequestReceived,
    StreamReset,
    TrailersReceived,
)
from quorate.security.principal import ANYBODY, principal_of

if TYPE_CHECKING:
    from quorate.net.grpc.server.server import GrpcServer

_log = logging.getLogger(__name__)

MAX_HELD_BYTES: Final = 16 << 20
MAX_HEADERS_BYTES: Final = 16 << 20
"""A client that has its 10,000 watches open sends some 300 bytes with each."""
MAX_PARTIAL_BYTES: Final = 128 << 20
"""More than for whole requests: no credit can be withheld here, because then none of the messages might ever be whole,
and honest clients send many large ones side by side, a frame of each in turn."""
CALL_BYTES: Final = 500
"""Charged for an open call, beside its headers."""
LITTLE_BYTES: Final = 64 << 10
"""So much may be kept for the calls of each connection, and is not counted."""
WOKEN_AT_ONCE: Final = 256
"""Calls that go on in one turn of the loop after they held back: the first of them may fill the connection again."""
ENDED_AT_ONCE: Final = 1_000
"""Calls that are cancelled in one turn of the loop, as their connection was lost: it may have had 10,000 watches."""
PING_AFTER_S: Final = 60.0
"""A client of which nothing was heard for so long is asked for a sign of life; etcd's own default is two hours."""
SILENCE_LIMIT_S: Final = 80.0
"""And cut off after this time: it had 20 s for the answer, as with etcd."""

STOPPING: Final = "the server is stopping"
TOO_LONG_HEADERS: Final = only_trailers(Code.RESOURCE_EXHAUSTED, "too many calls with long headers on this connection")

_PING: Final = b"quorate?"


class ServerConnection(asyncio.Protocol):
    """See the module.  Only its transport, its calls and the server call it."""

    __slots__ = (
        "_calls",
        "_counted_bytes",
        "_credit_bytes",
        "_deferred",
        "_excess_bytes",
        "_headers_bytes",
        "_heard_s",
        "_held_bytes",
        "_holding_back",
        "_http2",
        "_is_leaving",
        "_is_noted",
        "_lingering",
        "_long_answers",
        "_loop",
        "_no_calls",
        "_partial_bytes",
        "_patience",
        "_paused",
        "_pinged",
        "_postponed",
        "_sending",
        "_server",
        "_starved",
        "_transport",
        "_unsent_bytes",
        "_waiting",
        "_withheld",
        "is_scheduled",
        "peer",
        "principal",
        "waits",
    )

    def __init__(self, server: GrpcServer) -> None:
        self.peer = ""
        self.principal = ANYBODY
        self.is_scheduled = False
        """The server will flush it at the end of this turn."""
        self.waits = False
        """For its turn (`quorate.net.server.input_scheduler`)."""
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._http2 = Connection(Role.SERVER, server.limits)
        self._transport: asyncio.Transport | None = None
        self._patience: asyncio.TimerHandle | None = None
        self._heard_s = self._loop.time()
        self._pinged = False
        self._calls: dict[int, ServerCall] = {}
        self._paused = False
        """The socket takes no more."""
        self._is_leaving = False
        self._unsent_bytes = 0
        """Answers that are not in the kernel's hands, as of the last flush, and all that was added since."""
        self._is_noted = False
        """In `GrpcServer.unsent`."""
        self._headers_bytes = 0
        """Of open calls, as HTTP/2 counts them."""
        self._held_bytes = 0
        """Messages of unary calls that are not answered."""
        self._counted_bytes = 0
        """As many as the server knows of."""
        self._partial_bytes = 0
        """Beginnings of messages."""
        self._credit_bytes = 0
        """Of requests that came whole: to be given back with the next flush."""
        self._withheld: list[tuple[int, int]] = []
        """(stream, bytes) of data whose credit the client gets when it holds less."""
        self._postponed: deque[tuple[ServerCall, bytes, bool]] = deque()
        """(call, data, it is the last of the request) of compressed requests that are not decompressed yet."""
        self._deferred: dict[ServerCall, None] = {}
        """Whole unary requests of a client that should read first."""
        self._waiting: dict[ServerCall, Callable[[Call], None]] = {}
        """Dispatched ones, whose answers wait for the same -> what to call then."""
        self._long_answers = LongAnswers(self._http2)
        self._sending: dict[ServerCall, None] = {}
        """Calls to look at when the output was written: they have streamed something, or hold back."""
        self._starved: dict[ServerCall, None] = {}
        """Calls whose streamed answers wait for the client's windows."""
        self._holding_back: dict[ServerCall, None] = {}
        """Calls that have nothing unsent themselves, and are to go on when the connection has room."""
        self._lingering = Lingering(self._http2)
        self._no_calls = NoCalls(self._http2, self._lingering, self._schedule)
        self._excess_bytes = 0
        """Streamed by calls that should have held back."""

    # --- the transport's side ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast(asyncio.Transport, transport)
        self.principal = principal_of(transport)
        address = transport.get_extra_info("peername")
        self.peer = f"{address[0]}:{address[1]}" if isinstance(address, tuple) else str(address)
        if self._server.admit(self):
            # Nothing is said before the client speaks: what it has not read would break the connection when it goes.
            self._patience = self._loop.call_later(self._server.options.handshake_s, self._lose_patience)
        else:
            transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if self._patience is not None:
            self._patience.cancel()
        self._server.dismiss(self)
        self._server.turns.forget(self)
        self._server.unsent.note(self, 0)
        self._postponed.clear()
        self._long_answers.clear()
        self._no_calls.close()
        self._cancel_all()

    def _cancel_all(self) -> None:
        """Some in each turn of the loop."""
        for call in list(islice(self._calls.values(), ENDED_AT_ONCE)):
            self._cancel(call)
        if self._calls:
            self._loop.call_soon(self._cancel_all)

    def eof_received(self) -> bool:
        return self._transport is not None and self._server.turns.close_soon(self._transport)

    def pause_writing(self) -> None:
        # What a client asks for while it does not read would only pile up.
        self._paused = True
        self._no_calls.pause(True)
        self.adjust_reading()

    def resume_writing(self) -> None:
        self._paused = False
        self._heard_s = self._loop.time()
        self._no_calls.pause(False)
        if self._transport is not None:
            self.adjust_reading()
            self._schedule()

    def adjust_reading(self) -> None:
        if self._transport is None:
            return
        if self._paused or self.waits:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        if self._server.turns.admit(self, data):
            self.serve(data)

    def serve(self, data: bytes) -> None:
        self._heard_s = now_s = self._loop.time()
        self._server.counters.received_bytes += len(data)
        calls = self._calls
        for event in self._http2.receive(data, now_s):
            if type(event) is RequestReceived:
                self._request(event)
            elif type(event) is DataReceived:
                call = calls.get(event.stream_id)
                if call is not None:
                    self._part(call, event.data, event.end_stream)
                else:
                    self._no_calls.body(event.stream_id, event.data, event.end_stream)
            else:
                self._other(event)
        if self._patience is not None and self._http2.has_started:
            self._patience.cancel()
            self._patience = None
        self._schedule()

    # --- requests ----------------------------------------------------------------------------

    def _request(self, event: RequestReceived) -> None:
        server = self._server
        head = event.headers.derived
        if type(head) is not RequestHead:
            head = head_of(event.headers, server.methods, server.services)
        method = head.method
        if method is None or head.refusal is not None or self._headers_bytes > MAX_HEADERS_BYTES:
            if head.is_grpc or server.http is None or self._transport is None:
                server.counters.calls_refused += 1
                self._no_calls.refuse(event, head.refusal or TOO_LONG_HEADERS)
            else:
                self._no_calls.take_plain(event, server.http, self._transport)
            return
        stream_id, data = event.stream_id, event.data
        self._calls[stream_id] = call = ServerCall(self, stream_id, head)
        self._headers_bytes += head.size_bytes
        server.counters.calls += 1
        if head.timeout_s is not None:
            call.deadline_s = self._heard_s + head.timeout_s
            server.deadlines.add(call, call.deadline_s)
        if type(method) is Streaming:
            self._open(call, method)
            if call.is_over:
                self._no_calls.body(stream_id, data, event.end_stream)
                return
        if data or event.end_stream:
            self._part(call, data, event.end_stream)

    def _open(self, call: ServerCall, method: Streaming) -> None:
        handler = method.open(call)
        if call.is_over:
            # It was ended from within `open`, when there was no handler to be told.
            handler.closed()
        else:
            call.handler = handler
            self._server.counters.streams_opened[call.head.path] += 1

    def _part(self, call: ServerCall, data: bytes, end_stream: bool) -> None:
        call.half_closed = end_stream
        size = len(data)
        if end_stream and call.head.is_plain_unary and call.decoder is None and size >= PREFIX_BYTES:
            # The hot path: a unary request in one piece.
            flag, length = PREFIX.unpack_from(data)
            if not flag and length == size - PREFIX_BYTES and length <= self._server.options.max_message_bytes:
                self._credit_bytes += size
                call.held_bytes = size
                self._held_bytes += size
                self._dispatch(call, data[PREFIX_BYTES:])
                return
        postpones = call.head.encoding != IDENTITY and (
            bool(self._postponed) or self._held_bytes > MAX_HELD_BYTES or self._server.is_full
        )
        if size:
            if postpones or self._held_bytes > MAX_HELD_BYTES or self._server.holds_too_much:
                self._withheld.append((call.stream_id, size))
            else:
                self._http2.consumed(call.stream_id, size)
        if postpones:
            self._postponed.append((call, data, end_stream))
        else:
            self._decode(call, data, end_stream)

    def _decode_postponed(self) -> None:
        while self._postponed and self._held_bytes <= MAX_HELD_BYTES and not self._server.is_full:
            call, data, end_stream = self._postponed.popleft()
            if not call.is_over:
                self._decode(call, data, end_stream)
        if self._postponed and self._held_bytes <= MAX_HELD_BYTES:
            if self._server.holds_too_much:
                self._server.starve(self)
            else:
                self._schedule()

    def _decode(self, call: ServerCall, data: bytes, end_stream: bool) -> None:
        try:
            if data:
                self._take(call, data)
            if end_stream and not call.is_over:
                self._request_ended(call)
        except GrpcError as error:
            self.fail(call, error.code, error.message)

    def _take(self, call: ServerCall, data: bytes) -> None:
        """Raises GrpcError where the call ends of it."""
        options = self._server.options
        decoder = call.decoder
        if decoder is None:
            call.decoder = decoder = MessageDecoder(options.max_message_bytes, call.head.encoding)
        before_bytes = decoder.buffered_bytes
        try:
            messages = decoder.feed(data)
        finally:
            self._partial_bytes += decoder.buffered_bytes - before_bytes
        if self._partial_bytes > max(MAX_PARTIAL_BYTES, options.max_message_bytes):
            raise GrpcError(Code.RESOURCE_EXHAUSTED, "too many messages on this connection have come only in part")
        if call.head.encoding != IDENTITY:
            self._server.inflated_bytes += sum(map(len, messages))
        for message in messages:
            if call.is_over:
                return
            if call.handler is not None:
                call.handler.message(message)
            elif call.message is not None:
                raise GrpcError(Code.INTERNAL, "cardinality violation: a unary request has one message")
            else:
                call.message = message
                call.held_bytes = len(message)
                self._held_bytes += len(message)

    def _request_ended(self, call: ServerCall) -> None:
        """Raises GrpcError where the call ends of it, in the words of the grpc-go that is in etcd 3.4."""
        if call.decoder is not None and call.decoder.buffered_bytes:
            raise GrpcError(Code.UNKNOWN, "unexpected EOF")
        if call.handler is not None:
            call.handler.half_closed()
        elif call.message is None:
            raise GrpcError(Code.UNKNOWN, "EOF")
        else:
            message, call.message = call.message, None
            self._dispatch(call, message)

    def _dispatch(self, call: ServerCall, message: bytes) -> None:
        """A unary request is whole."""
        if self._deferred or self._unsent_bytes > self._server.options.max_unread_bytes:
            call.message = message
            self._deferred[call] = None
            return
        method = call.head.method
        assert type(method) is Unary
        call.is_dispatched = True
        method.handle(call, message)

    def _other(self, event: Event) -> None:
        if type(event) is StreamReset:
            self._no_calls.reset(event.stream_id)
            self._long_answers.drop(event.stream_id)
            call = self._calls.get(event.stream_id)
            if call is not None:
                call.half_closed = True
                self._cancel(call)
        elif type(event) is Drained:
            call = self._calls.get(event.stream_id)
            if call is not None and self._starved.pop(call, self) is None:
                self._sending[call] = None
            elif call is None:
                self._no_calls.drained(event.stream_id)
        elif type(event) is TrailersReceived:
            # gRPC's requests have none; they end the request like anything that ends it.
            call = self._calls.get(event.stream_id)
            if call is not None:
                self._part(call, b"", True)
            else:
                self._no_calls.body(event.stream_id, b"", True)
        elif type(event) is ConnectionFailed:
            self._server.counters.connections_failed += 1
            _log.info("closing %s: %s", self.peer, event.reason)

    # --- answers -----------------------------------------------------------------------------

    def reply(self, call: ServerCall, message: bytes) -> None:
        if call.responding:
            self.send(call, message)
            self.finish(call)
            return
        self._http2.send_response(call.stream_id, OK_RESPONSE, encode_message(message))
        self._unsent_bytes += len(message)
        self._end(call)

    def reply_in_parts(self, call: ServerCall, message: ChunkedMessage) -> None:
        self._queue_in_parts(call, message)
        self.finish(call)

    def _queue_in_parts(self, call: ServerCall, message: ChunkedMessage) -> None:
        if not call.responding:
            call.responding = True
            self._http2.send_headers(call.stream_id, RESPONSE_HEADERS, False)
        before_bytes = self._long_answers.other_bytes
        self._long_answers.add(call.stream_id, message)
        self._unsent_bytes += self._long_answers.other_bytes - before_bytes

    def fail(self, call: ServerCall, code: Code, message: str) -> None:
        block = trailers(code, message) if call.responding else only_trailers(code, message)
        self._long_answers.end(call.stream_id, block)
        self._count_failure(call, code)
        self._end(call)

    def _count_failure(self, call: ServerCall, code: Code) -> None:
        if type(call.head.method) is Unary:
            self._server.counters.calls_failed[code] += 1

    def finish(self, call: ServerCall) -> None:
        self._long_answers.end(call.stream_id, OK_TRAILERS if call.responding else ONLY_OK_TRAILERS)
        self._end(call)

    def send(self, call: ServerCall, message: bytes) -> None:
        assert type(call.head.method) is Streaming, "a unary method answers by reply"
        if not call.responding:
            call.responding = True
            self._http2.send_headers(call.stream_id, RESPONSE_HEADERS, False)
        data = encode_message(message)
        if not (self._long_answers.count and self._long_answers.add_behind(call.stream_id, data)):
            self._http2.send_data(call.stream_id, data, False)
        size = len(message) + PREFIX_BYTES
        if call.unsent_streamed_bytes > self._server.options.low_water_bytes:
            call.excess_bytes += size
            self._excess_bytes += size
        call.unsent_streamed_bytes += size
        self._unsent_bytes += size
        if call not in self._starved:
            self._sending[call] = None
        self._schedule()

    def send_in_parts(self, call: ServerCall, message: ChunkedMessage) -> None:
        assert type(call.head.method) is Streaming, "a unary method answers by reply"
        call.unsent_streamed_bytes += message.size_bytes + PREFIX_BYTES
        self._queue_in_parts(call, message)
        if call not in self._starved:
            self._sending[call] = None
        self._schedule()

    def unsent_bytes(self, call: ServerCall) -> int:
        unsent_bytes = call.unsent_streamed_bytes
        if self._paused and self._transport is not None:
            unsent_bytes += self._transport.get_write_buffer_size()
        if self._unsent_bytes > self._server.options.max_unread_bytes:
            unsent_bytes = self._unsent_bytes
        if unsent_bytes > self._server.options.low_water_bytes:
            call.holds_back = True
            if call not in self._starved:
                self._sending[call] = None
        return unsent_bytes

    def must_wait(self, call: ServerCall, resume: Callable[[Call], None]) -> bool:
        if self._unsent_bytes <= self._server.options.max_unread_bytes:
            return False
        self._waiting[call] = resume
        return True

    def expire(self, call: ServerCall) -> None:
        """Its deadline has passed."""
        block = (trailers if call.responding else only_trailers)(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
        self._long_answers.end(call.stream_id, block)
        self._count_failure(call, Code.DEADLINE_EXCEEDED)
        self._cancel(call)

    def _cancel(self, call: ServerCall) -> None:
        """It ends without the service's doing."""
        self._end(call)

    def _end(self, call: ServerCall) -> None:
        """The call is over: nothing of it is kept."""
        call.connection = None
        del self._calls[call.stream_id]
        self._headers_bytes -= call.head.size_bytes
        if call.deadline_s is not None:
            self._server.deadlines.remove(call, call.deadline_s)
        self._held_bytes -= call.held_bytes
        if call.is_dispatched:
            if self._waiting:
                self._waiting.pop(call, None)
        else:
            if call.decoder is not None:
                self._partial_bytes -= call.decoder.buffered_bytes
            self._deferred.pop(call, None)
            self._sending.pop(call, None)
            self._starved.pop(call, None)
            self._holding_back.pop(call, None)
            self._excess_bytes -= call.excess_bytes
            handler, call.handler = call.handler, None  # they refer to each other
            if handler is not None:
                self._server.counters.streams_ended[call.head.path] += 1
                handler.closed()
        if not call.half_closed:
            self._lingering.add(call.stream_id)
        if not self.is_scheduled:
            self._schedule()

    # --- the end of a turn ---------------------------------------------------------------------

    def _schedule(self) -> None:
        if not self.is_scheduled:
            self._server.schedule(self)

    def flush(self) -> None:
        """Write all that was answered in this turn, and see to what waited for that."""
        self.is_scheduled = False
        if self._held_bytes != self._counted_bytes:
            self._server.hold(self._held_bytes - self._counted_bytes)
            self._counted_bytes = self._held_bytes
        transport, http2 = self._transport, self._http2
        if transport is None:
            return
        if self._postponed:
            self._decode_postponed()
        self._give_credit()
        if self._is_leaving:
            self._end_streams()
        if not self._paused or http2.has_failed:
            if self._long_answers.count:
                self._send_long_answers()
            output = http2.take_output()
            if output:
                self._server.counters.sent_bytes += len(output)
                transport.write(output)
            if http2.has_failed or http2.is_drained:
                transport.close()
                return
            self._settle(transport)
        held_bytes = self._partial_bytes + self._headers_bytes + CALL_BYTES * len(self._calls)
        if held_bytes <= LITTLE_BYTES:
            held_bytes = 0
        held_bytes += self._unsent_bytes + self._long_answers.largest_bytes
        if held_bytes or self._is_noted:
            self._is_noted = held_bytes > 0
            self._server.unsent.note(self, held_bytes)
        if self._excess_bytes > self._server.options.max_unread_bytes:
            self._cut_off(f"it has not read {self._excess_bytes} bytes")

    def _send_long_answers(self) -> None:
        # Streamed responses go first. A large response fills the socket at every flush, and would starve them.
        if self._holding_back:
            self._let_go_on()
        if self._long_answers.send(self._long_answer_done):
            self._schedule()

    def _long_answer_done(self, stream_id: int, was_aborted: bool) -> None:
        call = self._calls.get(stream_id)
        if call is None:
            return
        if was_aborted:
            self._cancel(call)
        else:
            self._starved.pop(call, None)
            self._sending[call] = None

    def _give_credit(self) -> None:
        if self._credit_bytes:
            # Stream 0: these requests have come to their ends, only the connection's window matters.
            self._http2.consumed(0, self._credit_bytes)
            self._credit_bytes = 0
        if not self._withheld or self._postponed or self._held_bytes > MAX_HELD_BYTES:
            return
        if self._server.holds_too_much:
            self._server.starve(self)
        else:
            for stream_id, count in self._withheld:
                self._http2.consumed(stream_id, count)
            self._withheld.clear()

    def _settle(self, transport: asyncio.Transport) -> None:
        """What could be written is: who may go on?"""
        http2 = self._http2
        self._unsent_bytes = http2.queued_total() + self._long_answers.other_bytes
        if self._paused:
            self._unsent_bytes += transport.get_write_buffer_size()
        if self._sending:
            calls, self._sending = self._sending, {}
            for call in calls:
                self._settle_call(call)
        if self._deferred and self._unsent_bytes <= self._server.options.max_unread_bytes:
            self._dispatch_deferred()
        if self._waiting and self._unsent_bytes <= self._server.options.max_unread_bytes:
            waiting, self._waiting = self._waiting, {}
            for call, resume in waiting.items():
                resume(call)
        if self._holding_back and not self._paused:
            self._let_go_on()

    def _dispatch_deferred(self) -> None:
        for call in list(islice(self._deferred, WOKEN_AT_ONCE)):
            if self._unsent_bytes > self._server.options.max_unread_bytes:
                return
            if self._deferred.pop(call, self) is None:
                method, message = call.head.method, call.message
                assert type(method) is Unary and message is not None
                call.message = None
                call.is_dispatched = True
                method.handle(call, message)
        if self._deferred:
            self._schedule()

    def _let_go_on(self) -> None:
        for call in list(islice(self._holding_back, WOKEN_AT_ONCE)):
            if self._unsent_bytes > self._server.options.max_unread_bytes:
                return
            if self._holding_back.pop(call, self) is None:
                call.holds_back = False
                assert call.handler is not None
                call.handler.writable()
        if self._holding_back:
            self._schedule()

    def _settle_call(self, call: ServerCall) -> None:
        if call.is_over:
            return
        queued_bytes = self._http2.queued_bytes(call.stream_id)
        if self._long_answers.count:
            queued_bytes += self._long_answers.queued_bytes(call.stream_id)
        call.unsent_streamed_bytes = queued_bytes
        if queued_bytes:
            self._starved[call] = None
            return
        self._excess_bytes -= call.excess_bytes
        call.excess_bytes = 0
        if call.holds_back:
            self._holding_back[call] = None

    # --- leaving -------------------------------------------------------------------------------

    def _lose_patience(self) -> None:
        self._patience = None
        self._cut_off("there was no HTTP/2 in time")

    def look_after(self, now_s: float) -> None:
        """Called every few seconds: a client whose machine is gone says nothing, not even goodbye."""
        silent_s = now_s - self._heard_s
        if silent_s < PING_AFTER_S:
            self._pinged = False
        elif silent_s >= SILENCE_LIMIT_S:
            self._cut_off(f"it has been silent for {silent_s:.0f} s")
        elif not self._pinged:
            self._pinged = True
            self._http2.ping(_PING)
            self._schedule()

    def go_away(self) -> None:
        """Take no new calls.  The connection is closed behind the last unary call under way."""
        self._is_leaving = True
        self._lingering.leave()
        self._http2.go_away()
        self._schedule()

    def _end_streams(self) -> None:
        """The server leaves: streams, which may have no end of their own, go on no longer than unary calls."""
        calls = list(self._calls.values())
        if not any(isinstance(call.head.method, Unary) for call in calls):
            for call in calls:
                if not call.is_over:
                    self.fail(call, Code.UNAVAILABLE, STOPPING)

    def end_calls(self) -> None:
        """Tell whoever still waits that the server leaves, and close."""
        for call in list(self._calls.values()):
            if not call.is_over:
                self.fail(call, Code.UNAVAILABLE, STOPPING)
        self._http2.terminate(ErrorCode.NO_ERROR, STOPPING)
        self._schedule()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def fall_behind(self) -> None:
        self._cut_off("it is slowest, and too much is held for all clients")

    def _cut_off(self, why: str) -> None:
        if self._transport is not None:
            self._server.counters.connections_cut += 1
            _log.info("closing %s: %s", self.peer, why)
            self._transport.abort()
