"""An HTTP/1.1 server with memory and time limits, which listens on a port or adopts another listener's connections.

Each client can make the server hold only one request, which is limited in size and in time. Pipelined requests wait in
the socket until the client has read the previous response. `HttpServer.output_budget` limits the total memory held for
all clients.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from time import perf_counter
from typing import Final, cast

import h11
from msgspec.structs import replace

from quorate.common.forks import release_connection_in_child
from quorate.common.runtime.memory import BUFFERS, MemoryBudget
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.common.security.principal import ANONYMOUS, Principal, principal_of
from quorate.common.text import get_logger
from quorate.net.http1.cluster_check import CLUSTER_PATH, check_cluster
from quorate.net.http1.fast_path import SimpleRequestParser, encode_chunk, encode_chunked_head, encode_simple_response
from quorate.net.http1.messages import (
    CONNECTION_CLOSE,
    AnyResponse,
    BadRequestError,
    DeferredResponse,
    HandlerResult,
    Request,
    Response,
    StreamingResponse,
    bad_request,
    json_response,
    refuse_connection,
    text_response,
)
from quorate.net.listener import Listener
from quorate.net.server.connection_budget import ConnectionShare
from quorate.net.server.error_reporting import report_contained_error
from quorate.net.server.input_scheduler import InputScheduler, Stage
from quorate.net.server.protocol_sniffer import ProtocolSniffer
from quorate.net.server.request_metrics import OperationMetrics
from quorate.net.tls.server import TlsTransport

_log = get_logger(__name__)

TLS_HANDSHAKE_TIMEOUT_S: Final = 10.0
AUTHORIZATION_CHECK_INTERVAL_S: Final = 1.0
RECEIVE_BUFFER_BYTES: Final = 32 << 10
"""Every readable socket is read in each event loop iteration. If thousands of clients upload large bodies at the same
time, a larger buffer would block the loop for longer than the election timeout.
"""


@dataclass(frozen=True, slots=True)
class HttpOptions:
    """Limits and timeouts of an HTTP server. Times are in seconds."""

    max_connections: int
    max_body_bytes: int
    keep_alive_s: float = 0.0
    """How long an idle connection stays open. If 0, the connection is closed after each response."""
    request_timeout_s: float = 10.0
    """Time allowed for receiving a complete request."""
    response_timeout_s: float | None = 900.0
    """Last-resort timeout for an awaited response. Handlers should apply tighter timeouts with more specific errors."""
    drain_timeout_s: float = 30.0
    """Time allowed for a client to read a response, or one chunk of a streaming response."""
    allow_half_close: bool = True
    """Whether a client that has shut down its sending side still gets its response. If False, it counts as
    disconnected, as in Go's servers.
    """
    connections: ConnectionShare | None = None
    """Enforces `max_connections`, and lowers it while file descriptors are scarce. None gives the server its own."""
    max_body_bytes_by_path: Mapping[str, int] = field(default_factory=dict)
    """Higher limits for the paths that accept uploads."""
    authorize_upload: Callable[[Request], Response | None] = field(default=lambda request: None, kw_only=True)
    """Called when the body of an upload first exceeds `max_body_bytes`. If it returns a response, that is sent."""
    response_headers: Callable[[Request], tuple[tuple[str, str], ...]] | None = None
    """Returns header fields for any response to a request, even if the server itself rejects its body."""
    find_operation: Callable[[Request | None], OperationMetrics] | None = None
    """Returns the metrics in which to record a request. It gets None if the server itself rejects the request."""
    cluster_id: Callable[[], str] | None = None
    """Returns the ID of the node's cluster, for `quorate.net.http1.cluster_check`."""


