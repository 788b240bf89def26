"""Serves ordinary HTTP requests that arrive over HTTP/2 on the gRPC port.

Over TLS, curl and browsers use HTTP/2 whenever it is offered. Their requests go to the same `HttpServer` that serves
HTTP/1.1 clients, and are subject to its limits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final

from quorate.common.security.principal import principal_of
from quorate.common.text import get_logger
from quorate.net.grpc.server.half_closed_streams import HalfClosedStreams
from quorate.net.http1.messages import AnyResponse, Request, Response, text_response
from quorate.net.http1.server import HttpServer
from quorate.net.http2.connection import Http2Connection
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import RequestReceived
from quorate.net.http2.headers import Headers, encode_headers

_log = get_logger(__name__)

MAX_CONCURRENT_REQUESTS: Final = 100
"""Limit per connection. Further requests are reset with REFUSED_STREAM, which clients can safely retry."""


class _HttpExchange:
    """The state of one non-gRPC HTTP request, and its response, on an HTTP/2 connection to the gRPC port."""

    def __init__(self, headers: Headers) -> None:
        self.headers = headers
        self.body = bytearray()
        self.body_bytes = 0
        self.held_bytes = 0
        self.is_request_complete = False
        self.response_task: asyncio.Task[None] | None = None
        self.output_drained = asyncio.Event()
        """Set when queued output has drained, so that more of the response can be sent."""


class HttpFallback:
    """Forwards the non-gRPC requests of one HTTP/2 connection to an `HttpServer` and sends its responses."""

    def __init__(
        self,
        http: HttpServer,
        http2: Http2Connection,
        transport: asyncio.Transport,
        half_closed_streams: HalfClosedStreams,
        schedule_flush: Callable[[], None],
    ) -> None:
        """Create the adapter. `schedule_flush` schedules a write of the connection's output."""
        self._http = http
        self._http2 = http2
        self._transport = transport
        self._half_closed_streams = half_closed_streams
        self._schedule_flush = schedule_flush
        self._principal = principal_of(transport)
        address = transport.get_extra_info("peername")
        self._host, self._port = (str(address[0]), int(address[1])) if isinstance(address, tuple) else ("", 0)
        self._exchanges: dict[int, _HttpExchange] = {}
        """Exchanges in progress, by stream id."""
        self._is_write_paused = False
        """Whether the socket's write buffer is full."""

    # --- Called by the connection --------------------------------------------------------------

    def on_request(self, event: RequestReceived) -> None:
        if len(self._exchanges) >= MAX_CONCURRENT_REQUESTS:
            self._http2.reset(event.stream_id, ErrorCode.REFUSED_STREAM)
            self._http2.acknowledge_data(0, len(event.data))
            return
        self._exchanges[event.stream_id] = _HttpExchange(event.headers)
        self.on_data(event.stream_id, event.data, event.end_stream)

    def on_data(self, stream_id: int, data: bytes, end_stream: bool) -> bool:
        """Append `data` to a request body. Return False if no request on this stream expects more data."""
        exchange = self._exchanges.get(stream_id)
        if exchange is None or exchange.response_task is not None:
            return False
        self._http2.acknowledge_data(stream_id, len(data))
        exchange.body += data
        exchange.body_bytes = len(exchange.body)
        exchange.is_request_complete = end_stream
        self._report_memory()
        max_body_bytes = self._http.options.max_body_bytes
        if len(exchange.body) > max_body_bytes:
            rejection = text_response(
                f"the body is larger than {max_body_bytes} bytes\n", HTTPStatus.REQUEST_ENTITY_TOO_LARGE
            )
            self._start_response(stream_id, exchange, rejection)
        elif end_stream:
            self._start_response(stream_id, exchange, None)
        return True

    def on_reset(self, stream_id: int) -> None:
        """Abandon the exchange on a stream that the client has reset."""
        exchange = self._exchanges.get(stream_id)
        if exchange is not None and exchange.response_task is not None:
            exchange.response_task.cancel()
        elif exchange is not None:
            self._remove_exchange(stream_id)

    def on_drained(self, stream_id: int) -> None:
        """Wake the response on a stream whose send queue has become empty."""
        exchange = self._exchanges.get(stream_id)
        if exchange is not None:
            exchange.output_drained.set()

    def set_write_paused(self, is_paused: bool) -> None:
        self._is_write_paused = is_paused
        if not is_paused:
            for exchange in self._exchanges.values():
                exchange.output_drained.set()

    def close(self) -> None:
        """Abandon all exchanges after the connection is lost."""
        for stream_id in list(self._exchanges):
            self.on_reset(stream_id)

    def on_budget_exceeded(self) -> None:
        """Disconnect the client because the shared output budget is exceeded."""
        _log.info(
            "closing %s:%d: it is the slowest client and the memory limit for all clients is exceeded",
            self._host,
            self._port,
        )
        self._transport.abort()

    # --- Responses -----------------------------------------------------------------------------

    def _report_memory(self) -> None:
        total_bytes = sum(exchange.body_bytes + exchange.held_bytes for exchange in self._exchanges.values())
        self._http.output_budget.update(self, total_bytes)

    def _remove_exchange(self, stream_id: int) -> None:
        # Break a reference cycle: the task keeps its exception, whose traceback refers to the exchange.
        self._exchanges.pop(stream_id).response_task = None
        self._report_memory()

    def _start_response(self, stream_id: int, exchange: _HttpExchange, rejection: Response | None) -> None:
        request = self._make_request(exchange)
        coroutine = self._respond(stream_id, exchange, request, rejection)
        loop = asyncio.get_running_loop()
        exchange.response_task = task = loop.create_task(coroutine, name=f"{request.method} {request.path}")
        task.add_done_callback(lambda done: self._on_response_done(stream_id, done))

    def _make_request(self, exchange: _HttpExchange) -> Request:
        headers = {"host": exchange.headers.authority}
        for name, value in exchange.headers.fields:
            headers[name] = f"{headers[name]}, {value}" if name in headers else value
        path, _, query = exchange.headers.path.partition("?")
        body = bytes(exchange.body)
        exchange.body.clear()

        def set_held_bytes(size_bytes: int) -> None:
            exchange.held_bytes = size_bytes
            self._report_memory()

        method = exchange.headers.method
        return Request(method, path, query, headers, body, self._principal, self._host, self._port, set_held_bytes)

    async def _respond(
        self, stream_id: int, exchange: _HttpExchange, request: Request, rejection: Response | None
    ) -> None:
        response = rejection or self._http.handle(request)
        if isinstance(response, Awaitable):
            response = await self._http.await_response(request, response)
        has_body = request.method != "HEAD"
        if isinstance(response, Response):
            has_body = has_body and bool(response.body)
            self._send_headers(stream_id, response, has_body)
            if has_body:
                self._http2.send_data(stream_id, response.body, True)
            if not exchange.is_request_complete:
                self._half_closed_streams.add(stream_id)
            self._schedule_flush()
            return
        try:
            self._send_headers(stream_id, response, has_body)
            if has_body:
                async for chunk in response.chunks:
                    self._http2.send_data(stream_id, chunk, False)
                    self._schedule_flush()
                    await self._wait_until_drained(stream_id, exchange)
                self._http2.send_data(stream_id, b"", True)
            self._schedule_flush()
        finally:
            await response.close()

    def _send_headers(self, stream_id: int, response: AnyResponse, has_body: bool) -> None:
        status = response.status if isinstance(response, Response) else HTTPStatus.OK
        fields = [(":status", str(status.value)), ("content-type", response.content_type), *response.headers]
        if isinstance(response, Response):
            fields.append(("content-length", str(len(response.body))))
        self._http2.send_headers(
            stream_id, encode_headers([(name.lower(), value) for name, value in fields]), not has_body
        )

    async def _wait_until_drained(self, stream_id: int, exchange: _HttpExchange) -> None:
        """Wait until the client can accept more data."""
        await asyncio.sleep(0)  # Let the scheduled flush run.
        async with asyncio.timeout(self._http.options.drain_timeout_s):
            while self._is_write_paused or self._http2.queued_bytes(stream_id):
                exchange.output_drained.clear()
                await exchange.output_drained.wait()

    def _on_response_done(self, stream_id: int, task: asyncio.Task[None]) -> None:
        self._remove_exchange(stream_id)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            _log.warning("%s was aborted: %s", task.get_name(), error or type(error).__name__)
            self._http2.reset(stream_id, ErrorCode.INTERNAL_ERROR)
            self._schedule_flush()
