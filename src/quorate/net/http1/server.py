"""Listens for HTTP/1.1, or takes over connections that another listener has accepted."""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from quorate.net.accepting import listen, start_accepting
from quorate.net.credentials import Credentials
from quorate.net.http1.connection import HttpConnection
from quorate.net.http1.messages import Answer, Answering, BadRequest, Reply, Request, bad_request, json_answer
from quorate.net.newcomers import Newcomers
from quorate.net.own_turns import own_turns
from quorate.net.tls import Entrance
from quorate.net.turns import Turns
from quorate.net.unsent import Unsent

_log = logging.getLogger(__name__)

HANDSHAKE_S: Final = 10.0
AHEAD_BYTES: Final = 32 << 10
"""All sockets that have something are read in one turn of the loop.  If thousands bring a large body at the same time,
more than this of each would keep the loop busy for longer than a leader may be silent."""


@dataclass(frozen=True, slots=True)
class HttpOptions:
    """Times in seconds."""

    max_connections: int
    max_body_bytes: int
    keep_alive_s: float = 0.0
    """How long a connection may wait for its next request.  0: every answer closes it."""
    request_s: float = 10.0
    """For a whole request to come in."""
    answer_s: float | None = 900.0
    """For an awaited answer, so that none is awaited for ever: handlers know better bounds and what to say then."""
    drain_s: float = 30.0
    """For a client to take what it was sent, or one chunk of a stream."""
    answers_half_closed: bool = True
    """A client that has closed its side still waits for its answer.  False: it has gone, as Go's servers take it."""


class HttpServer:
    """Every request is given to `answer`."""

    def __init__(
        self, answer: Callable[[Request], Answering], options: HttpOptions, turns: Turns | None = None
    ) -> None:
        """`turns`: shared with the loop's other listeners; without them every request is served as it comes."""
        self.options = options
        self.turns = turns
        self.unsent = Unsent()
        """What is held for clients: bodies that have come in part, and answers that are not read."""
        self.connections: OrderedDict[HttpConnection, None] = OrderedDict()
        """Who has asked for nothing for the longest time stands first."""
        self.is_stopping = False
        self._answer = answer
        self._server: asyncio.Server | None = None
        self._entrance: Entrance | None = None
        self._newcomers: Newcomers | None = None
        self._empty = asyncio.Event()

    async def start(
        self, host: str, port: int, credentials: Credentials | None = None, *, start_serving: bool = True
    ) -> None:
        """Raises OSError where the address cannot be listened on.  Without `credentials`, it speaks in the clear.

        Without `start_serving` the address is taken, and connections are refused until `start_serving()`.
        """
        turns = self.turns or own_turns()
        self._newcomers = Newcomers(self.adopt, self._is_crowded, self.options.request_s, turns)
        arrive = self._newcomers.arrive
        if credentials is not None:
            self._entrance = Entrance(credentials, turns, arrive, HANDSHAKE_S)
            arrive = self._entrance.arrive
        self._server = await listen(arrive, host, port, ahead_bytes=AHEAD_BYTES, start_serving=start_serving)

    @property
    def port(self) -> int:
        """Where it listens."""
        assert self._server is not None
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    async def start_serving(self) -> None:
        assert self._server is not None
        await start_accepting(self._server)

    def adopt(self, transport: asyncio.Transport, data: bytes) -> None:
        """Go on with a connection on which this has come."""
        connection = HttpConnection(self)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        connection.data_received(data)

    async def stop(self, drain_s: float = 0.0) -> None:
        """Listen no more, and cut off what is not answered after `drain_s`.

        A stream without its end is told from a whole one.
        """
        self.is_stopping = True
        if self._server is not None:
            self._server.close()
        if self._entrance is not None:
            self._entrance.close()
        if self._newcomers is not None:
            self._newcomers.close()
        for connection in list(self.connections):
            connection.leave()
        if self.connections and drain_s:
            self._empty.clear()
            try:
                await asyncio.wait_for(self._empty.wait(), drain_s)
            except TimeoutError:
                _log.info("%d clients wait for their answers in vain", len(self.connections))
        for connection in list(self.connections):
            connection.abort()

    def _is_crowded(self) -> bool:
        """Some who have said nothing have to leave.  The last one may stay: it hears why it is not served."""
        assert self._newcomers is not None
        silent = len(self._newcomers.waiting)
        return silent > 1 and len(self.connections) + silent > self.options.max_connections

    # --- its connections' side -----------------------------------------------------------------

    def take(self, connection: HttpConnection) -> bool:
        """Count a connection.  False where too many are being answered: else who is silent for longest gives way."""
        if len(self.connections) >= self.options.max_connections:
            silent = next((one for one in self.connections if not one.is_answered), None)
            if silent is None:
                return False
            self.leave(silent)
            silent.abort()
        self.connections[connection] = None
        return True

    def asked(self, connection: HttpConnection) -> None:
        """It has sent a request."""
        if connection in self.connections:
            self.connections.move_to_end(connection)

    def leave(self, connection: HttpConnection) -> None:
        self.connections.pop(connection, None)
        self.unsent.note(connection, 0)
        if not self.connections:
            self._empty.set()

    # --- answers -------------------------------------------------------------------------------

    def answer(self, request: Request) -> Answering:
        """A handler's failure is an answer, too."""
        try:
            return self._answer(request)
        except Exception as error:
            return _problem(request, error)

    async def wait_for(self, request: Request, coming: Awaitable[Reply]) -> Reply:
        """The same of an answer that takes time."""
        try:
            if self.options.answer_s is None:
                return await coming
            async with asyncio.timeout(self.options.answer_s):
                return await coming
        except TimeoutError:
            late = {"problem": "there was no answer in time; what was asked for may still be done"}
            return json_answer(late, HTTPStatus.SERVICE_UNAVAILABLE)
        except Exception as error:
            return _problem(request, error)


def _problem(request: Request, error: Exception) -> Answer:
    """What to say where a handler failed."""
    if isinstance(error, BadRequest):
        return bad_request(error)
    _log.error("%s %s failed: %s", request.method, request.path, error, exc_info=error)
    return json_answer({"problem": "the node could not answer; its log says why"}, HTTPStatus.INTERNAL_SERVER_ERROR)
