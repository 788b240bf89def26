"""A gRPC server on asyncio: it listens, keeps its connections, and flushes them at the end of each turn of the loop."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, cast

from quorate.net.grpc.api import Method, ServerOptions
from quorate.net.grpc.deadlines import Deadlines
from quorate.net.grpc.server.call import ServerCall
from quorate.net.grpc.server.connection import ServerConnection
from quorate.net.grpc.status import Code
from quorate.net.http1.server import HttpServer
from quorate.net.http2.limits import Limits
from quorate.net.server.acceptor import listen, start_accepting
from quorate.net.server.error_reporting import report_contained
from quorate.net.server.input_scheduler import Turns
from quorate.net.server.output_budget import Unsent
from quorate.net.server.protocol_sniffer import HTTP2, Newcomers
from quorate.net.server.standalone_input_scheduler import own_turns
from quorate.net.tls.credentials import Credentials
from quorate.net.tls.server import Entrance

LOOK_AFTER_S: Final = 10.0
MAX_HELD_BYTES: Final = 32 << 20
"""Requests of all connections that are not answered, before clients that send large ones get no more credit."""
MAX_INFLATED_BYTES: Final = 4 << 20
"""Compressed messages in one turn of the loop, as they are without: some 20 ms.  A kilobyte may become a megabyte."""
FLUSH_S: Final = 0.01
"""Connections are flushed for so long in one turn of the loop: 10,000 may have something to be told."""
CLOSING_S: Final = 1.0
"""How long a client that was told of the server's end has to take its last answers."""


class Counters:
    """Since the start, for metrics."""

    __slots__ = (
        "calls",
        "calls_failed",
        "calls_refused",
        "connections",
        "connections_cut",
        "connections_failed",
        "connections_refused",
        "received_bytes",
        "sent_bytes",
        "streams_ended",
        "streams_opened",
    )

    def __init__(self) -> None:
        self.connections = 0
        self.connections_refused = 0
        """There were too many."""
        self.connections_failed = 0
        """Their clients broke the rules of HTTP/2."""
        self.connections_cut = 0
        """No HTTP/2 in time, silent for too long, or answers not read."""
        self.calls = 0
        self.calls_refused = 0
        """Of no method of ours, or not gRPC."""
        self.calls_failed: Counter[Code] = Counter()
        """Unary ones that ended with another status than OK, refused ones apart."""
        self.streams_opened: Counter[str] = Counter()
        """By the method's path; they are among the calls."""
        self.streams_ended: Counter[str] = Counter()
        self.received_bytes = 0
        self.sent_bytes = 0


