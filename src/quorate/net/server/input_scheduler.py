"""A turn of the loop gives each client connection a share of input, and all of them together some milliseconds.

What a connection brings is mostly little, and is acted upon at once.  What is more than a share, or comes when the
turn's time is up, waits here, and is handed out in parts: a share of each connection in turn, as long as the time of
that turn lasts.  So however much some connections bring, heartbeats of peers, answers and the little that others ask
for come in between.  While much of a connection waits, its socket is not read.
All waiting input together has a limit.  Beyond it, the connection with the oldest large backlog is closed.

Connections of peers take no part: they are never put off.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from quorate.net.server.errors import ContainedError
from quorate.net.server.output_budget import Unsent

LITTLE_BYTES: Final = 8 << 10
"""More than the usual client has under way.  In so many bytes the smallest requests take some milliseconds."""
FIRST_SHARE_BYTES: Final = 2 << 10
SHARE_BYTES: Final = range(512, 64 << 10)
"""Shares become larger where they are served quickly, and smaller where each byte costs much."""
TURN_S: Final = 0.004
"""For input that comes, or twice that; and as much again for the little that had waited."""
HEAVY_TURN_S: Final = 0.001
"""For clients that brought more, while others bring little: a write of theirs takes several turns.  Also for new
clients, unless the connected ones have a backlog too."""


CLOSED_AT_ONCE: Final = 50
"""Connections whose clients have gone.  The system takes up to 50 us for each, and 10,000 may go together."""


class Transport(Protocol):
    """`asyncio.Transport`, as far as it is used here."""

    def close(self) -> None: ...


class Client(Protocol):
    """A connection, as it is served here.  It sets `waits` to False when it is made, and to nothing else."""

    waits: bool
    """Something that it has brought is not served yet."""

    def serve(self, data: bytes) -> None:
        """Act on the next of its input."""
        ...

    def adjust_reading(self) -> None:
        """`waits` has changed: the socket is not to be read while it is true."""
        ...

    def abort(self) -> None:
        """Close at once."""
        ...


class _Backlog:
    """What a client has brought."""

    __slots__ = ("_at", "_client", "_data", "share_bytes")

    def __init__(self, client: Client, data: bytes) -> None:
        self._client = client
        self._data = data
        self._at = 0
        """What is before this was handed out."""
        self.share_bytes = FIRST_SHARE_BYTES

    def __len__(self) -> int:
        return len(self._data) - self._at

    def add(self, data: bytes) -> None:
        """Seldom: its socket is not read."""
        self._data = self._data[self._at :] + data
        self._at = 0

    def held_bytes(self) -> int:
        """With what was handed out already."""
        return len(self._data)

    def fall_behind(self) -> None:
        """`quorate.net.server.output_budget.Reader`.  The backlog waits on until `Turns.forget`."""
        self._client.abort()

    def take_share(self) -> bytes:
        start, self._at = self._at, min(self._at + self.share_bytes, len(self._data))
        return self._data[start : self._at]

    def adapt_share(self, took_s: float) -> None:
        """To how long the last one took."""
        if took_s < HEAVY_TURN_S / 4:
            self.share_bytes = min(2 * self.share_bytes, SHARE_BYTES.stop)
        elif took_s > HEAVY_TURN_S:
            self.share_bytes = max(self.share_bytes // 2, SHARE_BYTES.start)


class Turns:
    """Those of one node's loop, for all its listeners."""

    def __init__(self, clock: Callable[[], float], call_soon: Callable[[Callable[[], None]], object]) -> None:
        """`clock`: seconds that also pass within a turn.  `call_soon`: the loop's."""
        self.clock = clock
        self._call_soon = call_soon
        self._late: dict[Client, _Backlog] = {}
        """Who brought little, when the time was up -> what.  Whose turn comes first stands first."""
        self._new: dict[Client, _Backlog] = {}
        """Who has come for the first time then."""
        self._heavy: dict[Client, _Backlog] = {}
        """Who brought more.  They do not delay the others."""
        self.held = Unsent()
        """The backlogs that are more than little."""
        self._has_begun = False
        """The time that is running began in this turn."""
        self._serves_others = False
        """Some was little, and served at once."""
        self._until_s = 0.0
        """So long what comes is served at once."""
        self._is_due = False
        self._left: deque[Transport] = deque()
        """Connections that are yet to be closed."""

    def admit(self, client: Client, data: bytes, is_new: bool = False) -> bool:
        """Whether to act on `data` now.  If not, `client.serve` is called with all of it, mostly still in this turn.

        Clients that are new (`is_new`) have a time of their own: thousands may come at once.
        """
        now_s = self.clock()
        if now_s >= self._until_s and not self._has_begun:
            # Not in every turn: a lone request would cost the loop a second one.
            self._has_begun = True
            self._until_s = now_s + TURN_S
            self._schedule()
        if len(data) <= LITTLE_BYTES and now_s < self._until_s and not client.waits:
            self._serves_others = True
            return True
        self._schedule()
        self._put_off(client, data, is_new)
        return False

    def forget(self, client: Client) -> None:
        """It is closed."""
        for waiting in (self._late, self._new, self._heavy):
            backlog = waiting.pop(client, None)
            if backlog is not None:
                self.held.note(backlog, 0)

    def close_soon(self, transport: Transport) -> bool:
        """Its client has gone.  For `eof_received` to return: who is still open is not closed at once."""
        if not self._left:
            self._call_soon(self._close_some)
        self._left.append(transport)
        return True

    def _close_some(self) -> None:
        for _ in range(min(CLOSED_AT_ONCE, len(self._left))):
            self._left.popleft().close()
        if self._left:
            self._call_soon(self._close_some)

    def _put_off(self, client: Client, data: bytes, is_new: bool) -> None:
        if client.waits:
            waiting = next(waiting for waiting in (self._late, self._new, self._heavy) if client in waiting)
            backlog = waiting.pop(client)
            self.held.note(backlog, 0)
            backlog.add(data)
        else:
            backlog = _Backlog(client, data)
            client.waits = True
        if is_new:
            self._new[client] = backlog
            client.adjust_reading()
        elif len(backlog) <= LITTLE_BYTES:
            # Its turn comes soon: to stop reading, and to begin again, would cost more than the little that may follow.
            self._late[client] = backlog
        else:
            self._heavy[client] = backlog
            client.adjust_reading()
        if len(backlog) > LITTLE_BYTES:
            self.held.note(backlog, backlog.held_bytes())

    def _schedule(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._call_soon(self._next)

    def _next(self) -> None:
        alone = not (self._serves_others or self._late)
        self._has_begun = self._serves_others = self._is_due = False
        if self._late or self._new or self._heavy:
            self._schedule()
            self._hand_out(self._late, TURN_S)
            # While connected clients fill every turn, a short time would starve the new ones.
            self._hand_out(self._new, TURN_S if self._late else HEAVY_TURN_S)
            self._hand_out(self._heavy, TURN_S if alone else HEAVY_TURN_S)

    def _hand_out(self, waiting: dict[Client, _Backlog], time_s: float) -> None:
        """A share to each in turn, while the time lasts."""
        now_s = self.clock()
        until_s = now_s + time_s
        while waiting and now_s < until_s:
            client = next(iter(waiting))
            backlog = waiting.pop(client)
            share = backlog.take_share()
            client.waits = len(backlog) > 0
            if client.waits:
                waiting[client] = backlog
            elif backlog.held_bytes() > LITTLE_BYTES:
                self.held.note(backlog, 0)
            try:
                client.serve(share)
            except Exception as error:
                # As the loop does where `data_received` fails.
                client.abort()
                raise ContainedError(f"a connection was closed after an internal error: {error!r}") from error
            if not client.waits:
                client.adjust_reading()
            began_s, now_s = now_s, self.clock()
            backlog.adapt_share(now_s - began_s)
