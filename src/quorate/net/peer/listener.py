"""Peers' connections to this node: who may come in, and whose newer connection ends an older one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Protocol

from quorate.net.framing import KEEP_ALIVE, FrameEncoder
from quorate.net.peer.connection import HANDSHAKE_TIMEOUT_S, SILENCE_LIMIT_S, Direction, FramedConnection, LinkEvents
from quorate.net.peer.handshake import Handshake
from quorate.net.peer.handshake_messages import HandshakeRefused, Hello, Portrait, Purpose, Unwelcome
from quorate.net.peer.shared_secret_auth import AcceptingProof, Challenge
from quorate.net.server.acceptor import Make, listen
from quorate.net.server.input_scheduler import Turns
from quorate.net.server.rejection_log import Refusals
from quorate.net.tls.server import Entrance
from quorate.security.principal import ANYBODY, principal_of

_log = logging.getLogger(__name__)

SNAPSHOT_SILENCE_LIMIT_S = 15.0
"""Of a snapshot's sender, which sends chunks, or keep-alives while it waits for the answer."""
STRANGERS_FRAME_BYTES = 16 << 20
"""Of somebody who may only bring news of the members: several entries.  Once he is known, he connects anew."""
MAX_SNAPSHOT_FRAME_BYTES = 1 << 20
"""Of a connection that brings a snapshot: several times a chunk."""

BACKLOG = 64
MAX_STRANGERS = 2 * BACKLOG
"""Connections that have not said who they are.  For one more the oldest is closed.  Peers say it at once, and are heard
in the turn after that in which they were accepted: so they always get in."""


