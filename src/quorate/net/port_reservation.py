"""Reserves free loopback ports for temporary servers, which bind them later and may restart.

On Linux, a reservation keeps the port bound without listening. A server that sets `SO_REUSEADDR`, as asyncio's do, can
still listen on it. macOS refuses that second bind, so there a reservation holds only the port's *lock*: a UDP port that
every reservation binds before it tries the port. The kernel releases both however the process exits.
"""

from __future__ import annotations

import errno
import random
import socket
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

from quorate.common.platforms import IS_POSIX

HOST: Final = "127.0.0.1"
PORTS: Final = range(10_100, 21_400)
"""These ports and their locks are above those that browsers block, and below the default range of ephemeral ports."""
MAX_ATTEMPTS: Final = 1000


class PortReservation:
    """A set of ports on 127.0.0.1 that no other reservation, in any process, can take.

    The ports stay reserved until `release` is called, or the object is garbage collected.
    """

    def __init__(self) -> None:
        self._sockets = ExitStack()
        weakref.finalize(self, self._sockets.close)

    def take(self, count: int) -> list[int]:
        """Reserve and return `count` more ports, which are free for both TCP and UDP. Raises `OSError`."""
        return [self.take_block(1) for _ in range(count)]

    def take_block(self, count: int, offsets: Sequence[int] = (0,)) -> int:
        """Reserve `count` consecutive ports at each of the `offsets` from a first port, and return that port."""
        distances = {offset + index for offset in offsets for index in range(count)}
        for _ in range(MAX_ATTEMPTS):
            # The application may have seeded the global generator.
            first = random.SystemRandom().randrange(PORTS.start, PORTS.stop - max(distances, default=0))
            try:
                with ExitStack() as block:
                    for distance in distances:
                        block.enter_context(_reserve(first + distance))
                    self._sockets.enter_context(block.pop_all())
                    return first
            except OSError as error:
                if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                    raise
        raise OSError(errno.EADDRINUSE, f"too few ports between {PORTS[0]} and {PORTS[-1]} are free on {HOST}")

    def release(self) -> None:
        self._sockets.close()


@contextmanager
def loopback_ports(count: int) -> Iterator[list[int]]:
    """Reserve `count` free ports on 127.0.0.1 for the duration of the context."""
    reservation = PortReservation()
    try:
        yield reservation.take(count)
    finally:
        reservation.release()


def _reserve(port: int) -> socket.socket:
    """Return the socket that keeps a port reserved, or raise `OSError` if the port is not free."""
    with (
        socket.socket(type=socket.SOCK_DGRAM) as lock,
        socket.socket(type=socket.SOCK_DGRAM) as udp,
        socket.socket() as tcp,
    ):
        lock.bind((HOST, port + len(PORTS)))
        tcp.bind((HOST, port))  # Without SO_REUSEADDR, this fails if any other socket has the port.
        udp.bind((HOST, port))
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return (tcp if _can_server_bind(port) else lock).dup()


def _can_server_bind(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, IS_POSIX)  # As asyncio does.
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True
