"""Sends messages to each peer over one outgoing connection, and reconnects when the connection is lost.

Each node dials every other node, so a pair of nodes has two connections that each carry messages in one direction.
Messages that cannot be sent are dropped, because the consensus protocols tolerate loss. Delivery is ordered and
gap-free only within one connection, so the protocols must learn when a connection is lost.
`PeerEventHandler.on_disconnected` reports that.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections import deque
from functools import partial
from time import perf_counter
from typing import Any, cast

from quorate.common.addresses import join_host_port
from quorate.common.backoff import RetryDelays
from quorate.common.runtime.framing import KEEP_ALIVE, FrameEncoder, FrameError
from quorate.common.runtime.histogram import Histogram
from quorate.common.runtime.random_source import RandomSource
from quorate.common.security.principal import principal_of
from quorate.net.peer.connection import (
    HANDSHAKE_TIMEOUT_S,
    IDLE_TIMEOUT_S,
    RECEIPT,
    Direction,
    FramedConnection,
    PeerEventHandler,
)
from quorate.net.peer.dialer import ClientHandshake, dial_contexts
from quorate.net.peer.handshake import Handshake
from quorate.net.peer.handshake_messages import ConnectionPurpose, HandshakeError
from quorate.net.resolver import TLS_MISMATCH_ERRORS, connect_to_any, resolve
from quorate.net.tls.credentials import TlsContext

_log = logging.getLogger(__name__)

KEEP_ALIVE_INTERVAL_S = 1.0
MAX_UNSENT_BYTES = 256 << 20
INITIAL_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0
RECONNECT_INTERVAL_S = 0.05
"""Pause between reconnections. Each TLS handshake blocks the event loop for up to 20 ms, especially if OpenSSL uses
P-384.
"""


class _OutgoingConnection(FramedConnection):
    """A dialed peer connection, which sends the handshake and then messages. The peer returns echoes and receipts."""

    def __init__(self, link: PeerLink, max_frame_bytes: int, is_replacement: bool) -> None:
        super().__init__(max_frame_bytes)
        self.link = link
        self.is_replacement = is_replacement
        """Whether this connection replaces an established one."""
        self.handshake_done = asyncio.get_running_loop().create_future()
        self.is_peer_joining = False
        """Whether the peer had no cluster at the handshake. It closes this connection when it becomes a member."""
        self.error_message: str | None = None
        self.was_rejected = False
        """Whether the handshake was rejected, in which case retrying with another TLS mode would not help."""
        self.keep_alives_sent_s: deque[float] = deque()
        """The value of `perf_counter` when each keep-alive was sent that the peer has not echoed yet."""
        self._client_handshake: ClientHandshake

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        link = self.link
        try:
            link.handshake.check_revocation(transport)
            principal = principal_of(transport)
            self._client_handshake = ClientHandshake(
                link.handshake, link.peer, ConnectionPurpose.MESSAGES, principal, self.is_replacement
            )
        except HandshakeError as error:
            self.on_error(error)
        else:
            cast(asyncio.Transport, transport).write(FrameEncoder().encode(self._client_handshake.first_frame))

    def on_frame(self, body: bytes) -> None:
        if not body:
            if self.keep_alives_sent_s:
                self.link.round_trips.observe(perf_counter() - self.keep_alives_sent_s.popleft())
            return
        if self.handshake_done.done():
            if body == RECEIPT:
                return
            raise FrameError("the accepting side sent a message on a one-way connection")
        response = self._client_handshake.next_frame(body)
        if response is not None:
            if self.transport is not None:
                self.transport.write(FrameEncoder().encode(response))
            return
        if self.transport is not None:
            self.link.handshake.check_trust(self.transport)  # `reconnect` skips a link that is not connected yet.
        ack = self.link.handshake.verify_reply(self.link.peer, body, self._client_handshake.principal)
        self.link.peer_formats = ack.formats
        self.is_peer_joining = not ack.cluster_id
        self.handshake_done.set_result(None)

    def on_error(self, error: Exception) -> None:
        self.error_message = str(error)
        self.was_rejected = isinstance(error, HandshakeError)
        self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self.error_message is None and exc is not None:
            self.error_message = str(exc)
        if not self.handshake_done.done():
            self.handshake_done.cancel()


class PeerLink:
    """Sends messages to one peer, and redials with exponential backoff whenever the connection is lost."""

    def __init__(
        self,
        peer: int,
        address: tuple[str, int],
        handshake: Handshake,
        events: PeerEventHandler,
        max_frame_bytes: int,
        random: RandomSource,
    ) -> None:
        self.peer = peer
        self.address = address
        """The address for the next dial."""
        self.handshake = handshake
        self.peer_formats = (0, 0)
        """The oldest and newest formats that the peer can read, as of its last handshake (see
        `quorate.common.runtime.format_version`).
        """
        self.is_connected = False
        self.is_stopping = False
        """Whether the peer has announced its shutdown since the last connection was established."""
        self.is_local_node_stopping = False
        """Whether this node is shutting down. Its peers often stop at the same time, so errors are not warnings."""
        self.task: asyncio.Task[None] | None = None
        """The task that executes `run`."""
        self.round_trips = Histogram()
        """The times from sending a keep-alive to receiving its echo."""
        self._events = events
        self._max_frame_bytes = max_frame_bytes
        self._backoff = RetryDelays(INITIAL_BACKOFF_S, MAX_BACKOFF_S, random)
        self._encoder = FrameEncoder()
        self.queue: list[Any] = []
        self._connection: _OutgoingConnection | None = None
        self._replacement_task: asyncio.Task[_OutgoingConnection | None] | None = None
        """The task that dials a replacement for the current connection."""
        self._is_removed = False
        self.ips: tuple[str, ...] = ()
        """The IP addresses that the peer's host had at the last successful lookup."""
        self._last_logged_error: str | None = None

    def enqueue(self, item: Any) -> None:
        """Queue `item` until the caller's next `flush`. Drop it if the peer is not connected."""
        if self.is_connected:
            self.queue.append(item)

    def on_peer_stopping(self) -> None:
        self.is_stopping = True

    def on_local_node_stopping(self) -> None:
        self.is_local_node_stopping = True

    def flush(self) -> None:
        """Send all queued items as one frame."""
        if not self.queue:
            return
        items, self.queue = self.queue, []
        connection = self._connection
        if connection is None or connection.transport is None:
            return
        if connection.transport.get_write_buffer_size() > MAX_UNSENT_BYTES:
            _log.warning(
                "closing the connection to node %d: over %d bytes are waiting to be sent", self.peer, MAX_UNSENT_BYTES
            )
            connection.abort()
            return
        connection.transport.write(self._encoder.encode(items))

    def unsent_bytes(self) -> int:
        """Return the size of the flushed messages that the network has not accepted yet."""
        transport = None if self._connection is None else self._connection.transport
        return 0 if transport is None else transport.get_write_buffer_size()

    def last_confirmed_s(self) -> float | None:
        """Return the loop time of the peer's last handshake reply, echo or receipt, or None while disconnected."""
        return None if self._connection is None else self._connection.last_received_s

    def is_available(self) -> bool:
        """Return whether the peer is connected and has not announced its shutdown."""
        return self.is_connected and not self.is_stopping

    def abort(self, reason: str) -> None:
        """Close the current connection, if there is one. The link reports the loss and redials."""
        if self._connection is not None:
            self._connection.error_message = reason
            self._connection.abort()

    def remove(self) -> None:
        """Stop the link permanently. `run` ends, and reports the loss of the connection if there was one."""
        self._is_removed = True
        if self.is_connected:
            self._disconnect()
        else:
            self.cancel()

    async def reconnect(self) -> None:
        """Replace the connection using the current certificates.

        The old connection stays in use until the new one is ready.
        """
        if self.is_connected and self._replacement_task is None:
            replacement_task = asyncio.get_running_loop().create_task(
                self._dial(is_replacement=True), name=f"renew-{self.peer}"
            )
            self._replacement_task = replacement_task
            replacement_task.add_done_callback(self._on_replacement_done)
            await asyncio.wait([replacement_task])

    def _on_replacement_done(self, replacement_task: asyncio.Task[_OutgoingConnection | None]) -> None:
        """Close the old connection if its replacement is ready, or if dialing failed and it is no longer trusted."""
        connection = self._connection
        if connection is None or replacement_task is not self._replacement_task or replacement_task.cancelled():
            return  # The old connection has already ended, and `run` uses the result.
        if replacement_task.result() is None:
            self._replacement_task = None
            try:
                if connection.transport is not None:
                    self.handshake.check_trust(connection.transport)
                return
            except HandshakeError as error:
                connection.error_message = str(error)
        connection.abort()

    def cancel(self) -> None:
        """Stop dialing until the link is started again."""
        if self.task is not None:
            self.task.cancel()

    async def run(self) -> None:
        """Keep the link connected until it is cancelled or removed."""
        try:
            while not self._is_removed:
                if await self._run_connection():
                    self._backoff.reset()
                if not self._is_removed and self._replacement_task is None:
                    await self._backoff.sleep()
        finally:
            if self._replacement_task is not None and not self._replacement_task.cancel():
                unused_connection = None if self._replacement_task.cancelled() else self._replacement_task.result()
                if unused_connection is not None:
                    unused_connection.abort()

    async def _run_connection(self) -> bool:
        """Establish one connection and use it until it ends. Return whether the handshake succeeded."""
        connection = await self._next_connection()
        if connection is None:
            self._events.on_peer_error(self.peer)
            return False
        try:
            self._log_state(None)
            self._connection = connection
            self.is_connected, self.is_stopping = True, False
            self._events.on_connected(self.peer)
            await self._run_keepalive(connection)
        except Exception as error:
            connection.error_message = f"{type(error).__name__}: {error}"
        finally:
            self._disconnect()
            connection.abort()
        if self._replacement_task is not None and not self._is_removed:
            _log.info("replacing the connection to node %d", self.peer)
            self._events.on_connection_replaced(self.peer, Direction.OUTGOING)
            return True
        if not self._is_removed:
            self._events.on_peer_error(self.peer)
            reason = "it is shutting down" if self.is_stopping else connection.error_message or "closed by the peer"
            is_expected = self.is_stopping or connection.is_peer_joining
            self._log_state(f"lost the link to node {self.peer}: {reason}", is_expected=is_expected)
        self._events.on_disconnected(self.peer, Direction.OUTGOING)
        return True

    async def _next_connection(self) -> _OutgoingConnection | None:
        """Return the replacement connection if one is pending, and otherwise dial a new one."""
        replacement_task, self._replacement_task = self._replacement_task, None
        return await (self._dial() if replacement_task is None else replacement_task)

    async def _dial(self, is_replacement: bool = False) -> _OutgoingConnection | None:
        """Return a connection that has completed the handshake, or log the failure and return None."""
        error_message = ""
        for context in dial_contexts(self.handshake.tls):
            connection = _OutgoingConnection(self, self._max_frame_bytes, is_replacement)
            try:
                error_message, try_next_context = await self._try_connect(connection, context)
                if not error_message:
                    return connection
            finally:
                if not connection.handshake_done.done() or connection.handshake_done.cancelled():
                    connection.abort()
            if not try_next_context:
                break
        self._log_state(error_message)
        return None

    async def _try_connect(self, connection: _OutgoingConnection, context: TlsContext | None) -> tuple[str, bool]:
        """Make one connection attempt. Return the error message ("" on success) and whether to try the next TLS mode.

        Any exception counts as a failed attempt, because a bad address can raise errors other than `OSError`.
        """
        loop, address = asyncio.get_running_loop(), self.address
        address_text = join_host_port(*address)
        try:
            ips = await resolve(address[0])
            self.ips = tuple(ips)
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await connect_to_any(partial(loop.create_connection, lambda: connection), ips, address, context)
                await asyncio.wait([connection.handshake_done])
        except Exception as error:
            is_plaintext_peer = isinstance(error, ssl.SSLError) and error.reason == "WRONG_VERSION_NUMBER"
            reason = (
                "it does not use TLS between nodes: check that it has [tls] with a `ca`"
                if is_plaintext_peer
                else str(error)
            )
            error_message = f"cannot reach node {self.peer} at {address_text}: {reason or 'no response'}"
            return error_message, isinstance(error, TLS_MISMATCH_ERRORS)
        if connection.handshake_done.cancelled():
            error_message = (
                connection.error_message or "it closed the connection during the handshake: see its log for the reason"
            )
            return f"no link to node {self.peer} at {address_text}: {error_message}", not connection.was_rejected
        return "", False

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        self.is_connected = False
        self.queue.clear()
        if connection is not None:
            connection.abort()

    async def _run_keepalive(self, connection: _OutgoingConnection) -> None:
        loop = asyncio.get_running_loop()
        while not connection.closed.done():
            await asyncio.wait([connection.closed], timeout=KEEP_ALIVE_INTERVAL_S)
            if connection.transport is None:
                return
            if loop.time() - connection.last_received_s > IDLE_TIMEOUT_S:
                connection.error_message = f"it has been silent for {IDLE_TIMEOUT_S:.0f} s"
                return
            try:
                # Polling also covers a connection that was still in its handshake when the list changed.
                self.handshake.check_revocation(connection.transport)
            except HandshakeError as error:
                connection.error_message = str(error)
                return
            connection.keep_alives_sent_s.append(perf_counter())
            connection.transport.write(KEEP_ALIVE)

    def _log_state(self, error_message: str | None, *, is_expected: bool = False) -> None:
        """Log the link's state if it has changed, so that repeated attempts do not repeat the message."""
        if error_message == self._last_logged_error:
            return
        self._last_logged_error = error_message
        if error_message is None:
            _log.info("linked to node %d at %s:%d", self.peer, *self.address)
        else:
            _log.log(
                logging.INFO if is_expected or self.is_local_node_stopping else logging.WARNING, "%s", error_message
            )


