"""Requests on HTTP/2 that are no gRPC: over TLS curl and browsers speak HTTP/2 wherever it is offered.

They are answered by the `HttpServer` that has the clients of HTTP/1.1, too, within its bounds.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final

from quorate.net.grpc.server.half_closed_streams import Lingering
from quorate.net.http1.messages import Answer, Reply, Request, text_answer
from quorate.net.http1.server import HttpServer
from quorate.net.http2.connection import Connection
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import RequestReceived
from quorate.net.http2.headers import Headers, encode
from quorate.security.principal import principal_of

_log = logging.getLogger(__name__)

MAX_EXCHANGES: Final = 100
"""Of one connection.  One more is refused in a way upon which clients try again."""


class _Exchange:
    """A request and its answer."""

    def __init__(self, headers: Headers) -> None:
        self.headers = headers
        self.body = bytearray()
        self.body_bytes = 0
        self.held_bytes = 0
        self.is_whole = False
        self.answering: asyncio.Task[None] | None = None
        self.has_moved = asyncio.Event()
        """The client has taken something."""


class PlainRequests:
    """Those of one connection."""

    def __init__(
        self,
        http: HttpServer,
        http2: Connection,
        transport: asyncio.Transport,
        lingering: Lingering,
        schedule: Callable[[], None],
    ) -> None:
        """`schedule`: have the output written."""
        self._http = http
        self._http2 = http2
        self._transport = transport
        self._lingering = lingering
        self._schedule = schedule
        self._principal = principal_of(transport)
        address = transport.get_extra_info("peername")
        self._host, self._port = (str(address[0]), int(address[1])) if isinstance(address, tuple) else ("", 0)
        self._exchanges: dict[int, _Exchange] = {}
        """By stream."""
        self._is_paused = False
        """The socket takes no more."""

    # --- the connection's side -----------------------------------------------------------------

    def begin(self, event: RequestReceived) -> None:
        if len(self._exchanges) >= MAX_EXCHANGES:
            self._http2.reset(event.stream_id, ErrorCode.REFUSED_STREAM)
            self._http2.consumed(0, len(event.data))
            return
        self._exchanges[event.stream_id] = _Exchange(event.headers)
        self.part(event.stream_id, event.data, event.end_stream)

    def part(self, stream_id: int, data: bytes, end_stream: bool) -> bool:
        """Of a request's body.  False where no request waits for it."""
        exchange = self._exchanges.get(stream_id)
        if exchange is None or exchange.answering is not None:
            return False
        self._http2.consumed(stream_id, len(data))
        exchange.body += data
        exchange.body_bytes = len(exchange.body)
        exchange.is_whole = end_stream
        self._account()
        most_bytes = self._http.options.max_body_bytes
        if len(exchange.body) > most_bytes:
            refusal = text_answer(f"the body is larger than {most_bytes} bytes\n", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            self._answer(stream_id, exchange, refusal)
        elif end_stream:
            self._answer(stream_id, exchange, None)
        return True

    def end(self, stream_id: int) -> None:
        """The client has reset the stream."""
        exchange = self._exchanges.get(stream_id)
        if exchange is not None and exchange.answering is not None:
            exchange.answering.cancel()
        elif exchange is not None:
            self._forget(stream_id)

    def drain(self, stream_id: int) -> None:
        """All that was queued of the stream is on its way."""
        exchange = self._exchanges.get(stream_id)
        if exchange is not None:
            exchange.has_moved.set()

    def pause(self, is_paused: bool) -> None:
        self._is_paused = is_paused
        if not is_paused:
            for exchange in self._exchanges.values():
                exchange.has_moved.set()

    def close(self) -> None:
        """The connection is lost."""
        for stream_id in list(self._exchanges):
            self.end(stream_id)

    def fall_behind(self) -> None:
        """`quorate.net.server.output_budget.Reader`."""
        _log.info("closing %s:%d: it is slowest, and too much is held for all clients", self._host, self._port)
        self._transport.abort()

    # --- answers -------------------------------------------------------------------------------

    def _account(self) -> None:
        held = sum(exchange.body_bytes + exchange.held_bytes for exchange in self._exchanges.values())
        self._http.unsent.note(self, held)

    def _forget(self, stream_id: int) -> None:
        # The task keeps its error, whose traceback refers to the exchange: that would be a cycle.
        self._exchanges.pop(stream_id).answering = None
        self._account()

    def _answer(self, stream_id: int, exchange: _Exchange, refusal: Answer | None) -> None:
        request = self._make_request(exchange)
        work = self._respond(stream_id, exchange, request, refusal)
        loop = asyncio.get_running_loop()
        exchange.answering = task = loop.create_task(work, name=f"{request.method} {request.path}")
        task.add_done_callback(lambda done: self._answered(stream_id, done))

    def _make_request(self, exchange: _Exchange) -> Request:
        headers = {"host": exchange.headers.authority}
        for name, value in exchange.headers.fields:
            headers[name] = f"{headers[name]}, {value}" if name in headers else value
        path, _, query = exchange.headers.path.partition("?")
        body = bytes(exchange.body)
        exchange.body.clear()

        def hold(size_bytes: int) -> None:
            exchange.held_bytes = size_bytes
            self._account()

        method = exchange.headers.method
        return Request(method, path, query, headers, body, self._principal, self._host, self._port, hold)

    async def _respond(self, stream_id: int, exchange: _Exchange, request: Request, refusal: Answer | None) -> None:
        reply = refusal or self._http.answer(request)
        if isinstance(reply, Awaitable):
            reply = await self._http.wait_for(request, reply)
        has_body = request.method != "HEAD"
        if isinstance(reply, Answer):
            has_body = has_body and bool(reply.body)
            self._send_head(stream_id, reply, has_body)
            if has_body:
                self._http2.send_data(stream_id, reply.body, True)
            if not exchange.is_whole:
                self._lingering.add(stream_id)
            self._schedule()
            return
        try:
            self._send_head(stream_id, reply, has_body)
            if has_body:
                async for chunk in reply.chunks:
                    self._http2.send_data(stream_id, chunk, False)
                    self._schedule()
                    await self._taken(stream_id, exchange)
                self._http2.send_data(stream_id, b"", True)
            self._schedule()
        finally:
            reply.ended()
            if inspect.isasyncgen(reply.chunks):
                await reply.chunks.aclose()

    def _send_head(self, stream_id: int, reply: Reply, has_body: bool) -> None:
        status = reply.status if isinstance(reply, Answer) else HTTPStatus.OK
        fields = [(":status", str(status.value)), ("content-type", reply.content_type), *reply.headers]
        if isinstance(reply, Answer):
            fields.append(("content-length", str(len(reply.body))))
        self._http2.send_headers(stream_id, encode([(name.lower(), value) for name, value in fields]), not has_body)

    async def _taken(self, stream_id: int, exchange: _Exchange) -> None:
        """Until the client has room for more."""
        await asyncio.sleep(0)  # the output is written
        async with asyncio.timeout(self._http.options.drain_s):
            while self._is_paused or self._http2.queued_bytes(stream_id):
                exchange.has_moved.clear()
                await exchange.has_moved.wait()

    def _answered(self, stream_id: int, task: asyncio.Task[None]) -> None:
        self._forget(stream_id)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            _log.warning("%s was cut off: %s", task.get_name(), error or type(error).__name__)
            self._http2.reset(stream_id, ErrorCode.INTERNAL_ERROR)
            self._schedule()
