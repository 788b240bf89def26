"""The callback-based interface between the gRPC server and its services: calls, stream handlers and server options.

Handlers are plain callbacks, not coroutines. A handler receives the serialized request and responds through its `Call`,
either before it returns or later, but always on the event loop's thread. A batch of requests therefore creates no
tasks. All responses produced in one event loop iteration are sent in a single write at the end of that iteration.

Example:
    ```python
    methods = {
        "/etcdserverpb.KV/Put": Unary(frontend.put),  # put(call, message)
        "/etcdserverpb.Watch/Watch": Streaming(frontend.open_watch),  # open_watch(call) -> StreamHandler
    }
    server = GrpcServer(methods, ServerOptions())
    await server.start(host, port)
    ```
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

from quorate.common.security.principal import Principal
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.status import Code
from quorate.net.server.request_metrics import RequestMetrics


class Call(Protocol):
    """The interface through which a gRPC service reads one call's metadata and sends its response or error.

    Responses are discarded once the call has ended, for example because it was cancelled or the connection was lost.
    The server automatically ends a call with DEADLINE_EXCEEDED when its deadline passes.

    Example:
        ```python
        def echo(call: Call, message: bytes) -> None:
            if message:
                call.reply(message)
            else:
                call.fail(Code.INVALID_ARGUMENT, "the message is empty")
        ```
    """

    @property
    def metadata(self) -> Mapping[str, str]:
        """The request headers, without HTTP/2's own. Names are lowercase, and repeated values are joined with ", "."""
        ...

    @property
    def peer(self) -> str:
        """The client's address, which identifies its connection. It is empty once the call has ended."""
        ...

    @property
    def principal(self) -> Principal:
        """The client's identity as established by its connection, or `ANONYMOUS` once the call has ended."""
        ...

    @property
    def is_done(self) -> bool: ...

    def reply(self, message: bytes) -> None:
        """Respond to a unary call with one message and status OK."""
        ...

    def reply_chunked(self, message: ChunkedMessage) -> None:
        """Respond like `reply`, with a message of any size that is encoded and sent as the client reads it."""
        ...

    def fail(self, code: Code, message: str) -> None:
        """End a unary or streaming call with an error status."""
        ...

    def send(self, message: bytes) -> None:
        """Send one message of a streaming response."""
        ...

    def send_chunked(self, message: ChunkedMessage) -> None:
        """Send a message of any size like `send`. Later messages and the call's status follow it in order."""
        ...

    def finish(self) -> None:
        """End a streaming response with status OK."""
        ...

    def unsent_bytes(self) -> int:
        """Return the number of response bytes that are blocked by HTTP/2 flow control or by a full socket buffer.

        If the connection as a whole has more than `ServerOptions.max_unread_bytes` unsent, return that total instead.
        """
        ...

    def defer_if_backlogged(self, resume: Callable[[Call], None]) -> bool:
        """Defer a call's response if its client has too many unread responses.

        Args:
            resume: Called with this call after the client has caught up, unless the call ends first. It should call
                this method again.

        Returns:
            True if the connection has more than `ServerOptions.max_unread_bytes` unsent. Only then is `resume`
            registered.
        """
        ...


class StreamHandler(Protocol):
    """The callbacks that a gRPC service implements to receive the messages and state changes of a streaming call."""

    def on_message(self, message: bytes) -> None:
        """Handle one request message from the client."""
        ...

    def on_half_close(self) -> None:
        """Handle the end of the request stream. The response stream may continue."""
        ...

    def on_writable(self) -> None:
        """Resume sending after `Call.unsent_bytes` last returned more than `ServerOptions.low_water_bytes`."""
        ...

    def on_close(self) -> None:
        """Release the call's resources. The server calls this exactly once, however the call ended."""
        ...


@dataclass(slots=True)
class UnaryMethod:
    """The server's handler for a gRPC method with one request message and one response message.

    `handle(call, message)` responds with `Call.reply` or `Call.fail`, either immediately or later. It may be
    replaced at any time, so read it only once the request is complete.
    """

    handle: Callable[[Call, bytes], None]


@dataclass(frozen=True, slots=True)
class StreamingMethod:
    """The server's handler for a gRPC method with a streaming request, a streaming response or both.

    `open(call)` is called when the request headers arrive, and returns the handler for the call's events.
    """

    open: Callable[[Call], StreamHandler]


Method: TypeAlias = UnaryMethod | StreamingMethod


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """Limits and timeouts of a gRPC server. Sizes are in bytes and times are in seconds."""

    max_message_bytes: int = 2 << 20
    """A larger request message ends its call with RESOURCE_EXHAUSTED and the same error text as in grpc-go."""
    max_connections: int = 10_000
    max_streams: int = 1_000
    """Maximum number of concurrent streams per connection."""
    low_water_bytes: int = 64 << 10
    """A streaming response with more unsent data than this should pause until `StreamHandler.on_writable`."""
    max_unread_bytes: int = 4 << 20
    """While a connection has more unsent data than this, its unary requests are deferred and its streaming responses
    should pause. The connection is closed if services stream this much more to calls that should have paused.
    """
    handshake_timeout_s: float = 10.0
    """Time allowed from connecting (and the TLS handshake) until the HTTP/2 connection preface is complete."""
    drain_timeout_s: float = 5.0
    """How long `GrpcServer.stop` waits for in-flight unary calls after sending GOAWAY."""
    metrics: RequestMetrics = field(default_factory=RequestMetrics)
    """The server records the duration and the status of every call here."""
