"""The simulated client for a user's state machine, which fails over between servers but never retries a command.

Only the caller knows whether a retry is safe. A call that may or may not have been applied raises `OutcomeUnknown`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import TracebackType
from typing import Final, cast

from quorate.common.addresses import split_host_port
from quorate.common.duration import Duration, to_seconds
from quorate.common.runtime.framing import FrameDecoder
from quorate.common.runtime.random_source import RandomSource
from quorate.errors import OutcomeUnknown, Refused
from quorate.simulation.harness.framed_wire import REPLY_HEADER, ReplyStatus, encode_request

CONNECT_TIMEOUT_S: Final = 1.0
"""Timeout for connecting to one server, after which the next one is tried."""
RETRY_DELAY_S: Final = 0.05


class StateMachineClient:
    """A simulated client that sends each state machine command at most once, and switches servers after a failure.

    Calls can run concurrently, and their commands are sent in the order of the calls. The client moves to the next
    server after a rejection, a lost connection or a timeout. It reads only the event loop's clock.

    Args:
        servers: Server addresses as "host:port".
        random: Chooses the first server.
        timeout_s: Seconds to wait for each response.
    """

    def __init__(self, servers: Sequence[str], random: RandomSource, timeout_s: Duration = 2.0) -> None:
        if not servers:
            raise ValueError("servers: expected at least one host:port")
        self._servers = [split_host_port(server) for server in servers]
        self._next_server = random.randrange(0, len(servers))
        self._timeout_s = to_seconds(timeout_s)
        self._connection: _Connection | None = None
        self._connect_lock = asyncio.Lock()
        self._has_connected = False
        self._request_id = 0

    async def call(self, command: bytes) -> bytes:
        """Submit `command` and return the state machine's result.

        Raises:
            Refused: The command was definitely not applied, because no server is reachable or the cluster has no
                leader.
            OutcomeUnknown: The command may have been applied, or may still be.
        """
        connection = await self._ensure_connected()
        self._request_id += 1
        response = connection.send(self._request_id, command)
        try:
            async with asyncio.timeout(self._timeout_s):
                status, result = await response
        except TimeoutError:
            self._retire_connection(connection)
            raise OutcomeUnknown(f"no response within {self._timeout_s:g} s") from None
        if status is ReplyStatus.REFUSED:
            self._retire_connection(connection)
            raise Refused(result.decode(errors="replace"))
        if status is ReplyStatus.UNKNOWN:
            self._retire_connection(connection)
            raise OutcomeUnknown("the server does not know whether the command was applied")
        return result

    def close(self) -> None:
        """Abort the connection. Calls in flight on it raise `OutcomeUnknown`."""
        if self._connection is not None:
            self._connection.transport.abort()
            self._connection = None

    async def __aenter__(self) -> StateMachineClient:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    async def _ensure_connected(self) -> _Connection:
        """Return an open connection, or raise `Refused` if no server is reachable.

        Until the client has connected for the first time, it retries for `timeout_s`.
        """
        async with self._connect_lock:
            if self._connection is not None and self._connection.is_open:
                return self._connection
            loop = asyncio.get_running_loop()
            deadline_s = loop.time() + self._timeout_s
            while True:
                for _ in self._servers:
                    host, port = self._servers[self._next_server]
                    self._next_server = (self._next_server + 1) % len(self._servers)
                    try:
                        async with asyncio.timeout(CONNECT_TIMEOUT_S):
                            _, connection = await loop.create_connection(_Connection, host, port)
                    except OSError, TimeoutError:
                        continue
                    self._connection = connection
                    self._has_connected = True
                    return connection
                if self._has_connected or loop.time() >= deadline_s:
                    raise Refused("no server can be reached")
                # The servers may still be starting.
                await asyncio.sleep(RETRY_DELAY_S)

    def _retire_connection(self, connection: _Connection) -> None:
        """Stop sending on `connection`. Requests in flight can still receive their responses."""
        connection.retire()
        if self._connection is connection:
            self._connection = None


class _Connection(asyncio.Protocol):
    """A simulated state machine client's connection to one server, which matches responses to requests by ID."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.is_open = False
        self._decoder = FrameDecoder(min_frame_bytes=REPLY_HEADER.size)
        self._pending: dict[int, asyncio.Future[tuple[ReplyStatus, bytes]]] = {}
        self._retired = False

    def send(self, request_id: int, command: bytes) -> asyncio.Future[tuple[ReplyStatus, bytes]]:
        response: asyncio.Future[tuple[ReplyStatus, bytes]] = asyncio.get_running_loop().create_future()
        self._pending[request_id] = response
        response.add_done_callback(lambda _: self._on_request_done(request_id))
        self.transport.write(encode_request(request_id, command))
        return response

    def retire(self) -> None:
        """Close the connection once no requests are in flight."""
        self._retired = True
        if not self._pending:
            self.transport.close()

    def _on_request_done(self, request_id: int) -> None:
        del self._pending[request_id]
        if self._retired and not self._pending:
            self.transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.is_open = True

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._decoder.frames(data):
                request_id, status = REPLY_HEADER.unpack_from(body)
                response = self._pending.get(request_id)
                if response is not None and not response.done():
                    response.set_result((ReplyStatus(status), body[REPLY_HEADER.size :]))
        except ValueError:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_open = False
        for response in self._pending.values():
            if not response.done():
                response.set_exception(OutcomeUnknown("the connection was lost"))
