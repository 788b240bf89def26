"""One request over HTTP, one call, and its answers as JSON: as in etcd 3.5, by way of the handlers of gRPC.

Source of the forms: grpc-gateway 1.16, `runtime/errors.go` and `runtime/handler.go`.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from http import HTTPStatus
from itertools import islice
from types import MappingProxyType
from typing import Final

import msgspec

from quorate.net.grpc.api import Method, StreamHandler, Streaming, Unary
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.headers import unknown_path
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http1.messages import Answer, Answering, Reply, Request, Stream, text_answer
from quorate.services.etcd.gateway.call import HttpCall
from quorate.services.etcd.gateway.cpu_budget import PIECE_US, Pace
from quorate.services.etcd.gateway.json_decode import MAX_ELEMENTS, Unreadable, count_elements, encode, values_of
from quorate.services.etcd.gateway.json_encode import MessageWindow, write
from quorate.services.etcd.gateway.routes import Route, make_routes

JSON: Final = "application/json"
FOREIGN: Final = (
    "A web page has sent this request, and its reader may know nothing of it.  Pages cannot use this port: ask from a "
    "program, or by way of a server of your own.\n"
)
SHORT_BYTES: Final = 32 << 10
"""A longer answer is written in pieces."""
ELEMENTS_PER_OPERATION: Final = 24
"""JSON elements that one compare and one operation in each branch need. Scales the limit with `etcd.max_txn_ops`."""
REQUEST_US: Final = 200
"""What a small one takes (`Pace`)."""
REQUESTS_AT_ONCE: Final = 50
"""Of one call, in one turn of the loop."""
STATUSES: Final[Mapping[Code, HTTPStatus]] = MappingProxyType(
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
"""All others are INTERNAL_SERVER_ERROR."""

Page = Callable[[Request], Answering]


class Gateway:
    """Of one door."""

    def __init__(
        self, methods: Mapping[str, Method], pages: Mapping[str, Page], max_message_bytes: int, max_txn_ops: int
    ) -> None:
        """`methods`: those of the gRPC server.  `pages`: by path, for GET."""
        self._methods = methods
        self._services = frozenset(path.split("/")[1] for path in methods)
        self._routes = make_routes()
        self._pages = pages
        self._max_message_bytes = max_message_bytes
        self._max_elements = max(MAX_ELEMENTS, ELEMENTS_PER_OPERATION * max_txn_ops)
        self._pace = Pace()

    def answer(self, request: Request) -> Answering:
        """`quorate.net.http1.server.HttpServer`."""
        if "origin" in request.headers:
            # Else any page that somebody looks at could write to the cluster on his machine, and read it.
            return text_answer(FOREIGN, HTTPStatus.FORBIDDEN)
        path = request.path
        if path.startswith("/v3beta/"):
            path = f"/v3/{path.removeprefix('/v3beta/')}"
        if (page := self._pages.get(path)) is not None:
            return page(request) if request.method == "GET" else refuse(HTTPStatus.METHOD_NOT_ALLOWED, allowed="GET")
        if (route := self._routes.get(path)) is not None:
            return self._call(route, request) if request.method == "POST" else refuse(HTTPStatus.METHOD_NOT_ALLOWED)
        return refuse(HTTPStatus.NOT_FOUND, "" if path.startswith("/v3/") else "404 page not found")

    async def _call(self, route: Route, request: Request) -> Reply:
        try:
            method = self._methods.get(route.method)
            if method is None:
                raise unknown_path(route.method, self._services)
            elements = count_elements(request.body)
            if elements > self._max_elements:
                raise GrpcError(Code.INVALID_ARGUMENT, f"the request has more than {self._max_elements} elements")
            await self._pace.take(REQUEST_US + 3 * elements + len(request.body) // 100)
            return await (self._open if route.gives_many else self._ask)(method, route, request)
        except GrpcError as error:
            return _error(error)

    async def _ask(self, method: Method, route: Route, request: Request) -> Reply:
        """One request, one answer.  Raises GrpcError."""
        message = self._encode(route, next(self._values_of(route, request), None))
        call = HttpCall(request)
        try:
            if isinstance(method, Unary):
                method.handle(call, message)
            else:
                handler = call.open(method)
                handler.message(message)
                if not call.is_over:
                    handler.half_closed()
            answer = await call.fetch()
        finally:
            call.close()
        assert answer is not None, "a unary call is answered or fails"
        if answer.size_bytes > SHORT_BYTES:
            return Stream(JSON, self._write(request, route, answer))
        await self._pace.take(_cost_us(answer))
        return Answer(HTTPStatus.OK, JSON, b"".join(write(route.answer, MessageWindow(answer))))

    async def _open(self, method: Method, route: Route, request: Request) -> Reply:
        """Answers one after another.  Raises GrpcError where not even the first request is one."""
        assert isinstance(method, Streaming)
        values = self._values_of(route, request)
        first = [self._encode(route, value) for value in islice(values, 1)]
        call = HttpCall(request)
        handler = call.open(method)
        try:
            await self._send(call, handler, route, first or [b""] * (not route.takes_many), values)
            answer = await call.fetch()
        except GrpcError as error:
            return Answer(STATUSES.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR), JSON, _last_word(error))
        except BaseException:
            call.close()
            raise
        return Stream(JSON, self._go_on(call, request, route, answer), ended=call.close)

    async def _send(
        self, call: HttpCall, handler: StreamHandler, route: Route, first: Iterable[bytes], values: Iterator[object]
    ) -> None:
        """All that the client has to say.  As in etcd, what cannot be read ends it."""
        for message in first:
            handler.message(message)
        with contextlib.suppress(GrpcError):
            for number, value in enumerate(values if route.takes_many else (), 1):
                if call.is_over:
                    return
                handler.message(self._encode(route, value))
                if number % REQUESTS_AT_ONCE == 0:
                    await self._pace.take(PIECE_US)
        if not call.is_over:
            handler.half_closed()

    async def _go_on(
        self, call: HttpCall, request: Request, route: Route, answer: ChunkedMessage | None
    ) -> AsyncIterator[bytes]:
        try:
            while answer is not None:
                async for piece in self._write(request, route, answer, '{"result":', "}\n"):
                    yield piece
                answer = await call.fetch()
        except GrpcError as error:
            yield _last_word(error)

    async def _write(
        self, request: Request, route: Route, answer: ChunkedMessage, before: str = "", behind: str = ""
    ) -> AsyncIterator[bytes]:
        """A short one in one piece: there are clients that take each chunk for a whole answer."""
        is_short = answer.size_bytes <= SHORT_BYTES
        await self._pace.take(_cost_us(answer) if is_short else PIECE_US)
        window = MessageWindow(answer)
        pieces = write(route.answer, window, before, behind)
        if is_short:
            yield b"".join(pieces)
            return
        for number, piece in enumerate(pieces, 1):
            yield piece
            # The amount drops at every second piece, which marks the client as one that is reading.
            request.hold(answer.held_bytes + len(window.data) + number % 2)
            await self._pace.take(PIECE_US)

    # --- requests ------------------------------------------------------------------------------

    def _values_of(self, route: Route, request: Request) -> Iterator[object]:
        """Raises GrpcError, here and where it goes on."""
        try:
            yield from values_of(request.body)
        except Unreadable as error:
            raise _unreadable(route, error) from error

    def _encode(self, route: Route, value: object) -> bytes:
        """Raises GrpcError."""
        try:
            message = encode(route.request, value)
        except Unreadable as error:
            raise _unreadable(route, error) from error
        if len(message) > self._max_message_bytes:
            words = f"grpc: received message larger than max ({len(message)} vs. {self._max_message_bytes})"
            raise GrpcError(Code.RESOURCE_EXHAUSTED, words)
        return message


def _cost_us(answer: ChunkedMessage) -> int:
    """To write a short one."""
    return 100 + answer.size_bytes // 16


def _unreadable(route: Route, error: Unreadable) -> GrpcError:
    return GrpcError(Code.UNKNOWN if route.takes_many else Code.INVALID_ARGUMENT, str(error))


# --- answers that are none ---------------------------------------------------------------------------


def _error(error: GrpcError) -> Answer:
    body = {"error": error.message, "code": int(error.code), "message": error.message}
    return Answer(STATUSES.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR), JSON, msgspec.json.encode(body))


def _last_word(error: GrpcError) -> bytes:
    """Of a stream."""
    status = STATUSES.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    about = {
        "grpc_code": int(error.code),
        "http_code": status.value,
        "message": error.message,
        "http_status": status.phrase,
    }
    return msgspec.json.encode({"error": about})


def refuse(status: HTTPStatus, words: str = "", allowed: str = "") -> Answer:
    """As Go's servers say it."""
    answer = text_answer(f"{words or status.phrase}\n", status)
    more = (("x-content-type-options", "nosniff"), *((("allow", allowed),) if allowed else ()))
    return msgspec.structs.replace(answer, headers=more)