class PeerTransport:
    """Manages a node's outgoing links to all peers, which can be added and removed at any time."""

    def __init__(
        self, handshake: Handshake, events: PeerEventHandler, max_frame_bytes: int, random: RandomSource
    ) -> None:
        self.links: dict[int, PeerLink] = {}
        self.round_trips: dict[int, Histogram] = {}
        """The round-trip times of each link, for the metrics."""
        self._handshake = handshake
        self._events = events
        self._max_frame_bytes = max_frame_bytes
        self._random = random
        self._is_running = False
        self._tasks: dict[asyncio.Task[None], int] = {}
        """The peer id of each link task. A removed link's task stays here until it has reported the disconnect."""
        self._reconnect_task: asyncio.Task[None] | None = None
        self._needs_reconnect = False
        """Whether the certificates have changed since the current round of reconnections began."""

    def start(self) -> None:
        """Start dialing the known peers. From now on, `set_peer` dials immediately."""
        self._is_running = True
        for link in self.links.values():
            self._start_link(link)

    def set_peer(self, peer: int, address: tuple[str, int]) -> None:
        """Add a link to `peer`, or update its address.

        An established connection is kept, and the new address applies to the next dial. A disconnected link redials
        immediately.
        """
        link = self.links.get(peer)
        if link is None:
            link = PeerLink(peer, address, self._handshake, self._events, self._max_frame_bytes, self._random)
            self.links[peer], self.round_trips[peer] = link, link.round_trips
        elif link.address == address:
            return
        else:
            link.address = address
            if link.is_connected:
                return
            link.cancel()
        if self._is_running:
            self._start_link(link)

    def remove(self, peer: int) -> None:
        """Remove the link to `peer`.

        If it was connected, `events.on_disconnected` is called later from the event loop.
        """
        link = self.links.pop(peer, None)
        if link is not None:
            del self.round_trips[peer]
            link.remove()

    def reconnect_all(self) -> None:
        """Reconnect to all peers, one at a time, after the certificates have changed."""
        self._needs_reconnect = True
        if self._reconnect_task is None or self._reconnect_task.done():
            self._reconnect_task = asyncio.get_running_loop().create_task(self._reconnect_links(), name="renew-links")

    async def _reconnect_links(self) -> None:
        while self._needs_reconnect:
            self._needs_reconnect = False
            for link in [*self.links.values()]:
                await link.reconnect()
                await asyncio.sleep(RECONNECT_INTERVAL_S)

    @property
    def has_queued(self) -> bool:
        """Whether any link has queued messages."""
        for link in self.links.values():  # noqa: SIM110 (every flush calls this, and a generator is three times slower)
            if link.queue:
                return True
        return False

    def flush(self) -> None:
        """Send one frame to each peer that has queued messages."""
        for link in self.links.values():
            if link.queue:  # In a large cluster, nearly all are empty.
                link.flush()

    async def stop(self) -> None:
        self._is_running = False
        tasks = [*self._tasks, *([] if self._reconnect_task is None else [self._reconnect_task])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start_link(self, link: PeerLink) -> None:
        previous_tasks = [task for task, peer in self._tasks.items() if peer == link.peer]
        link.task = asyncio.get_running_loop().create_task(
            self._run_link(link, previous_tasks), name=f"link-{link.peer}"
        )
        self._tasks[link.task] = link.peer
        link.task.add_done_callback(self._on_link_task_done)

    def _on_link_task_done(self, task: asyncio.Task[None]) -> None:
        """Pass the task's exception to the event loop, which stops the node."""
        del self._tasks[task]
        if not task.cancelled():
            task.result()

    async def _run_link(self, link: PeerLink, previous_tasks: list[asyncio.Task[None]]) -> None:
        """Run `link` after the peer's earlier tasks have ended.

        This ensures that a disconnect is reported before the next connect.
        """
        if previous_tasks:
            await asyncio.wait(previous_tasks)
        await link.run()
