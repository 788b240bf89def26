"""Listens for HTTP/1.1, or takes over connections that another listener has accepted.

What a client can make the server hold is bounded: one request, of a size and in a time.  What it sends ahead waits in
its socket, and the next request waits until the last answer is read.  `HttpServer.unsent` bounds what is held for all
clients together.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final, cast

import h11

from quorate.net.http1.fast_path import PlainReader, write_plain
from quorate.net.http1.messages import (
    TOO_MANY_CONNECTIONS,
    Answer,
    Answering,
    BadRequest,
    Coming,
    Reply,
    Request,
    Stream,
    bad_request,
    json_answer,
    text_answer,
)
from quorate.net.server.acceptor import listen, start_accepting
from quorate.net.server.error_reporting import report_contained
from quorate.net.server.input_scheduler import Turns
from quorate.net.server.output_budget import Unsent
from quorate.net.server.protocol_sniffer import Newcomers
from quorate.net.server.standalone_input_scheduler import own_turns
from quorate.net.tls.credentials import Credentials
from quorate.net.tls.server import Entrance
from quorate.security.principal import ANYBODY, Principal, principal_of

_log = logging.getLogger(__name__)

HANDSHAKE_S: Final = 10.0
AHEAD_BYTES: Final = 32 << 10
"""All sockets that have something are read in one turn of the loop.  If thousands bring a large body at the same time,
more than this of each would keep the loop busy for longer than a leader may be silent."""


@dataclass(frozen=True, slots=True)
class HttpOptions:
    """Times in seconds."""

    max_connections: int
    max_body_bytes: int
    keep_alive_s: float = 0.0
    """How long a connection may wait for its next request.  0: every answer closes it."""
    request_s: float = 10.0
    """For a whole request to come in."""
    answer_s: float | None = 900.0
    """For an awaited answer, so that none is awaited for ever: handlers know better bounds and what to say then."""
    drain_s: float = 30.0
    """For a client to take what it was sent, or one chunk of a stream."""
    answers_half_closed: bool = True
    """A client that has closed its side still waits for its answer.  False: it has gone, as Go's servers take it."""


class HttpServer:
    """Every request is given to `answer`."""

    def __init__(
        self, answer: Callable[[Request], Answering], options: HttpOptions, turns: Turns | None = None
    ) -> None:
        """`turns`: shared with the loop's other listeners; without them every request is served as it comes."""
        self.options = options
        self.turns = turns
        self.unsent = Unsent()
        """What is held for clients: bodies that have come in part, and answers that are not read."""
        self.connections: OrderedDict[HttpConnection, None] = OrderedDict()
        """Who has asked for nothing for the longest time stands first."""
        self.is_stopping = False
        self._answer = answer
        self._server: asyncio.Server | None = None
        self._entrance: Entrance | None = None
        self._newcomers: Newcomers | None = None
        self._empty = asyncio.Event()

    async def start(
        self, host: str, port: int, credentials: Credentials | None = None, *, start_serving: bool = True
    ) -> None:
        """Raises OSError where the address cannot be listened on.  Without `credentials`, it speaks in the clear.

        Without `start_serving` the address is taken, and connections are refused until `start_serving()`.
        """
        turns = self.turns or own_turns()
        self._newcomers = Newcomers(self.adopt, self._is_crowded, self.options.request_s, turns)
        arrive = self._newcomers.arrive
        if credentials is not None:
            self._entrance = Entrance(credentials, turns, arrive, HANDSHAKE_S)
            arrive = self._entrance.arrive
        self._server = await listen(arrive, host, port, ahead_bytes=AHEAD_BYTES, start_serving=start_serving)

    @property
    def port(self) -> int:
        """Where it listens."""
        assert self._server is not None
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    async def start_serving(self) -> None:
        assert self._server is not None
        await start_accepting(self._server)

    def adopt(self, transport: asyncio.Transport, data: bytes) -> None:
        """Go on with a connection on which this has come."""
        connection = HttpConnection(self)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        connection.data_received(data)

    async def stop(self, drain_s: float = 0.0) -> None:
        """Listen no more, and cut off what is not answered after `drain_s`.

        A stream without its end is told from a whole one.
        """
        self.is_stopping = True
        if self._server is not None:
            self._server.close()
        if self._entrance is not None:
            self._entrance.close()
        if self._newcomers is not None:
            self._newcomers.close()
        for connection in list(self.connections):
            connection.leave()
        if self.connections and drain_s:
            self._empty.clear()
            try:
                await asyncio.wait_for(self._empty.wait(), drain_s)
            except TimeoutError:
                _log.info("%d clients wait for their answers in vain", len(self.connections))
        for connection in list(self.connections):
            connection.abort()

    def _is_crowded(self) -> bool:
        """Some who have said nothing have to leave.  The last one may stay: it hears why it is not served."""
        assert self._newcomers is not None
        silent = len(self._newcomers.waiting)
        return silent > 1 and len(self.connections) + silent > self.options.max_connections

    # --- its connections' side -----------------------------------------------------------------

    def take(self, connection: HttpConnection) -> bool:
        """Count a connection.  False where too many are being answered: else who is silent for longest gives way."""
        if len(self.connections) >= self.options.max_connections:
            silent = next((one for one in self.connections if not one.is_answered), None)
            if silent is None:
                return False
            self.leave(silent)
            silent.abort()
        self.connections[connection] = None
        return True

    def asked(self, connection: HttpConnection) -> None:
        """It has sent a request."""
        if connection in self.connections:
            self.connections.move_to_end(connection)

    def leave(self, connection: HttpConnection) -> None:
        self.connections.pop(connection, None)
        self.unsent.note(connection, 0)
        if not self.connections:
            self._empty.set()

    # --- answers -------------------------------------------------------------------------------

    def answer(self, request: Request) -> Answering:
        """A handler's failure is an answer, too."""
        try:
            return self._answer(request)
        except Exception as error:
            return _problem(request, error)

    async def wait_for(self, request: Request, coming: Awaitable[Reply]) -> Reply:
        """The same of an answer that takes time."""
        try:
            if self.options.answer_s is None:
                return await coming
            async with asyncio.timeout(self.options.answer_s):
                return await coming
        except TimeoutError:
            late = {"problem": "there was no answer in time; what was asked for may still be done"}
            return json_answer(late, HTTPStatus.SERVICE_UNAVAILABLE)
        except Exception as error:
            return _problem(request, error)


