"""One TCP connection of a ZooKeeper client: the handshake, framing, and dispatch of replies and events.

A connection does not manage the session, which outlives it. It matches replies to requests by their order, which the
protocol guarantees, and treats an out-of-order reply as a protocol violation.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, cast

from quorate.client.zookeeper.errors import ConnectionLoss
from quorate.common.runtime.framing import FrameDecoder, FrameError, with_length
from quorate.net.upload_progress import UploadProgress
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.net.wire.zookeeper.protocol import (
    NOTIFICATION_XID,
    PING_XID,
    REPLY_HEADER,
    REQUEST_HEADER,
    SET_WATCHES_XID,
    ConnectRequest,
    ConnectResponse,
    Op,
    WatcherEvent,
)

MAX_FRAME_BYTES: Final = 64 << 20
_READ_OPS: Final = frozenset({Op.EXISTS, Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2, Op.GET_ACL, Op.SYNC})


@dataclass(slots=True, eq=False, repr=False)  # The record may be a password.
class PendingRequest:
    """A ZooKeeper request with the callbacks for its reply and for a lost connection.

    `on_reply(error_code, zxid, record)` runs before any later frame is processed.
    """

    op: int
    record: bytes
    on_reply: Callable[[int, int, bytes], None]
    on_loss: Callable[[Exception], None]
    xid: int = 0
    sent_s: float = 0.0


class ZooKeeperConnection(asyncio.Protocol):
    """The asyncio protocol for one connection to a ZooKeeper server. It is usable until `lost` is done."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connect_request: ConnectRequest,
        on_event: Callable[[WatcherEvent], None],
        on_zxid: Callable[[int], None],
        on_session_confirmed: Callable[[float], None],
        on_lost: Callable[[ZooKeeperConnection], None],
    ) -> None:
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._connect_request = connect_request
        self._on_event = on_event
        self._on_zxid = on_zxid
        self._on_session_confirmed = on_session_confirmed
        """Called when a ping is acknowledged, with the loop time at which that ping was sent."""
        self._on_lost = on_lost
        self._decoder = FrameDecoder(MAX_FRAME_BYTES)
        self._in_flight: deque[PendingRequest] = deque()
        self._ping_times: deque[float] = deque()
        """The send times of the unacknowledged pings."""
        self.handshake: asyncio.Future[ConnectResponse] = loop.create_future()
        """Resolves to the server's response to the connect request, or fails with `ConnectionLoss`."""
        self.lost: asyncio.Future[str] = loop.create_future()
        """Resolves to the reason when the connection ends."""
        self.is_broken = False
        """Whether the server has violated the protocol."""
        self.last_ping_s = self.last_received_s = loop.time()
        self._close_reason = "the server closed the connection"
        self._upload = UploadProgress()

    @property
    def last_activity_s(self) -> float:
        """The loop time at which the server last sent data or received part of an upload."""
        return max(self.last_received_s, self._upload.sample(self._transport))

    @property
    def is_ping_pending(self) -> bool:
        return bool(self._ping_times)

    @property
    def is_idle(self) -> bool:
        return not self._in_flight and not self._ping_times

    @property
    def oldest_write(self) -> PendingRequest | None:
        """The first request in flight that is not a read."""
        return next((request for request in self._in_flight if request.op not in _READ_OPS), None)

    # --- transport callbacks -----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(with_length(self._connect_request.encode()))

    def data_received(self, data: bytes) -> None:
        data = bytes(data)  # asyncio's loop for Windows can pass a bytearray.
        self.last_received_s = self._loop.time()
        try:
            for frame in self._decoder.frames(data):
                self._on_frame(frame)
        except (FrameError, JuteError) as error:
            self.is_broken = True
            self.abort(f"the server violated the ZooKeeper protocol: {error}")

    def connection_lost(self, exc: Exception | None) -> None:
        reason = self._close_reason if exc is None else str(exc)
        if not self.handshake.done():
            self.handshake.set_exception(ConnectionLoss(reason))
            # Retrieve the exception to avoid asyncio's warning, because the waiter may be gone.
            self.handshake.exception()
        # Notify the client first, so that a failed request is not retried on this connection.
        self._on_lost(self)
        while self._in_flight:
            self._in_flight.popleft().on_loss(ConnectionLoss(reason))
        if not self.lost.done():
            self.lost.set_result(reason)

    # --- frames ----------------------------------------------------------------------------

    def _on_frame(self, frame: bytes) -> None:
        if not self.handshake.done():
            self.handshake.set_result(ConnectResponse.decode(JuteReader(frame)))
            return
        if len(frame) < REPLY_HEADER.size:
            raise JuteError(f"reply: expected at least {REPLY_HEADER.size} bytes, found {len(frame)}")
        xid, zxid, code = REPLY_HEADER.unpack_from(frame)
        if xid == NOTIFICATION_XID:
            # An event's zxid does not count as seen. Its write may have further events, and if the connection is lost
            # before they arrive, setWatches must report them.
            self._on_event(WatcherEvent.decode(JuteReader(frame, REPLY_HEADER.size)))
            return
        if zxid > 0:
            self._on_zxid(zxid)
        if xid == PING_XID:
            if self._ping_times:
                sent_s = self._ping_times.popleft()
                if not code:  # A ping that fails with SESSION_MOVED has renewed nothing.
                    self._on_session_confirmed(sent_s)
            return
        if not self._in_flight or self._in_flight[0].xid != xid:
            expected = self._in_flight[0].xid if self._in_flight else "none"
            raise JuteError(f"xid of a reply: expected {expected}, found {xid}")
        self._in_flight.popleft().on_reply(code, zxid, frame[REPLY_HEADER.size :])

    def send(self, request: PendingRequest, xid: int) -> None:
        request.xid, request.sent_s = xid, self._loop.time()
        self._in_flight.append(request)
        self._write(xid, request.op, request.record)

    def send_watches(self, request: PendingRequest) -> None:
        """Send a setWatches request, which uses a reserved xid."""
        self.send(request, SET_WATCHES_XID)

    def ping(self) -> None:
        self._write(PING_XID, Op.PING, b"")
        self.last_ping_s = self._loop.time()
        self._ping_times.append(self.last_ping_s)

    def _write(self, xid: int, op: int, record: bytes) -> None:
        assert self._transport is not None
        self._transport.write(with_length(REQUEST_HEADER.pack(xid, op) + record))

    def abort(self, reason: str) -> None:
        """Close the connection immediately, with `reason` as the cause."""
        self._close_reason = reason
        if self._transport is not None:
            self._transport.abort()
