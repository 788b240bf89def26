"""Resolves host names on daemon threads, and connects to the first address that accepts.

asyncio resolves names in its default executor, which does not last for the whole life of a process. It accepts no work
once the main thread has ended. The interpreter also joins its threads at exit, so a hanging lookup delays the exit.
After a fork that bypasses Python's hooks, as in uWSGI, the child waits forever for threads that it does not have.
"""

from __future__ import annotations

import _socket
import asyncio
import contextlib
import errno
import ipaddress
import socket
import ssl
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, TypeAlias
from weakref import WeakValueDictionary

from quorate.common.runtime.loop_thread import start_daemon_thread
from quorate.net.failover import STAGGER_S

AddressOrder: TypeAlias = Callable[[list[str]], list[str]]
"""Returns a host's IP addresses in the order in which to dial them."""
Lookup: TypeAlias = asyncio.Future[Sequence[Any] | Exception]
"""The outcome of `getaddrinfo`. An error is a result, because asyncio logs an exception that no caller retrieves."""

TLS_MISMATCH_ERRORS: Final = (ssl.SSLError, ConnectionResetError, ConnectionAbortedError, EOFError)
"""The errors that a TLS dial raises if the other side uses plaintext or rejects the certificate."""

_LOOKUPS: Final[WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], Lookup]] = WeakValueDictionary()
"""The lookups in flight. A retry joins the lookup that its predecessor abandoned, so a slow name server costs one
thread for each name, and its late response is still used.
"""


class AddressRotation:
    """Decides which address of a host name a client dials first.

    The client must try each one in turn, because an isolated or hung node still accepts connections.
    """

    def __init__(self) -> None:
        self._ips: list[str] = []
        self._skipped_count = 0

    @property
    def has_untried(self) -> bool:
        """Whether the name has several addresses, and the client has not yet given up on each of them."""
        return len(self._ips) > max(1, self._skipped_count)

    def advance(self) -> None:
        """Give up on the current address."""
        self._skipped_count += 1

    def current_order(self) -> AddressOrder:
        """Return the order for a new connection. A later `advance` does not change it."""
        return partial(self._rotate, self._skipped_count)

    def _rotate(self, skipped_count: int, ips: list[str]) -> list[str]:
        # After the first step, the order is fixed. Otherwise, a name server's rotation could cancel this one.
        if not self._skipped_count or {*ips} != {*self._ips}:
            self._ips = ips
        first = skipped_count % len(self._ips)
        return self._ips[first:] + self._ips[:first]


async def connect_by_name[T](
    connect: Callable[..., Awaitable[T]],
    address: tuple[str, int],
    context: ssl.SSLContext | None,
    order: AddressOrder = list,
) -> T:
    """Call `connect`, which is like `asyncio.open_connection`, for the first IP address of a host that accepts."""
    host, port = address
    ips = [host] if _is_simulated() else order(await resolve(host))
    if len(ips) == 1:
        return await connect_to_any(connect, ips, address, context)
    options = {} if context is None else {"ssl": context, "server_hostname": host}
    return await connect(sock=await open_first_socket(ips, port), **options)


async def open_first_socket(ips: list[str], port: int) -> socket.socket:
    """Make staggered, overlapping connection attempts (RFC 8305), so that a silent address does not hide the others."""
    untried = [*ips]
    attempts: list[asyncio.Task[socket.socket]] = []
    pending: set[asyncio.Task[socket.socket]] = set()
    try:
        while untried or pending:
            if untried:
                attempts.append(asyncio.create_task(_open_socket(untried.pop(0), port)))
                pending.add(attempts[-1])
            done, pending = await asyncio.wait(pending, timeout=STAGGER_S, return_when=asyncio.FIRST_COMPLETED)
            for attempt in done:
                if attempt.exception() is None:
                    attempts.remove(attempt)
                    return attempt.result()
        return attempts[0].result()  # This raises the first error.
    finally:
        for attempt in attempts:
            if not attempt.cancel() and not attempt.cancelled() and attempt.exception() is None:
                attempt.result().close()


async def _open_socket(ip: str, port: int) -> socket.socket:
    # asyncio disables Nagle's algorithm only if the protocol is explicit.
    sock = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, (ip, port))
    except BaseException:
        sock.close()
        raise
    return sock


async def connect_to_any[T](
    connect: Callable[..., Awaitable[T]], ips: list[str], address: tuple[str, int], context: ssl.SSLContext | None
) -> T:
    """Call `connect`, which is like `asyncio.open_connection`, for each IP address of `address` until one accepts."""
    host, port = address
    options = {} if context is None else {"ssl": context, "server_hostname": host}
    try:
        return await connect(ips[0], port, **options)
    except OSError as error:
        if not isinstance(error, TLS_MISMATCH_ERRORS):
            for ip in ips[1:]:
                try:
                    return await connect(ip, port, **options)
                except TLS_MISMATCH_ERRORS:
                    raise
                except OSError:
                    continue
        raise  # The first error says the most, because the system sorts unreachable addresses last.


async def resolve(host: str) -> list[str]:
    """Return the IP addresses of a host. Raises `OSError`, or `UnicodeError` for a name such as "a..b"."""
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        return [host]
    found: Sequence[Any] | Exception
    if _is_simulated():
        found = await asyncio.get_running_loop().getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    else:
        found = await asyncio.shield(start_lookup(host))
    if isinstance(found, Exception):
        raise found
    # This only formats the address. Unlike the first field of `sockaddr`, it keeps the interface of a link-local one.
    # gevent's replacement in `socket` would need a thread.
    ips = [_socket.getnameinfo(sockaddr, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for *_, sockaddr in found]
    if sys.platform == "win32":
        # Nodes listen on 127.0.0.1 by default, and Windows retries a refused connection for a client's whole timeout.
        ips.sort(key=lambda ip: ip == "::1")
    return ips


def start_lookup(host: str) -> Lookup:
    """Start to resolve a name, or return its lookup in flight. The caller must not cancel the future."""
    loop = asyncio.get_running_loop()
    if (in_flight := _LOOKUPS.get((loop, host))) is not None and not in_flight.done():
        return in_flight
    lookup = _LOOKUPS[loop, host] = loop.create_future()

    def run() -> None:
        result: Sequence[Any] | Exception
        try:
            result = socket.getaddrinfo(host, 0, socket.AF_UNSPEC, socket.SOCK_STREAM)
        except Exception as error:
            result = error
        with contextlib.suppress(RuntimeError):  # The loop may have been closed.
            loop.call_soon_threadsafe(lookup.set_result, result)

    try:
        start_daemon_thread("quorate-resolver", run)
    except RuntimeError as error:
        lookup.set_result(OSError(errno.ENOMEM, str(error)))
    return lookup


def _is_simulated() -> bool:
    return getattr(asyncio.get_running_loop(), "is_simulated", False)
