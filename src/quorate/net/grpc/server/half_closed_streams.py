"""Keeps a bounded number of streams open after their response is complete, until the client finishes sending.

RFC 9113, section 8.1, allows the server to reset such a stream, but some clients, including curl, then discard the
response. The server therefore lets the client close the stream. It no longer replenishes the stream's flow-control
window, and it resets the oldest stream if there are too many.
"""

from __future__ import annotations

from typing import Final

from quorate.net.http2.connection import Http2Connection
from quorate.net.http2.errors import ErrorCode

MAX_HALF_CLOSED_STREAMS: Final = 100


class HalfClosedStreams:
    """A bounded set of HTTP/2 streams that the gRPC server has responded to while the client is still sending."""

    __slots__ = ("_http2", "_is_draining", "_streams")

    def __init__(self, http2: Http2Connection) -> None:
        self._http2 = http2
        self._streams: dict[int, None] = {}
        self._is_draining = False

    def __len__(self) -> int:
        return len(self._streams)

    def add(self, stream_id: int) -> None:
        """Track a stream whose response is complete, and reset the oldest one if there are too many."""
        self._streams[stream_id] = None
        if self._is_draining:
            self._reset(stream_id)
        elif len(self._streams) > MAX_HALF_CLOSED_STREAMS:
            self._reset(next(iter(self._streams)))

    def discard(self, stream_id: int) -> None:
        """Stop tracking a stream that the client has closed or reset."""
        self._streams.pop(stream_id, None)

    def start_draining(self) -> None:
        """Reset all tracked streams, and reset any later ones immediately."""
        self._is_draining = True
        for stream_id in list(self._streams):
            self._reset(stream_id)

    def _reset(self, stream_id: int) -> None:
        del self._streams[stream_id]
        # A reset would discard the queued response data.
        if not self._http2.queued_bytes(stream_id):
            self._http2.reset(stream_id, ErrorCode.NO_ERROR)
