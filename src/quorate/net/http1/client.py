"""Requests to one server, on connections that are kept for the next ones."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import h11

from quorate.net.http1.fast_path import read_plain_answer, write_head

MAX_ANSWER_BYTES: Final = 64 << 20
READ_BYTES: Final = 1 << 16
CONNECT_LIMIT_S: Final = 3.0
CONTINUE_LIMIT_S: Final = 1.0
"""For a server to say whether it takes a large body."""
NOT_SENT: Final = "nothing was sent"
"""Argument of the CancelledError, which is the context of a time limit's TimeoutError."""
MAX_CONNECTIONS: Final = 100
"""Further requests wait for one."""


@dataclass(frozen=True, slots=True)
class Response:
    """A whole one."""

    status: int
    headers: Mapping[str, str]
    """By names in lower case."""
    body: bytes


class HttpClient:
    """Many requests at a time, each on a connection of its own."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.host = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self.url = f"{'http' if tls is None else 'https'}://{self.host}"
        self._address = (host, port)
        self._tls = tls
        self._idle: list[_Connection] = []
        self._room = asyncio.Semaphore(MAX_CONNECTIONS)

    async def request(self, method: str, path: str, headers: Mapping[str, str], body: bytes = b"") -> Response:
        """Raises OSError, also where the server is lost before the end of its answer, or speaks no HTTP.

        It is a ConnectionRefusedError where nothing was sent.
        """
        async with self._room:
            connection = self._take_idle() or _Connection(*await self._connect())
            try:
                return await connection.exchange(method, path, {"host": self.host, **headers}, body)
            except h11.RemoteProtocolError as error:
                raise ConnectionError(f"{self.host}: {error}") from error
            finally:
                if connection.is_ready:
                    self._idle.append(connection)
                else:
                    connection.close()

    async def probe(self, path: str, headers: Mapping[str, str], limit_s: float) -> Response | None:
        """Send a GET on a new connection, ahead of any queued requests.  Return None if no response comes in time."""
        try:
            async with asyncio.timeout(limit_s):
                connection = _Connection(*await self._connect())
                try:
                    return await connection.exchange("GET", path, {"host": self.host, **headers}, b"")
                finally:
                    connection.close()
        except (OSError, h11.RemoteProtocolError):
            return None

    def _take_idle(self) -> _Connection | None:
        while self._idle:
            connection = self._idle.pop()
            if not connection.is_gone:
                return connection
            connection.close()
        return None

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            async with asyncio.timeout(CONNECT_LIMIT_S):
                return await asyncio.open_connection(*self._address, ssl=self._tls, limit=READ_BYTES)
        except OSError as error:
            raise ConnectionRefusedError(f"no connection: {str(error) or 'no answer'}") from error
        except asyncio.CancelledError as error:
            raise asyncio.CancelledError(NOT_SENT) from error

    async def close(self) -> None:
        idle, self._idle = self._idle, []
        for connection in idle:
            connection.close()
            with contextlib.suppress(OSError):
                await connection.writer.wait_closed()


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        self.is_ready = False
        """For another request."""
        self._reader = reader

    @property
    def is_gone(self) -> bool:
        """The server has closed it meanwhile."""
        return self._reader.at_eof() or self.writer.is_closing()

    def close(self) -> None:
        self.writer.close()

    async def exchange(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> Response:
        self.is_ready = False
        fields = [*headers.items(), ("content-length", str(len(body)))]
        start = f"{method} {path} HTTP/1.1"
        if len(body) <= READ_BYTES:
            self.writer.write(write_head(start, fields) + body)
            data = await self._reader.read(READ_BYTES)
        else:
            self.writer.write(write_head(start, [*fields, ("expect", "100-continue")]))
            data = await self._send_if_wanted(body)
        plain = read_plain_answer(data)
        if plain is not None:
            self.is_ready = True
            return Response(*plain)
        # h11 has to know of the request to read the answer.
        http = h11.Connection(h11.CLIENT)
        for event in (h11.Request(method=method, target=path, headers=fields), h11.Data(data=body), h11.EndOfMessage()):
            http.send(event)
        http.receive_data(data)
        return await self._read(http)

    async def _send_if_wanted(self, body: bytes) -> bytes:
        """What the server answers.  One that refuses a large body closes the connection, and its answer may be lost."""
        data = b""
        with contextlib.suppress(TimeoutError):  # not every server knows this
            async with asyncio.timeout(CONTINUE_LIMIT_S):
                while b"\r\n\r\n" not in data and not self._reader.at_eof():
                    data += await self._reader.read(READ_BYTES)
        head, _, rest = data.partition(b"\r\n\r\n")
        if head and not head.startswith(b"HTTP/1.1 100"):
            return data
        self.writer.write(body)
        return rest or await self._reader.read(READ_BYTES)

    async def _read(self, http: h11.Connection) -> Response:
        status, headers, answer = 0, {}, bytearray()
        while True:
            event = http.next_event()
            if event is h11.NEED_DATA:
                http.receive_data(await self._reader.read(READ_BYTES))
            elif isinstance(event, h11.Response):
                status = event.status_code
                headers = {name.decode("ascii"): value.decode("latin-1") for name, value in event.headers}
            elif isinstance(event, h11.Data):
                answer += event.data
                if len(answer) > MAX_ANSWER_BYTES:
                    raise ConnectionError(f"an answer of more than {MAX_ANSWER_BYTES} bytes")
            elif isinstance(event, h11.EndOfMessage):
                break
            elif isinstance(event, h11.ConnectionClosed):
                raise ConnectionError("the server closed the connection")
        self.is_ready = http.our_state is h11.DONE and http.their_state is h11.DONE
        return Response(status, headers, bytes(answer))
