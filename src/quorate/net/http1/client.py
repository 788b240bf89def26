"""A small HTTP/1.1 client for one server, with a pool of persistent connections."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Final

import h11
import msgspec

from quorate.common.addresses import join_host_port
from quorate.net.failover import AbandonedError
from quorate.net.http1.cluster_check import CLUSTER_HEADER, CLUSTER_PATH, WrongClusterError
from quorate.net.http1.fast_path import encode_head, parse_simple_response
from quorate.net.http1.messages import is_connection_refusal
from quorate.net.resolver import AddressRotation, connect_by_name

MAX_RESPONSE_BYTES: Final = 64 << 20
READ_BYTES: Final = 1 << 16
CONNECT_TIMEOUT_S: Final = 3.0
CONTINUE_TIMEOUT_S: Final = 1.0
"""How long to wait for 100 (Continue) before sending a large body anyway."""
NOT_SENT: Final = "nothing was sent"
"""The argument of a `CancelledError` raised before the request was sent. After a timeout, that error is the
`TimeoutError`'s context.
"""
MAX_CONNECTIONS: Final = 100
"""Further requests wait for a free connection."""


class EmptyResponseError(ConnectionError):
    """The server closed the connection before the first byte of a response. It may have executed the request."""


class ServerBusyError(ConnectionRefusedError):
    """The server works, but has no room for another connection."""


class ClientResponse(msgspec.Struct, frozen=True, gc=False):
    """A complete HTTP response as received by `HttpClient`."""

    status: int
    headers: Mapping[str, str]
    """Header fields by lowercase name."""
    body: bytes


def is_proxy_error(response: ClientResponse) -> bool:
    """Return whether a response appears to come from a reverse proxy that cannot reach its node."""
    return (
        response.status in (502, 503, 504)
        and response.headers.get("content-type") != "application/problem+json"
        and not is_connection_refusal(response.status, response.body)
    )


def was_sent(error: Exception) -> bool:
    """Return whether a request that failed with this error may have reached the server."""
    # The context of any other error may be the cancellation of an earlier request, which the caller is handling.
    is_interruption = isinstance(error, TimeoutError | AbandonedError) and error.errno is None
    was_connected = not is_interruption or error.__context__ is None or NOT_SENT not in error.__context__.args
    return was_connected and not isinstance(error, ConnectionRefusedError)


class HttpClient:
    """Sends concurrent HTTP/1.1 requests to one server, each on its own pooled connection."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.host = join_host_port(host, port)
        self.url = f"{'http' if tls is None else 'https'}://{self.host}"
        self._address = (host, port)
        self._tls = tls
        self._idle: list[BaseConnection] = []
        self._connection_slots = asyncio.Semaphore(MAX_CONNECTIONS)
        self.last_received_s = float("-inf")
        """The loop time at which data last arrived from the server. An error of a proxy resets it."""
        self.addresses = AddressRotation()
        self.cluster_id = ""
        """If this is set, a request to any other cluster raises `WrongClusterError`."""
        self.is_discovered = False
        """Whether a server has named this address. Each new connection must then confirm `cluster_id` first."""

    def may_refer_to(self, url: str) -> bool:
        """Return whether a client may use a URL that this server names, which must not be a downgrade from TLS.

        Behind a proxy that terminates TLS, nodes name their plaintext listeners unless they advertise the proxy.
        """
        return self._tls is None or url.startswith("https://")

    async def request(
        self,
        method: str,
        path: str,
        headers: Mapping[str, str],
        body: bytes = b"",
        on_data: Callable[[bytes], object] | None = None,
    ) -> ClientResponse:
        """Send a request and return the complete response. For `on_data`, see `BaseConnection.exchange`.

        Raises:
            ConnectionRefusedError: No connection could be established, so nothing was sent.
            OSError: The connection failed before the response was complete, or the response is not valid HTTP.
        """
        async with self._connection_slot():
            return await self._exchange(await self.acquire(), method, path, headers, body, on_data)

    def _connection_slot(self) -> contextlib.AbstractAsyncContextManager[None]:
        return self._connection_slots

    async def probe(self, path: str, headers: Mapping[str, str]) -> ClientResponse:
        """Send a GET ahead of any queued requests. Raises `OSError` only if a new connection fails too."""
        if (connection := self._take_idle()) is not None:
            try:
                return await self._exchange(connection, "GET", path, headers, b"", None)
            except OSError:
                self.close_idle()
        return await self._exchange(await self.acquire(), "GET", path, headers, b"", None)

    async def _exchange(
        self,
        connection: BaseConnection,
        method: str,
        path: str,
        headers: Mapping[str, str],
        body: bytes,
        on_data: Callable[[bytes], object] | None,
    ) -> ClientResponse:
        try:
            response = await connection.exchange(method, path, {"host": self.host, **headers}, body, on_data)
            if is_proxy_error(response):
                self.last_received_s = float("-inf")
            return response
        except h11.RemoteProtocolError as error:
            raise ConnectionError(f"{self.host}: {error}") from error
        finally:
            self.release(connection)

    async def acquire(self) -> BaseConnection:
        """Return an idle or new connection, however many are in use. Raises `ConnectionRefusedError`."""
        return self._take_idle() or await self._connect()

    def release(self, connection: BaseConnection) -> None:
        """Keep a connection for another request, or close it."""
        if connection.is_reusable and len(self._idle) < MAX_CONNECTIONS:
            self._idle.append(connection)
        else:
            connection.close()

    def close_idle(self) -> None:
        while (connection := self._pop_idle()) is not None:
            connection.abort()

    def _pop_idle(self) -> BaseConnection | None:
        try:
            return self._idle.pop()  # A single step, because two threads use an `InlineHttpClient`.
        except IndexError:
            return None

    def _on_received(self) -> None:
        self.last_received_s = asyncio.get_running_loop().time()

    def _take_idle(self) -> BaseConnection | None:
        while (connection := self._pop_idle()) is not None:
            if not connection.is_closed and connection.cluster_id in ("", self.cluster_id):
                connection.cluster_id = self.cluster_id
                return connection
            connection.close()
        return None

    async def _connect(self) -> BaseConnection:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                connection = await self._open_connection()
            connection.cluster_id = self.cluster_id
            try:
                if self.is_discovered and self.cluster_id and not await connection.confirm_cluster(self.host):
                    raise ConnectionError(f"the server did not confirm its cluster in response to GET {CLUSTER_PATH}")
            except BaseException:
                connection.abort()
                raise
            return connection
        except WrongClusterError, ServerBusyError:
            raise
        except (OSError, h11.RemoteProtocolError, UnicodeError) as error:  # A host like "a..b" causes UnicodeError.
            raise ConnectionRefusedError(f"cannot connect: {str(error) or 'timed out'}") from error
        except asyncio.CancelledError as error:
            raise asyncio.CancelledError(NOT_SENT) from error

    async def _open_connection(self) -> BaseConnection:
        connect = partial(asyncio.open_connection, limit=READ_BYTES)
        reader, writer = await connect_by_name(connect, self._address, self._tls, self.addresses.current_order())
        return HttpConnection(reader, writer, on_received=self._on_received)

    async def close(self) -> None:
        """Close the idle connections. This aborts them, because closing TLS waits for a server that may be silent."""
        idle = [*self._idle]
        self.close_idle()
        for connection in idle:
            if isinstance(connection, HttpConnection):
                with contextlib.suppress(OSError):
                    await connection.writer.wait_closed()


