"""Serves DNS queries over UDP and TCP.

The number of queries in progress is bounded. Beyond `MAX_PENDING_DATAGRAMS`, the host with the most loses a datagram,
which its resolver retries. A TCP connection carries one query at a time, and at `MAX_CONNECTIONS` the oldest connection
of the host with the most makes room for a new one.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

from quorate.common.forks import release_in_child
from quorate.common.runtime.fair_share import ClientId, FairShare, host_of
from quorate.net.listener import Listener, explain_bind_error
from quorate.net.server.input_scheduler import InputScheduler
from quorate.services.consul.dns.messages import MAX_QUERY_BYTES

MAX_PENDING_DATAGRAMS: Final = 256
MAX_CONNECTIONS: Final = 64
FREE_PORT_RETRIES: Final = 5
TCP_TIMEOUT_S: Final = 10.0
"""The time in which a TCP client must send a complete query and read the response."""

READ_BATCH: Final = 32
_ANCILLARY_BYTES: Final = 128


class Route(NamedTuple):
    """The two ends of a request: the client's address, and the ancillary data that selects the local one."""

    client: Any
    ancillary: list[tuple[int, int, bytes]]
    receiver: UdpSocket | None = None
    """The socket that must send the response."""


class UdpSocket:
    """A UDP socket that sends each response from the address to which the request was sent.

    A socket that is bound to 0.0.0.0 otherwise lets the routing table choose the source address. On a host with several
    addresses, clients then discard the response. The kernel reports and accepts the local address as ancillary data
    (`IP_PKTINFO`, and RFC 3542 for IPv6), which asyncio's datagram transports do not expose.

    Each received datagram is passed to `on_datagram`, truncated to `max_bytes`.
    """

    def __init__(self, family: int, address: Any, max_bytes: int, on_datagram: Callable[[bytes, Route], None]) -> None:
        """Bind the address, or raise `OSError`."""
        self._max_bytes = max_bytes
        self._on_datagram = on_datagram
        self._is_wildcard = address[0] in ("0.0.0.0", "::")
        """Other sockets need no ancillary data, so the test server also runs on Windows, which lacks `recvmsg`."""
        self._loop = asyncio.get_running_loop()
        self._socket = socket.socket(family, socket.SOCK_DGRAM)
        try:
            self._socket.setblocking(False)
            if address[0] == "::":
                self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)  # As asyncio does for TCP.
                self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
            elif address[0] == "0.0.0.0":
                self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)
            with explain_bind_error("UDP", address):
                self._socket.bind(address)
        except OSError:
            self._socket.close()
            raise
        release_in_child(self._socket)
        self._loop.add_reader(self._socket.fileno(), self._read)

    def send(self, data: bytes, route: Route) -> bool:
        """Send a response. Return False if the kernel's buffer is full, or the client's address is invalid."""
        # The IPv4 data starts with an interface index. Zero lets the routing table choose the interface.
        ancillary = [
            (level, kind, bytes(4) + value[4:] if level == socket.IPPROTO_IP else value)
            for level, kind, value in route.ancillary
        ]
        try:
            if ancillary:
                self._socket.sendmsg([data], ancillary, 0, route.client)
            else:
                self._socket.sendto(data, route.client)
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
                if self._is_wildcard:
                    data, ancillary, _, client = self._socket.recvmsg(self._max_bytes, _ANCILLARY_BYTES)
                else:
                    data, client = self._socket.recvfrom(self._max_bytes)
                    ancillary = []
            except OSError:
                return
            self._on_datagram(data, Route(client, ancillary, self))


