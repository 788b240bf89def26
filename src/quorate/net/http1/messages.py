"""The HTTP request that a handler receives and the types of response that it can return."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, TypeAlias

import msgspec

from quorate.common.security.principal import ANONYMOUS, Principal

CONNECTION_CLOSE: Final = ("connection", "close")
"""The server closes the connection after a response with this header field."""
NO_PROXY_BUFFERING: Final = ("x-accel-buffering", "no")
"""A stream of events needs this header field. By default, nginx holds back a response until its buffer is full."""


class Request(msgspec.Struct, frozen=True):
    """A complete HTTP request, including its body and the client's identity."""

    method: str
    path: str
    """The path as received: percent-encoded and without the query."""
    query: str = ""
    headers: Mapping[str, str] = {}
    """Header fields by lowercase name. Repeated values are joined with ", "."""
    body: bytes = b""
    principal: Principal = ANONYMOUS
    """The client's identity as established by TLS."""
    client_host: str = ""
    """The client's IP address."""
    client_port: int = 0
    """The client's port, which distinguishes its connections."""
    set_held_bytes: Callable[[int], None] = lambda size_bytes: None
    """A handler calls this to report how much memory it holds for the response. If the total for all clients exceeds
    the limit, the slowest client is disconnected.
    """
    require_while_open: Callable[[Callable[[], bool]], None] = lambda is_authorized: None
    """A handler whose response may take long calls this with a function that checks the client's credentials. An
    HTTP/1.1 server calls that before each chunk and once a second, and disconnects the client if it returns False.
    """
    server_host: str = ""
    """The local IP address of the connection, if it is known."""

    @property
    def peer(self) -> str:
        return f"{self.client_host}:{self.client_port}"


class Response(msgspec.Struct, frozen=True, gc=False):
    """A complete HTTP response whose body is in memory."""

    status: HTTPStatus
    content_type: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()
    is_client_error: bool = False
    """Tells the metrics that the client is at fault despite status 500, which Consul also uses for invalid input."""


@dataclass(frozen=True, slots=True)
class Subscription:
    """Marks a stream that has no end of its own. It ends when the client closes its side, or stops reading."""

    stall_timeout_s: float
    """Time allowed for the client to read one chunk."""
    stall_chunk: bytes
    """The last chunk for a client that has exceeded that time. It has `HttpOptions.drain_timeout_s` to read it."""


@dataclass(frozen=True, slots=True)
class StreamingResponse:
    """An HTTP response with status 200 whose body is streamed from an async iterator.

    An error in mid-stream aborts the connection, so the client can tell that the body is incomplete. If `chunks` is a
    generator, it is always closed, even if the client disconnects early.
    """

    content_type: str
    chunks: AsyncIterator[bytes]
    headers: tuple[tuple[str, str], ...] = ()
    on_close: Callable[[], None] = lambda: None
    """Called when the response ends. If the client disconnects before the first chunk, a generator never starts and so
    cannot clean up by itself.
    """
    subscription: Subscription | None = None

    async def close(self) -> None:
        """Release the resources of the response. The task that iterates over `chunks` must call this when it ends."""
        self.on_close()
        # If the garbage collector closes that task's coroutine while it awaits a chunk, the generator may still count
        # as running. It cannot be closed then, and is left to the collector.
        if inspect.isasyncgen(self.chunks) and not self.chunks.ag_running:
            await self.chunks.aclose()


AnyResponse: TypeAlias = Response | StreamingResponse


class DeferredResponse:
    """An HTTP response that a handler supplies later through a callback, which avoids the cost of a task.

    A task costs more than producing most responses. `resolve` must be called exactly once, unless the response has
    been abandoned.
    """

    __slots__ = ("_callback", "_response", "on_abandoned")

    def __init__(self) -> None:
        self._response: AnyResponse | None = None
        self._callback: Callable[[AnyResponse], None] | None = None
        self.on_abandoned: Callable[[], None] | None = None
        """Called if the client disconnects first, so that the handler can free a request that may wait for long."""

    def abandon(self) -> None:
        """Tell the handler that the response is no longer needed."""
        on_abandoned, self.on_abandoned = self.on_abandoned, None
        if on_abandoned is not None:
            on_abandoned()

    def resolve(self, response: AnyResponse) -> None:
        """Supply the response. This never raises."""
        self.on_abandoned = None
        if self._callback is None:
            self._response = response
        else:
            self._callback(response)

    def set_callback(self, callback: Callable[[AnyResponse], None]) -> None:
        """Register the connection's callback, which must not raise.

        Call it now if the response is already available.
        """
        if self._response is None:
            self._callback = callback
        else:
            callback(self._response)

    def __await__(self) -> Generator[Any, None, AnyResponse]:
        """Wait for the response, for servers that run one task per request."""
        future: asyncio.Future[AnyResponse] = asyncio.get_running_loop().create_future()
        self.set_callback(lambda response: None if future.done() else future.set_result(response))
        if self.on_abandoned is not None:
            future.add_done_callback(lambda _: self.abandon())
        return future.__await__()


class BadRequestError(Exception):
    """Raised by a handler for an invalid request. The client receives the message with status 400."""


HandlerResult: TypeAlias = AnyResponse | Awaitable[AnyResponse]


def json_response(body: Any, status: HTTPStatus = HTTPStatus.OK) -> Response:
    return Response(status, "application/json", msgspec.json.format(msgspec.json.encode(body), indent=2) + b"\n")


def text_response(text: str, status: HTTPStatus = HTTPStatus.OK) -> Response:
    return Response(status, "text/plain; charset=utf-8", text.encode())


def bad_request(error: BadRequestError) -> Response:
    return json_response({"problem": str(error)}, HTTPStatus.BAD_REQUEST)


TOO_MANY_CONNECTIONS: Final = text_response("too many connections; try again\n", HTTPStatus.SERVICE_UNAVAILABLE)
_REFUSAL_PREFIX: Final = "connection refused: "


def refuse_connection(reason: str | None) -> Response:
    """Return the response to a connection that is not admitted. Without a `reason`, the listener is full."""
    if reason is None:
        return TOO_MANY_CONNECTIONS
    return text_response(f"{_REFUSAL_PREFIX}{reason}\n", HTTPStatus.SERVICE_UNAVAILABLE)


def is_connection_refusal(status: int, body: bytes) -> bool:
    """Return whether a response is from `refuse_connection`. The request was not processed, so it is safe to retry."""
    is_refusal = body == TOO_MANY_CONNECTIONS.body or body.startswith(_REFUSAL_PREFIX.encode())
    return status == HTTPStatus.SERVICE_UNAVAILABLE and is_refusal
