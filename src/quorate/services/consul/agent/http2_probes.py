"""The exchanges of gRPC and H2PING checks, on a connection that `probes` has opened.

The two messages of `grpc.health.v1` have one field each. They are handled by hand, because importing protobuf would add
many megabytes to every client agent.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from quorate.net.grpc.framing import MessageDecoder, encode_message
from quorate.net.grpc.headers import CONTENT_TYPE, code_from_http_status, decode_status_message, parse_status
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http2 import events
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits

MAX_RECEIVED_BYTES: Final = 32 << 10
"""This is less than a flow-control window. It also bounds the acknowledgements that a target can cause."""
PIECE_BYTES: Final = 1 << 10
MAX_SERVICE_BYTES: Final = (1 << 14) - 1
"""The largest length that fits a varint of two bytes."""
_LIMITS: Final = Http2Limits(max_header_list_bytes=8 << 10, max_block_bytes=8 << 10)
_SERVING_STATUSES: Final = ("UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN")
_PING: Final = b"h2 check"


class Http2Exchange:
    """One exchange with an untrusted target. It raises `ConnectionError` if the target breaks the protocol."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, charge: Callable[[int], Awaitable[None]]
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._charge = charge
        self._connection = Http2Connection(Role.CLIENT, _LIMITS)
        self._events: deque[events.Event] = deque()
        self._received_bytes = 0

    async def ping(self) -> None:
        """Send a PING, and wait for its acknowledgement."""
        self._connection.ping(_PING)
        while await self._next_event() != events.PingAcknowledged(_PING):
            pass

    async def check_health(self, scheme: str, authority: str, service: str) -> str:
        """Return the serving status of a service, or of the server if the name is empty. May raise `GrpcError`."""
        headers = [
            (":method", "POST"),
            (":scheme", scheme),
            (":authority", authority),
            (":path", "/grpc.health.v1.Health/Check"),
            ("content-type", CONTENT_TYPE),
            ("te", "trailers"),
            ("user-agent", "Consul Health Check"),
        ]
        self._connection.send_request(encode_headers(headers), encode_message(_encode_request(service)))
        message = await self._read_response()
        status = message[1] if len(message) > 1 and message[0] == 0x08 else 0  # Encoders write field 1 first.
        return _SERVING_STATUSES[status] if status < len(_SERVING_STATUSES) else str(status)

    async def _read_response(self) -> bytes:
        decoder = MessageDecoder(MAX_RECEIVED_BYTES)
        messages: list[bytes] = []
        while True:
            match await self._next_event():
                case events.ResponseReceived(headers=headers) if headers.status != "200":
                    raise GrpcError(code_from_http_status(headers.status), f"unexpected HTTP status {headers.status}")
                case events.DataReceived(end_stream=True):
                    raise GrpcError(Code.INTERNAL, "the response has no trailers")
                case events.DataReceived(data=data):
                    messages += decoder.feed(data)
                case (
                    events.TrailersReceived(headers=headers) | events.ResponseReceived(headers=headers, end_stream=True)
                ):
                    break
        trailers = dict(headers.fields)
        if (code := parse_status(trailers.get("grpc-status", ""))) is not Code.OK:
            raise GrpcError(code, decode_status_message(trailers.get("grpc-message", "")))
        if len(messages) != 1 or decoder.buffered_bytes:
            raise GrpcError(Code.INTERNAL, "expected exactly one message in the response")
        return messages[0]

    async def _next_event(self) -> events.Event:
        while not self._events:
            if not self._writer.is_closing():  # uvloop would raise `RuntimeError`.
                self._writer.write(self._connection.take_output())
            if not (data := await self._reader.read(PIECE_BYTES)):
                raise ConnectionError("the target closed the connection")
            self._received_bytes += len(data)
            if self._received_bytes > MAX_RECEIVED_BYTES:
                raise ConnectionError(f"the response has more than {MAX_RECEIVED_BYTES} bytes")
            await self._charge(len(data))  # Each byte can be a header field.
            self._events += self._connection.receive(data, asyncio.get_running_loop().time())
        event = self._events.popleft()
        if isinstance(event, events.ConnectionFailed):
            raise ConnectionError(f"invalid HTTP/2: {event.reason}")
        if isinstance(event, events.StreamReset):
            raise ConnectionError(f"the stream was reset with HTTP/2 error code {event.code}")
        return event


def _encode_request(service: str) -> bytes:
    name = service.encode()
    if (size := len(name)) > MAX_SERVICE_BYTES:
        raise ValueError(f"a service name has at most {MAX_SERVICE_BYTES} bytes")
    length = [size] if size < 0x80 else [size & 0x7F | 0x80, size >> 7]
    return bytes([0x0A, *length]) + name if name else b""
