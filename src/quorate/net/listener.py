"""A listening socket with optional TLS, which accepts connections in batches so that a flood cannot lock out clients.

uvloop accepts only one connection per listening socket in each event loop iteration (libuv 1.45 and later). A client
that connects faster than a busy loop iterates would then keep out everyone else, including peers. So whenever the loop
accepts a connection, a scheduler job accepts the others that are waiting.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

from quorate.common.addresses import join_host_port
from quorate.common.forks import release_in_child
from quorate.common.runtime.log_throttle import RejectionLogThrottle
from quorate.common.runtime.scheduler import Priority, Worker
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.net.server.input_scheduler import CLOSE_WORK, InputScheduler
from quorate.net.tls.credentials import TlsCredentials
from quorate.net.tls.server import TlsAcceptor

_log = logging.getLogger(__name__)

BACKLOG: Final = 4096
"""Length of the kernel's accept queue. If it overflows, clients retry after a second."""

TCP_KEEPALIVE_OPTIONS: Final = (("TCP_KEEPIDLE", 60), ("TCP_KEEPALIVE", 60), ("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", 3))
"""TCP keep-alive settings (times in seconds), applied if the platform has them. They are the only way to detect a dead
client that just reads, such as that of a JSON watch. `TCP_KEEPALIVE` is the name of `TCP_KEEPIDLE` on macOS.
"""


class Listener:
    """Accepts TCP connections on its addresses, with TCP keep-alive, and hands them to a protocol after TLS."""

    def __init__(
        self,
        protocol_factory: Callable[[], asyncio.Protocol],
        input_scheduler: InputScheduler,
        handshake_timeout_s: float,
        *,
        backlog: int = BACKLOG,
        receive_buffer_bytes: int | None = None,
    ) -> None:
        """Create an unbound listener. `receive_buffer_bytes` sets the kernel's receive buffer for each connection."""
        self._protocol_factory = protocol_factory
        self._input_scheduler = input_scheduler
        self._handshake_timeout_s = handshake_timeout_s
        self._backlog = backlog
        self._receive_buffer_bytes = receive_buffer_bytes
        self._servers: list[asyncio.Server] = []
        self._tls_acceptor: TlsAcceptor | None = None
        self._acceptor = Worker(input_scheduler.scheduler, Priority.FOREGROUND, self._accept_waiting)
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._log_throttle = RejectionLogThrottle()

    async def bind(
        self,
        host: str,
        port: int,
        credentials: TlsCredentials | ssl.SSLContext | None = None,
        *,
        secondary: Sequence[tuple[str, int]] = (),
        start_serving: bool = True,
    ) -> None:
        """Bind the address and the `secondary` ones, or raise `OSError`. Without `credentials`, they use plaintext.

        If `start_serving` is False, connections are refused until the method of that name is called.
        """
        if credentials is not None:
            self._tls_acceptor = TlsAcceptor(
                credentials, self._input_scheduler, self._protocol_factory, self._handshake_timeout_s
            )
        loop = asyncio.get_running_loop()
        backlog = 1 if _accepts_whole_backlog(loop) else self._backlog
        self._servers = []
        try:
            # With start_serving=True, asyncio yields after it has bound the port, and a cancellation leaks the socket.
            for address in ((host, port), *secondary):
                with explain_bind_error("TCP", address):
                    server = await loop.create_server(self._on_accepted, *address, backlog=backlog, start_serving=False)
                self._servers.append(server)
            for listener in self._real_sockets():
                release_in_child(listener)
                _set_inherited_options(listener, self._receive_buffer_bytes)
            if start_serving:
                await self.start_serving()
        except BaseException:
            self.close()
            raise

    async def start_serving(self) -> None:
        assert self._servers
        # Several sockets can bind one port until the first of them listens. uvloop would not raise that conflict.
        for listener in self._real_sockets():
            with explain_bind_error("TCP", listener.getsockname()), _borrow_socket(listener) as borrowed:
                borrowed.listen(self._backlog)
        for server in self._servers:
            await server.start_serving()
        if _accepts_whole_backlog(asyncio.get_running_loop()):
            for listener in self._real_sockets():
                with _borrow_socket(listener) as borrowed:
                    borrowed.listen(self._backlog)

    @property
    def port(self) -> int:
        """The first bound port, which the operating system chooses if 0 was requested."""
        port: int = self._servers[0].sockets[0].getsockname()[1]
        return port

    @property
    def bound_addresses(self) -> list[tuple[int, Any]]:
        """The family and socket address of each address. Of a host name's addresses, only the first is included."""
        return [(server.sockets[0].family, server.sockets[0].getsockname()) for server in self._servers]

    def close(self) -> None:
        """Stop listening, and abort the TLS handshakes in progress."""
        self._acceptor.cancel()
        for listener in self._real_sockets():
            # On Linux, this frees the port even if a child that was just forked has not released its copy yet.
            with suppress(OSError), _borrow_socket(listener) as borrowed:
                borrowed.shutdown(socket.SHUT_RDWR)
        for server in self._servers:
            server.close()
        if self._tls_acceptor is not None:
            self._tls_acceptor.close()

    def _real_sockets(self) -> list[Any]:
        """Return the listening sockets. The simulated loop has none, and accepts all connections itself."""
        return [listener for server in self._servers for listener in server.sockets if hasattr(listener, "fileno")]

    def _create_protocol(self) -> asyncio.Protocol:
        return self._protocol_factory() if self._tls_acceptor is None else self._tls_acceptor.create_protocol()

    def _on_accepted(self) -> asyncio.Protocol:
        if self._real_sockets():
            self._acceptor.wake()
        return self._create_protocol()

    def _accept_waiting(self) -> Steps[None]:
        while work := sum([self._accept_one(listener) for listener in self._real_sockets()]):
            yield work

    def _accept_one(self, listener: Any) -> int:
        """Accept a waiting connection and return the work to charge for it, or return 0 if there is none."""
        try:
            with _borrow_socket(listener) as borrowed:
                connection, _address = borrowed.accept()
            connection.setblocking(False)
        except BlockingIOError, ConnectionAbortedError:
            return 0
        except OSError as error:
            if self._log_throttle.should_log(None, "accept"):
                _log.error("cannot accept connections: %s", error)
            return 0
        if _is_closed_by_peer(connection):  # This is common in a flood.
            connection.close()
            return CLOSE_WORK
        loop = asyncio.get_running_loop()
        task = loop.create_task(loop.connect_accepted_socket(self._create_protocol, connection))
        self._tasks[task] = None
        task.add_done_callback(self._on_accept_done)
        return TURN_WORK  # The task takes 0.1 to 0.2 ms, which the scheduler cannot measure.

    def _on_accept_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and task.exception() is not None:
            _log.info("a connection was lost as soon as it was accepted: %s", task.exception())