class _Incoming(FramedConnection):
    """A connection that a peer dialled, or somebody who is no peer at all."""

    def __init__(self, listener: PeerListener) -> None:
        super().__init__(listener.max_frame_bytes)
        self.listener = listener
        self.hello: Hello | None = None
        self.deadline: asyncio.TimerHandle | None = None
        self.who = ANYBODY
        self._proof: AcceptingProof | None = None
        """Until the peer has shown that it knows the cluster's secret."""
        self._may_hear_why = False
        """It belongs to the cluster, as far as can be told: if it is refused it is told the reason."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        loop = asyncio.get_running_loop()
        self.deadline = loop.call_later(HANDSHAKE_TIMEOUT_S, self.failed, TimeoutError("no handshake in time"))
        self.listener.welcome_stranger(self)
        self.who, handshake = principal_of(transport), self.listener.handshake
        try:
            handshake.recognise(self.who)
        except HandshakeRefused as error:
            self.failed(error)
            return
        if handshake.secret is not None:
            self._proof = AcceptingProof(handshake.secret, handshake.gate.local().node)
        self._may_hear_why = self._proof is None

    def frame_received(self, body: bytes) -> None:
        if self.hello is None:
            self._shake_hands(body)
        elif not body:
            if self.transport is not None:
                self.transport.write(KEEP_ALIVE)
        elif self.hello.purpose is Purpose.MESSAGES:
            items = self.listener.decode_items(body)
            self.listener.events.received(self.hello.node, items)
        else:
            self.listener.transfers.frame(self, self.hello.node, body)

    def frames_ended(self) -> None:
        if self.hello is not None and self.hello.purpose is Purpose.MESSAGES:
            self.listener.events.burst_ended(self.hello.node)

    def _shake_hands(self, body: bytes) -> None:
        if self._proof is not None:
            said = self._proof.hear(body)
            if isinstance(said, Challenge):
                assert self.transport is not None
                self.transport.write(FrameEncoder().encode(said))
                return
            self._proof, self._may_hear_why, body = None, True, said
        hello, answer = self.listener.handshake.accept(body, self.who)
        if self.transport is None:
            return
        if isinstance(answer, Portrait):
            self._part(answer)
            return
        assert self.deadline is not None
        self.deadline.cancel()
        self.hello = hello
        self.listener.strangers.pop(self, None)
        speaks = hello.purpose is Purpose.MESSAGES
        most_bytes = self.max_frame_bytes if speaks else MAX_SNAPSHOT_FRAME_BYTES
        is_member = self.listener.handshake.gate.knows(hello.node)
        self.decoder.max_frame_bytes = most_bytes if is_member else min(most_bytes, STRANGERS_FRAME_BYTES)
        if speaks:
            self.listener.adopt(hello.node, self)
        # Whoever heard of the loss of an older connection may have cut this one.
        if self.transport is not None:
            self._watch_silence()
            self.transport.write(FrameEncoder().encode(answer))

    def _part(self, answer: Portrait | Unwelcome | None) -> None:
        """Say this, if anything, and hang up."""
        transport, self.transport = self.transport, None
        assert transport is not None
        if answer is not None:
            transport.write(FrameEncoder().encode(answer))
        transport.close()

    def _watch_silence(self) -> None:
        """A sender's machine may be gone without a word.

        What it leaves half done is not kept, and nobody is said to be there who is not.
        """
        assert self.hello is not None
        silence_s = SILENCE_LIMIT_S if self.hello.purpose is Purpose.MESSAGES else SNAPSHOT_SILENCE_LIMIT_S
        limit_s = self.last_heard_s + silence_s
        loop = asyncio.get_running_loop()
        if loop.time() < limit_s:
            self.deadline = loop.call_at(limit_s, self._watch_silence)
        else:
            self.failed(TimeoutError(f"it has been silent for {silence_s:.0f} s"))

    def failed(self, error: Exception) -> None:
        transport = self.transport
        if transport is None:
            return
        where = transport.get_extra_info("peername")
        if self.hello is None:
            if self.listener.refusals.is_news(where, str(error)):
                _log.warning("refused a peer connection from %s: %s", where, error)
                self.listener.turned_away(where, str(error))
            self._part(self.listener.handshake.unwelcome(error) if self._may_hear_why else None)
        else:
            level = logging.WARNING if isinstance(error, TimeoutError) else logging.ERROR
            _log.log(level, "cut the connection from node %d (%s): %s", self.hello.node, where, error)
            self.listener.events.troubled(self.hello.node)
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self.deadline is not None:
            self.deadline.cancel()
        self.listener.dismiss(self)


class TransferHandler(Protocol):
    """Takes the frames of snapshot connections."""

    def frame(self, connection: IncomingTransfer, peer: int, body: bytes) -> None: ...

    def ended(self, connection: IncomingTransfer) -> None: ...


class IncomingTransfer(Protocol):
    """A snapshot connection as its handler sees it."""

    transport: asyncio.Transport | None

    def abort(self) -> None: ...


class PeerListener:
    """Accepts peers' connections and hands up what they send."""

    def __init__(
        self,
        handshake: Handshake,
        events: LinkEvents,
        transfers: TransferHandler,
        decode_items: Callable[[bytes], list[Any]],
        max_frame_bytes: int,
        turns: Turns | None = None,
    ) -> None:
        """`turns`: in which TLS handshakes are served, where nodes speak TLS."""
        self.handshake = handshake
        self._turns = turns
        self._entrance: Entrance | None = None
        self.turned_away: Callable[[object, str], None] = lambda address, why: None
        """Told of whoever is refused."""
        self.events = events
        self.transfers = transfers
        self.decode_items = decode_items
        self.max_frame_bytes = max_frame_bytes
        self._current: dict[int, _Incoming] = {}
        self._open: dict[_Incoming, None] = {}
        """No set, whose order is that of addresses in memory: a simulated run is the same every time."""
        self.strangers: dict[_Incoming, None] = {}
        """Those of them that have not shaken hands, oldest first."""
        self.refusals = Refusals()
        self._server: asyncio.Server | None = None

    async def start(self, host: str, port: int) -> None:
        """Raises OSError where the address cannot be listened on."""
        make: Make = self._accept
        if self.handshake.tls is not None:
            assert self._turns is not None
            self._entrance = Entrance(self.handshake.tls.credentials, self._turns, self._accept, HANDSHAKE_TIMEOUT_S)
            make = self._entrance.arrive
        self._server = await listen(make, host, port, backlog=BACKLOG)

    def _accept(self) -> _Incoming:
        connection = _Incoming(self)
        self._open[connection] = None
        return connection

    def welcome_stranger(self, connection: _Incoming) -> None:
        self.strangers[connection] = None
        if len(self.strangers) > MAX_STRANGERS:
            oldest = next(iter(self.strangers))
            del self.strangers[oldest]
            oldest.abort()
            if self.refusals.is_news(None, "crowd"):
                _log.warning(
                    "more than %d connections to the port for peers say nothing: some are closed", MAX_STRANGERS
                )

    def adopt(self, peer: int, connection: _Incoming) -> None:
        """From now on `peer` speaks on this connection; what is left on an older one is void."""
        older = self._current.get(peer)
        self._current[peer] = connection
        if older is not None:
            older.abort()
            assert connection.hello is not None
            told = self.events.renewed if connection.hello.renews else self.events.lost
            told(peer, Direction.INCOMING)
        self.events.accepted(peer)

    def incarnation_of(self, peer: int) -> str | None:
        """Under which incarnation the peer speaks to this node now; None where it does not."""
        connection = self._current.get(peer)
        if connection is None or connection.hello is None or connection.transport is None:
            return None
        return connection.hello.incarnation

    def disconnect(self, peer: int) -> None:
        """Cut whatever the peer speaks on, snapshots too; nothing more of it is handed up.

        `events.lost` follows from the loop, so this may be called from within any step.
        """
        for connection in list(self._open):
            if connection.hello is not None and connection.hello.node == peer:
                connection.abort()

    def dismiss(self, connection: _Incoming) -> None:
        self._open.pop(connection, None)
        self.strangers.pop(connection, None)
        hello = connection.hello
        if hello is None:
            return
        if hello.purpose is Purpose.SNAPSHOT:
            self.transfers.ended(connection)
        elif self._current.get(hello.node) is connection:
            del self._current[hello.node]
            self.events.lost(hello.node, Direction.INCOMING)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        if self._entrance is not None:
            self._entrance.close()
        for connection in list(self._open):
            connection.abort()
