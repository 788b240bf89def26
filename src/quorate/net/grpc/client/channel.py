"""A gRPC client on asyncio: one connection, calls of every kind.

It runs on any loop, also on the simulated one.  What happened to a call that failed is told apart as far as it can be:
`NotSentError` means that the server has not looked at it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from quorate.net.grpc.client.connection import ClientConnection, ClientStream, NotSentError
from quorate.net.grpc.headers import CONTENT_TYPE, format_timeout
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http2.headers import encode

if TYPE_CHECKING:
    import ssl

_NEVER_S: Final = float("inf")


class Channel:
    """A connection to one server.  When it is lost, `connect` makes a new one.

    `tls` says whom to trust, and which certificate to show.  It must offer "h2" by ALPN.
    """

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        self._host = host
        self._port = port
        self._authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._tls = tls
        self._metadata: tuple[tuple[str, str], ...] = ()
        self._heads: dict[str, bytes] = {}
        """Header blocks of calls by path, all but the timeout and the call's own metadata."""
        self._timeout: tuple[float | None, bytes] = (None, b"")
        """The last one and its header: most calls have the same."""
        self._connection: ClientConnection | None = None
        self._connecting = asyncio.Lock()

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Sent with every call."""
        return self._metadata

    @metadata.setter
    def metadata(self, metadata: tuple[tuple[str, str], ...]) -> None:
        self._metadata = metadata
        self._heads.clear()

    async def connect(self) -> None:
        """Ready when the server has said its first word.  Raises NotSentError.  No effect where it is connected."""
        async with self._connecting:
            if not self.is_connected:
                self._connection = await self._dial()

    async def _dial(self) -> ClientConnection:
        try:
            transport, connection = await asyncio.get_running_loop().create_connection(
                ClientConnection, self._host, self._port, ssl=self._tls
            )
        except (OSError, UnicodeError) as error:  # the second for "a..b"
            raise NotSentError(Code.UNAVAILABLE, f"no connection to {self._authority}: {error}") from error
        if self._tls is not None and transport.get_extra_info("ssl_object").selected_alpn_protocol() != "h2":
            transport.abort()
            raise NotSentError(Code.UNAVAILABLE, f"{self._authority} does not offer HTTP/2 by TLS")
        try:
            await asyncio.shield(connection.started)
        except BaseException:
            connection.abort()
            raise
        return connection

    @property
    def is_connected(self) -> bool:
        """New calls can be made."""
        return self._connection is not None and self._connection.is_usable

    @property
    def heard_s(self) -> float:
        """When anything came from the server last, in the loop's time; 0 where it is not connected."""
        return 0.0 if self._connection is None else self._connection.heard_s

    async def unary(
        self,
        path: str,
        message: bytes,
        timeout_s: float | None = None,
        metadata: Iterable[tuple[str, str]] = (),
    ) -> bytes:
        """One message, one answer.

        Raises GrpcError: the server's status; UNAVAILABLE where the connection is lost, and as NotSentError where there
        is none; DEADLINE_EXCEEDED after `timeout_s`, as NotSentError where the call waited for others all the time.
        """
        connection = self._usable()
        deadline_s = _NEVER_S if timeout_s is None else connection.now_s() + timeout_s
        while (asked := connection.ask(self._head(path, timeout_s, metadata), message, deadline_s)) is None:
            try:
                await asyncio.wait_for(connection.room(), timeout_s)
            except TimeoutError:
                raise NotSentError(Code.DEADLINE_EXCEEDED, "too many calls are under way") from None
            if timeout_s is not None:
                timeout_s = deadline_s - connection.now_s()
        stream_id, answer = asked
        try:
            return await answer
        except asyncio.CancelledError:
            connection.fail(stream_id, GrpcError(Code.CANCELLED, "cancelled by the client"))
            raise

    def stream(self, path: str, metadata: Iterable[tuple[str, str]] = ()) -> ClientStream:
        """Open a call of any kind.  Raises NotSentError."""
        return self._usable().open(self._head(path, None, metadata))

    def when_ended(self, tell: Callable[[], object]) -> None:
        """Call `tell` once when the present connection takes no more calls: it is lost, or the server wants to stop."""
        if self._connection is not None:
            self._connection.ended.add_done_callback(lambda _: tell())

    async def close(self, patience_s: float = 0.0) -> None:
        """Cancel all calls and close the connection.  It can be connected again.

        Where the server wants to stop, calls under way have `patience_s` to end by themselves.
        """
        connection, self._connection = self._connection, None
        if connection is not None:
            if patience_s and connection.ended.done():
                await asyncio.wait([connection.closed], timeout=patience_s)
            connection.close()
            await asyncio.wait([connection.closed], timeout=1)
            connection.abort()

    def _usable(self) -> ClientConnection:
        if self._connection is None or not self._connection.is_usable:
            raise NotSentError(Code.UNAVAILABLE, f"not connected to {self._authority}")
        return self._connection

    def _head(self, path: str, timeout_s: float | None, metadata: Iterable[tuple[str, str]]) -> bytes:
        head = self._heads.get(path)
        if head is None:
            self._heads[path] = head = encode(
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
            if timeout_s != self._timeout[0]:
                self._timeout = (timeout_s, encode([("grpc-timeout", format_timeout(timeout_s))]))
            head += self._timeout[1]
        return head + encode(metadata) if metadata else head


__all__ = ["Channel", "ClientStream", "NotSentError"]
