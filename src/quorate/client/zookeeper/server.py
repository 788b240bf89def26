"""One server of a ZooKeeper client, and the probe by which `Failover` judges that server.

Handshakes cannot serve as probes. They must not overlap, because each one takes the session away from the previous
connection. The client asks with the four-letter command `isro` instead, which needs no session.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable

from quorate.client.zookeeper.connection import ZooKeeperConnection
from quorate.common.addresses import split_host_port
from quorate.net.failover import STAGGER_S, Node
from quorate.net.resolver import connect_by_name


class Server(Node):
    """One address of the ensemble."""

    def __init__(self, endpoint: str, tls: ssl.SSLContext | None, needs_probes: Callable[[Server], bool]) -> None:
        """While `needs_probes` returns false, the server counts as healthy and is sent no probe."""
        host, port = self.address = split_host_port(endpoint)
        super().__init__(f"{host}:{port}")
        self._tls = tls
        self._needs_probes = needs_probes
        self.connection: ZooKeeperConnection | None = None
        """The connection that carries the session, if it is on this server."""

    @property
    def last_received_s(self) -> float:
        return 0.0 if self.connection is None else self.connection.last_activity_s

    async def probe(self) -> bool:
        if not self._needs_probes(self):
            return True
        if (connection := self.connection) is not None and not connection.is_ping_pending:
            # A ping is cheaper than a connection, but its reply waits for the leader, and behind a large request.
            connection.ping()
            await asyncio.sleep(1.5 * STAGGER_S)
            if connection is self.connection and not self.connection.is_ping_pending:
                return True
        try:
            reader, writer = await connect_by_name(asyncio.open_connection, self.address, self._tls)
        except UnicodeError as error:  # a host name such as "a..b"
            raise ConnectionError(str(error)) from error
        try:
            writer.write(b"isro")
            # Apache ZooKeeper may refuse the command. It closes its sessions' connections when it has no leader.
            return await reader.read(1024) not in (b"null", b"ro")
        finally:
            writer.transport.abort()