@contextmanager
def explain_bind_error(protocol: str, address: tuple[Any, ...]) -> Iterator[None]:
    """Add the address to an `OSError`, because the system's message does not name it."""
    try:
        yield
    except OSError as error:
        host, port = address[:2]
        name = join_host_port(host, port)
        # The event loops put their own text into `strerror`. A failed lookup has a number that is not an errno.
        is_system_error = not isinstance(error, socket.gaierror)
        reason = os.strerror(error.errno).lower() if error.errno and is_system_error else error.strerror or error
        raise OSError(error.errno or errno.EADDRNOTAVAIL, f"cannot listen on {name} ({protocol}): {reason}") from error


def _accepts_whole_backlog(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop calls `accept` up to `backlog` times per iteration, as asyncio's own loop does.

    Without free file descriptors, each of these calls logs a traceback and starts a retry timer, and the retries
    multiply until the loop does nothing else. Such a loop is therefore given a backlog of 1, and the socket gets the
    real one afterwards. That allows two calls.
    """
    return isinstance(loop, asyncio.SelectorEventLoop)


@contextmanager
def _borrow_socket(listener: Any) -> Iterator[socket.socket]:
    """Provide a full socket object for a descriptor that the loop owns."""
    borrowed = socket.socket(listener.family, listener.type, listener.proto, listener.fileno())
    try:
        borrowed.setblocking(False)  # gevent's sockets ignore the descriptor's non-blocking flag.
        yield borrowed
    finally:
        borrowed.detach()


def _set_inherited_options(listener: Any, receive_buffer_bytes: int | None) -> None:
    """Set TCP keep-alive and the receive buffer size, which accepted connections inherit."""
    with _borrow_socket(listener) as borrowed:
        if receive_buffer_bytes is not None:
            borrowed.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer_bytes)
        borrowed.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in TCP_KEEPALIVE_OPTIONS:
            with suppress(AttributeError, OSError):  # Python may know an option that the system lacks, as under Wine.
                borrowed.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _is_closed_by_peer(connection: socket.socket) -> bool:
    """Return whether the client has closed the connection without leaving any data to read."""
    try:
        return not connection.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except OSError:
        return True
