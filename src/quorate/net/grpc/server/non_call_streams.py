"""Handles HTTP/2 streams without an active gRPC call: rejected calls, finished calls and ordinary HTTP requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from quorate.net.grpc.server.half_closed_streams import HalfClosedStreams
from quorate.net.grpc.server.http_fallback import HttpFallback
from quorate.net.http1.server import HttpServer
from quorate.net.http2.connection import Http2Connection
from quorate.net.http2.events import RequestReceived

REJECTION_DELAY_S: Final = 0.02
"""A call that is rejected for its headers receives the error when its request ends, or after this delay.

RFC 9113 allows a response before the request is complete, but some clients then hang or hide the response (curl 7.88).
"""


class NonCallStreams:
    """Handles a gRPC connection's HTTP/2 streams that carry a rejected call, a finished call or ordinary HTTP."""

    def __init__(
        self, http2: Http2Connection, half_closed_streams: HalfClosedStreams, schedule_flush: Callable[[], None]
    ) -> None:
        """Create the handler. `schedule_flush` schedules a write of the connection's output."""
        self._http2 = http2
        self._half_closed_streams = half_closed_streams
        self._schedule_flush = schedule_flush
        self._pending_rejections: dict[int, bytes] = {}
        """Encoded error responses that wait for the end of their requests, by stream id."""
        self._http_fallback: HttpFallback | None = None
        """Created for the first request that is not gRPC."""
        self._is_closed = False

    def reject(self, event: RequestReceived, rejection: bytes) -> None:
        """Send the encoded `rejection` when the request ends, or after `REJECTION_DELAY_S` at the latest."""
        self._pending_rejections[event.stream_id] = rejection
        self.on_data(event.stream_id, event.data, event.end_stream)
        if event.stream_id in self._pending_rejections:
            loop = asyncio.get_running_loop()
            loop.call_later(REJECTION_DELAY_S, self._send_rejection, event.stream_id, False)

    def _send_rejection(self, stream_id: int, is_request_complete: bool) -> None:
        rejection = self._pending_rejections.pop(stream_id, None)
        if rejection is not None and not self._is_closed:
            self._http2.send_headers(stream_id, rejection, True)
            if not is_request_complete:
                self._half_closed_streams.add(stream_id)
            self._schedule_flush()

    def forward_to_http(self, event: RequestReceived, http: HttpServer, transport: asyncio.Transport) -> None:
        """Pass a request that is not gRPC to the HTTP server."""
        if self._http_fallback is None:
            self._http_fallback = HttpFallback(
                http, self._http2, transport, self._half_closed_streams, self._schedule_flush
            )
        self._http_fallback.on_request(event)

    def on_data(self, stream_id: int, data: bytes, end_stream: bool) -> None:
        """Pass request data to the HTTP fallback, or discard it if no request expects it."""
        if self._http_fallback is not None and self._http_fallback.on_data(stream_id, data, end_stream):
            return
        self._http2.acknowledge_data(0, len(data))
        if end_stream:
            self._half_closed_streams.discard(stream_id)
            self._send_rejection(stream_id, True)

    def on_reset(self, stream_id: int) -> None:
        """Clean up a stream that was reset by the client or because of a stream error."""
        self._half_closed_streams.discard(stream_id)
        self._pending_rejections.pop(stream_id, None)
        if self._http_fallback is not None:
            self._http_fallback.on_reset(stream_id)

    def on_drained(self, stream_id: int) -> None:
        if self._http_fallback is not None:
            self._http_fallback.on_drained(stream_id)

    def set_write_paused(self, is_paused: bool) -> None:
        """Record whether the socket's write buffer is full."""
        if self._http_fallback is not None:
            self._http_fallback.set_write_paused(is_paused)

    def close(self) -> None:
        """Release all state after the connection is lost."""
        self._is_closed = True
        if self._http_fallback is not None:
            self._http_fallback.close()
            self._http_fallback = None
        # Break the reference cycle with the connection. Otherwise both objects, and all data that the client sent,
        # would stay in memory until the garbage collector runs.
        self._schedule_flush = _do_nothing


def _do_nothing() -> None:
    pass
