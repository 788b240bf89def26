"""Accepts connections from peers, runs the handshake and keeps only each peer's newest message connection."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from quorate.common.runtime.framing import KEEP_ALIVE, FrameEncoder, with_length
from quorate.common.runtime.log_throttle import RejectionLogThrottle
from quorate.common.security.principal import ANONYMOUS, Principal, principal_of
from quorate.net.listener import Listener
from quorate.net.peer.connection import (
    HANDSHAKE_TIMEOUT_S,
    IDLE_TIMEOUT_S,
    RECEIPT,
    RECEIPT_INTERVAL_S,
    Direction,
    FramedConnection,
    PeerEventHandler,
)
from quorate.net.peer.handshake import Handshake
from quorate.net.peer.handshake_messages import ConnectionPurpose, HandshakeError, Hello, HelloReject, NodeInfo
from quorate.net.peer.shared_secret_auth import AuthChallenge, ServerAuthenticator
from quorate.net.server.input_scheduler import InputScheduler

_log = logging.getLogger(__name__)

SNAPSHOT_IDLE_TIMEOUT_S = 15.0
"""Idle timeout for a snapshot connection. The sender sends chunks, and then keep-alives while it waits for the
acknowledgement.
"""
MAX_NON_MEMBER_FRAME_BYTES = 16 << 20
"""Frame limit for a non-member, which only needs to send a few membership entries. It reconnects once it is known as a
member.
"""
MAX_SNAPSHOT_FRAME_BYTES = 1 << 20
"""Frame limit for a snapshot connection, which is several times the chunk size."""

BACKLOG = 64
MAX_PENDING_HANDSHAKES = 2 * BACKLOG
"""Above this number of unidentified connections, the oldest is closed. A real peer identifies itself immediately and is
read in the event loop iteration after it was accepted, so it is never evicted.
"""


class _IncomingConnection(FramedConnection):
    """An accepted peer connection, which runs the handshake and then delivers messages or snapshot frames."""

    def __init__(self, listener: PeerListener) -> None:
        super().__init__(listener.max_frame_bytes)
        self.listener = listener
        self.hello: Hello | None = None
        self.timeout_timer: asyncio.TimerHandle | None = None
        self.principal = ANONYMOUS
        self._receipt_due_s = 0.0
        self._auth: ServerAuthenticator | None = None
        """The authentication in progress, until the peer has proved that it knows the shared secret."""
        self._is_authenticated = False
        """Whether the peer has passed all configured authentication. Only then is it told the reason for a
        rejection.
        """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        loop = asyncio.get_running_loop()
        self.timeout_timer = loop.call_later(
            HANDSHAKE_TIMEOUT_S, self.on_error, TimeoutError("the handshake timed out")
        )
        self.listener.add_pending(self)
        self.principal, handshake = principal_of(transport), self.listener.handshake
        try:
            handshake.verify_certificate(self.principal)
        except HandshakeError as error:
            self.on_error(error)
            return
        if handshake.secret is not None:
            self._auth = ServerAuthenticator(handshake.secret, handshake.authorizer.local_identity().node)
        self._is_authenticated = self._auth is None

    def on_frame(self, body: bytes) -> None:
        if self.hello is None:
            self._on_handshake_frame(body)
        elif not body:
            self._confirm(KEEP_ALIVE)
        elif self.hello.purpose is ConnectionPurpose.MESSAGES:
            items = self.listener.decode_items(body)
            self.listener.events.on_messages(self.hello.node, items)
        else:
            self.listener.transfers.on_frame(self, self.hello.node, body)

    def on_frames_end(self) -> None:
        if self.hello is not None and self.hello.purpose is ConnectionPurpose.MESSAGES:
            if self.last_received_s >= self._receipt_due_s:
                self._confirm(with_length(RECEIPT))
            self.listener.events.on_batch_end(self.hello.node)

    def _confirm(self, frame: bytes) -> None:
        """Send a frame that shows the peer that its data arrives."""
        self._receipt_due_s = self.last_received_s + RECEIPT_INTERVAL_S
        if self.transport is not None:
            self.transport.write(frame)

    def _on_handshake_frame(self, body: bytes) -> None:
        if self._auth is not None:
            auth_result = self._auth.on_frame(body)
            if isinstance(auth_result, AuthChallenge):
                assert self.transport is not None
                self.transport.write(FrameEncoder().encode(auth_result))
                return
            self._auth, self._is_authenticated, body = None, True, auth_result
        hello, reply = self.listener.handshake.accept(body, self.principal)
        if self.transport is None:
            return
        if isinstance(reply, NodeInfo):
            self._reply_and_close(reply)
            return
        assert self.timeout_timer is not None
        self.timeout_timer.cancel()
        self.hello = hello
        self._receipt_due_s = self.last_received_s + RECEIPT_INTERVAL_S
        self.listener.pending_handshakes.pop(self, None)
        carries_messages = hello.purpose is ConnectionPurpose.MESSAGES
        max_bytes = self.max_frame_bytes if carries_messages else MAX_SNAPSHOT_FRAME_BYTES
        is_member = self.listener.handshake.authorizer.is_member(hello.node)
        self.decoder.max_frame_bytes = max_bytes if is_member else min(max_bytes, MAX_NON_MEMBER_FRAME_BYTES)
        if carries_messages:
            self.listener.adopt(hello.node, self)
        # A callback for the loss of the previous connection may have closed this one.
        if self.transport is not None:
            self.transport.write(FrameEncoder().encode(reply))
            # This comes last, because it closes the connection if the handshake has waited long for the disk.
            self._check_idle()

    def _reply_and_close(self, reply: NodeInfo | HelloReject | None) -> None:
        """Send `reply`, if there is one, and close the connection."""
        transport, self.transport = self.transport, None
        assert transport is not None
        if reply is not None:
            transport.write(FrameEncoder().encode(reply))
        transport.close()

    def _check_idle(self) -> None:
        """Close the connection if it has been idle for too long, or else schedule the next check.

        The peer's host may have died without closing it. Closing discards a partial snapshot and stops the peer from
        appearing connected.
        """
        assert self.hello is not None
        timeout_s = IDLE_TIMEOUT_S if self.hello.purpose is ConnectionPurpose.MESSAGES else SNAPSHOT_IDLE_TIMEOUT_S
        deadline_s = self.last_received_s + timeout_s
        loop = asyncio.get_running_loop()
        if loop.time() < deadline_s:
            self.timeout_timer = loop.call_at(deadline_s, self._check_idle)
        else:
            self.on_error(TimeoutError(f"it has been silent for {timeout_s:.0f} s"))

    def on_error(self, error: Exception) -> None:
        transport = self.transport
        if transport is None:
            return
        address = transport.get_extra_info("peername")
        if self.hello is None:
            if self.listener.log_throttle.should_log(address, str(error)):
                _log.warning("rejected a peer connection from %s: %s", address, error)
                if self.listener.on_rejected is not None:
                    self.listener.on_rejected(address, str(error))
            self._reply_and_close(self.listener.handshake.make_rejection(error) if self._is_authenticated else None)
        else:
            level = logging.WARNING if isinstance(error, TimeoutError) else logging.ERROR
            _log.log(level, "closed the connection from node %d (%s): %s", self.hello.node, address, error)
            self.listener.events.on_peer_error(self.hello.node)
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self.timeout_timer is not None:
            self.timeout_timer.cancel()
        self.listener.unregister(self)


class SnapshotFrameHandler(Protocol):
    """The callbacks through which the peer listener delivers the frames of incoming snapshot connections."""

    def on_frame(self, connection: IncomingSnapshotConnection, peer: int, body: bytes) -> None: ...

    def on_close(self, connection: IncomingSnapshotConnection) -> None: ...


class IncomingSnapshotConnection(Protocol):
    """The view of an incoming snapshot connection that a `SnapshotFrameHandler` uses to reply or abort."""

    transport: asyncio.Transport | None
    principal: Principal

    def abort(self) -> None: ...


class PeerListener:
    """Listens on the peer port, authenticates other nodes and delivers their messages and snapshots."""

    def __init__(
        self,
        handshake: Handshake,
        events: PeerEventHandler,
        transfers: SnapshotFrameHandler,
        decode_items: Callable[[bytes], list[Any]],
        max_frame_bytes: int,
        input_scheduler: InputScheduler,
        on_rejected: Callable[[object, str], None] | None = None,
    ) -> None:
        """Create the listener. `input_scheduler` schedules accepts and TLS handshakes."""
        self.handshake = handshake
        self._listener = Listener(self._accept, input_scheduler, HANDSHAKE_TIMEOUT_S, backlog=BACKLOG)
        self.on_rejected = on_rejected
        """Called with the address and reason of a rejected connection, whenever the rejection is logged."""
        self.events = events
        self.transfers = transfers
        self.decode_items = decode_items
        self.max_frame_bytes = max_frame_bytes
        self._message_connections: dict[int, _IncomingConnection] = {}
        self._connections: dict[_IncomingConnection, None] = {}
        """A dict rather than a set, because set order depends on memory addresses and simulations must be
        deterministic.
        """
        self.pending_handshakes: dict[_IncomingConnection, None] = {}
        """Connections that have not completed the handshake, oldest first."""
        self.log_throttle = RejectionLogThrottle()

    async def start(self, host: str, port: int, secondary: Sequence[tuple[str, int]] = ()) -> None:
        """Listen on `host` and `port`, and on the `secondary` addresses. Raise OSError if one cannot be bound."""
        credentials = None if self.handshake.tls is None else self.handshake.tls.credentials
        await self._listener.bind(host, port, credentials, secondary=secondary)

    def _accept(self) -> _IncomingConnection:
        connection = _IncomingConnection(self)
        self._connections[connection] = None
        return connection

    def add_pending(self, connection: _IncomingConnection) -> None:
        self.pending_handshakes[connection] = None
        if len(self.pending_handshakes) > MAX_PENDING_HANDSHAKES:
            oldest = next(iter(self.pending_handshakes))
            del self.pending_handshakes[oldest]
            oldest.abort()
            if self.log_throttle.should_log(None, "too many pending handshakes"):
                _log.warning(
                    "more than %d connections to the peer port have not completed a handshake: closing the oldest",
                    MAX_PENDING_HANDSHAKES,
                )

    def adopt(self, peer: int, connection: _IncomingConnection) -> None:
        """Make `connection` the peer's message connection. Abort the previous one and discard its unread data."""
        previous = self._message_connections.get(peer)
        self._message_connections[peer] = connection
        if previous is not None:
            previous.abort()
            assert connection.hello is not None
            notify = (
                self.events.on_connection_replaced if connection.hello.is_replacement else self.events.on_disconnected
            )
            notify(peer, Direction.INCOMING)
        self.events.on_accepted(peer)

    def incarnation_of(self, peer: int) -> str | None:
        """Return the incarnation of the peer's incoming connection, or None if it has none."""
        connection = self._message_connections.get(peer)
        if connection is None or connection.hello is None or connection.transport is None:
            return None
        return connection.hello.incarnation

    def principal_of(self, peer: int) -> Principal:
        """Return the principal of the connection that is delivering the peer's messages."""
        connection = self._message_connections.get(peer)
        return ANONYMOUS if connection is None else connection.principal

    def last_received_s(self, peer: int) -> float | None:
        """Return the loop time at which data last arrived on the peer's incoming connection, or None if it has none."""
        connection = self._message_connections.get(peer)
        return None if connection is None else connection.last_received_s

    def has_partial_frame(self, peer: int) -> bool:
        """Return whether a frame has begun to arrive on the peer's incoming connection, and is not complete yet."""
        connection = self._message_connections.get(peer)
        return connection is not None and connection.decoder.has_partial_frame()

    def disconnect(self, peer: int) -> None:
        """Abort all incoming connections from `peer`, including snapshot transfers, and deliver nothing more from them.

        `events.on_disconnected` is called later from the event loop, so this is safe to call from any callback.
        """
        for connection in list(self._connections):
            if connection.hello is not None and connection.hello.node == peer:
                connection.abort()

    def unregister(self, connection: _IncomingConnection) -> None:
        self._connections.pop(connection, None)
        self.pending_handshakes.pop(connection, None)
        hello = connection.hello
        if hello is None:
            return
        if hello.purpose is ConnectionPurpose.SNAPSHOT:
            self.transfers.on_close(connection)
        elif self._message_connections.get(hello.node) is connection:
            del self._message_connections[hello.node]
            self.events.on_disconnected(hello.node, Direction.INCOMING)

    async def stop(self) -> None:
        self._listener.close()
        for connection in list(self._connections):
            connection.abort()
