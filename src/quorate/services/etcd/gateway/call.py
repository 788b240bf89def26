"""A call as handlers see it, whose client speaks HTTP."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from quorate.net.grpc.api import Call, ServerOptions, StreamHandler, Streaming
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.headers import parse_timeout
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http1.messages import Request

LOW_WATER_BYTES: Final = ServerOptions().low_water_bytes
METADATA: Final = "grpc-metadata-"
"""Headers whose names begin so are metadata of the call."""


class HttpCall:
    """`quorate.net.grpc.api.Call`.  What is sent waits here until it is fetched."""

    def __init__(self, request: Request) -> None:
        """Raises GrpcError."""
        self.metadata: Final[Mapping[str, str]] = _metadata_of(request)
        self.peer: Final = f"{request.host}:{request.port}"
        self.principal: Final = request.principal
        self.is_over = False
        """Nothing more is taken."""
        self._handler: StreamHandler | None = None
        """Of a stream that is open."""
        self._hold = request.hold
        self._messages: deque[ChunkedMessage] = deque()
        self._unsent_bytes = 0
        """Of messages that the client has not taken."""
        self._fetched_bytes = 0
        """Of the last one that was fetched."""
        self._error: tuple[Code, str] | None = None
        """Not the exception itself: its traceback would refer to this call, in a cycle."""
        self._owes_word = False
        """The service has seen that too much is unsent, and waits to hear that there is room."""
        self._news = asyncio.Event()
        self._deadline: asyncio.TimerHandle | None = None
        if (timeout := request.headers.get("grpc-timeout")) is not None:
            late = (Code.DEADLINE_EXCEEDED, "context deadline exceeded")
            self._deadline = asyncio.get_running_loop().call_later(_seconds(timeout), self.fail, *late)

    # --- the service's side --------------------------------------------------------------------

    def reply(self, message: bytes) -> None:
        self.reply_in_parts(ChunkedMessage((message,)))

    def reply_in_parts(self, message: ChunkedMessage) -> None:
        self.send_in_parts(message)
        self.finish()

    def fail(self, code: Code, message: str) -> None:
        if not self.is_over:
            self._error = (code, message)
            self._end()

    def send(self, message: bytes) -> None:
        self.send_in_parts(ChunkedMessage((message,)))

    def send_in_parts(self, message: ChunkedMessage) -> None:
        if not self.is_over:
            self._messages.append(message)
            self._unsent_bytes += message.held_bytes
            self._hold(self._unsent_bytes)
            self._news.set()

    def finish(self) -> None:
        if not self.is_over:
            self._end()

    def unsent_bytes(self) -> int:
        self._owes_word |= self._unsent_bytes > LOW_WATER_BYTES
        return self._unsent_bytes

    def must_wait(self, resume: Callable[[Call], None]) -> bool:
        """Never: a connection has one call at a time, and the next one begins when this one's answer is read."""
        return False

    def _end(self) -> None:
        self.is_over = True
        self._news.set()
        if self._deadline is not None:
            self._deadline.cancel()
        handler, self._handler = self._handler, None
        if handler is not None:
            handler.closed()

    # --- the client's side ---------------------------------------------------------------------

    def open(self, method: Streaming) -> StreamHandler:
        handler = method.open(self)
        if self.is_over:
            # It was ended from within, when there was no handler to be told.
            handler.closed()
        else:
            self._handler = handler
        return handler

    async def fetch(self) -> ChunkedMessage | None:
        """The next message, once the client has taken the last; None at the end.  Raises GrpcError."""
        self._unsent_bytes -= self._fetched_bytes
        self._fetched_bytes = 0
        if self._owes_word and self._unsent_bytes <= LOW_WATER_BYTES:
            self._owes_word = False
            if self._handler is not None:
                self._handler.writable()
        self._hold(self._unsent_bytes)
        while not (self._messages or self.is_over):
            self._news.clear()
            await self._news.wait()
        if self._messages:
            message = self._messages.popleft()
            self._fetched_bytes = message.held_bytes
            return message
        if self._error is not None:
            raise GrpcError(*self._error)
        return None

    def close(self) -> None:
        """The client has its answer, or has gone."""
        self.finish()
        self._messages.clear()


def _seconds(timeout: str) -> float:
    """Raises GrpcError."""
    try:
        return parse_timeout(timeout)
    except ValueError:
        raise GrpcError(Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {timeout}") from None


def _metadata_of(request: Request) -> Mapping[str, str]:
    """What etcd's gateway passes on: the token, and what is meant for it."""
    headers = request.headers
    metadata = {name[len(METADATA) :]: value for name, value in headers.items() if name.startswith(METADATA)}
    if "authorization" in headers:
        metadata["authorization"] = headers["authorization"]
    return metadata
