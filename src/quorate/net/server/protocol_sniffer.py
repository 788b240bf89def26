"""Reads the first bytes of each new connection to distinguish HTTP/2 from HTTP/1.1.

A thousand connections may send their first bytes in the same event loop iteration, so the first read is small and goes
through the input scheduler.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, cast

from quorate.common.forks import release_connection_in_child
from quorate.common.runtime.fair_share import ClientId, FairShare, host_of
from quorate.net.server.connection_budget import ConnectionShare
from quorate.net.server.input_scheduler import InputScheduler, Stage

HTTP2_PREFIX: Final = b"PRI"
"""The HTTP/2 connection preface starts with these bytes, and no supported HTTP/1.1 request does."""
MAX_PENDING_CONNECTIONS: Final = 1_000
"""Above this number, the oldest connection of the host with the most is dropped, so that idle connections cannot lock
out other clients.
"""
MIN_PENDING_CONNECTIONS: Final = 16
"""This many connections may wait even while the listener is full, because they may be entitled to evict others."""
FIRST_READ_BYTES: Final = 4 << 10
"""Size of the first read. The event loop would otherwise read up to 256 KB, which takes 0.2 ms."""


class ProtocolSniffer:
    """Holds a listener's new connections until their first bytes reveal whether they use HTTP/2 or HTTP/1.1."""

    def __init__(
        self,
        on_detected: Callable[[asyncio.Transport, bytes], None],
        share: ConnectionShare,
        max_connections: int,
        timeout_s: float,
        input_scheduler: InputScheduler,
        on_dropped: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the sniffer.

        Args:
            on_detected: Takes over a connection, given its transport and the bytes read so far.
            share: The listener's other connections.
            max_connections: The listener's configured limit.
            timeout_s: Seconds to wait for a connection's first bytes.
            input_scheduler: Schedules the processing of those bytes.
            on_dropped: Called when a connection is dropped to make room.
        """
        self.on_detected = on_detected
        self.timeout_s = timeout_s
        self.input_scheduler = input_scheduler
        self.buffer = bytearray(FIRST_READ_BYTES)
        """All connections share this read buffer, because its content is copied immediately."""
        self.pending: FairShare[_PendingConnection] = FairShare()
        """Connections whose protocol is still unknown."""
        self._share = share
        self._max_connections = max_connections
        self._on_dropped = on_dropped

    def create_protocol(self) -> asyncio.Protocol:
        """Return the protocol for a new connection. Pass this method to `loop.create_server`."""
        return cast(asyncio.Protocol, _PendingConnection(self))

    def register(self, connection: _PendingConnection, host: str) -> None:
        self.pending.add(connection, ClientId("", host))
        limit = self._share.limit(self._max_connections)
        max_pending = min(MAX_PENDING_CONNECTIONS, limit, max(MIN_PENDING_CONNECTIONS, limit - self._share.count()))
        if len(self.pending) > max_pending and (victim := self.pending.oldest_anonymous()) is not None:
            if len(self.pending) + self._share.count() > limit:
                self._share.on_overflow(limit)
            self._on_dropped()
            victim.drop()

    def close(self) -> None:
        for connection in list(self.pending.holders()):
            connection.drop()


class _PendingConnection(asyncio.BufferedProtocol):
    """A temporary protocol that buffers a connection's first bytes until its HTTP version is known.

    The event loop uses it as a `BufferedProtocol`, while the TLS layer calls `data_received` as on a plain `Protocol`.
    """

    __slots__ = ("_initial_data", "_sniffer", "_timeout_timer", "_transport", "has_queued_input")

    def __init__(self, sniffer: ProtocolSniffer) -> None:
        self.has_queued_input = False
        """Whether received input is queued in the `InputScheduler`."""
        self._sniffer = sniffer
        self._initial_data = b""
        self._transport: asyncio.Transport
        self._timeout_timer: asyncio.TimerHandle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        release_connection_in_child(transport)
        self._timeout_timer = asyncio.get_running_loop().call_later(self._sniffer.timeout_s, self.drop)
        self._sniffer.register(self, host_of(transport.get_extra_info("peername")))

    def connection_lost(self, exc: Exception | None) -> None:
        self._unregister()

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._sniffer.buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(self._sniffer.buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        if self._sniffer.input_scheduler.admit(self, data, Stage.FIRST_BYTES):
            self.process_input(data)

    def process_input(self, data: bytes) -> None:
        self._initial_data += data
        if self.has_queued_input:
            return
        if len(self._initial_data) >= len(HTTP2_PREFIX) or not HTTP2_PREFIX.startswith(self._initial_data):
            self._unregister()
            # Pause and resume, because the event loop reads differently for the next protocol, which is not buffered.
            self._transport.pause_reading()
            self._sniffer.on_detected(self._transport, self._initial_data)
        self._transport.resume_reading()

    def update_reading(self) -> None:
        if self.has_queued_input:
            self._transport.pause_reading()

    def abort(self) -> None:
        self._transport.abort()

    def drop(self) -> None:
        self._unregister()
        self._transport.abort()

    def _unregister(self) -> None:
        self._timeout_timer.cancel()
        self._sniffer.pending.remove(self)
        self._sniffer.input_scheduler.remove(self)
