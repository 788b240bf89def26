"""TLS for the server's side of any protocol, on any loop, with every connection counted from accept on.

A loop's own TLS shows a connection when its handshake is done.  Until then nobody counts it, and a thousand handshakes
that come together are done in one turn of the loop.  Here a listener makes its connections through an `Entrance`:

    entrance = Entrance(credentials, turns, make_connection, handshake_s)
    server = await loop.create_server(entrance.arrive, host, port)

What comes before the end of a handshake takes its turn (`quorate.net.server.input_scheduler`); behind it the connection
itself does. Where the credentials allow it, whoever does not begin with a TLS handshake is served in the clear.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
from collections.abc import Callable
from typing import Any, Final, cast

from quorate.net.server.input_scheduler import Turns
from quorate.net.server.rejection_log import Refusals
from quorate.net.tls.credentials import Credentials

_log = logging.getLogger(__name__)

MAX_ARRIVING: Final = 1_000
"""Handshakes under way at one listener.  For one more the oldest is given up: whoever only opens connections does not
keep out others, who are done in some round trips."""
_READ_BYTES: Final = 256 << 10
_HANDSHAKE: Final = b"\x16"
"""The first byte of TLS, and of no other protocol of ours."""


class Entrance:
    """Of one listener."""

    def __init__(
        self,
        credentials: Credentials | ssl.SSLContext,
        turns: Turns,
        make: Callable[[], asyncio.Protocol],
        handshake_s: float,
    ) -> None:
        """`make()`: the connection above TLS, once there is one.  A mere context is one that never changes."""
        self.credentials = credentials if isinstance(credentials, Credentials) else Credentials(credentials)
        self.credentials.heard_by[self._look_again] = None
        self.turns = turns
        self.make = make
        self.handshake_s = handshake_s
        self.arriving: dict[_Wire, None] = {}
        """Whose handshake is not done, oldest first."""
        self.certified: dict[_Wire, bytes] = {}
        """Who was let in with a certificate -> that (DER)."""
        self.refusals = Refusals()
        self.given_up = 0
        """Handshakes that failed, took too long, or were too many."""

    def arrive(self) -> asyncio.Protocol:
        """For `loop.create_server`."""
        return _Wire(self)

    def take(self, wire: _Wire) -> None:
        self.arriving[wire] = None
        if len(self.arriving) > MAX_ARRIVING:
            next(iter(self.arriving)).give_up("there are too many handshakes")

    def _look_again(self) -> None:
        """The credentials have changed."""
        for wire, certificate in list(self.certified.items()):
            if not self.credentials.trusts(certificate):
                _log.warning("closing %s: its certificate is trusted no more", wire.where())
                self.credentials.turned_away(wire.where(), "its certificate is trusted no more")
                wire.abort()

    def close(self) -> None:
        """Give up all that have not arrived."""
        self.credentials.heard_by.pop(self._look_again, None)
        for wire in list(self.arriving):
            wire.abort()


class _Wire(asyncio.Protocol):
    """A connection below TLS."""

    def __init__(self, entrance: Entrance) -> None:
        self.waits = False
        self._entrance = entrance
        self._transport: asyncio.Transport
        self._tls: ssl.SSLObject | None = None
        """Made for the first bytes: a silent connection costs little."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._above: asyncio.Protocol | None = None
        """Once the handshake is done, or proved to be none."""
        self._patience: asyncio.TimerHandle
        self.is_paused = False
        """The connection above does not want to read."""

    # --- the transport's side ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        loop = asyncio.get_running_loop()
        self._patience = loop.call_later(self._entrance.handshake_s, self.give_up, "there was no handshake in time")
        self._entrance.take(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._leave_entrance()
        self._entrance.turns.forget(self)
        self._entrance.certified.pop(self, None)
        # The connection above refers to this one, and a node frees old cycles only rarely
        # (`quorate.node.host.gc_tuning`).
        above, self._above = self._above, None
        if above is not None:
            above.connection_lost(exc)

    def pause_writing(self) -> None:
        if self._above is not None:
            self._above.pause_writing()

    def resume_writing(self) -> None:
        if self._above is not None:
            self._above.resume_writing()

    def eof_received(self) -> bool | None:
        if self._above is not None and self._tls is None:
            return self._above.eof_received()
        return self._entrance.turns.close_soon(self._transport)

    def data_received(self, data: bytes) -> None:
        if (self._above is not None and not self.waits) or self._entrance.turns.admit(self, data):
            self.serve(data)

    # --- in turns ----------------------------------------------------------------------------

    def serve(self, data: bytes) -> None:
        if self._transport.is_closing():
            return
        if self._tls is None and not (self._above is None and self._begins(data)):
            self._pass_on(data)
            return
        self._incoming.write(data)
        try:
            if self._above is None:
                self._shake_hands()
            received, has_ended = self._decrypt()
        except ssl.SSLWantReadError:
            self.send()
            return
        except ssl.SSLError as error:
            self.send()  # why: an alert
            self.give_up(getattr(error, "verify_message", None) or error.reason or str(error))
            return
        self.send()
        if received and self._above is not None:
            self._above.data_received(received)
        if has_ended:
            self._transport.close()

    def hand_over(self, above: asyncio.Protocol) -> None:
        """Another connection goes on above."""
        self._above = above

    def adjust_reading(self) -> None:
        if self.waits or self.is_paused:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def abort(self) -> None:
        self._transport.abort()

    def where(self) -> object:
        return self._transport.get_extra_info("peername")

    # --- in the clear ------------------------------------------------------------------------

    def _begins(self, data: bytes) -> bool:
        """TLS, by the first byte."""
        return data.startswith(_HANDSHAKE) or not self._entrance.credentials.takes_clear

    def _pass_on(self, data: bytes) -> None:
        if self._above is None:
            self._leave_entrance()
            self._above = self._entrance.make()
            self._above.connection_made(_Clear(self, self._transport))
        self._above.data_received(data)

    # --- TLS ---------------------------------------------------------------------------------

    def _shake_hands(self) -> None:
        """Raises SSLWantReadError until it is done, SSLError where it fails."""
        if self._tls is None:
            self._tls = self._entrance.credentials.context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._tls.do_handshake()
        self._leave_entrance()
        if certificate := self._tls.getpeercert(binary_form=True):
            self._entrance.certified[self] = certificate
        self._above = self._entrance.make()
        self._above.connection_made(_Encrypted(self, self._transport, self._tls))

    def _decrypt(self) -> tuple[bytes, bool]:
        """All that has come whole, and whether it is the last.  Raises SSLError."""
        assert self._tls is not None
        parts = []
        try:
            while part := self._tls.read(_READ_BYTES):
                parts.append(part)
        except ssl.SSLWantReadError:
            return b"".join(parts), False
        except ssl.SSLZeroReturnError:
            pass
        return b"".join(parts), True

    def encrypt(self, data: bytes | bytearray | memoryview) -> None:
        assert self._tls is not None
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[self._tls.write(rest) :]
        except ssl.SSLError as error:
            # For example, the client has sent only the start of a post-handshake message.
            self.give_up(f"cannot write: {error}")
            return
        self.send()

    def end(self) -> None:
        """Say that no more will come."""
        assert self._tls is not None
        with contextlib.suppress(ssl.SSLError):  # it would like to hear the same of the other end
            self._tls.unwrap()
        self.send()

    def send(self) -> None:
        if self._outgoing.pending:
            self._transport.write(self._outgoing.read())

    def give_up(self, why: str) -> None:
        """The client does not speak TLS as it should."""
        self._entrance.given_up += 1
        if self._entrance.refusals.is_news(self.where(), why):
            _log.info("closing %s: %s", self.where(), why)
        self._entrance.credentials.turned_away(self.where(), why)
        self._leave_entrance()
        self._transport.close()

    def _leave_entrance(self) -> None:
        self._patience.cancel()
        self._entrance.arriving.pop(self, None)


class _Clear(asyncio.Transport):
    """What a connection writes to that is served through an entrance, and does not speak TLS."""

    def __init__(self, wire: _Wire, below: asyncio.Transport) -> None:
        super().__init__()
        self._wire = wire
        self._below = below

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._below.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._wire.hand_over(cast(asyncio.Protocol, protocol))

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._below.write(data)

    def close(self) -> None:
        self._below.close()

    def abort(self) -> None:
        self._below.abort()

    def is_closing(self) -> bool:
        return self._below.is_closing()

    def pause_reading(self) -> None:
        self._wire.is_paused = True
        self._wire.adjust_reading()

    def resume_reading(self) -> None:
        self._wire.is_paused = False
        self._wire.adjust_reading()

    def is_reading(self) -> bool:
        return self._below.is_reading()

    def get_write_buffer_size(self) -> int:
        return self._below.get_write_buffer_size()

    def can_write_eof(self) -> bool:
        return False


class _Encrypted(_Clear):
    """What the connection above TLS writes to."""

    def __init__(self, wire: _Wire, below: asyncio.Transport, tls: ssl.SSLObject) -> None:
        super().__init__(wire, below)
        self._tls = tls

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._tls
        return self._tls.getpeercert() if name == "peercert" else self._below.get_extra_info(name, default)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._below.is_closing():
            self._wire.encrypt(data)

    def close(self) -> None:
        if not self._below.is_closing():
            self._wire.end()
            self._below.close()
