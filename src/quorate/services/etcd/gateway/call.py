"""Adapts an HTTP request to the gRPC `Call` interface, so that the gateway can reuse the gRPC handlers."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from quorate.net.grpc.api import Call, ServerOptions, StreamHandler, StreamingMethod
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.headers import parse_timeout
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http1.messages import Request

LOW_WATER_BYTES: Final = ServerOptions().low_water_bytes
METADATA_PREFIX: Final = "grpc-metadata-"
"""HTTP headers with this prefix become gRPC metadata."""


class HttpCall:
    """A gRPC `Call` made over HTTP, which buffers the handler's responses until the gateway takes them."""

    def __init__(self, request: Request) -> None:
        """Start a call for `request`. Raises `GrpcError` if its `grpc-timeout` header is invalid."""
        self.metadata: Final[Mapping[str, str]] = _extract_metadata(request)
        self.peer: Final = f"{request.client_host}:{request.client_port}"
        self.principal: Final = request.principal
        self.is_done = False
        """True once the call has ended. Later responses are discarded."""
        self._handler: StreamHandler | None = None
        """The handler of a streaming call, while the stream is open."""
        self._report_buffered = request.set_held_bytes
        self._responses: deque[ChunkedMessage] = deque()
        self._unsent_bytes = 0
        """Total size of the responses that the client has not yet received."""
        self._fetched_bytes = 0
        """Size of the response that `next_response` returned last. It counts as unsent until the next one is
        requested.
        """
        self._error: tuple[Code, str] | None = None
        """The error status. Storing the exception would create a reference cycle through its traceback."""
        self._must_notify_writable = False
        """The handler saw the buffer above the low-water mark, and is waiting to be notified that it has drained."""
        self._changed = asyncio.Event()
        self._deadline_timer: asyncio.TimerHandle | None = None
        if (timeout := request.headers.get("grpc-timeout")) is not None:
            timeout_status = (Code.DEADLINE_EXCEEDED, "context deadline exceeded")
            self._deadline_timer = asyncio.get_running_loop().call_later(
                _parse_timeout_s(timeout), self.fail, *timeout_status
            )

    # --- called by the handler -----------------------------------------------------------------

    def reply(self, message: bytes) -> None:
        self.reply_chunked(ChunkedMessage((message,)))

    def reply_chunked(self, message: ChunkedMessage) -> None:
        self.send_chunked(message)
        self.finish()

    def fail(self, code: Code, message: str) -> None:
        if not self.is_done:
            self._error = (code, message)
            self._end()

    def send(self, message: bytes) -> None:
        self.send_chunked(ChunkedMessage((message,)))

    def send_chunked(self, message: ChunkedMessage) -> None:
        if not self.is_done:
            self._responses.append(message)
            self._unsent_bytes += message.held_bytes
            self._report_buffered(self._unsent_bytes)
            self._changed.set()

    def finish(self) -> None:
        if not self.is_done:
            self._end()

    def unsent_bytes(self) -> int:
        self._must_notify_writable |= self._unsent_bytes > LOW_WATER_BYTES
        return self._unsent_bytes

    def defer_if_backlogged(self, resume: Callable[[Call], None]) -> bool:
        """Return False: an HTTP connection starts its next call only after the client has read the last response."""
        return False

    def _end(self) -> None:
        self.is_done = True
        self._changed.set()
        if self._deadline_timer is not None:
            self._deadline_timer.cancel()
        handler, self._handler = self._handler, None
        if handler is not None:
            handler.on_close()

    # --- called by the gateway -----------------------------------------------------------------

    def open(self, method: StreamingMethod) -> StreamHandler:
        handler = method.open(self)
        if self.is_done:
            # The call ended inside `method.open`, before there was a handler to notify.
            handler.on_close()
        else:
            self._handler = handler
        return handler

    async def next_response(self) -> ChunkedMessage | None:
        """Wait for the next response and return it, or return None at the end of the stream.

        Call this only after the client has received the previous response. Raises `GrpcError` if the call failed.
        """
        self._unsent_bytes -= self._fetched_bytes
        self._fetched_bytes = 0
        if self._must_notify_writable and self._unsent_bytes <= LOW_WATER_BYTES:
            self._must_notify_writable = False
            if self._handler is not None:
                self._handler.on_writable()
        self._report_buffered(self._unsent_bytes)
        while not (self._responses or self.is_done):
            self._changed.clear()
            await self._changed.wait()
        if self._responses:
            message = self._responses.popleft()
            self._fetched_bytes = message.held_bytes
            return message
        if self._error is not None:
            raise GrpcError(*self._error)
        return None

    def close(self) -> None:
        """End the call and drop buffered responses, because the client has its response or has disconnected."""
        self.finish()
        self._responses.clear()


def _parse_timeout_s(timeout: str) -> float:
    """Return a `grpc-timeout` header value in seconds. Raises `GrpcError` if it is invalid."""
    try:
        return parse_timeout(timeout)
    except ValueError:
        raise GrpcError(Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {timeout}") from None


def _extract_metadata(request: Request) -> Mapping[str, str]:
    """Return the headers that etcd's gateway forwards as metadata: `authorization` and `grpc-metadata-*`."""
    headers = request.headers
    metadata = {
        name[len(METADATA_PREFIX) :]: value for name, value in headers.items() if name.startswith(METADATA_PREFIX)
    }
    if "authorization" in headers:
        metadata["authorization"] = headers["authorization"]
    return metadata
