"""Listening sockets that let a crowd in, and the others with it.

uvloop accepts one connection of a listening socket in each turn of the loop (libuv does since 1.45).  Whoever connects
faster than a busy loop turns then keeps everybody else out, peers too.  So where one was accepted, more are here.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Callable
from typing import Any, Final

_log = logging.getLogger(__name__)

BACKLOG: Final = 4096
"""Connections that wait to be accepted.  If more come, the system has them try again after a second."""
MOST_IN_A_TURN: Final = 16
"""One costs a tenth of a millisecond or two, and a write takes several turns."""
MOST_LOOKED_AT: Final = 256
"""In a turn.  Many of a crowd have gone again, and cost little ..."""
LOOKING_S: Final = 0.002
"""... but on a slow machine no more than this."""
LOG_INTERVAL_S: Final = 60.0
KEEP_ALIVE: Final = (("TCP_KEEPIDLE", 60), ("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", 3))
"""In seconds, where the system has these.  Whoever only listens, to a watch of JSON for one, cannot be asked for a sign
of life otherwise."""

Make = Callable[[], asyncio.BaseProtocol]


async def listen(
    make: Make,
    host: str,
    port: int,
    *,
    backlog: int = BACKLOG,
    ahead_bytes: int | None = None,
    start_serving: bool = True,
) -> asyncio.Server:
    """As `loop.create_server`.  Raises OSError where the address cannot be listened on.

    `ahead_bytes`: what the system takes of each connection before it is read.
    """
    crowd = _Crowd(make)
    loop = asyncio.get_running_loop()
    # With start_serving=True, asyncio yields after it has bound the port, and a cancellation there leaks the socket.
    server = await loop.create_server(
        crowd.arrive, host, port, backlog=1 if _accepts_whole_backlog(loop) else backlog, start_serving=False
    )
    crowd.server = server
    try:
        for listening in server.sockets:
            if hasattr(listening, "fileno"):
                _look_after_connections(_own(listening), ahead_bytes)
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
        for listening in server.sockets:
            own = _own(listening)
            try:
                own.listen(backlog)
            finally:
                own.detach()


def _accepts_whole_backlog(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop calls `accept` up to `backlog` times per iteration, as asyncio's own loop does.

    Without free file descriptors, each of these calls logs a traceback and starts a retry timer, and the retries
    multiply until the loop does nothing else.  So this loop is given a backlog of 1, and the socket gets the real one
    afterwards.
    """
    return isinstance(loop, asyncio.SelectorEventLoop)


def _own(listening: Any) -> socket.socket:
    """A loop's socket with all its methods.  `detach` it in the end: it is the loop's."""
    own = socket.socket(listening.family, listening.type, listening.proto, listening.fileno())
    own.setblocking(False)  # the descriptor already is, but gevent's sockets go by their own timeout
    return own


def _look_after_connections(listening: socket.socket, ahead_bytes: int | None) -> None:
    """What it accepts inherits this: a connection whose other machine is gone ends after a while."""
    try:
        if ahead_bytes is not None:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, ahead_bytes)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in KEEP_ALIVE:
            if hasattr(socket, name):
                listening.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    finally:
        listening.detach()


class _Crowd:
    """Who waits at one address."""

    def __init__(self, make: Make) -> None:
        self.server: asyncio.Server | None = None
        self._make = make
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._is_due = False
        self._logged_s: float | None = None

    def arrive(self) -> asyncio.BaseProtocol:
        """The loop has accepted one."""
        if not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._accept_more)
        return self._make()

    def _accept_more(self) -> None:
        self._is_due = False
        for listening in self.server.sockets if self.server is not None else ():
            if hasattr(listening, "fileno"):  # a simulated loop accepts all by itself
                self._accept_at(_own(listening))

    def _accept_at(self, listening: socket.socket) -> None:
        try:
            accepted = 0
            until_s = time.perf_counter() + LOOKING_S
            for _ in range(MOST_LOOKED_AT):
                connection, _address = listening.accept()
                connection.setblocking(False)
                if _is_gone(connection):
                    connection.close()
                    if time.perf_counter() > until_s:
                        return
                    continue
                task = self._loop.create_task(self._loop.connect_accepted_socket(self._make, connection))
                self._tasks[task] = None
                task.add_done_callback(self._accepted)
                accepted += 1
                if accepted == MOST_IN_A_TURN:
                    return
        except (BlockingIOError, ConnectionAbortedError):
            pass
        except OSError as error:
            now_s = self._loop.time()
            if self._logged_s is None or now_s - self._logged_s > LOG_INTERVAL_S:
                self._logged_s = now_s
                _log.error("connections cannot be accepted: %s", error)
        finally:
            listening.detach()  # it is the server's

    def _accepted(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and task.exception() is not None:
            _log.info("a connection was lost as soon as it was accepted: %s", task.exception())


def _is_gone(connection: socket.socket) -> bool:
    """Its other end has closed it, and left nothing to read."""
    try:
        return not connection.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except OSError:
        return True