class DnsServer:
    """Passes each query to `respond`, with whether it came over TCP and from which host, and sends any response."""

    def __init__(
        self, respond: Callable[[bytes, bool, str], Awaitable[bytes | None]], input_scheduler: InputScheduler
    ) -> None:
        self.query_count = 0
        self.dropped_count = 0
        self._respond = respond
        self._listener = Listener(self._create_protocol, input_scheduler, TCP_TIMEOUT_S)
        self._udp_sockets: list[UdpSocket] = []
        self._is_open = False
        self._datagrams: FairShare[int] = FairShare()
        """The pending UDP queries, each with the `query_count` at its arrival."""
        self._datagram_tasks: dict[int, asyncio.Task[None]] = {}
        self._connections: FairShare[asyncio.StreamWriter] = FairShare()

    @property
    def port(self) -> int:
        return self._listener.port

    async def bind(self, host: str, port: int, secondary: Sequence[tuple[str, int]] = ()) -> None:
        """Bind each address for TCP and UDP, or raise `OSError`. No query is answered until `open` is called."""
        # The kernel picks a free TCP port without regard to UDP.
        if not port:
            for _ in range(FREE_PORT_RETRIES):
                with contextlib.suppress(OSError):
                    return await self._bind(host, port, secondary)
        return await self._bind(host, port, secondary)

    async def _bind(self, host: str, port: int, secondary: Sequence[tuple[str, int]]) -> None:
        await self._listener.bind(host, port, secondary=secondary, start_serving=False)
        try:
            for family, address in self._listener.bound_addresses:
                self._udp_sockets.append(UdpSocket(family, address, MAX_QUERY_BYTES + 1, self.on_datagram))
        except BaseException:
            self.close()
            raise

    async def open(self) -> None:
        await self._listener.start_serving()
        self._is_open = True

    def close(self) -> None:
        self._is_open = False
        self._listener.close()
        while self._udp_sockets:
            self._udp_sockets.pop().close()
        for task in self._datagram_tasks.values():
            task.cancel()
        for writer in self._connections.holders():
            writer.transport.abort()

    def on_datagram(self, data: bytes, route: Route) -> None:
        if not self._is_open or len(data) > MAX_QUERY_BYTES:
            self.dropped_count += 1
            return
        client = ClientId("", host_of(route.client))
        if len(self._datagrams) >= MAX_PENDING_DATAGRAMS:
            self.dropped_count += 1
            if (victim := self._datagrams.find_victim(client)) is None:
                return
            self._datagrams.remove(victim)
            self._datagram_tasks.pop(victim).cancel()
        self.query_count += 1
        self._datagrams.add(self.query_count, client)
        self._datagram_tasks[self.query_count] = asyncio.create_task(
            self._serve_datagram(self.query_count, data, route)
        )

    async def _serve_datagram(self, number: int, query: bytes, route: Route) -> None:
        try:
            response = await self._respond(query, False, host_of(route.client))
        finally:
            self._datagrams.remove(number)
            self._datagram_tasks.pop(number, None)
        if response is not None and route.receiver is not None and not route.receiver.send(response, route):
            self.dropped_count += 1

    def _create_protocol(self) -> asyncio.Protocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(MAX_QUERY_BYTES), self._serve_connection)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= MAX_CONNECTIONS and (oldest := self._connections.oldest_anonymous()) is not None:
            self._connections.remove(oldest)
            oldest.transport.abort()
        self._connections.add(writer, ClientId("", host_of(writer.get_extra_info("peername"))))
        try:
            writer.transport.set_write_buffer_limits(0)  # `drain` then waits until the whole response has been sent.
            with contextlib.suppress(OSError, EOFError):
                while self._is_open and await self._serve_query(reader, writer):
                    pass
        finally:
            self._connections.remove(writer)
            writer.transport.abort()

    async def _serve_query(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Answer the next query of a connection. Return whether the connection can carry another one."""
        async with asyncio.timeout(TCP_TIMEOUT_S):
            size = int.from_bytes(await reader.readexactly(2))
            if size > MAX_QUERY_BYTES:
                self.dropped_count += 1
                return False
            query = await reader.readexactly(size)
            self.query_count += 1
            response = await self._respond(query, True, host_of(writer.get_extra_info("peername")))
            if response is None or writer.is_closing():
                return False
            writer.write(len(response).to_bytes(2) + response)
            await writer.drain()
            return True
