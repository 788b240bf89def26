"""Serves etcd's API as JSON over HTTP by translating each request into a call of a gRPC handler.

Responses and errors have the same format as in etcd 3.5. Source: grpc-gateway 1.16, `runtime/errors.go` and
`runtime/handler.go`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from http import HTTPStatus
from itertools import islice
from time import perf_counter
from types import MappingProxyType
from typing import Final

import msgspec

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.net.grpc.api import Method, StreamHandler, StreamingMethod, UnaryMethod
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.headers import unknown_path_error
from quorate.net.grpc.server.call_metrics import count_failure, method_metrics
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http1.messages import (
    NO_PROXY_BUFFERING,
    AnyResponse,
    HandlerResult,
    Request,
    Response,
    StreamingResponse,
    text_response,
)
from quorate.net.http1.rebinding import HostPolicy
from quorate.net.server.request_metrics import OTHER_OPERATION, RequestMetrics
from quorate.services.etcd.gateway.call import HttpCall
from quorate.services.etcd.gateway.json_decode import (
    MAX_ELEMENTS,
    InvalidJsonError,
    count_elements,
    parse_values,
    to_protobuf,
)
from quorate.services.etcd.gateway.json_encode import MessageWindow, to_json_chunks
from quorate.services.etcd.gateway.routes import Route, make_routes

JSON_CONTENT_TYPE: Final = "application/json"
BROWSER_REJECTED_MESSAGE: Final = (
    "Requests from web pages are rejected on this port, because a page can send them without the user's knowledge. "
    "Send the request from a program or through your own backend.\n"
)
MAX_UNCHUNKED_BYTES: Final = 32 << 10
"""Larger responses are encoded and sent in chunks."""
ELEMENTS_PER_OPERATION: Final = 24
"""JSON elements needed for one compare plus one operation in each branch. The limit on elements per request grows by
this much for each of `etcd.max_txn_ops`.
"""
REQUEST_COST_US: Final = 200
"""Estimated CPU time of a small request."""
CHUNK_COST_US: Final = 1_500
"""Estimated time to encode one chunk of a large response."""
REQUEST_BATCH_SIZE: Final = 50
"""Requests of one stream that are handled in one turn of the scheduler."""
HTTP_STATUS_BY_CODE: Final[Mapping[Code, HTTPStatus]] = MappingProxyType(
    {
        Code.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
        Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
        Code.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
        Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
        Code.ALREADY_EXISTS: HTTPStatus.CONFLICT,
        Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
        Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
        Code.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
        Code.ABORTED: HTTPStatus.CONFLICT,
        Code.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
        Code.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
        Code.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
        Code.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
    }
)
"""All other codes map to INTERNAL_SERVER_ERROR."""

EndpointHandler = Callable[[Request], HandlerResult]


class Gateway:
    """Routes HTTP requests on the etcd port to the gRPC handlers, converting between JSON and protobuf."""

    def __init__(
        self,
        methods: Mapping[str, Method],
        endpoints: Mapping[str, EndpointHandler],
        max_message_bytes: int,
        max_txn_ops: int,
        scheduler: Scheduler,
        metrics: RequestMetrics,
        hosts: HostPolicy,
    ) -> None:
        """Create a gateway for the gRPC server's `methods`, and for the GET `endpoints`. Both are keyed by path."""
        self._methods = methods
        self._hosts = hosts
        self._services = frozenset(path.split("/")[1] for path in methods)
        self._routes = make_routes()
        self._endpoints = endpoints
        self._max_message_bytes = max_message_bytes
        self._max_elements = max(MAX_ELEMENTS, ELEMENTS_PER_OPERATION * max_txn_ops)
        self._scheduler = scheduler
        self._operations = method_metrics(methods, metrics)
        self._other_operation = metrics.operation(OTHER_OPERATION)

    def handle(self, request: Request) -> HandlerResult:
        """Handle one HTTP request. This is the callback of `quorate.net.http1.server.HttpServer`."""
        if problem := self._hosts.host_problem(request):
            return text_response(f"{problem}\n", HTTPStatus.MISDIRECTED_REQUEST)
        if "origin" in request.headers:
            # Otherwise any web page that a user visits could read and write a cluster on the user's machine.
            return text_response(BROWSER_REJECTED_MESSAGE, HTTPStatus.FORBIDDEN)
        path = request.path
        if path.startswith("/v3beta/"):
            path = f"/v3/{path.removeprefix('/v3beta/')}"
        if (endpoint := self._endpoints.get(path)) is not None:
            return (
                endpoint(request)
                if request.method == "GET"
                else plain_error(HTTPStatus.METHOD_NOT_ALLOWED, allowed="GET")
            )
        if (route := self._routes.get(path)) is not None:
            return (
                self._dispatch(route, request)
                if request.method == "POST"
                else plain_error(HTTPStatus.METHOD_NOT_ALLOWED)
            )
        return plain_error(HTTPStatus.NOT_FOUND, "" if path.startswith("/v3/") else "404 page not found")

    async def _dispatch(self, route: Route, request: Request) -> AnyResponse:
        operation, received_s = self._operations.get(route.method, self._other_operation), perf_counter()
        try:
            method = self._methods.get(route.method)
            if method is None:
                raise unknown_path_error(route.method, self._services)
            elements = count_elements(request.body)
            if elements > self._max_elements:
                raise GrpcError(Code.INVALID_ARGUMENT, f"the request has more than {self._max_elements} elements")
            await self._wait_for_time(REQUEST_COST_US + 3 * elements + len(request.body) // 100)
            return await (self._call_streaming if route.server_streaming else self._call_unary)(method, route, request)
        except GrpcError as error:
            count_failure(operation, error.code, received_s, error.message)
            return _error_response(error)
        except asyncio.CancelledError:
            count_failure(operation, Code.CANCELLED, received_s)
            raise
        finally:
            operation.record(received_s)

    async def _wait_for_time(self, cost_us: int) -> None:
        """Wait until a JSON conversion of this estimated cost may run.

        Limiting the input is not enough: a small request can cause a lot of work, and many responses can become ready
        at the same moment.
        """
        if cost_us >= CHUNK_COST_US:
            await self._scheduler.turn(Priority.BULK, self, cost_us)
        elif not self._scheduler.has_time(cost_us):
            await self._scheduler.turn(Priority.FOREGROUND, self, cost_us)

    async def _call_unary(self, method: Method, route: Route, request: Request) -> AnyResponse:
        """Call a method that has one request and one response. Raises `GrpcError` if the call fails."""
        message = self._to_protobuf(route, next(self._parse_body(route, request), None))
        call = HttpCall(request)
        try:
            if isinstance(method, UnaryMethod):
                method.handle(call, message)
            else:
                handler = call.open(method)
                handler.on_message(message)
                if not call.is_done:
                    handler.on_half_close()
            response = await call.next_response()
        finally:
            call.close()
        assert response is not None, "a unary call must either respond or fail"
        if response.size_bytes > MAX_UNCHUNKED_BYTES:
            return StreamingResponse(JSON_CONTENT_TYPE, self._encode_response(request, route, response))
        await self._wait_for_time(_encoding_cost_us(response))
        return Response(
            HTTPStatus.OK, JSON_CONTENT_TYPE, b"".join(to_json_chunks(route.response_schema, MessageWindow(response)))
        )

    async def _call_streaming(self, method: Method, route: Route, request: Request) -> AnyResponse:
        """Call a method that streams its responses. Raises `GrpcError` if the first request cannot be decoded."""
        assert isinstance(method, StreamingMethod)
        values = self._parse_body(route, request)
        first_messages = [self._to_protobuf(route, value) for value in islice(values, 1)]
        call, received_s = HttpCall(request), perf_counter()
        handler = call.open(method)
        try:
            await self._send_requests(
                call, handler, route, first_messages or [b""] * (not route.client_streaming), values
            )
            response = await call.next_response()
        except GrpcError as error:
            count_failure(self._operations[route.method], error.code, received_s, error.message)
            return Response(
                HTTP_STATUS_BY_CODE.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR),
                JSON_CONTENT_TYPE,
                _encode_stream_error(error),
            )
        except BaseException:
            call.close()
            raise
        return StreamingResponse(
            JSON_CONTENT_TYPE, self._stream_responses(call, request, route, response), (NO_PROXY_BUFFERING,), call.close
        )

    async def _send_requests(
        self,
        call: HttpCall,
        handler: StreamHandler,
        route: Route,
        first_messages: Iterable[bytes],
        values: Iterator[object],
    ) -> None:
        """Pass all requests in the body to `handler`, then half-close.

        As in etcd, an invalid request ends the input.
        """
        for message in first_messages:
            handler.on_message(message)
        with contextlib.suppress(GrpcError):
            if route.client_streaming:
                for count, value in enumerate(values, 1):
                    if call.is_done:
                        return
                    handler.on_message(self._to_protobuf(route, value))
                    if count % REQUEST_BATCH_SIZE == 0:
                        await self._wait_for_time(CHUNK_COST_US)
        if not call.is_done:
            handler.on_half_close()

    async def _stream_responses(
        self, call: HttpCall, request: Request, route: Route, response: ChunkedMessage | None
    ) -> AsyncIterator[bytes]:
        try:
            while response is not None:
                async for chunk in self._encode_response(request, route, response, '{"result":', "}\n"):
                    yield chunk
                response = await call.next_response()
        except GrpcError as error:
            yield _encode_stream_error(error)

    async def _encode_response(
        self, request: Request, route: Route, response: ChunkedMessage, prefix: str = "", suffix: str = ""
    ) -> AsyncIterator[bytes]:
        """Yield `response` as JSON. A small one is a single chunk, because some clients parse each chunk on its own."""
        is_small = response.size_bytes <= MAX_UNCHUNKED_BYTES
        await self._wait_for_time(_encoding_cost_us(response) if is_small else CHUNK_COST_US)
        window = MessageWindow(response)
        chunks = to_json_chunks(route.response_schema, window, prefix, suffix)
        if is_small:
            yield b"".join(chunks)
            return
        for count, chunk in enumerate(chunks, 1):
            yield chunk
            # The reported size drops with every second chunk, which shows the server that the client is still reading.
            request.set_held_bytes(response.held_bytes + len(window.data) + count % 2)
            await self._wait_for_time(CHUNK_COST_US)

    # --- requests ------------------------------------------------------------------------------

    def _parse_body(self, route: Route, request: Request) -> Iterator[object]:
        """Yield the JSON values in the request body. Iteration raises `GrpcError` at invalid JSON."""
        try:
            yield from parse_values(request.body)
        except InvalidJsonError as error:
            raise _to_grpc_error(route, error) from error

    def _to_protobuf(self, route: Route, value: object) -> bytes:
        """Convert a JSON value to the route's request message. Raises `GrpcError` if it is invalid or too large."""
        try:
            message = to_protobuf(route.request_type, value)
        except InvalidJsonError as error:
            raise _to_grpc_error(route, error) from error
        if len(message) > self._max_message_bytes:
            text = f"grpc: received message larger than max ({len(message)} vs. {self._max_message_bytes})"
            raise GrpcError(Code.RESOURCE_EXHAUSTED, text)
        return message