class GrpcServer:
    """Serves `methods`, `/package.Service/Method` -> what handles it.

    The loop may be asyncio's, uvloop's or the simulated one.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        options: ServerOptions,
        turns: Turns | None = None,
        http: HttpServer | None = None,
    ) -> None:
        """`turns`: shared with the loop's other listeners.

        `http` answers whoever comes to the same address and speaks no gRPC, within the same bounds of connections and
        memory.
        """
        self.methods = methods
        self.http = http
        self.services = frozenset(path.split("/")[1] for path in methods)
        self.options = options
        streams = options.max_streams
        # Who may open so many streams may open or cancel them all at once, with some frames for each.
        self.limits = Limits(
            max_streams=streams, reset_burst=max(streams, 1_000), control_burst=max(10 * streams, 10_000)
        )
        self.counters = Counters()
        self.deadlines: Deadlines[ServerCall]
        self.turns = turns or own_turns()
        self._loop: asyncio.AbstractEventLoop
        self._server: asyncio.Server | None = None
        self._entrance: Entrance | None = None
        """Where it speaks TLS."""
        self._newcomers: Newcomers | None = None
        """Where others are served, too."""
        self._open: dict[ServerConnection, None] = {}
        """No set, whose order is that of addresses in memory: a simulated run is the same every time."""
        self._scheduled: list[ServerConnection] = []
        self._starved: dict[ServerConnection, None] = {}
        """To be given credit when less is held."""
        self._held_bytes = 0
        """Of unary calls that are not answered, as of each connection's last flush."""
        self.unsent = Unsent() if http is None else http.unsent
        self.inflated_bytes = 0
        """In this turn."""
        self._looking: asyncio.TimerHandle | None = None
        self._empty: asyncio.Event
        self._is_stopping = False

    async def start(
        self,
        host: str,
        port: int,
        credentials: Credentials | ssl.SSLContext | None = None,
        *,
        start_serving: bool = True,
    ) -> None:
        """Raises OSError where the address cannot be listened on.  Without `credentials`: HTTP/2 with prior knowledge.

        Without `start_serving`, connections are refused until the method of that name is called.
        """
        self._loop = asyncio.get_running_loop()
        self.deadlines = Deadlines(_expire)
        self._empty = asyncio.Event()
        arrive: Callable[[], asyncio.Protocol] = lambda: ServerConnection(self)  # noqa: E731
        if self.http is not None:
            self._newcomers = Newcomers(self._go_on, self._is_crowded, self.options.handshake_s, self.turns)
            arrive = self._newcomers.arrive
        if credentials is not None:
            self._entrance = Entrance(credentials, self.turns, arrive, self.options.handshake_s)
            arrive = self._entrance.arrive
        self._server = await listen(arrive, host, port, start_serving=start_serving)
        self._looking = self._loop.call_later(LOOK_AFTER_S, self._look_after)

    async def start_serving(self) -> None:
        assert self._server is not None
        await start_accepting(self._server)

    @property
    def port(self) -> int:
        """Where it listens."""
        assert self._server is not None
        sockets: Sequence[socket.socket] = cast(Any, self._server).sockets  # uvloop has a list, not a tuple
        port: int = sockets[0].getsockname()[1]
        return port

    def connections(self) -> int:
        return len(self._open) + (0 if self.http is None else len(self.http.connections))

    async def stop(self) -> None:
        """Say GOAWAY, wait for unary calls under way up to `drain_s`, end what is left with UNAVAILABLE."""
        if self._server is None:
            return
        self._is_stopping = True
        self._server.close()
        if self._entrance is not None:
            self._entrance.close()
        if self._newcomers is not None:
            self._newcomers.close()
        assert self._looking is not None
        self._looking.cancel()
        for connection in list(self._open):
            connection.go_away()
        others = self._loop.create_task(self.http.stop(self.options.drain_s)) if self.http is not None else None
        if not await self._emptied(self.options.drain_s):
            for connection in list(self._open):
                connection.end_calls()
            if not await self._emptied(CLOSING_S):
                for connection in list(self._open):
                    connection.abort()
                await self._emptied(CLOSING_S)
        if others is not None:
            await others
        self.deadlines.close()

    async def _emptied(self, limit_s: float) -> bool:
        """Wait for the last connection's end; False where it does not come in time."""
        if self._open:
            self._empty.clear()
            try:
                await asyncio.wait_for(self._empty.wait(), limit_s)
            except TimeoutError:
                return False
        return True

    # --- its connections' side -----------------------------------------------------------------

    def _go_on(self, transport: asyncio.Transport, opening: bytes) -> None:
        """A newcomer has begun to speak."""
        if not opening.startswith(HTTP2):
            assert self.http is not None
            self.http.adopt(transport, opening)
            return
        connection = ServerConnection(self)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        connection.data_received(opening)

    def _is_crowded(self) -> bool:
        assert self._newcomers is not None
        if self.connections() + len(self._newcomers.waiting) <= self.options.max_connections:
            return False
        self.counters.connections_refused += 1
        return True

    def admit(self, connection: ServerConnection) -> bool:
        """False where there are too many, or the server has stopped listening since."""
        if self._is_stopping:
            return False
        if self.connections() >= self.options.max_connections:
            self.counters.connections_refused += 1
            return False
        self.counters.connections += 1
        self._open[connection] = None
        return True

    def dismiss(self, connection: ServerConnection) -> None:
        """No effect where it was not admitted."""
        self._open.pop(connection, None)
        self._starved.pop(connection, None)
        if not self._open:
            self._empty.set()

    def schedule(self, connection: ServerConnection) -> None:
        """Flush it at the end of this turn; it is not scheduled yet."""
        connection.is_scheduled = True
        if not self._scheduled:
            self._loop.call_soon(self._flush)
        self._scheduled.append(connection)

    def hold(self, more_bytes: int) -> None:
        """A connection holds so much more, or less, than when it last said so."""
        self._held_bytes += more_bytes
        if self._starved and not self.holds_too_much:
            starved, self._starved = self._starved, {}
            for connection in starved:
                if not connection.is_scheduled:
                    self.schedule(connection)

    @property
    def holds_too_much(self) -> bool:
        return self._held_bytes > MAX_HELD_BYTES

    @property
    def is_full(self) -> bool:
        """Nothing should be decompressed now."""
        return self.holds_too_much or self.inflated_bytes > MAX_INFLATED_BYTES

    def starve(self, connection: ServerConnection) -> None:
        """Flush it when there is room."""
        self._starved[connection] = None

    def _flush(self) -> None:
        connections, self._scheduled = self._scheduled, []
        self.inflated_bytes = 0
        clock = self.turns.clock
        until_s = clock() + FLUSH_S
        for flushed, connection in enumerate(connections, 1):
            try:
                connection.flush()
            except Exception as error:
                # A flush also dispatches the requests that this connection has queued.
                connection.abort()
                report_contained(error)
            if clock() > until_s:
                for remaining in connections[flushed:]:
                    self.schedule(remaining)
                return

    def _look_after(self) -> None:
        now_s = self._loop.time()
        for connection in list(self._open):
            connection.look_after(now_s)
        self._looking = self._loop.call_later(LOOK_AFTER_S, self._look_after)


def _expire(call: ServerCall) -> None:
    if call.connection is not None:
        call.connection.expire(call)