class HttpServer:
    """Serves HTTP/1.1 by passing each request to a handler, within limits on connections, memory and time.

    Example:
        ```python
        options = HttpOptions(max_connections=100, max_body_bytes=1 << 20)
        server = HttpServer(lambda request: text_response(request.path), options)
        await server.listener.bind("127.0.0.1", 8080)
        ```
    """

    def __init__(
        self,
        handler: Callable[[Request], HandlerResult],
        options: HttpOptions,
        scheduler: Scheduler | None = None,
        memory: MemoryBudget | None = None,
    ) -> None:
        """Create a server that does not listen yet.

        Args:
            handler: Returns the response to a request, or an awaitable for it.
            options: Limits and timeouts.
            scheduler: The scheduler shared with the other listeners on this event loop.
            memory: This listener's memory budget.
        """
        self.options = options
        memory = memory or MemoryBudget()
        self.scheduler = scheduler or Scheduler()
        self.input_scheduler = InputScheduler(self.scheduler, memory)
        self.output_budget = memory.for_use(BUFFERS)
        """Tracks the memory held for clients: request bodies and unread responses."""
        self.share = options.connections or ConnectionShare()
        self.connections: dict[HttpConnection, None] = {}
        self.authorization_checks: dict[HttpConnection, Callable[[], bool]] = {}
        """The functions that handlers have passed to `Request.require_while_open`."""
        self._authorization_timer: asyncio.TimerHandle | None = None
        self.is_stopping = False
        self._handler = handler
        self._sniffer = ProtocolSniffer(
            self.adopt, self.share, options.max_connections, options.request_timeout_s, self.input_scheduler
        )
        self.listener = Listener(
            self._sniffer.create_protocol,
            self.input_scheduler,
            TLS_HANDSHAKE_TIMEOUT_S,
            receive_buffer_bytes=RECEIVE_BUFFER_BYTES,
        )
        self._all_closed = asyncio.Event()

    def adopt(self, transport: asyncio.Transport, data: bytes) -> None:
        """Take over a connection from which `data` has already been read."""
        connection = HttpConnection(self)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        connection.data_received(data)

    async def stop(self, drain_timeout_s: float = 0.0) -> None:
        """Stop listening, and abort the connections that are still busy after `drain_timeout_s`.

        Aborting lets a client distinguish a truncated streaming response from a complete one.
        """
        self.is_stopping = True
        self.listener.close()
        self._sniffer.close()
        for connection in list(self.connections):
            connection.close_if_idle()
        if self.connections and drain_timeout_s:
            self._all_closed.clear()
            try:
                await asyncio.wait_for(self._all_closed.wait(), drain_timeout_s)
            except TimeoutError:
                _log.info("aborting %d connections whose responses did not finish in time", len(self.connections))
        for connection in list(self.connections):
            connection.abort()
        if self._authorization_timer is not None:
            self._authorization_timer.cancel()

    # --- Called by connections -----------------------------------------------------------------

    def admit(self, connection: HttpConnection, principal: Principal) -> bool:
        """Register a connection, evicting another one if necessary. Return False if there is no room for it."""
        if not self.share.admit(connection, principal, self.options.max_connections):
            return False
        self.connections[connection] = None
        return True

    def add_authorization_check(self, connection: HttpConnection, is_authorized: Callable[[], bool]) -> None:
        if connection in self.connections:
            self.authorization_checks[connection] = is_authorized
            self._schedule_authorization_checks()

    def _schedule_authorization_checks(self) -> None:
        if self._authorization_timer is None and self.authorization_checks:
            loop = asyncio.get_running_loop()
            self._authorization_timer = loop.call_later(AUTHORIZATION_CHECK_INTERVAL_S, self._start_checks)

    def _start_checks(self) -> None:
        self.scheduler.start(self._check_authorizations(), Priority.FOREGROUND, self)

    def _check_authorizations(self) -> Steps[None]:
        for connection in list(self.authorization_checks):
            connection.check_authorization()
            yield 20
        self._authorization_timer = None
        self._schedule_authorization_checks()

    def unregister(self, connection: HttpConnection) -> None:
        self.connections.pop(connection, None)
        self.authorization_checks.pop(connection, None)
        self.share.remove(connection)
        self.output_budget.update(connection, 0)
        if not self.connections:
            self._all_closed.set()

    # --- Responses -----------------------------------------------------------------------------

    def handle(self, request: Request) -> HandlerResult:
        """Call the handler, converting an exception into an error response."""
        try:
            return self._handler(request)
        except Exception as error:
            return error_response(request, error)

    async def await_response(self, request: Request, pending: Awaitable[AnyResponse]) -> AnyResponse:
        """Await a handler's response, converting an exception or a timeout into an error response."""
        try:
            if self.options.response_timeout_s is None:
                return await pending
            async with asyncio.timeout(self.options.response_timeout_s):
                return await pending
        except TimeoutError:
            body = {"problem": "the request timed out; it may still take effect"}
            return json_response(body, HTTPStatus.SERVICE_UNAVAILABLE)
        except Exception as error:
            return error_response(request, error)