def _encoding_cost_us(response: ChunkedMessage) -> int:
    """Estimate the CPU time needed to encode a small response as JSON."""
    return 100 + response.size_bytes // 16


def _to_grpc_error(route: Route, error: InvalidJsonError) -> GrpcError:
    return GrpcError(Code.UNKNOWN if route.client_streaming else Code.INVALID_ARGUMENT, str(error))


# --- error responses ---------------------------------------------------------------------------------


def _error_response(error: GrpcError) -> Response:
    body = {"error": error.message, "code": int(error.code), "message": error.message}
    return Response(
        HTTP_STATUS_BY_CODE.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR),
        JSON_CONTENT_TYPE,
        msgspec.json.encode(body),
    )


def _encode_stream_error(error: GrpcError) -> bytes:
    """Return the JSON object that ends a failed stream."""
    status = HTTP_STATUS_BY_CODE.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    details = {
        "grpc_code": int(error.code),
        "http_code": status.value,
        "message": error.message,
        "http_status": status.phrase,
    }
    return msgspec.json.encode({"error": details})


def plain_error(status: HTTPStatus, text: str = "", allowed: str = "") -> Response:
    """Return a plain-text error response in the format of Go's `http.Error`."""
    response = text_response(f"{text or status.phrase}\n", status)
    headers = (("x-content-type-options", "nosniff"), *((("allow", allowed),) if allowed else ()))
    return msgspec.structs.replace(response, headers=headers)
