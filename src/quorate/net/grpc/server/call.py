"""The server-side state of one gRPC call, which services use through the `Call` interface."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from quorate.common.security.principal import ANONYMOUS, Principal
from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.framing import MessageDecoder
from quorate.net.grpc.server.request_headers import RequestInfo
from quorate.net.grpc.status import Code
from quorate.net.server.request_metrics import OperationMetrics

if TYPE_CHECKING:
    from quorate.net.grpc.server.connection import ServerConnection


class ServerCall:
    """The server's implementation of `Call`, which holds the state of one RPC and sends through its connection."""

    __slots__ = (
        "connection",
        "deadline_s",
        "decoder",
        "excess_bytes",
        "half_closed",
        "handler",
        "headers_sent",
        "held_bytes",
        "is_dispatched",
        "is_paused",
        "message",
        "operation",
        "received_s",
        "request_info",
        "stream_id",
        "unsent_streamed_bytes",
    )

    def __init__(
        self,
        connection: ServerConnection,
        stream_id: int,
        request_info: RequestInfo,
        operation: OperationMetrics,
        received_s: float,
    ) -> None:
        self.connection: ServerConnection | None = connection
        """None once the call has ended."""
        self.stream_id = stream_id
        self.request_info = request_info
        self.operation = operation
        self.received_s = received_s
        """The value of `time.perf_counter` when the request's headers arrived."""
        self.deadline_s: float | None = None
        self.decoder: MessageDecoder | None = None
        self.half_closed = False
        """Whether the client has finished sending."""
        self.headers_sent = False
        """Whether the response headers have been sent."""

        # State of a unary call.
        self.message: bytes | None = None
        """The request message, if it arrived in several frames or its dispatch is deferred."""
        self.held_bytes = 0
        """The size of the request message."""
        self.is_dispatched = False
        """Whether the request has been passed to the service."""

        # State of a streaming call.
        self.handler: StreamHandler | None = None
        self.unsent_streamed_bytes = 0
        """Bytes that were unsent after the connection's last flush, plus those queued since."""
        self.excess_bytes = 0
        """Bytes queued while the unsent data was already above the low-water mark."""
        self.is_paused = False
        """Whether the service has observed backpressure and must be notified with `on_writable`."""

    @property
    def metadata(self) -> Mapping[str, str]:
        return self.request_info.metadata

    @property
    def peer(self) -> str:
        return "" if self.connection is None else self.connection.peer

    @property
    def principal(self) -> Principal:
        return ANONYMOUS if self.connection is None else self.connection.principal

    @property
    def is_done(self) -> bool:
        return self.connection is None

    def reply(self, message: bytes) -> None:
        if self.connection is not None:
            self.connection.reply(self, message)

    def reply_chunked(self, message: ChunkedMessage) -> None:
        if self.connection is not None:
            self.connection.reply_chunked(self, message)

    def fail(self, code: Code, message: str) -> None:
        if self.connection is not None:
            self.connection.fail(self, code, message)

    def send(self, message: bytes) -> None:
        if self.connection is not None:
            self.connection.send(self, message)

    def send_chunked(self, message: ChunkedMessage) -> None:
        if self.connection is not None:
            self.connection.send_chunked(self, message)

    def finish(self) -> None:
        if self.connection is not None:
            self.connection.finish(self)

    def unsent_bytes(self) -> int:
        return 0 if self.connection is None else self.connection.unsent_bytes(self)

    def defer_if_backlogged(self, resume: Callable[[Call], None]) -> bool:
        return self.connection is not None and self.connection.defer_if_backlogged(self, resume)
