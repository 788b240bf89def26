"""The simulator's frontend for a user's state machine, which sends every framed byte command through the log.

The commands of one connection are submitted in the order in which they arrive. A command whose outcome is unknown may
still take effect later, after commands that were sent after it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, cast

from quorate.common.runtime.framing import FrameDecoder, FrameError
from quorate.consensus.api.replica import NodeId
from quorate.services.api import FrontendConfig, Group, RejectReason
from quorate.services.frontends import NoFrontend
from quorate.simulation.harness.framed_wire import REQUEST_HEADER, ReplyStatus, encode_reply

LOG: Final = logging.getLogger("quorate.statemachine")

SHUTDOWN_GRACE_S: Final = 1.0
"""On shutdown, a client has this long to read its last replies before its connection is aborted."""


@dataclass(frozen=True, slots=True)
class PendingRequest:
    """The simulated client connection and request ID that await the result of a state machine command.

    It is the command's waiter.
    """

    connection: Connection
    request_id: int


class StateMachineFrontend(NoFrontend):
    """The simulator's `Frontend` for a user's state machine, which submits byte commands and returns results.

    Commands and replies are batched, and flushed once per event loop iteration.
    """

    def __init__(self, group: Group, config: FrontendConfig) -> None:
        self.group = group
        self.config = config
        self.is_overloaded = False
        """Whether the group is applying backpressure, during which no connection is read."""
        self._connections: dict[Connection, None] = {}
        self._commands: list[bytes] = []
        self._waiters: list[PendingRequest] = []
        """The waiter of each command in `_commands`."""
        self._to_flush: dict[Connection, None] = {}
        self._is_flush_scheduled = False
        self._request_count = 0
        self._server: asyncio.Server | None = None
        self._all_closed: asyncio.Future[None] | None = None

    # --- called by the node ------------------------------------------------------------------------------

    async def start(self) -> None:
        self._server = await asyncio.get_running_loop().create_server(
            lambda: Connection(self), self.config.host, self.config.port, start_serving=False
        )

    async def open(self) -> None:
        assert self._server is not None
        await self._server.start_serving()

    async def stop(self) -> None:
        """Close the listener and all connections. The group has already reported an outcome for every command."""
        if self._server is not None:
            self._server.close()
        for connection in list(self._connections):
            connection.close()
        if self._connections:
            loop = asyncio.get_running_loop()
            self._all_closed = loop.create_future()
            abort_timer = loop.call_later(SHUTDOWN_GRACE_S, self._abort_connections)
            await self._all_closed
            abort_timer.cancel()

    def _abort_connections(self) -> None:
        for connection in list(self._connections):
            connection.transport.abort()

    def on_applied(self, results: Sequence[bytes], waiters: Sequence[PendingRequest] | None) -> None:
        if waiters is not None:
            for result, waiter in zip(results, waiters, strict=True):
                waiter.connection.reply(waiter.request_id, ReplyStatus.DONE, result)

    def on_rejected(self, waiters: Sequence[PendingRequest], reason: RejectReason) -> None:
        for waiter in waiters:
            waiter.connection.reply(waiter.request_id, ReplyStatus.REFUSED, reason.value.encode())

    def on_outcome_unknown(self, waiters: Sequence[PendingRequest]) -> None:
        for waiter in waiters:
            waiter.connection.reply(waiter.request_id, ReplyStatus.UNKNOWN, b"")

    def _resume_reading(self) -> None:
        self.is_overloaded = False
        for connection in list(self._connections):
            connection.process_input()

    def on_message(self, sender: NodeId, message: bytes) -> None:
        raise ValueError("unexpected peer message: the state machine frontend does not send any")

    def stats(self) -> dict[str, int]:
        outstanding = sum(connection.in_flight for connection in self._connections)
        return {"connections": len(self._connections), "requests": self._request_count, "in_flight": outstanding}

    # --- called by connections ---------------------------------------------------------------------------

    def connection_made(self, connection: Connection) -> None:
        self._connections[connection] = None
        if len(self._connections) > self.config.limits.max_connections:
            connection.abort(f"exceeded the limit of {self.config.limits.max_connections} connections")

    def connection_lost(self, connection: Connection) -> None:
        self._connections.pop(connection, None)
        if self._all_closed is not None and not self._connections and not self._all_closed.done():
            self._all_closed.set_result(None)

    def enqueue(self, command: bytes, request: PendingRequest) -> None:
        self._request_count += 1
        self._commands.append(command)
        self._waiters.append(request)
        self._schedule_flush()

    def flush_soon(self, connection: Connection) -> None:
        self._to_flush[connection] = None
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        if self._commands:
            commands, self._commands = self._commands, []
            waiters, self._waiters = self._waiters, []
            self.group.submit(commands, waiters)
            if self.group.defer_if_backlogged(None, self._resume_reading):
                self.is_overloaded = True
                for connection in self._connections:
                    connection.update_reading()
        to_flush, self._to_flush = self._to_flush, {}
        for connection in to_flush:
            connection.flush()


class Connection(asyncio.Protocol):
    """The server side of a simulated client's connection to a user's state machine, with backpressure."""

    __slots__ = (
        "_buffered_bytes_at_pause",
        "_frames",
        "_is_reading",
        "_is_writing_paused",
        "_pending_replies",
        "_requests",
        "frontend",
        "in_flight",
        "is_open",
        "transport",
    )

    transport: asyncio.Transport

    def __init__(self, frontend: StateMachineFrontend) -> None:
        self.frontend = frontend
        self.in_flight = 0
        """The number of commands that were accepted and have no reply yet."""
        self.is_open = True
        self._frames = FrameDecoder(frontend.config.limits.request_limit_bytes(), REQUEST_HEADER.size)
        self._requests: deque[bytes] = deque()
        """Received frames that have not been accepted yet. Reading is paused while they cannot be."""
        self._pending_replies: list[bytes] = []
        self._is_reading = True
        self._is_writing_paused = False
        """Whether the write buffer is full because the client is not reading its replies."""
        self._buffered_bytes_at_pause = 0
        """The write buffer's size when writing paused. Only later growth is limited, since a single reply can be of any
        size.
        """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.frontend.connection_made(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_open = False
        self._pending_replies.clear()
        self.frontend.connection_lost(self)

    def pause_writing(self) -> None:
        self._is_writing_paused = True
        self._buffered_bytes_at_pause = self.transport.get_write_buffer_size()
        self.update_reading()

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self.process_input()

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._frames.frames(data):
                self._requests.append(body)
        except FrameError as error:
            self.process_input()
            self.abort(f"sent an invalid frame: {error}")
        self.process_input()

    # --- commands ------------------------------------------------------------------------------

    def process_input(self) -> None:
        """Enqueue as many of the received commands as the limits allow."""
        while self._requests and self._can_accept_command():
            body = self._requests.popleft()
            (request_id,) = REQUEST_HEADER.unpack_from(body)
            self.in_flight += 1
            self.frontend.enqueue(body[REQUEST_HEADER.size :], PendingRequest(self, request_id))
        self.update_reading()

    def _can_accept_command(self) -> bool:
        return (
            self.is_open
            and not self.frontend.is_overloaded
            and not self._is_writing_paused
            and self.in_flight < self.frontend.config.limits.max_requests_in_flight
        )

    def update_reading(self) -> None:
        should_read = self._can_accept_command()
        if should_read is not self._is_reading and self.is_open:
            self._is_reading = should_read
            if should_read:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    # --- replies -------------------------------------------------------------------------------

    def reply(self, request_id: int, status: ReplyStatus, result: bytes) -> None:
        self.in_flight -= 1
        if self.is_open:
            self._pending_replies.append(encode_reply(request_id, status, result))
            self.frontend.flush_soon(self)

    def flush(self) -> None:
        """Write all pending replies at once, then process the commands that were waiting for them."""
        if not self.is_open:
            return
        self._write()
        growth_bytes = self.transport.get_write_buffer_size() - self._buffered_bytes_at_pause
        if self._is_writing_paused and growth_bytes > self.frontend.config.limits.max_output_buffer_bytes:
            self.abort(f"is not reading its replies ({growth_bytes} more bytes were buffered since it stopped)")
        else:
            self.process_input()

    def _write(self) -> None:
        if self._pending_replies:
            data = b"".join(self._pending_replies)
            self._pending_replies.clear()
            self.transport.write(data)

    # --- closing -----------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the connection after the pending replies have been written."""
        if self.is_open:
            self._write()
            self.is_open = False
            self.transport.close()

    def abort(self, reason: str) -> None:
        """Close the connection immediately because the client broke the protocol or exceeded a limit."""
        if self.is_open:
            LOG.warning(
                "closing the connection from %s: the client %s", self.transport.get_extra_info("peername"), reason
            )
            self.is_open = False
            self.transport.abort()
