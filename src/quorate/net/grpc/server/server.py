"""The gRPC server: it accepts connections, enforces global limits and flushes output once per loop iteration."""

from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from quorate.common.runtime.deadlines import DeadlineQueue
from quorate.common.runtime.memory import BUFFERS, REQUESTS, MemoryBudget
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.net.grpc.api import Method, ServerOptions
from quorate.net.grpc.server.call import ServerCall
from quorate.net.grpc.server.call_metrics import method_metrics
from quorate.net.grpc.server.connection import ServerConnection
from quorate.net.http1.server import HttpServer
from quorate.net.http2.limits import Http2Limits
from quorate.net.listener import Listener
from quorate.net.server.connection_budget import ConnectionShare
from quorate.net.server.error_reporting import report_contained_error
from quorate.net.server.input_scheduler import InputScheduler
from quorate.net.server.protocol_sniffer import HTTP2_PREFIX, ProtocolSniffer
from quorate.net.tls.credentials import TlsCredentials

KEEPALIVE_CHECK_INTERVAL_S: Final = 10.0
MAX_DECOMPRESSED_BYTES: Final = 4 << 20
"""Limit on decompressed output per event loop iteration, which takes about 20 ms. A kilobyte can expand to a
megabyte.
"""
CLOSE_TIMEOUT_S: Final = 1.0
"""How long a client has to read its last responses after the server has terminated its connection."""


class ServerCounters:
    """Cumulative connection, call and traffic counts of a gRPC server, for metrics."""

    __slots__ = (
        "calls",
        "connections_dropped",
        "connections_failed",
        "connections_rejected",
        "received_bytes",
        "sent_bytes",
        "streams_ended",
        "streams_opened",
    )

    def __init__(self) -> None:
        self.connections_rejected = 0
        """Connections rejected because of the connection limit."""
        self.connections_failed = 0
        """Connections closed because the client violated the HTTP/2 protocol."""
        self.connections_dropped = 0
        """Connections dropped for a handshake timeout, prolonged silence or unread responses, or for another client."""
        self.calls = 0
        self.streams_opened: Counter[str] = Counter()
        """Streaming calls by method path. They are also included in `calls`."""
        self.streams_ended: Counter[str] = Counter()
        self.received_bytes = 0
        self.sent_bytes = 0


