"""The gRPC client API: unary and streaming calls over one connection to a server.

It runs on any asyncio event loop, including the simulated one. A failed call raises `NotSentError` if the server is
known not to have processed it, which makes it safe to retry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from quorate.common.addresses import join_host_port
from quorate.net.grpc.client.connection import ClientConnection, ClientStream
from quorate.net.grpc.headers import CONTENT_TYPE, format_timeout
from quorate.net.grpc.status import Code, GrpcError, NotSentError
from quorate.net.http2.headers import encode_headers
from quorate.net.resolver import AddressOrder, connect_by_name

if TYPE_CHECKING:
    import ssl

_NO_DEADLINE_S: Final = float("inf")


class Channel:
    """A gRPC client connection to one server. After a disconnect, call `connect` again to reconnect.

    Args:
        host: The server's host name or IP address.
        port: The server's port.
        tls: The trusted CAs and the client certificate, or None for plaintext. It must offer "h2" through ALPN.
        order: Selects the first address to try if the host has several. See `AddressRotation`.

    Example:
        ```python
        channel = Channel("127.0.0.1", 2379)
        await channel.connect()
        response = await channel.unary("/etcdserverpb.KV/Range", request, timeout_s=5)
        await channel.close()
        ```
    """

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None = None, order: AddressOrder = list) -> None:
        self._host = host
        self._port = port
        self._authority = join_host_port(host, port)
        self._tls = tls
        self.order = order
        self._metadata: tuple[tuple[str, str], ...] = ()
        self._header_blocks: dict[str, bytes] = {}
        """Encoded request headers by path, without the timeout and the per-call metadata."""
        self._cached_timeout: tuple[float | None, bytes] = (None, b"")
        """The most recent timeout and its encoded header field. Most calls use the same timeout."""
        self._connection: ClientConnection | None = None
        self._connect_lock = asyncio.Lock()

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Metadata that is sent with every call."""
        return self._metadata

    @metadata.setter
    def metadata(self, metadata: tuple[tuple[str, str], ...]) -> None:
        self._metadata = metadata
        self._header_blocks.clear()

    async def connect(self) -> None:
        """Connect and wait for the server's connection preface. Do nothing if already connected.

        Raises:
            NotSentError: The connection could not be established.
        """
        async with self._connect_lock:
            if not self.is_connected:
                self._connection = await self._dial()

    async def _dial(self) -> ClientConnection:
        connect = partial(asyncio.get_running_loop().create_connection, ClientConnection)
        try:
            transport, connection = await connect_by_name(connect, (self._host, self._port), self._tls, self.order)
        except (OSError, UnicodeError) as error:  # UnicodeError is raised for a host like "a..b"
            raise NotSentError(Code.UNAVAILABLE, f"cannot connect to {self._authority}: {error}") from error
        if self._tls is not None and transport.get_extra_info("ssl_object").selected_alpn_protocol() != "h2":
            transport.abort()
            raise NotSentError(Code.UNAVAILABLE, f"{self._authority} does not offer HTTP/2 over TLS")
        try:
            if not connection.started.done():
                # `shield` would log the failure that `abort` causes after a cancellation.
                await asyncio.wait([connection.started])
            connection.started.result()
        except BaseException:
            connection.abort()
            raise
        return cast(ClientConnection, connection)

    @property
    def is_connected(self) -> bool:
        """Whether new calls can be started."""
        return self._connection is not None and self._connection.is_usable

    @property
    def is_open(self) -> bool:
        """Whether calls in flight can still finish, which they can after the server has sent GOAWAY."""
        return self._connection is not None and not self._connection.closed.done()

    @property
    def last_activity_s(self) -> float:
        """Event loop time at which the server last sent data or received part of an upload, or 0 if not connected."""
        return 0.0 if self._connection is None else self._connection.last_activity_s

    async def unary(
        self,
        path: str,
        message: bytes,
        timeout_s: float | None = None,
        metadata: Iterable[tuple[str, str]] = (),
    ) -> bytes:
        """Send one request message and return the response message.

        Args:
            path: The method, as `/package.Service/Method`.
            message: The serialized request.
            timeout_s: Seconds until the call's deadline, or None for no deadline.
            metadata: Header fields to send in addition to the channel's `metadata`.

        Raises:
            NotSentError: The server did not process the call. The code is UNAVAILABLE if there is no connection, and
                DEADLINE_EXCEEDED if the timeout expired while the call waited for a free stream.
            GrpcError: The server returned an error status, the connection was lost (UNAVAILABLE), or the timeout
                expired (DEADLINE_EXCEEDED).
        """
        connection = self._require_connection()
        deadline_s = _NO_DEADLINE_S if timeout_s is None else connection.now_s() + timeout_s
        while (
            started_call := connection.start_unary(self._header_block(path, timeout_s, metadata), message, deadline_s)
        ) is None:
            try:
                await asyncio.wait_for(connection.wait_for_free_stream(), timeout_s)
            except TimeoutError:
                raise NotSentError(Code.DEADLINE_EXCEEDED, "too many calls are in flight") from None
            if timeout_s is not None:
                timeout_s = deadline_s - connection.now_s()
        stream_id, response = started_call
        try:
            return await response
        except asyncio.CancelledError:
            connection.fail(stream_id, GrpcError(Code.CANCELLED, "cancelled by the client"))
            raise

    def stream(self, path: str, metadata: Iterable[tuple[str, str]] = ()) -> ClientStream:
        """Start a call of any type and return its stream. Raise `NotSentError` if no stream can be opened."""
        return self._require_connection().open_stream(self._header_block(path, None, metadata))

    def add_shutdown_callback(self, callback: Callable[[], object]) -> None:
        """Call `callback` once when the current connection is lost or the server sends GOAWAY."""
        if self._connection is not None:
            self._connection.shutting_down.add_done_callback(lambda _: callback())

    def abort(self) -> None:
        """Like `close`, but do not wait for buffered data to be sent."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
            connection.abort()

    async def close(self) -> None:
        """Cancel all calls and close the connection. The channel can be connected again afterwards."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
            await asyncio.wait([connection.closed], timeout=1)
            connection.abort()

    def _require_connection(self) -> ClientConnection:
        if self._connection is None or not self._connection.is_usable:
            raise NotSentError(Code.UNAVAILABLE, f"not connected to {self._authority}")
        return self._connection

    def _header_block(self, path: str, timeout_s: float | None, metadata: Iterable[tuple[str, str]]) -> bytes:
        block = self._header_blocks.get(path)
        if block is None:
            self._header_blocks[path] = block = encode_headers(
                [
                    (":method", "POST"),
                    (":scheme", "http" if self._tls is None else "https"),
                    (":path", path),
                    (":authority", self._authority),
                    ("te", "trailers"),
                    ("content-type", CONTENT_TYPE),
                    *self._metadata,
                ]
            )
        if timeout_s is not None:
            if timeout_s != self._cached_timeout[0]:
                self._cached_timeout = (timeout_s, encode_headers([("grpc-timeout", format_timeout(timeout_s))]))
            block += self._cached_timeout[1]
        return block + encode_headers(metadata) if metadata else block


__all__ = ["Channel", "ClientStream"]
