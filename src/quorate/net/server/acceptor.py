"""Creates listening sockets that accept connections in batches, so that a flood cannot lock out other clients.

uvloop accepts only one connection per listening socket in each event loop iteration (libuv 1.45 and later). A client
that connects faster than a busy loop iterates would then keep out everyone else, including peers. So whenever the loop
accepts a connection, this module accepts a batch of further ones.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Callable
from typing import Any, Final

from quorate.runtime.log_throttle import RejectionLogThrottle

_log = logging.getLogger(__name__)

BACKLOG: Final = 4096
"""Length of the kernel's accept queue. If it overflows, clients retry after a second."""
ACCEPT_BATCH_SIZE: Final = 16
"""Connections accepted per event loop iteration. Each takes 0.1 to 0.2 ms, and longer iterations delay clients' write
requests, which need several iterations each.
"""
MAX_ACCEPT_ATTEMPTS: Final = 256
"""Limit on `accept` calls per iteration. In a flood, many connections are already closed and are cheap to discard."""
ACCEPT_BUDGET_S: Final = 0.002
"""Time limit per iteration for discarding closed connections, which matters on slow machines."""

TCP_KEEPALIVE_OPTIONS: Final = (("TCP_KEEPIDLE", 60), ("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", 3))
"""TCP keep-alive settings (times in seconds), applied if the platform has them. They are the only way to detect a dead
client that just reads, such as that of a JSON watch.
"""

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


async def listen(
    protocol_factory: ProtocolFactory,
    host: str,
    port: int,
    *,
    backlog: int = BACKLOG,
    receive_buffer_bytes: int | None = None,
    start_serving: bool = True,
) -> asyncio.Server:
    """Create a server like `loop.create_server`, with batched accepts and TCP keep-alive.

    `receive_buffer_bytes` sets the kernel's receive buffer size for each connection.

    Raises:
        OSError: The address cannot be bound.
    """
    acceptor = _BatchAcceptor(protocol_factory)
    loop = asyncio.get_running_loop()
    # With start_serving=True, asyncio yields after it has bound the port, and a cancellation there leaks the socket.
    server = await loop.create_server(
        acceptor.create_protocol,
        host,
        port,
        backlog=1 if _accepts_whole_backlog(loop) else backlog,
        start_serving=False,
    )
    acceptor.server = server
    try:
        for listener in server.sockets:
            if hasattr(listener, "fileno"):
                _set_inherited_options(_borrow_socket(listener), receive_buffer_bytes)
        if start_serving:
            await start_accepting(server, backlog)
    except BaseException:
        server.close()
        raise
    return server


async def start_accepting(server: asyncio.Server, backlog: int = BACKLOG) -> None:
    """Start a server that `listen` returned with `start_serving=False`."""
    await server.start_serving()
    if _accepts_whole_backlog(asyncio.get_running_loop()):
        for listener in server.sockets:
            borrowed = _borrow_socket(listener)
            try:
                borrowed.listen(backlog)
            finally:
                borrowed.detach()


def _accepts_whole_backlog(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop calls `accept` up to `backlog` times per iteration, as asyncio's own loop does.

    Without free file descriptors, each of these calls logs a traceback and starts a retry timer, and the retries
    multiply until the loop does nothing else. Such a loop is therefore given a backlog of 1, and the socket gets the
    real one afterwards.
    """
    return isinstance(loop, asyncio.SelectorEventLoop)


def _borrow_socket(listener: Any) -> socket.socket:
    """Return a full socket object for the loop's descriptor.

    The caller must `detach` it, because the loop owns the descriptor.
    """
    borrowed = socket.socket(listener.family, listener.type, listener.proto, listener.fileno())
    borrowed.setblocking(False)  # gevent's sockets ignore the descriptor's non-blocking flag.
    return borrowed


def _set_inherited_options(listener: socket.socket, receive_buffer_bytes: int | None) -> None:
    """Set TCP keep-alive and the receive buffer size, and then detach `listener`.

    Accepted connections inherit both settings.
    """
    try:
        if receive_buffer_bytes is not None:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer_bytes)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in TCP_KEEPALIVE_OPTIONS:
            if hasattr(socket, name):
                listener.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    finally:
        listener.detach()


class _BatchAcceptor:
    """Accepts further waiting TCP connections in a batch whenever the event loop has accepted one."""

    def __init__(self, protocol_factory: ProtocolFactory) -> None:
        self.server: asyncio.Server | None = None
        self._protocol_factory = protocol_factory
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._is_scheduled = False
        self._log_throttle = RejectionLogThrottle()

    def create_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol for a connection that the loop has accepted, and schedule a batch of further accepts."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._accept_more)
        return self._protocol_factory()

    def _accept_more(self) -> None:
        self._is_scheduled = False
        for listener in self.server.sockets if self.server is not None else ():
            if hasattr(listener, "fileno"):  # The simulated loop accepts all connections itself.
                self._accept_batch(_borrow_socket(listener))

    def _accept_batch(self, listener: socket.socket) -> None:
        try:
            accepted_count = 0
            deadline_s = time.perf_counter() + ACCEPT_BUDGET_S
            for _ in range(MAX_ACCEPT_ATTEMPTS):
                connection, _address = listener.accept()
                connection.setblocking(False)
                if _is_closed_by_peer(connection):
                    connection.close()
                    if time.perf_counter() > deadline_s:
                        return
                    continue
                task = self._loop.create_task(self._loop.connect_accepted_socket(self._protocol_factory, connection))
                self._tasks[task] = None
                task.add_done_callback(self._on_accept_done)
                accepted_count += 1
                if accepted_count == ACCEPT_BATCH_SIZE:
                    return
        except (BlockingIOError, ConnectionAbortedError):
            pass
        except OSError as error:
            if self._log_throttle.should_log(None, "accept"):
                _log.error("cannot accept connections: %s", error)
        finally:
            listener.detach()  # The server owns the descriptor.

    def _on_accept_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and task.exception() is not None:
            _log.info("a connection was lost as soon as it was accepted: %s", task.exception())


def _is_closed_by_peer(connection: socket.socket) -> bool:
    """Return whether the client has closed the connection without leaving any data to read."""
    try:
        return not connection.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except OSError:
        return True