def _problem(request: Request, error: Exception) -> Answer:
    """What to say where a handler failed."""
    if isinstance(error, BadRequest):
        return bad_request(error)
    _log.error("%s %s failed: %s", request.method, request.path, error, exc_info=error)
    return json_answer({"problem": "the node could not answer; its log says why"}, HTTPStatus.INTERNAL_SERVER_ERROR)


MAX_HEAD_BYTES: Final = 16 << 10
MAX_PIECES: Final = 1_000
"""Of a body.  Each costs as much as a small request, and a byte may come in a piece of its own."""
LITTLE_BYTES: Final = 1 << 10
"""A body of so many is not counted among what is held: its connection takes more."""


class HttpConnection(asyncio.Protocol):
    """Whoever sends or reads too slowly is cut off."""

    def __init__(self, server: HttpServer) -> None:
        self.waits = False
        """For its turn (`quorate.net.server.input_scheduler`)."""
        self._server = server
        self._options = server.options
        self._loop = asyncio.get_running_loop()
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)
        self._transport: asyncio.Transport | None = None
        self._principal: Principal = ANYBODY
        self._host, self._port = "", 0
        self._request: h11.Request | None = None
        self._plain_reader = PlainReader(MAX_HEAD_BYTES)
        self._plain = b""
        """The request that is being answered, where h11 has not seen it (`quorate.net.http1.fast_path`)."""
        self._ahead = bytearray()
        """What has come behind it."""
        self._is_fresh = True
        """h11 has seen nothing of the next request."""
        self._pieces: list[bytes] = []
        """Of the body, as they came: to put each to the others would copy a large one again and again."""
        self._body_bytes = 0
        """Of the request that comes, or is being answered."""
        self._timer: asyncio.TimerHandle | None = None
        self._rings_s = 0.0
        self._then: Callable[[], None] | None = None
        """What is done when it is `_due_s`.  The timer may ring before that."""
        self._due_s = 0.0
        self._answering: asyncio.Task[None] | Coming | None = None
        self._is_paused = False
        """The socket is not read."""
        self._has_ended = False
        """The client sends no more."""
        self._held_bytes = 0
        """For the answer that is being made."""
        self._drained = asyncio.Event()
        """The client reads."""
        self._drained.set()

    # --- the transport's side ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._principal = principal_of(transport)
        peer = transport.get_extra_info("peername")
        if isinstance(peer, tuple):
            self._host, self._port = str(peer[0]), int(peer[1])
        if not self._server.take(self):
            self._send(TOO_MANY_CONNECTIONS)
            return
        self._set_deadline(self._options.request_s, self._timed_out)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._server.leave(self)
        if self._server.turns is not None:
            self._server.turns.forget(self)
        self._drop_deadline()
        if self._timer is not None:
            self._timer.cancel()
        if isinstance(self._answering, asyncio.Task):
            self._answering.cancel()

    def pause_writing(self) -> None:
        self._drained.clear()
        self._account()

    def resume_writing(self) -> None:
        self._drained.set()
        self._account()
        if self._answering is None:
            self.adjust_reading()
            self._next()

    def eof_received(self) -> bool:
        self._has_ended = True
        if self._options.answers_half_closed and not (self._is_busy or self.waits):
            asyncio.get_running_loop().call_soon(self._next)
        return self._options.answers_half_closed

    def data_received(self, data: bytes) -> None:
        turns = self._server.turns
        if turns is None or turns.admit(self, data):
            self.serve(data)

    def serve(self, data: bytes) -> None:
        """In its turn.  `data` may be empty: then it is the turn of what was sent ahead."""
        if self._transport is None or self._transport.is_closing():
            return
        if self._is_busy:
            self._ahead += data
            self.adjust_reading()
            return
        if self._ahead:
            data = bytes(self._ahead) + data
            self._ahead.clear()
        if data and self._is_fresh and self._options.keep_alive_s and self._serve_plain(data):
            return
        if data:
            self._is_fresh = False
            self._http.receive_data(data)
        if self._has_ended and not self.waits:
            self._http.receive_data(b"")
        self._go_on()

    def _serve_plain(self, data: bytes) -> bool:
        """False where it is not a plain request."""
        found = self._plain_reader.read(data)
        if found is None or len(found[3]) > self._options.max_body_bytes:
            return False
        self._plain = data
        method, target, headers, body = found
        if len(body) > LITTLE_BYTES:
            self._body_bytes = len(body)
            self._account()
        path, _, query = target.partition("?")
        self._respond(Request(method, path, query, headers, body, self._principal, self._host, self._port, self.hold))
        return True

    def adjust_reading(self) -> None:
        """What a client sends ahead waits in its socket."""
        if self._transport is not None and not self._transport.is_closing():
            self._is_paused = self.waits or self._is_busy
            if self._is_paused:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    @property
    def _is_busy(self) -> bool:
        """The next request has to wait: the last one is being answered, or its answer is not read."""
        return self._answering is not None or not self._drained.is_set()

    @property
    def is_answered(self) -> bool:
        """A whole request has come, and its answer is made or on its way."""
        return self._answering is not None or self._transport is None or self._transport.is_closing()

    def leave(self) -> None:
        """The server stops.  What is answered is still sent, and what is being answered, too."""
        if self._answering is None and self._transport is not None and not self._transport.is_closing():
            self._close()

    def abort(self) -> None:
        """No more of an answer can come.  One that is whole is still sent."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.abort()

    # --- what is held ------------------------------------------------------------------------

    def hold(self, size_bytes: int) -> None:
        """`Request.hold`."""
        self._held_bytes = size_bytes
        self._account()

    def _account(self) -> None:
        if self._transport is not None:
            unread_bytes = 0 if self._drained.is_set() else self._transport.get_write_buffer_size()
            self._server.unsent.note(self, self._body_bytes + self._held_bytes + unread_bytes)

    def fall_behind(self) -> None:
        """`quorate.net.server.output_budget.Reader`."""
        if self._transport is not None:
            _log.info("closing %s:%d: it is slowest, and too much is held for all clients", self._host, self._port)
            self._transport.abort()

    # --- requests ----------------------------------------------------------------------------

    def _go_on(self) -> None:
        """With what has come."""
        try:
            self._parse()
        except h11.RemoteProtocolError as error:
            self._send(text_answer(f"{error}\n", HTTPStatus(error.error_status_hint)))

    def _parse(self) -> None:
        """Up to the end of a request.  Raises h11.RemoteProtocolError."""
        while self._transport is not None and not self._transport.is_closing():
            event = self._http.next_event()
            if event is h11.NEED_DATA or event is h11.PAUSED:
                return
            if isinstance(event, h11.Request):
                self._request = event  # Also for a refusal: the response to HEAD has no body.
                if event.http_version not in (b"1.0", b"1.1"):
                    self._send(text_answer("HTTP/1.1 is spoken here\n", HTTPStatus.BAD_REQUEST))
                    return
                self._set_deadline(self._options.request_s, self._timed_out)
                if self._http.they_are_waiting_for_100_continue:
                    if int(dict(event.headers).get(b"content-length", 0)) > self._options.max_body_bytes:
                        self._refuse_body()
                        return
                    self._write(self._http.send(h11.InformationalResponse(status_code=100, headers=[])))
            elif isinstance(event, h11.Data):
                self._pieces.append(event.data)
                self._body_bytes += len(event.data)
                self._account()
                if self._body_bytes > self._options.max_body_bytes:
                    self._refuse_body()
                    return
                if len(self._pieces) > MAX_PIECES and self._body_bytes < len(self._pieces) * 64:
                    self._send(text_answer("the body comes in too many pieces\n", HTTPStatus.BAD_REQUEST))
                    return
            elif isinstance(event, h11.EndOfMessage):
                assert self._request is not None
                self._respond(self._make_request(self._request))
                return
            elif isinstance(event, h11.ConnectionClosed):
                self._transport.close()
                return

    def _refuse_body(self) -> None:
        too_much = f"the body is larger than {self._options.max_body_bytes} bytes\n"
        self._send(text_answer(too_much, HTTPStatus.REQUEST_ENTITY_TOO_LARGE))

    def _respond(self, request: Request) -> None:
        self._drop_deadline()
        self._server.asked(self)
        reply = self._server.answer(request)
        if isinstance(reply, Answer):
            self._send(reply)
            return
        if isinstance(reply, Coming):
            self._answering = reply
            reply.give_to(self._come)
            return
        work = self._stream(reply) if isinstance(reply, Stream) else self._await(request, reply)
        self._answering = task = self._loop.create_task(work, name=f"{request.method} {request.path}")
        task.add_done_callback(self._answered)

    # --- answers -----------------------------------------------------------------------------

    def _come(self, answer: Answer) -> None:
        """An answer is there, `Coming` until now."""
        self._answering = None
        if self._transport is None or self._transport.is_closing():
            return
        try:
            self._send(answer)
        except Exception as error:
            _log.warning("an answer was cut off: %s", error or type(error).__name__)
            self.abort()
        else:
            if self._is_paused:
                self.adjust_reading()

    async def _await(self, request: Request, coming: Awaitable[Reply]) -> None:
        reply = await self._server.wait_for(request, coming)
        if isinstance(reply, Stream):
            await self._stream(reply)
        elif self._transport is not None:
            self._send(reply)

    async def _stream(self, stream: Stream) -> None:
        """In chunks, or until the end of the connection to a client of HTTP/1.0."""
        try:
            if self._transport is None:
                return
            self._hand_over()
            self._write(self._head(HTTPStatus.OK, stream.content_type, stream.headers))
            if self._wants_body():
                async for chunk in stream.chunks:
                    if chunk:
                        self._write(self._http.send(h11.Data(data=chunk)))
                    async with asyncio.timeout(self._options.drain_s):
                        await asyncio.sleep(0)  # whoever takes megabytes at once lets others in between
                        await self._drained.wait()
                self._write(self._http.send(h11.EndOfMessage()))
            self._finish()
        finally:
            stream.ended()
            if inspect.isasyncgen(stream.chunks):
                await stream.chunks.aclose()

    def _hand_over(self) -> None:
        """h11 is to answer a plain request."""
        if self._plain:
            self._http.receive_data(self._plain)
            self._plain = b""
            self._is_fresh = False
            while not isinstance(event := self._http.next_event(), h11.EndOfMessage):
                assert isinstance(event, h11.Request | h11.Data)

    def _answered(self, task: asyncio.Task[None]) -> None:
        self._answering = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            _log.warning("%s was cut off: %s", task.get_name(), error or type(error).__name__)
        if error is not None or task.cancelled():
            self.abort()
        elif self._transport is not None and not self._transport.is_closing():
            self.adjust_reading()
            if self._has_more:
                self._next()

    def _timed_out(self) -> None:
        assert self._transport is not None
        if self._transport.is_closing():  # It waits for a client that does not read the previous response.
            self._transport.abort()
            return
        late = f"no whole request came within {self._options.request_s:.0f} s\n"
        self._send(text_answer(late, HTTPStatus.REQUEST_TIMEOUT))

    def _send(self, answer: Answer) -> None:
        assert self._transport is not None
        if self._plain and not self._server.is_stopping:
            self._write(write_plain(answer))
            self._finish()
            return
        self._hand_over()
        if self._http.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
            self._transport.close()
            return
        out = self._head(answer.status, answer.content_type, answer.headers, len(answer.body))
        if self._wants_body():
            out += self._http.send(h11.Data(data=answer.body)) or b""
        self._write(out + (self._http.send(h11.EndOfMessage()) or b""))
        self._finish()

    def _head(
        self, status: HTTPStatus, content_type: str, more: tuple[tuple[str, str], ...], length: int | None = None
    ) -> bytes:
        headers = [("content-type", content_type), *more]
        if length is not None:
            headers.append(("content-length", str(length)))
        if not self._options.keep_alive_s:
            headers.append(("connection", "close"))
        return self._http.send(h11.Response(status_code=status.value, headers=headers, reason=status.phrase)) or b""

    def _wants_body(self) -> bool:
        return self._request is None or self._request.method != b"HEAD"

    def _write(self, data: bytes | None) -> None:
        if self._transport is None or self._transport.is_closing():
            raise ConnectionResetError("the client has gone")
        if data:
            self._transport.write(data)

    # --- the next request --------------------------------------------------------------------

    def _finish(self) -> None:
        """Get ready for another request, or close."""
        assert self._transport is not None
        self._pieces.clear()
        if self._body_bytes or self._held_bytes:
            self._body_bytes = 0
            self.hold(0)
        if self._plain:
            self._plain = b""
        elif self._http.our_state is h11.DONE and self._http.their_state is h11.DONE and not self._server.is_stopping:
            self._http.start_next_cycle()
            self._is_fresh = not self._http.trailing_data[0]
            self._request = None
        else:
            self._close()
            return
        self._set_deadline(self._options.keep_alive_s, self._close)
        if self._answering is None and self._has_more:
            self._loop.call_soon(self._next)

    @property
    def _has_more(self) -> bool:
        return bool(self._ahead) or not self._is_fresh or self._has_ended

    def _next(self) -> None:
        """It is the turn of what the client has sent ahead, if the node's time for clients allows it."""
        try:
            self.data_received(b"")
        except Exception as error:
            self.abort()
            report_contained(error)

    def _close(self) -> None:
        """Close once all is sent, and in any case after a while: a client that reads nothing holds no connection."""
        assert self._transport is not None
        self._transport.close()
        self._set_deadline(self._options.drain_s, self._transport.abort)

    def _set_deadline(self, after_s: float, then: Callable[[], None]) -> None:
        """In place of the one before.  Each request moves it on, and the timer only follows when it rings."""
        self._due_s = self._loop.time() + after_s
        self._then = then
        if self._timer is not None:
            if self._rings_s <= self._due_s:
                return
            self._timer.cancel()
        self._rings_s = self._due_s
        self._timer = self._loop.call_at(self._rings_s, self._rang)

    def _drop_deadline(self) -> None:
        self._then = None

    def _rang(self) -> None:
        self._timer = None
        loop, then = self._loop, self._then
        if then is None:
            return
        if loop.time() < self._due_s:
            self._rings_s = self._due_s
            self._timer = loop.call_at(self._rings_s, self._rang)
        else:
            self._then = None
            try:
                then()
            except Exception as error:
                self.abort()
                report_contained(error)

    def _make_request(self, event: h11.Request) -> Request:
        headers: dict[str, str] = {}
        for raw_name, raw_value in event.headers:
            name, value = raw_name.decode("ascii"), raw_value.decode("latin-1")
            headers[name] = f"{headers[name]}, {value}" if name in headers else value
        method, body = event.method.decode("ascii"), b"".join(self._pieces)
        self._pieces.clear()
        path, _, query = event.target.decode("ascii").partition("?")
        return Request(method, path, query, headers, body, self._principal, self._host, self._port, self.hold)
