"""A link to every peer: what is sent goes out on the connection that this node dialled.

Each node dials every other, so two nodes share two connections and each carries messages
one way.  Messages that cannot be sent are dropped: the protocols above expect loss.  What
they must hear of is the loss of a *connection*, because order and completeness hold on one
connection only; `LinkEvents.lost` says so.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from typing import Any, cast

from quorate.net.framing import KEEP_ALIVE, FrameEncoder, FrameError
from quorate.net.peer.connection import HANDSHAKE_TIMEOUT_S, SILENCE_LIMIT_S, Direction, FramedConnection, LinkEvents
from quorate.net.peer.dialer import NO_TLS_THERE, Introduction, tls_options, ways
from quorate.net.peer.handshake import Handshake, NodeTls
from quorate.net.peer.handshake_messages import HandshakeRefused, Purpose
from quorate.net.tls.credentials import Context
from quorate.security.principal import principal_of

_log = logging.getLogger(__name__)

KEEP_ALIVE_INTERVAL_S = 1.0
MAX_UNSENT_BYTES = 256 << 20
BACKOFF_FIRST_S = 0.05
BACKOFF_LIMIT_S = 1.0
RENEWAL_PAUSE_S = 0.05
"""Between handshakes, which stop the loop for up to 20 ms each: the more so where OpenSSL is told to use P-384."""


class _Outgoing(FramedConnection):
    """The connection that we dialled: hello, then messages; the other side only echoes keep-alives."""

    def __init__(self, link: PeerLink, max_frame_bytes: int, renews: bool) -> None:
        super().__init__(max_frame_bytes)
        self.link = link
        self.renews = renews
        """It is to take the place of one that stands."""
        self.welcomed = asyncio.get_running_loop().create_future()
        self.peer_incarnation: str | None = None
        self.problem: str | None = None
        self.was_refused = False
        """One side does not want to talk to the other: to speak in another way would not help."""
        self._introduction: Introduction

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        link = self.link
        try:
            reached = principal_of(transport)
            self._introduction = Introduction(link.handshake, link.peer, Purpose.MESSAGES, reached, self.renews)
        except HandshakeRefused as error:
            self.failed(error)
        else:
            cast(asyncio.Transport, transport).write(FrameEncoder().encode(self._introduction.first))

    def frame_received(self, body: bytes) -> None:
        if not body:
            return
        if self.welcomed.done():
            raise FrameError("the accepting side sent a message on a one-way connection")
        response = self._introduction.go_on(body)
        if response is not None:
            if self.transport is not None:
                self.transport.write(FrameEncoder().encode(response))
            return
        welcome = self.link.handshake.conclude(self.link.peer, body)
        self.link.peer_admin = welcome.admin
        self.link.peer_release = welcome.release
        self.link.peer_formats = welcome.formats
        self.peer_incarnation = welcome.incarnation
        self.welcomed.set_result(None)

    def failed(self, error: Exception) -> None:
        self.problem = str(error)
        self.was_refused = isinstance(error, HandshakeRefused)
        self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self.problem is None and exc is not None:
            self.problem = str(exc)
        if not self.welcomed.done():
            self.welcomed.cancel()


class PeerLink:
    """Sends to one peer; dials again, with back-off, for as long as it runs."""

    def __init__(
        self, peer: int, address: tuple[str, int], handshake: Handshake, events: LinkEvents, max_frame_bytes: int
    ) -> None:
        self.peer = peer
        self.address = address
        """Where to dial next time."""
        self.handshake = handshake
        self.peer_admin = ""
        self.peer_release = ""
        self.peer_formats = (0, 0)
        """The oldest and the newest that the peer reads (`quorate.runtime.format_version`), as it said last."""
        self.peer_incarnation: str | None = None
        """Of the data folder at the other end; None while not connected."""
        self.connected = False
        self.leaving = False
        """The peer said, since it was connected last, that it stops."""
        self.task: asyncio.Task[None] | None = None
        """Runs it."""
        self._events = events
        self._max_frame_bytes = max_frame_bytes
        self._encoder = FrameEncoder()
        self._queue: list[Any] = []
        self._connection: _Outgoing | None = None
        self._renewal: asyncio.Task[_Outgoing | None] | None = None
        """Dials the connection that is to take the place of this one."""
        self._removed = False
        self._reported: str | None = None

    def queue(self, item: Any) -> None:
        """Send with the next `flush`, which the caller sees to; dropped where the peer is not connected."""
        if self.connected:
            self._queue.append(item)

    @property
    def has_queued(self) -> bool:
        return bool(self._queue)

    def flush(self) -> None:
        """Everything queued goes out as one frame."""
        if not self._queue:
            return
        items, self._queue = self._queue, []
        connection = self._connection
        if connection is None or connection.transport is None:
            return
        if connection.transport.get_write_buffer_size() > MAX_UNSENT_BYTES:
            _log.warning("node %d takes no messages any more: the connection to it is cut", self.peer)
            connection.abort()
            return
        connection.transport.write(self._encoder.encode(items))

    def stays(self) -> bool:
        """The peer is there, and means to be."""
        return self.connected and not self.leaving

    def remove(self) -> None:
        """Send nothing more.  `run` ends, and tells of the loss of the connection if there was one."""
        self._removed = True
        if self.connected:
            self._disconnected()
        else:
            self.cancel()

    async def renew(self) -> None:
        """Connect anew, by the certificates of now.  Until that is done the present connection is used."""
        if self.connected and self._renewal is None:
            renewal = asyncio.get_running_loop().create_task(self._dial(renews=True), name=f"renew-{self.peer}")
            self._renewal = renewal
            renewal.add_done_callback(self._take_over)
            await asyncio.wait([renewal])

    def _take_over(self, renewal: asyncio.Task[_Outgoing | None]) -> None:
        """The new connection is there, or cannot be made."""
        connection = self._connection
        if connection is None or renewal is not self._renewal or renewal.cancelled():
            return  # the peer hung up already, and `run` has taken it over
        if renewal.result() is None:
            self._renewal = None
            if _is_trusted(connection, self.handshake.tls):
                return
            connection.problem = "its certificate is trusted no more"
        connection.abort()

    def cancel(self) -> None:
        """Dial no more, until it is run again."""
        if self.task is not None:
            self.task.cancel()

    async def run(self) -> None:
        """Keep the link up until cancelled, or removed."""
        backoff_s = BACKOFF_FIRST_S
        try:
            while not self._removed:
                if await self._one_connection():
                    backoff_s = BACKOFF_FIRST_S
                if not self._removed and self._renewal is None:
                    await asyncio.sleep(backoff_s)
                backoff_s = min(backoff_s * 2, BACKOFF_LIMIT_S)
        finally:
            if self._renewal is not None and not self._renewal.cancel():
                unused = None if self._renewal.cancelled() else self._renewal.result()
                if unused is not None:
                    unused.abort()

    async def _one_connection(self) -> bool:
        """Dial, speak until the end.  True where the handshake had succeeded."""
        connection = await self._next()
        if connection is None:
            self._events.troubled(self.peer)
            return False
        try:
            self._report(None)
            self._connection = connection
            self.peer_incarnation = connection.peer_incarnation
            self.connected, self.leaving = True, False
            self._events.connected(self.peer)
            await self._watch_silence(connection)
        except Exception as error:
            connection.problem = f"{type(error).__name__}: {error}"
        finally:
            self._disconnected()
            connection.abort()
        if self._renewal is not None and not self._removed:
            _log.info("the link to node %d is made anew", self.peer)
            self._events.renewed(self.peer, Direction.OUTGOING)
            return True
        if not self._removed:
            self._events.troubled(self.peer)
            self._report(f"lost the link to node {self.peer}: {connection.problem or 'closed by the other side'}")
        self._events.lost(self.peer, Direction.OUTGOING)
        return True

    async def _next(self) -> _Outgoing | None:
        """The connection that was to take the place of the last one, if there is such; else a new one."""
        renewal, self._renewal = self._renewal, None
        return await (self._dial() if renewal is None else renewal)

    async def _dial(self, renews: bool = False) -> _Outgoing | None:
        """The connection, where the peer welcomed us; else it was reported why not."""
        problem = ""
        for context in ways(self.handshake.tls):
            connection = _Outgoing(self, self._max_frame_bytes, renews)
            try:
                problem, goes_on = await self._try(connection, context)
                if not problem:
                    return connection
            finally:
                if not connection.welcomed.done() or connection.welcomed.cancelled():
                    connection.abort()
            if not goes_on:
                break
        self._report(problem)
        return None

    async def _try(self, connection: _Outgoing, context: Context | None) -> tuple[str, bool]:
        """(what keeps us apart, if anything; whether the next way to speak may be a better one).

        Any exception counts as a failed attempt: not all that the event loop raises for an address is an OSError.
        """
        loop, address = asyncio.get_running_loop(), self.address
        where = f"[{address[0]}]:{address[1]}" if ":" in address[0] else f"{address[0]}:{address[1]}"
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await loop.create_connection(lambda: connection, *address, **tls_options(context))
                await asyncio.wait([connection.welcomed])
        except Exception as error:
            speaks_clear = isinstance(error, ssl.SSLError) and error.reason == "WRONG_VERSION_NUMBER"
            why = "it does not speak TLS with nodes: does it have [tls] with a `ca`?" if speaks_clear else str(error)
            problem = f"cannot reach node {self.peer} at {where}: {why or 'no answer'}"
            return problem, isinstance(error, NO_TLS_THERE)
        if connection.welcomed.cancelled():
            problem = connection.problem or "it closed the connection during the handshake: its log says why"
            return f"no link to node {self.peer} at {where}: {problem}", not connection.was_refused
        return "", False

    def _disconnected(self) -> None:
        connection, self._connection = self._connection, None
        self.connected = False
        self.peer_incarnation = None
        self._queue.clear()
        if connection is not None:
            connection.abort()

    async def _watch_silence(self, connection: _Outgoing) -> None:
        loop = asyncio.get_running_loop()
        while not connection.closed.done():
            await asyncio.wait([connection.closed], timeout=KEEP_ALIVE_INTERVAL_S)
            if connection.transport is None:
                return
            if loop.time() - connection.last_heard_s > SILENCE_LIMIT_S:
                connection.problem = f"it has been silent for {SILENCE_LIMIT_S:.0f} s"
                return
            connection.transport.write(KEEP_ALIVE)

    def _report(self, problem: str | None) -> None:
        """Log a state once, not at every attempt."""
        if problem == self._reported:
            return
        self._reported = problem
        if problem is None:
            _log.info("linked to node %d at %s:%d", self.peer, *self.address)
        else:
            _log.warning("%s", problem)


def _is_trusted(connection: _Outgoing, tls: NodeTls | None) -> bool:
    """Whether the certificate that the peer showed then would still do."""
    encrypted = None if connection.transport is None else connection.transport.get_extra_info("ssl_object")
    return encrypted is None or tls is None or tls.credentials.trusts(encrypted.getpeercert(binary_form=True))


class Links:
    """All of a node's links.  Peers come and go while it runs, or before it starts."""

    def __init__(self, handshake: Handshake, events: LinkEvents, max_frame_bytes: int) -> None:
        self.by_peer: dict[int, PeerLink] = {}
        self._handshake = handshake
        self._events = events
        self._max_frame_bytes = max_frame_bytes
        self._running = False
        self._tasks: dict[asyncio.Task[None], int] = {}
        """-> peer; those of removed links too until their end was told."""
        self._renewing: asyncio.Task[None] | None = None
        self._has_old = False
        """The certificates have changed since the links began to be made anew."""

    def start(self) -> None:
        """Begin to dial the peers that are there; `ensure` dials at once from now on."""
        self._running = True
        for link in self.by_peer.values():
            self._launch(link)

    def ensure(self, peer: int, address: tuple[str, int]) -> None:
        """Keep a link to `peer` at `address`.

        A new address counts from the next dialling on, which is now where the peer is not
        connected.  A connection that stands is left alone.
        """
        link = self.by_peer.get(peer)
        if link is None:
            link = PeerLink(peer, address, self._handshake, self._events, self._max_frame_bytes)
            self.by_peer[peer] = link
        elif link.address == address:
            return
        else:
            link.address = address
            if link.connected:
                return
            link.cancel()
        if self._running:
            self._launch(link)

    def remove(self, peer: int) -> None:
        """Drop the link.  Where it was connected, `events.lost` follows from the loop, not from within this call."""
        link = self.by_peer.pop(peer, None)
        if link is not None:
            link.remove()

    def renew(self) -> None:
        """Connect with every peer anew, one after the other: the certificates are others."""
        self._has_old = True
        if self._renewing is None or self._renewing.done():
            self._renewing = asyncio.get_running_loop().create_task(self._renew(), name="renew-links")

    async def _renew(self) -> None:
        while self._has_old:
            self._has_old = False
            for link in [*self.by_peer.values()]:
                await link.renew()
                await asyncio.sleep(RENEWAL_PAUSE_S)

    @property
    def has_queued(self) -> bool:
        """Whether something is queued for a peer."""
        return any(link.has_queued for link in self.by_peer.values())

    def flush(self) -> None:
        """One frame to each peer that something is queued for."""
        for link in self.by_peer.values():
            link.flush()

    async def stop(self) -> None:
        self._running = False
        tasks = [*self._tasks, *([] if self._renewing is None else [self._renewing])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _launch(self, link: PeerLink) -> None:
        before = [task for task, peer in self._tasks.items() if peer == link.peer]
        link.task = asyncio.get_running_loop().create_task(self._run(link, before), name=f"link-{link.peer}")
        self._tasks[link.task] = link.peer
        link.task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Pass the task's exception to the event loop, which stops the node."""
        del self._tasks[task]
        if not task.cancelled():
            task.result()

    async def _run(self, link: PeerLink, before: list[asyncio.Task[None]]) -> None:
        """One after the other, so that the loss of the last connection is told before the next one stands."""
        if before:
            await asyncio.wait(before)
        await link.run()
