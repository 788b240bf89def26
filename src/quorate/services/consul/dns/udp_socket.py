"""A UDP socket that sends each response from the address to which the request was sent.

A socket that is bound to 0.0.0.0 otherwise lets the routing table choose the source address. On a host with several
addresses, clients then discard the response. The kernel reports and accepts the local address as ancillary data
(`IP_PKTINFO`, and RFC 3542 for IPv6), which asyncio's datagram transports do not expose.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

IP_PKTINFO: Final = 8 if sys.platform == "linux" else 26
"""The second value is that of macOS. The `socket` module has this constant only since Python 3.12."""
READ_BATCH: Final = 32
_ANCILLARY_BYTES: Final = 128


class Route(NamedTuple):
    """The two ends of a request: the client's address, and the ancillary data that selects the local one."""

    client: Any
    ancillary: list[tuple[int, int, bytes]]


class UdpSocket:
    """Passes each datagram to `on_datagram`, truncated to `max_bytes`."""

    def __init__(self, family: int, address: Any, max_bytes: int, on_datagram: Callable[[bytes, Route], None]) -> None:
        """Bind the address, or raise `OSError`."""
        self._max_bytes = max_bytes
        self._on_datagram = on_datagram
        self._loop = asyncio.get_running_loop()
        self._socket = socket.socket(family, socket.SOCK_DGRAM)
        try:
            self._socket.setblocking(False)
            if address[0] == "::":
                self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)  # As asyncio does for TCP.
                self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
            elif address[0] == "0.0.0.0":
                self._socket.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
            self._socket.bind(address)
        except OSError:
            self._socket.close()
            raise
        self._loop.add_reader(self._socket.fileno(), self._read)

    def send(self, data: bytes, route: Route) -> bool:
        """Send a response. Return False if the kernel's buffer is full, or the client's address is invalid."""
        # The IPv4 data starts with an interface index. Zero lets the routing table choose the interface.
        ancillary = [
            (level, kind, bytes(4) + value[4:] if level == socket.IPPROTO_IP else value)
            for level, kind, value in route.ancillary
        ]
        try:
            self._socket.sendmsg([data], ancillary, 0, route.client)
        except OSError:
            return False
        return True

    def close(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()

    def _read(self) -> None:
        for _ in range(READ_BATCH):
            try:
                data, ancillary, _, client = self._socket.recvmsg(self._max_bytes, _ANCILLARY_BYTES)
            except OSError:
                return
            self._on_datagram(data, Route(client, ancillary))