class BaseConnection(ABC):
    """One persistent HTTP/1.1 client connection, which carries one request at a time. A subclass does the I/O."""

    def __init__(self, max_body_bytes: int, truncate: bool, on_received: Callable[[], None]) -> None:
        """A body that exceeds `max_body_bytes` or breaks off is an error. With `truncate`, its start is returned."""
        self.is_reusable = False
        """Whether the connection can carry another request."""
        self.cluster_id = ""
        """If this is set, each request names it, and raises `WrongClusterError` if another cluster responds."""
        self._max_body_bytes = max_body_bytes
        self._truncate = truncate
        self._on_received = on_received
        self._paused_parser: h11.Connection | None = None

    @property
    def is_paused(self) -> bool:
        """Whether the last response has more body, which `read_more` returns."""
        return self._paused_parser is not None

    async def read_more(self) -> bytes:
        """Return the next part of a paused response. Raises `OSError` or `h11.RemoteProtocolError`."""
        parser, self._paused_parser = self._paused_parser, None
        assert parser is not None
        return (await self._read_response(parser, None, READ_BYTES)).body

    @property
    @abstractmethod
    def is_closed(self) -> bool:
        """Whether this idle connection has been closed, typically by the server."""

    @abstractmethod
    def close(self) -> None: ...

    def abort(self) -> None:
        """Close the connection without waiting for the server."""
        self.close()

    @abstractmethod
    def _write(self, data: bytes) -> None:
        """Send the data, at the latest during the next `_receive`."""

    @abstractmethod
    async def _receive(self) -> bytes:
        """Return the next bytes from the server, or none if it has closed the connection."""

    async def confirm_cluster(self, host: str) -> bool:
        """Ask without credentials whether the next request will reach `cluster_id`. Raises like `exchange`."""
        response = await self.exchange("GET", CLUSTER_PATH, {"host": host}, b"")
        if is_connection_refusal(response.status, response.body):
            raise ServerBusyError(response.body.decode("utf-8", "replace").strip())
        return self.is_reusable and bool(self.cluster_id) and response.headers.get(CLUSTER_HEADER) == self.cluster_id

    async def exchange(
        self,
        method: str,
        path: str,
        headers: Mapping[str, str],
        body: bytes,
        on_data: Callable[[bytes], object] | None = None,
        pause_bytes: int | None = None,
    ) -> ClientResponse:
        """Send one request and return its response, and set `is_reusable` accordingly.

        If the status is 200, `on_data` receives the body in chunks, without a size limit, and none is returned.
        Alternatively, this returns as soon as it has `pause_bytes` of such a body, and sets `is_paused`.
        """
        self.is_reusable = False
        fields = [*headers.items()]
        if self.cluster_id:
            fields.append((CLUSTER_HEADER, self.cluster_id))
        if body or method not in ("GET", "HEAD"):  # Some servers refuse these with a length (RFC 9110, section 8.6).
            fields.append(("content-length", str(len(body))))
        request_line = f"{method} {path} HTTP/1.1"
        if len(body) <= READ_BYTES:
            self._write(encode_head(request_line, fields) + body)
            data = await self._read()
        else:
            self._write(encode_head(request_line, [*fields, ("expect", "100-continue")]))
            data = await self._send_body_after_continue(body)
        if not data:
            raise EmptyResponseError("the server closed the connection")
        parsed = parse_simple_response(data)
        if parsed is not None:
            response = ClientResponse(*parsed)
            self.is_reusable = response.headers.get("connection", "").lower() != "close"
            if on_data is not None and response.status == 200:
                on_data(response.body)
                return ClientResponse(response.status, response.headers, b"")
            return self._require_own_cluster(response)
        # h11 can only parse the response if it has seen the request.
        parser = h11.Connection(h11.CLIENT, max_incomplete_event_size=READ_BYTES)
        relevant = tuple([field for field in fields if field[0].lower() in ("connection", "upgrade")])
        for event in _minimal_request(method, relevant):
            parser.send(event)
        parser.receive_data(data)
        return self._require_own_cluster(await self._read_response(parser, on_data, pause_bytes))

    def _require_own_cluster(self, response: ClientResponse) -> ClientResponse:
        if response.status == 421 and self.cluster_id and (other_id := response.headers.get(CLUSTER_HEADER)):
            self.is_reusable = False
            raise WrongClusterError(other_id, self.cluster_id)
        return response

    async def _read(self) -> bytes:
        if data := await self._receive():
            self._on_received()
        return data

    async def _send_body_after_continue(self, body: bytes) -> bytes:
        """Send `body` unless the server rejects it first, and return the first bytes of the final response.

        A server that rejects a large body closes the connection. If the client were still sending, the response could
        be lost.
        """
        data = b""
        with contextlib.suppress(TimeoutError):  # Not every server supports `Expect`.
            async with asyncio.timeout(CONTINUE_TIMEOUT_S):
                while b"\r\n\r\n" not in data and (more := await self._read()):
                    data += more
        head, _, rest = data.partition(b"\r\n\r\n")
        if head and not head.startswith(b"HTTP/1.1 100"):
            return data
        self._write(body)
        return rest or await self._read()

    async def _read_response(
        self, parser: h11.Connection, on_data: Callable[[bytes], object] | None, pause_bytes: int | None
    ) -> ClientResponse:
        status, headers, body = 0, {}, bytearray()
        while True:
            try:
                while (event := parser.next_event()) is h11.NEED_DATA:
                    parser.receive_data(await self._read())
            except h11.RemoteProtocolError, ConnectionResetError:
                if not (status and self._truncate):
                    raise
                break
            if isinstance(event, h11.Response):
                status = event.status_code
                headers = {name.decode("ascii"): value.decode("latin-1") for name, value in event.headers}
            elif isinstance(event, h11.Data) and on_data is not None and status == 200:
                on_data(bytes(event.data))
            elif isinstance(event, h11.Data):
                body += event.data
                if pause_bytes is not None and len(body) >= pause_bytes and status in (0, 200):
                    self._paused_parser = parser
                    break
                if len(body) > self._max_body_bytes:
                    if self._truncate:
                        break
                    raise ConnectionError(f"the response is larger than {self._max_body_bytes} bytes")
            elif isinstance(event, h11.EndOfMessage):
                break
            elif isinstance(event, h11.ConnectionClosed):
                raise ConnectionError("the server closed the connection")
            elif event is h11.PAUSED:
                raise ConnectionError("the server switched to another protocol")
        self.is_reusable = parser.our_state is h11.DONE and parser.their_state is h11.DONE
        return ClientResponse(status, headers, bytes(body))


class HttpConnection(BaseConnection):
    """A connection over asyncio's streams."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        max_body_bytes: int = MAX_RESPONSE_BYTES,
        *,
        truncate: bool = False,
        on_received: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(max_body_bytes, truncate, on_received)
        self._reader = reader
        self.writer = writer

    @property
    def is_closed(self) -> bool:
        return self._reader.at_eof() or self.writer.is_closing()

    def close(self) -> None:
        self.writer.close()

    def abort(self) -> None:
        self.writer.transport.abort()

    def _write(self, data: bytes) -> None:
        self.writer.write(data)

    async def _receive(self) -> bytes:
        return await self._reader.read(READ_BYTES)


@lru_cache(maxsize=16)
def _minimal_request(method: str, fields: tuple[tuple[str, str], ...]) -> tuple[h11.Request, h11.EndOfMessage]:
    """Return the parts of a request that affect how h11 parses the response. Validating every header is slow."""
    headers = [(b"host", b"-"), *[(name.encode(), value.encode("latin-1")) for name, value in fields]]
    return h11.Request(method=method, target="/", headers=headers), h11.EndOfMessage()