def error_response(request: Request, error: Exception) -> Response:
    """Return the response for a handler's exception, and log the exception unless the request was invalid."""
    if isinstance(error, BadRequestError):
        return bad_request(error)
    _log.error("%s %s failed: %s", request.method, request.path, error, exc_info=error)
    return json_response(
        {"problem": "internal error; see the node's log for details"}, HTTPStatus.INTERNAL_SERVER_ERROR
    )


MAX_HEAD_BYTES: Final = 16 << 10
MAX_BODY_CHUNKS: Final = 1_000
"""A body with more chunks than this is rejected if they are tiny. Each chunk costs as much as a small request, and a
client could send one byte per chunk.
"""
SMALL_BODY_BYTES: Final = 1 << 10
"""Fast-path bodies up to this size are not charged to the output budget. The connection itself uses more memory."""


class HttpConnection(asyncio.Protocol):
    """Serves one HTTP/1.1 connection, one request at a time, and disconnects a client that is too slow."""

    def __init__(self, server: HttpServer) -> None:
        self.has_queued_input = False
        """Whether received input is queued in the `InputScheduler`."""
        self._stage = Stage.FIRST_REQUEST
        self._server = server
        self._options = server.options
        self._loop = asyncio.get_running_loop()
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)
        self._transport: asyncio.Transport | None = None
        self._principal: Principal = ANONYMOUS
        self._host, self._port = "", 0
        self.peer = ""
        self._request: h11.Request | None = None
        self._simple_parser = SimpleRequestParser(MAX_HEAD_BYTES)
        self._simple_request = b""
        """The raw bytes of the current request if it took the fast path and h11 has not seen it."""
        self._response_headers: tuple[tuple[str, str], ...] = ()
        """The result of `HttpOptions.response_headers` for the current request."""
        self._operation: OperationMetrics | None = None
        """The metrics of the current request, until it is recorded."""
        self._received_s = perf_counter()
        """The value of `perf_counter` when the last part of the current request arrived."""
        self._pipelined_data = bytearray()
        """Data received after the current request."""
        self._is_h11_empty = True
        """Whether h11 has received no bytes of the next request."""
        self._body_chunks: list[bytes] = []
        """The body as it was received. Joining only once avoids copying a large body repeatedly."""
        self._body_bytes = 0
        """Body size of the request that is being received or handled."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_s = 0.0
        self._on_deadline: Callable[[], None] | None = None
        """Called when `_deadline_s` is reached. The timer itself may fire earlier."""
        self._deadline_s = 0.0
        self._pending_response: asyncio.Task[None] | DeferredResponse | None = None
        self._is_read_paused = False
        """Whether reading from the socket is paused."""
        self._has_eof = False
        """Whether the client has finished sending."""
        self._server_host = ""
        self._is_subscribed = False
        """Whether the current response is a `Subscription`."""
        self._is_discarding = False
        """Whether the request's body was refused, and the rest of it is read only to be dropped."""
        self._held_bytes = 0
        """Memory that the handler holds for the current response."""
        self._drained = asyncio.Event()
        """Set while the socket's write buffer is not full."""
        self._drained.set()

    # --- Transport callbacks -----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        release_connection_in_child(transport)
        self._principal = principal_of(transport)
        peer = transport.get_extra_info("peername")
        if isinstance(peer, tuple):
            self._host, self._port = str(peer[0]), int(peer[1])
        self.peer = f"{self._host}:{self._port}"
        if isinstance(local := transport.get_extra_info("sockname"), tuple):
            self._server_host = str(local[0])
        if not self._server.admit(self, self._principal):
            self._send(refuse_connection(self._server.share.refusal(self._principal)))
            return
        self._set_deadline(self._options.request_timeout_s, self._on_request_timeout)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._server.unregister(self)
        self._server.input_scheduler.remove(self)
        self._clear_deadline()
        if self._timer is not None:
            self._timer.cancel()
        if self._operation is not None:
            self._operation.count_abandoned("CANCELLED", self._received_s)
            self._record(HTTPStatus.OK)
        if isinstance(self._pending_response, asyncio.Task):
            self._pending_response.cancel()
        elif self._pending_response is not None:
            self._pending_response.abandon()

    def pause_writing(self) -> None:
        self._drained.clear()
        self._report_memory()

    def resume_writing(self) -> None:
        self._drained.set()
        self._report_memory()
        if self._pending_response is None:
            self.update_reading()
            self._serve_next_request()

    def eof_received(self) -> bool:
        self._has_eof = True
        if self._is_subscribed:
            self.abort()
            return False
        if not self._options.allow_half_close:
            return self._transport is not None and self._server.input_scheduler.close_soon(self._transport)
        if not (self._is_busy or self.has_queued_input):
            asyncio.get_running_loop().call_soon(self._serve_next_request)
        return True

    def data_received(self, data: bytes) -> None:
        data = bytes(data)  # asyncio's loop for Windows, which the laboratory uses, can pass a bytearray.
        if self._operation is None:
            self._received_s = perf_counter()
        if self._server.input_scheduler.admit(self, data, self._stage):
            self.process_input(data)

    def process_input(self, data: bytes) -> None:
        """Process input that the scheduler has admitted. Empty `data` continues with pipelined requests."""
        if self._transport is None or self._transport.is_closing():
            return
        if self._is_discarding:
            if self._has_eof:
                self._close()
            return
        if self._is_busy:
            self._pipelined_data += data
            self.update_reading()
            return
        if self._pipelined_data:
            data = bytes(self._pipelined_data) + data
            self._pipelined_data.clear()
        if data and self._is_h11_empty and self._options.keep_alive_s and self._try_fast_path(data):
            return
        if data:
            self._is_h11_empty = False
            self._h11.receive_data(data)
        if self._has_eof and not self.has_queued_input:
            self._h11.receive_data(b"")
        self._parse_or_reject()

    def _try_fast_path(self, data: bytes) -> bool:
        """Handle `data` without h11. Return False if it is not a simple request within the size limit."""
        parsed = self._simple_parser.parse(data)
        if parsed is None or len(parsed[3]) > self._options.max_body_bytes:
            return False
        self._simple_request = data
        method, target, headers, body = parsed
        if len(body) > SMALL_BODY_BYTES:
            self._body_bytes = len(body)
            self._report_memory()
        path, _, query = target.partition("?")
        request = self._new_request(method, path, query, headers, body)
        if self._options.response_headers is not None:
            self._response_headers = self._options.response_headers(request)
        self._respond(request)
        return True

    def update_reading(self) -> None:
        """Pause reading while input is queued or a response is pending, so that pipelined data stays in the socket."""
        if self._transport is not None and not self._transport.is_closing():
            # A paused socket does not report a disconnect, which must free a request that may wait for long.
            awaits_eof = not (self._options.allow_half_close or self._pipelined_data) and self._drained.is_set()
            self._is_read_paused = self.has_queued_input or (self._is_busy and not awaits_eof)
            if self._is_read_paused:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    @property
    def _is_busy(self) -> bool:
        """Whether the next request must wait because the current response is unfinished or unread."""
        return self._pending_response is not None or not self._drained.is_set()

    def is_idle(self) -> bool:
        """Return whether the connection is open, and no response is being produced."""
        return self._pending_response is None and self._transport is not None and not self._transport.is_closing()

    def evict(self) -> None:
        self._server.unregister(self)
        if self._transport is not None:
            self._transport.abort()

    def _require_while_open(self, is_authorized: Callable[[], bool]) -> None:
        self._server.add_authorization_check(self, is_authorized)

    def check_authorization(self) -> None:
        """Disconnect the client if it has lost the permission for the response that it is receiving."""
        checks = self._server.authorization_checks
        if (is_authorized := checks.get(self)) is None or self._transport is None:
            return
        if self._pending_response is None and not self._transport.get_write_buffer_size():
            del checks[self]
        elif not is_authorized():
            _log.info("closing %s: its credentials no longer permit its request", self.peer)
            self.evict()

    def close_if_idle(self) -> None:
        """Close the connection for a server shutdown, unless a response is pending. Buffered output is still sent."""
        if self._pending_response is None and self._transport is not None and not self._transport.is_closing():
            self._close()

    def abort(self) -> None:
        """Abort the connection, unless it is already closing after a complete response."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.abort()

    # --- Memory accounting -------------------------------------------------------------------

    def set_held_bytes(self, size_bytes: int) -> None:
        """Record how much memory the handler holds for the current response."""
        self._held_bytes = size_bytes
        self._report_memory()

    def _report_memory(self) -> None:
        if self._transport is not None:
            unread_bytes = 0 if self._drained.is_set() else self._transport.get_write_buffer_size()
            self._server.output_budget.update(self, self._body_bytes + self._held_bytes + unread_bytes)

    def on_budget_exceeded(self) -> None:
        """Disconnect the client because the shared output budget is exceeded."""
        if self._transport is not None:
            _log.info(
                "closing %s:%d: it is the slowest client and the memory limit for all clients is exceeded",
                self._host,
                self._port,
            )
            self._transport.abort()

    # --- Requests ----------------------------------------------------------------------------

    def _parse_or_reject(self) -> None:
        """Parse the buffered input, and send an error response if it is malformed."""
        try:
            self._parse()
        except h11.RemoteProtocolError as error:
            status, message = HTTPStatus(error.error_status_hint), str(error)
            if status is HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
                message = f"the URL and the headers are too long: the limit is {MAX_HEAD_BYTES} bytes"
            self._send(text_response(f"{message}\n", status))

    def _parse(self) -> None:
        """Process h11 events up to the end of one request. Raise `h11.RemoteProtocolError` for malformed input."""
        while self._transport is not None and not self._transport.is_closing():
            event = self._h11.next_event()
            if event is h11.NEED_DATA or event is h11.PAUSED:
                return
            if isinstance(event, h11.Request):
                self._request = event  # A rejection needs this too, because a response to HEAD has no body.
                if self._options.response_headers is not None:
                    self._response_headers = self._options.response_headers(self._make_request(event))
                if event.http_version not in (b"1.0", b"1.1"):
                    self._send(text_response("only HTTP/1.0 and HTTP/1.1 are supported\n", HTTPStatus.BAD_REQUEST))
                    return
                self._set_deadline(self._options.request_timeout_s, self._on_request_timeout)
                if self._h11.they_are_waiting_for_100_continue:
                    if int(dict(event.headers).get(b"content-length", 0)) > self._max_body_bytes():
                        self._reject_large_body()
                        return
                    self._write(self._h11.send(h11.InformationalResponse(status_code=100, headers=[])))
            elif isinstance(event, h11.Data):
                self._body_chunks.append(event.data)
                self._body_bytes += len(event.data)
                self._report_memory()
                if self._body_bytes > self._max_body_bytes():
                    self._reject_large_body()
                    return
                if 0 < self._body_bytes - self._options.max_body_bytes <= len(event.data):
                    assert self._request is not None
                    if (rejection := self._options.authorize_upload(self._make_request(self._request))) is not None:
                        self._refuse_body(rejection)
                        return
                if len(self._body_chunks) > MAX_BODY_CHUNKS and self._body_bytes < len(self._body_chunks) * 64:
                    self._send(text_response("the body has too many small chunks\n", HTTPStatus.BAD_REQUEST))
                    return
            elif isinstance(event, h11.EndOfMessage):
                assert self._request is not None
                request = self._make_request(self._request)
                self._body_chunks.clear()
                self._respond(request)
                return
            elif isinstance(event, h11.ConnectionClosed):
                self._transport.close()
                return

    def _max_body_bytes(self) -> int:
        assert self._request is not None
        path = self._request.target.partition(b"?")[0].decode("ascii")
        return self._options.max_body_bytes_by_path.get(path, self._options.max_body_bytes)

    def _reject_large_body(self) -> None:
        # OpenTofu and Vault look for "is too large" in the errors of the Consul API.
        message = f"the request is too large: the body is larger than {self._max_body_bytes()} bytes\n"
        self._refuse_body(text_response(message, HTTPStatus.REQUEST_ENTITY_TOO_LARGE))

    def _refuse_body(self, response: Response) -> None:
        """Respond before the body is complete, and drop the rest of it."""
        self._is_discarding = True
        self._send(replace(response, headers=(*response.headers, CONNECTION_CLOSE)))

    def _respond(self, request: Request) -> None:
        """Call the handler, and send its response now or arrange to send it when it is ready."""
        self._clear_deadline()
        self._server.share.mark_active(self)
        self._server.authorization_checks.pop(self, None)
        if self._options.find_operation is not None:
            self._operation = self._options.find_operation(request)
        if self._options.cluster_id is not None and (own := check_cluster(request, self._options.cluster_id())):
            self._send(own)
            return
        response = self._server.handle(request)
        if isinstance(response, Response):
            self._send(response)
            return
        if isinstance(response, DeferredResponse):
            self._pending_response = response
            response.set_callback(self._on_deferred_response)
            return
        coroutine = (
            self._send_stream(response)
            if isinstance(response, StreamingResponse)
            else self._await_and_send(request, response)
        )
        self._pending_response = task = self._loop.create_task(coroutine, name=f"{request.method} {request.path}")
        task.add_done_callback(self._on_response_done)

    # --- Responses ---------------------------------------------------------------------------

    def _on_deferred_response(self, response: AnyResponse) -> None:
        """Send the response that a `DeferredResponse` has produced."""
        if isinstance(response, StreamingResponse):
            self._pending_response = task = self._loop.create_task(self._send_stream(response), name="a response")
            task.add_done_callback(self._on_response_done)
            return
        self._pending_response = None
        if self._transport is None or self._transport.is_closing():
            return
        try:
            self._send(response)
        except Exception as error:
            _log.warning("a response was aborted: %s", error or type(error).__name__)
            self.abort()
        else:
            if self._is_read_paused:
                self.update_reading()

    async def _await_and_send(self, request: Request, pending: Awaitable[AnyResponse]) -> None:
        response = await self._server.await_response(request, pending)
        if isinstance(response, StreamingResponse):
            await self._send_stream(response)
        elif self._transport is not None:
            self._send(response)

    async def _send_stream(self, stream: StreamingResponse) -> None:
        """Send a streaming response with chunked encoding, or delimited by closing the connection for HTTP/1.0."""
        try:
            if self._transport is None:
                return
            self._record(HTTPStatus.OK)
            headers, self._response_headers = (*stream.headers, *self._response_headers), ()
            subscription, timeout_s = stream.subscription, self._options.drain_timeout_s
            if subscription is not None:
                self._is_subscribed = True
                headers, timeout_s = (*headers, CONNECTION_CLOSE), subscription.stall_timeout_s
            if self._simple_request and not self._simple_parser.wants_close and CONNECTION_CLOSE not in headers:
                self._write(encode_chunked_head(stream.content_type, headers))
            else:
                self._replay_to_h11()
                self._write(self._encode_head(HTTPStatus.OK, stream.content_type, headers))
            if self._wants_body():
                async for chunk in stream.chunks:
                    self.check_authorization()
                    if chunk:
                        self._write_chunk(chunk)
                    del chunk  # The next one may take long.
                    if subscription is None:  # Yield even if the client reads quickly. Events are awaited anyway.
                        await self._server.scheduler.turn(Priority.FOREGROUND, self._server, work=50)
                    if self._drained.is_set():
                        continue
                    try:
                        async with asyncio.timeout(timeout_s):
                            await self._drained.wait()
                    except TimeoutError:
                        if subscription is None:
                            raise
                        _log.info("closing %s: it has not read its events for %g s", self.peer, timeout_s)
                        self._write(self._h11.send(h11.Data(data=subscription.stall_chunk)))
                        break
                self._write_chunk(b"")
            self._finish_exchange()
        finally:
            await stream.close()

    def _write_chunk(self, data: bytes) -> None:
        """Write a part of a streamed body, or end the body if `data` is empty."""
        if self._simple_request:
            self._write(encode_chunk(bytes(data)))
        else:
            self._write(self._h11.send(h11.Data(data=data) if data else h11.EndOfMessage()))

    def _replay_to_h11(self) -> None:
        """Feed a fast-path request to h11, so that h11 can send the response."""
        if self._simple_request:
            self._h11.receive_data(self._simple_request)
            self._simple_request = b""
            self._is_h11_empty = False
            while not isinstance(event := self._h11.next_event(), h11.EndOfMessage):
                assert isinstance(event, h11.Request | h11.Data)

    def _on_response_done(self, task: asyncio.Task[None]) -> None:
        self._pending_response = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            _log.warning("%s was aborted: %s", task.get_name(), error or type(error).__name__)
        if error is not None or task.cancelled():
            self.abort()
        elif self._transport is not None and not self._transport.is_closing():
            self.update_reading()
            if self._has_pending_input:
                self._serve_next_request()

    def _on_request_timeout(self) -> None:
        assert self._transport is not None
        if self._transport.is_closing():  # The client is not reading the previous response.
            self._transport.abort()
            return
        message = f"the request was not complete after {self._options.request_timeout_s:.0f} s\n"
        self._send(text_response(message, HTTPStatus.REQUEST_TIMEOUT))

    def _send(self, response: Response) -> None:
        """Send a complete response, without h11 if the request took the fast path."""
        assert self._transport is not None
        self._record(response.status, response.is_client_error)
        if self._response_headers:
            headers, self._response_headers = (*response.headers, *self._response_headers), ()
            response = Response(response.status, response.content_type, response.body, headers)
        if self._simple_request and not self._server.is_stopping:
            is_last = self._simple_parser.wants_close
            self._write(encode_simple_response(response, is_last))
            if is_last or CONNECTION_CLOSE in response.headers:
                self._close_after_response()
            else:
                self._finish_exchange()
            return
        self._replay_to_h11()
        if self._h11.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
            self._transport.close()
            return
        output = self._encode_head(response.status, response.content_type, response.headers, len(response.body))
        if self._wants_body():
            output += self._h11.send(h11.Data(data=response.body)) or b""
        self._write(output + (self._h11.send(h11.EndOfMessage()) or b""))
        self._finish_exchange()

    def _record(self, status: HTTPStatus, is_client_error: bool = False) -> None:
        """Record the current request in the metrics, now that its response begins."""
        if self._options.find_operation is None:
            return
        operation, self._operation = self._operation or self._options.find_operation(None), None
        operation.record(self._received_s)
        if status >= 400:
            is_server_fault = status >= 500 and status is not HTTPStatus.NOT_IMPLEMENTED and not is_client_error
            operation.count_error(str(status.value), is_server_fault)

    def _encode_head(
        self,
        status: HTTPStatus,
        content_type: str,
        extra_headers: tuple[tuple[str, str], ...],
        length: int | None = None,
    ) -> bytes:
        headers = [("content-type", content_type), *extra_headers]
        if length is not None:
            headers.append(("content-length", str(length)))
        if not self._options.keep_alive_s and CONNECTION_CLOSE not in headers and not self._is_cluster_check():
            headers.append(CONNECTION_CLOSE)
        return self._h11.send(h11.Response(status_code=status.value, headers=headers, reason=status.phrase)) or b""

    def _is_cluster_check(self) -> bool:
        """Return whether the client is checking the cluster, and needs this connection for its actual request."""
        request = self._request
        return self._stage is Stage.FIRST_REQUEST and request is not None and request.target == CLUSTER_PATH.encode()

    def _wants_body(self) -> bool:
        return self._request is None or self._request.method != b"HEAD"

    def _write(self, data: bytes | None) -> None:
        if self._transport is None or self._transport.is_closing():
            raise ConnectionResetError("the client has disconnected")
        if data:
            self._transport.write(data)

    # --- Keep-alive and timeouts -------------------------------------------------------------

    def _finish_exchange(self) -> None:
        """Prepare for the next request, or close the connection."""
        assert self._transport is not None
        self._stage = Stage.ESTABLISHED
        self._body_chunks.clear()
        if self._body_bytes or self._held_bytes:
            self._body_bytes = 0
            self.set_held_bytes(0)
        if self._simple_request and not self._server.is_stopping:
            self._simple_request = b""
        elif self._h11.our_state is h11.DONE and self._h11.their_state is h11.DONE and not self._server.is_stopping:
            self._h11.start_next_cycle()
            self._is_h11_empty = not self._h11.trailing_data[0]
            self._request = None
        elif self._is_discarding and not self._server.is_stopping:
            # Closing with unread input would reset the connection, and a client that is still sending would lose the
            # response (RFC 9112, section 9.6).
            if self._transport.can_write_eof():
                self._transport.write_eof()
            self._set_deadline(self._options.request_timeout_s, self._close)
            return
        else:
            self._close_after_response()
            return
        self._set_deadline(self._options.keep_alive_s or self._options.request_timeout_s, self._close)
        if self._pending_response is None and self._has_pending_input:
            self._loop.call_soon(self._serve_next_request)

    @property
    def _has_pending_input(self) -> bool:
        return bool(self._pipelined_data) or not self._is_h11_empty or self._has_eof

    def _serve_next_request(self) -> None:
        """Continue with pipelined input as soon as the input scheduler allows it."""
        try:
            self.data_received(b"")
        except Exception as error:
            self.abort()
            report_contained_error(error)

    def _close_after_response(self) -> None:
        """Close the connection. With TLS, first let the client answer the close_notify alert.

        A closed socket would respond to that answer with a reset, on which `kubectl port-forward` exits.
        """
        if (
            isinstance(self._transport, TlsTransport)
            and self in self._server.connections
            and not self._server.is_stopping
        ):
            self._is_discarding = True
            self._transport.send_close_notify()
            self._set_deadline(self._options.drain_timeout_s, self._transport.abort)
        else:
            self._close()

    def _close(self) -> None:
        """Close after flushing the output, or abort after a timeout.

        The timeout keeps a client that never reads from staying connected.
        """
        assert self._transport is not None
        self._transport.close()
        self._set_deadline(self._options.drain_timeout_s, self._transport.abort)

    def _set_deadline(self, timeout_s: float, on_deadline: Callable[[], None]) -> None:
        """Replace the current deadline.

        Every request extends the deadline, so a timer that is due earlier is kept and is rescheduled when it fires.
        """
        self._deadline_s = self._loop.time() + timeout_s
        self._on_deadline = on_deadline
        if self._timer is not None:
            if self._timer_due_s <= self._deadline_s:
                return
            self._timer.cancel()
        self._timer_due_s = self._deadline_s
        self._timer = self._loop.call_at(self._timer_due_s, self._on_timer)

    def _clear_deadline(self) -> None:
        self._on_deadline = None

    def _on_timer(self) -> None:
        self._timer = None
        loop, on_deadline = self._loop, self._on_deadline
        if on_deadline is None:
            return
        if loop.time() < self._deadline_s:
            self._timer_due_s = self._deadline_s
            self._timer = loop.call_at(self._timer_due_s, self._on_timer)
        else:
            self._on_deadline = None
            try:
                on_deadline()
            except Exception as error:
                self.abort()
                report_contained_error(error)

    def _make_request(self, event: h11.Request) -> Request:
        headers: dict[str, str] = {}
        for raw_name, raw_value in event.headers:
            name, value = raw_name.decode("ascii"), raw_value.decode("latin-1")
            headers[name] = f"{headers[name]}, {value}" if name in headers else value
        method, body = event.method.decode("ascii"), b"".join(self._body_chunks)
        path, _, query = event.target.decode("ascii").partition("?")
        return self._new_request(method, path, query, headers, body)

    def _new_request(self, method: str, path: str, query: str, headers: Mapping[str, str], body: bytes) -> Request:
        return Request(
            method,
            path,
            query,
            headers,
            body,
            self._principal,
            self._host,
            self._port,
            self.set_held_bytes,
            self._require_while_open,
            self._server_host,
        )
