"""An HTTP client whose requests can start *inline*, in a blocking caller's thread, and continue on the event loop.

An asyncio transport belongs to its loop, so these connections use plain non-blocking sockets. Outside the loop's
thread, a coroutine waits for its socket with `poll`. If that takes too long, or if it needs a new connection, it yields
once, and its caller must resume it on the loop.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, Final

from quorate.common.runtime.loop_thread import call_soon_if_open
from quorate.net.http1.client import MAX_RESPONSE_BYTES, READ_BYTES, BaseConnection, HttpClient
from quorate.net.resolver import open_first_socket, resolve

FRESH_S: Final = 0.001
"""A connection that has received a response this recently counts as open. Its end could as well be in transit, and each
system call lets another thread take the GIL, which costs more than the call.
"""


class InlineHttpClient(HttpClient):
    """An `HttpClient` that one other thread at a time may use for requests with at most `READ_BYTES` of body."""

    loop: asyncio.AbstractEventLoop
    """Set by the first connection that supports inline requests."""
    inline_deadline_s = 0.0
    """The loop time after which the current inline request yields instead of waiting."""
    _loop_thread_id: int | None = None

    @property
    def is_inline(self) -> bool:
        """Whether the caller runs outside the loop's thread."""
        return self._loop_thread_id is not None and self._loop_thread_id != threading.get_ident()

    @property
    def can_start_inline(self) -> bool:
        return self._loop_thread_id is not None and bool(self._idle)

    async def move_to_loop(self) -> None:
        if self.is_inline:
            await asyncio.sleep(0)  # This only yields, so it needs no loop.

    def _connection_slot(self) -> AbstractAsyncContextManager[None]:
        return nullcontext() if self.is_inline else super()._connection_slot()

    def _on_received(self) -> None:
        self.last_received_s = (self.loop if self.is_inline else asyncio.get_running_loop()).time()

    async def _connect(self) -> BaseConnection:
        await self.move_to_loop()
        return await super()._connect()

    async def _open_connection(self) -> BaseConnection:
        loop = asyncio.get_running_loop()
        # Once requests start inline, every connection must support that, even if gevent is imported later.
        if self._loop_thread_id is None and not _supports_inline(loop):
            return await super()._open_connection()
        self.loop = loop
        self._loop_thread_id = threading.get_ident()
        (host, port), order = self._address, self.addresses.current_order()
        with await open_first_socket(order(await resolve(host)), port) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._tls is None:
                return _SocketConnection(self, socket.socket(fileno=sock.detach()))
            secure = self._tls.wrap_socket(sock, server_hostname=host, do_handshake_on_connect=False)
        connection = _SocketConnection(self, secure)
        try:
            await connection.perform(select.POLLIN, secure.do_handshake)
        except BaseException:
            connection.close()
            raise
        return connection


def _supports_inline(loop: asyncio.AbstractEventLoop) -> bool:
    # Windows has no `poll`, and uvloop's clock and gevent's sockets must not be used by another thread.
    return type(loop) is asyncio.SelectorEventLoop and hasattr(select, "poll") and "gevent.monkey" not in sys.modules


class _SocketConnection(BaseConnection):
    """A connection that does I/O only while a request uses it, in that request's thread."""

    def __init__(self, client: InlineHttpClient, sock: socket.socket) -> None:
        super().__init__(MAX_RESPONSE_BYTES, False, client._on_received)
        sock.setblocking(False)
        self._client = client
        self._socket = sock
        self._fd = sock.fileno()
        self._input = select.poll()
        self._input.register(self._fd, select.POLLIN)
        self._unsent: bytes | memoryview = b""
        self._waiter: asyncio.Future[None] | None = None
        self._fresh_until_s = 0.0
        self._has_just_woken = False
        self._has_reader = False
        """Whether the loop watches the socket. It does so between requests too, which saves two system calls."""

    @property
    def is_closed(self) -> bool:
        # An idle connection receives nothing except its end.
        return time.monotonic() >= self._fresh_until_s and bool(self._input.poll(0))

    def close(self) -> None:
        if self._has_reader:
            if not self._client.is_inline:
                self._remove_reader()
            elif call_soon_if_open(self._client.loop, self.close):
                return
        self._socket.close()

    def _write(self, data: bytes) -> None:
        self._unsent = bytes(self._unsent) + data

    async def _receive(self) -> bytes:
        while self._unsent:
            try:
                count = await self.perform(select.POLLOUT, self._socket.send, self._unsent)
            except ConnectionError, ssl.SSLError:
                count = len(self._unsent)  # The server may have explained why it closed the connection.
            self._unsent = memoryview(self._unsent)[count:] if count < len(self._unsent) else b""
        await self._wait(select.POLLIN)
        data: bytes = await self.perform(select.POLLIN, self._socket.recv, READ_BYTES)
        self._fresh_until_s = time.monotonic() + FRESH_S
        return data

    async def perform[R](self, event: int, operation: Callable[..., R], *args: Any) -> R:
        """Repeat a socket operation until it does not block. Without TLS, it needs the poll event `event`."""
        while True:
            try:
                return operation(*args)
            except BlockingIOError:
                needed = event
            except ssl.SSLWantReadError:
                needed = select.POLLIN
            except ssl.SSLWantWriteError:
                needed = select.POLLOUT
            await self._wait(needed)

    async def _wait(self, event: int) -> None:
        client, loop = self._client, self._client.loop
        if client.is_inline:
            remaining_ms = (client.inline_deadline_s - loop.time()) * 1000
            if event == select.POLLIN and remaining_ms > 0 and self._input.poll(remaining_ms):
                return
            await client.move_to_loop()
        self._waiter = waiter = loop.create_future()
        if event == select.POLLOUT:
            self._remove_reader()
            loop.add_writer(self._fd, self._on_ready)
        elif not self._has_reader:
            self._has_reader = True
            loop.add_reader(self._fd, self._on_ready)
        try:
            await waiter
        finally:
            self._waiter = None
            if event == select.POLLOUT:
                loop.remove_writer(self._fd)

    def _on_ready(self) -> None:
        if self._has_just_woken:
            self._has_just_woken = False  # The loop has polled again before the woken task could read.
        elif self._waiter is None:
            self._remove_reader()  # The connection is idle, or an inline request uses it.
        elif not self._waiter.done():
            self._has_just_woken = True
            self._waiter.set_result(None)

    def _remove_reader(self) -> None:
        if self._has_reader:
            self._client.loop.remove_reader(self._fd)
            self._has_reader = False  # From now on, any thread may close the socket.
