"""Streams of a connection that are no calls, or no more: refused ones, and requests that are no gRPC."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from quorate.net.grpc.server.half_closed_streams import Lingering
from quorate.net.grpc.server.http_fallback import PlainRequests
from quorate.net.http1.server import HttpServer
from quorate.net.http2.connection import Connection
from quorate.net.http2.events import RequestReceived

REFUSAL_PATIENCE_S: Final = 0.02
"""A call that is refused for its headers is told so when its request ends, or after this long.

An answer in the middle of a request is right by the RFC, and there are clients that hang or hide it (curl 7.88).
"""


class NoCalls:
    """Those of one connection."""

    def __init__(self, http2: Connection, lingering: Lingering, schedule: Callable[[], None]) -> None:
        """`schedule`: have the output written."""
        self._http2 = http2
        self._lingering = lingering
        self._schedule = schedule
        self._refused: dict[int, bytes] = {}
        """Streams that are refused -> the answer, which waits for the end of the request."""
        self._plain: PlainRequests | None = None
        """Once there was one."""
        self._is_closed = False

    def refuse(self, event: RequestReceived, refusal: bytes) -> None:
        self._refused[event.stream_id] = refusal
        self.body(event.stream_id, event.data, event.end_stream)
        if event.stream_id in self._refused:
            loop = asyncio.get_running_loop()
            loop.call_later(REFUSAL_PATIENCE_S, self._answer_refused, event.stream_id, False)

    def _answer_refused(self, stream_id: int, has_ended: bool) -> None:
        refusal = self._refused.pop(stream_id, None)
        if refusal is not None and not self._is_closed:
            self._http2.send_headers(stream_id, refusal, True)
            if not has_ended:
                self._lingering.add(stream_id)
            self._schedule()

    def take_plain(self, event: RequestReceived, http: HttpServer, transport: asyncio.Transport) -> None:
        """A request that is no gRPC."""
        if self._plain is None:
            self._plain = PlainRequests(http, self._http2, transport, self._lingering, self._schedule)
        self._plain.begin(event)

    def body(self, stream_id: int, data: bytes, end_stream: bool) -> None:
        """A part of a request's."""
        if self._plain is not None and self._plain.part(stream_id, data, end_stream):
            return
        self._http2.consumed(0, len(data))
        if end_stream:
            self._lingering.ended(stream_id)
            self._answer_refused(stream_id, True)

    def reset(self, stream_id: int) -> None:
        """By the client, or for what it has sent."""
        self._lingering.ended(stream_id)
        self._refused.pop(stream_id, None)
        if self._plain is not None:
            self._plain.end(stream_id)

    def drained(self, stream_id: int) -> None:
        if self._plain is not None:
            self._plain.drain(stream_id)

    def pause(self, is_paused: bool) -> None:
        """The socket takes no more, or takes something again."""
        if self._plain is not None:
            self._plain.pause(is_paused)

    def close(self) -> None:
        """The connection is lost."""
        self._is_closed = True
        if self._plain is not None:
            self._plain.close()
            self._plain = None
        # The connection refers to this, and `_schedule` to the connection: only the garbage collector would free them,
        # much later, and with all that the client has sent.
        self._schedule = _do_nothing


def _do_nothing() -> None:
    pass
