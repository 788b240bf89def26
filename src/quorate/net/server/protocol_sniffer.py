"""Connections that have not said anything yet; their first bytes tell HTTP/2 and HTTP/1.1 apart.

A thousand may bring their first bytes in one turn of the loop.  So little is read of each, and they go on in turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, cast

from quorate.net.server.input_scheduler import Turns

HTTP2: Final = b"PRI"
"""How its preface begins, and no request of HTTP/1.1."""
MAX_NEWCOMERS: Final = 1_000
"""For one more the oldest is given up: whoever only opens connections does not keep out others."""
FIRST_BYTES: Final = 4 << 10
"""Read at once.  The loop would read up to 256 KB, and take 0.2 ms for it."""


class Newcomers:
    """Of one listener."""

    def __init__(
        self,
        go_on: Callable[[asyncio.Transport, bytes], None],
        is_crowded: Callable[[], bool],
        patience_s: float,
        turns: Turns,
    ) -> None:
        """`go_on(transport, data)`: what is spoken there is known.  `is_crowded()`: somebody has to leave."""
        self.go_on = go_on
        self.patience_s = patience_s
        self.turns = turns
        self.buffer = bytearray(FIRST_BYTES)
        """What is read goes on at once."""
        self.waiting: dict[_Newcomer, None] = {}
        """The oldest first."""
        self._is_crowded = is_crowded

    def arrive(self) -> asyncio.Protocol:
        """For `loop.create_server`."""
        return cast(asyncio.Protocol, _Newcomer(self))

    def take(self, newcomer: _Newcomer) -> None:
        self.waiting[newcomer] = None
        if len(self.waiting) > MAX_NEWCOMERS or self._is_crowded():
            next(iter(self.waiting)).give_up()

    def close(self) -> None:
        for newcomer in list(self.waiting):
            newcomer.give_up()


class _Newcomer(asyncio.BufferedProtocol):
    """A loop fills its buffer.  Whoever decrypts what the client says has a `Protocol` here."""

    __slots__ = ("_newcomers", "_opening", "_patience", "_transport", "waits")

    def __init__(self, newcomers: Newcomers) -> None:
        self.waits = False
        """For its turn (`quorate.net.server.input_scheduler`)."""
        self._newcomers = newcomers
        self._opening = b""
        self._transport: asyncio.Transport
        self._patience: asyncio.TimerHandle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._patience = asyncio.get_running_loop().call_later(self._newcomers.patience_s, self.give_up)
        self._newcomers.take(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._leave()

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._newcomers.buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(self._newcomers.buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        if self._newcomers.turns.admit(self, data, is_new=True):
            self.serve(data)

    def serve(self, data: bytes) -> None:
        self._opening += data
        if self.waits:
            return
        if len(self._opening) >= len(HTTP2) or not HTTP2.startswith(self._opening):
            self._leave()
            # The loop reads in another way for its next protocol.
            self._transport.pause_reading()
            self._newcomers.go_on(self._transport, self._opening)
        self._transport.resume_reading()

    def adjust_reading(self) -> None:
        if self.waits:
            self._transport.pause_reading()

    def abort(self) -> None:
        self._transport.abort()

    def give_up(self) -> None:
        self._leave()
        self._transport.abort()

    def _leave(self) -> None:
        self._patience.cancel()
        self._newcomers.waiting.pop(self, None)
        self._newcomers.turns.forget(self)
