"""A TLS echo server that records the principal of each client."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.common.security.principal import Principal, principal_of
from quorate.net.server.input_scheduler import InputScheduler
from quorate.net.tls.credentials import TlsCredentials
from quorate.net.tls.server import TlsAcceptor

HOST = "127.0.0.1"


class EchoProtocol(asyncio.Protocol):
    """Echoes all data and records the principal of each connection."""

    seen: list[Principal]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.seen.append(principal_of(transport))

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


def ann_client_context(cert_dir: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(cert_dir / "ca.pem"))
    context.load_cert_chain(cert_dir / "client-ann.pem", cert_dir / "client-ann.key")
    return context


@asynccontextmanager
async def serving(server_credentials: TlsCredentials) -> AsyncIterator[tuple[int, list[Principal]]]:
    """Run an echo server, and yield its port and the list of principals that have connected."""
    seen: list[Principal] = []
    protocol_class = type("EchoProtocol", (EchoProtocol,), {"seen": seen})
    loop = asyncio.get_running_loop()
    acceptor = TlsAcceptor(server_credentials, InputScheduler(Scheduler(), MemoryBudget()), protocol_class, 1.0)
    server = await loop.create_server(acceptor.create_protocol, HOST, 0)
    try:
        yield server.sockets[0].getsockname()[1], seen
    finally:
        server.close()
        acceptor.close()