class GrpcServer:
    """Serves gRPC methods on one address, using asyncio's event loop, uvloop or the simulated loop.

    Example:
        ```python
        server = GrpcServer({"/echo.Echo/Echo": Unary(lambda call, message: call.reply(message))}, ServerOptions())
        await server.start("127.0.0.1", 2379)
        await server.stop()
        ```
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        options: ServerOptions,
        scheduler: Scheduler | None = None,
        memory: MemoryBudget | None = None,
        http: HttpServer | None = None,
    ) -> None:
        """Create a server that does not listen yet.

        Args:
            methods: Handlers by path, in the form `/package.Service/Method`.
            options: Limits and timeouts.
            scheduler: The scheduler shared with the other listeners on this event loop.
            memory: This listener's memory budget.
            http: Serves requests on the same address that are not gRPC, within the same connection and memory limits.
        """
        self.methods = methods
        self.http = http
        self.share = ConnectionShare() if http is None else http.share
        self.services = frozenset(path.split("/")[1] for path in methods)
        self.options = options
        max_streams = options.max_streams
        # A client may open or cancel all of its streams in one burst, with several frames for each.
        self.limits = Http2Limits(
            max_streams=max_streams, reset_burst=max(max_streams, 1_000), control_burst=max(10 * max_streams, 10_000)
        )
        self.counters = ServerCounters()
        self.operations = method_metrics(methods, options.metrics)
        """The request metrics of each method, by path."""
        self.deadlines = DeadlineQueue(_expire_calls)
        memory = memory or MemoryBudget()
        self.scheduler = scheduler or Scheduler()
        self.input_scheduler = InputScheduler(self.scheduler, memory)
        self._loop: asyncio.AbstractEventLoop
        self._sniffer = ProtocolSniffer(
            self._route_connection,
            self.share,
            options.max_connections,
            options.handshake_timeout_s,
            self.input_scheduler,
            self._count_rejected,
        )
        self.listener = Listener(self._create_protocol, self.input_scheduler, options.handshake_timeout_s)
        self._connections: dict[ServerConnection, None] = {}
        """A dict rather than a set, because set order depends on memory addresses and simulations must be
        deterministic.
        """
        self._flush_queue: list[ServerConnection] = []
        self._memory_waiters: dict[ServerConnection, None] = {}
        """Connections to flush, so that they send their withheld window updates, when memory use drops."""
        self.request_budget = memory.for_use(REQUESTS)
        """The requests of unfinished unary calls, as of each connection's last flush. While it is exceeded, clients
        that have large requests pending get no window updates.
        """
        self.output_budget = memory.for_use(BUFFERS) if http is None else http.output_budget
        self.decompressed_bytes = 0
        """Bytes decompressed in this event loop iteration."""
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._all_closed: asyncio.Event
        self._is_stopping = False

    async def start(
        self,
        host: str,
        port: int,
        credentials: TlsCredentials | ssl.SSLContext | None = None,
        *,
        secondary: Sequence[tuple[str, int]] = (),
        start_serving: bool = True,
    ) -> None:
        """Listen on `host` and `port`.

        Args:
            host: The address to bind to.
            port: The port to bind to, or 0 for any free port.
            credentials: The TLS configuration. If None, the server uses plaintext HTTP/2 with prior knowledge.
            secondary: Further addresses to bind to.
            start_serving: If False, connections are refused until `listener.start_serving` is called.

        Raises:
            OSError: The address cannot be bound.
        """
        self._loop = asyncio.get_running_loop()
        self._all_closed = asyncio.Event()
        await self.listener.bind(host, port, credentials, secondary=secondary, start_serving=start_serving)
        self._keepalive_timer = self._loop.call_later(KEEPALIVE_CHECK_INTERVAL_S, self._check_keepalives)

    def _create_protocol(self) -> asyncio.Protocol:
        return ServerConnection(self) if self.http is None else self._sniffer.create_protocol()

    def connection_count(self) -> int:
        return self.share.count()

    async def stop(self) -> None:
        """Send GOAWAY, wait up to `drain_timeout_s` for in-flight unary calls, and fail the rest with UNAVAILABLE."""
        if self._keepalive_timer is None:
            return
        self._is_stopping = True
        self.listener.close()
        self._sniffer.close()
        self._keepalive_timer.cancel()
        for connection in list(self._connections):
            connection.go_away()
        http_stop_task = (
            self._loop.create_task(self.http.stop(self.options.drain_timeout_s)) if self.http is not None else None
        )
        if not await self._wait_all_closed(self.options.drain_timeout_s):
            for connection in list(self._connections):
                connection.terminate()
            if not await self._wait_all_closed(CLOSE_TIMEOUT_S):
                for connection in list(self._connections):
                    connection.abort()
                await self._wait_all_closed(CLOSE_TIMEOUT_S)
        if http_stop_task is not None:
            await http_stop_task
        self.deadlines.close()

    async def _wait_all_closed(self, timeout_s: float) -> bool:
        """Wait until all connections have closed. Return False on timeout."""
        if self._connections:
            self._all_closed.clear()
            try:
                await asyncio.wait_for(self._all_closed.wait(), timeout_s)
            except TimeoutError:
                return False
        return True

    # --- Called by connections -----------------------------------------------------------------

    def _route_connection(self, transport: asyncio.Transport, initial_data: bytes) -> None:
        """Hand a new connection to the gRPC or HTTP/1.1 server, depending on its first bytes."""
        if not initial_data.startswith(HTTP2_PREFIX):
            assert self.http is not None
            self.http.adopt(transport, initial_data)
            return
        connection = ServerConnection(self)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        connection.data_received(initial_data)

    def _count_rejected(self) -> None:
        self.counters.connections_rejected += 1

    def admit(self, connection: ServerConnection) -> bool:
        """Register a connection. Return False if there is no room for it, or if the server is stopping."""
        if self._is_stopping:
            return False
        if not self.share.admit(connection, connection.principal, self.options.max_connections):
            self._count_rejected()
            return False
        self._connections[connection] = None
        return True

    def unregister(self, connection: ServerConnection) -> None:
        """Unregister a connection. Do nothing if it was not admitted."""
        self._connections.pop(connection, None)
        self.share.remove(connection)
        self._memory_waiters.pop(connection, None)
        if not self._connections:
            self._all_closed.set()

    def schedule_flush(self, connection: ServerConnection) -> None:
        """Flush `connection` at the end of this event loop iteration. It must not be scheduled already."""
        connection.is_flush_scheduled = True
        if not self._flush_queue:
            self._loop.call_soon(self._flush)
        self._flush_queue.append(connection)

    def adjust_request_bytes(self, delta_bytes: int) -> None:
        """Record a change in the total size of a connection's pending requests."""
        self.request_budget.charge(delta_bytes)
        if self._memory_waiters and not self.request_budget.is_exceeded:
            waiters, self._memory_waiters = self._memory_waiters, {}
            for connection in waiters:
                if not connection.is_flush_scheduled:
                    self.schedule_flush(connection)

    @property
    def must_defer_decompression(self) -> bool:
        """Whether decompression must wait, because this iteration's budget for it is used up."""
        return self.decompressed_bytes > MAX_DECOMPRESSED_BYTES

    def flush_when_memory_frees(self, connection: ServerConnection) -> None:
        """Flush `connection` once the pending requests are below the memory limit again."""
        self._memory_waiters[connection] = None

    def _flush(self) -> None:
        connections, self._flush_queue = self._flush_queue, []
        self.decompressed_bytes = 0
        self.scheduler.start(_flush_each(connections), Priority.CONTROL, self)

    def _check_keepalives(self) -> None:
        now_s = self._loop.time()
        for connection in list(self._connections):
            connection.check_keepalive(now_s)
        self._keepalive_timer = self._loop.call_later(KEEPALIVE_CHECK_INTERVAL_S, self._check_keepalives)


def _flush_each(connections: list[ServerConnection]) -> Steps[None]:
    """Flush one connection per step. There may be 10,000 with pending output."""
    for index, connection in enumerate(connections):
        if index:
            yield 1
        try:
            connection.flush()
        except Exception as error:
            # A flush also dispatches the requests that this connection has queued.
            connection.abort()
            report_contained_error(error)


def _expire_calls(calls: list[ServerCall]) -> None:
    for call in calls:
        if call.connection is not None:
            call.connection.expire(call)
