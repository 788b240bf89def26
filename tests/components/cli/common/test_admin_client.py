"""Tests for the errors that the admin client reports."""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct

import pytest

from quorate.cli.common.admin_client import AdminRequestError, fetch_status
from quorate.cli.common.credentials import Credentials
from quorate.node.config.address import Address


@pytest.mark.parametrize("resets", [False, True])
@pytest.mark.parametrize(("uses_tls", "hint"), [(True, "certificate may be revoked"), (False, "with --ca")])
def test_closed_and_reset_connections_get_the_same_hint(resets: bool, uses_tls: bool, hint: str) -> None:
    async def disconnect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        writer.close()

    async def request() -> None:
        credentials = Credentials(tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if uses_tls else None)
        async with await asyncio.start_server(disconnect, "127.0.0.1", 0) as server:
            await fetch_status(Address(*server.sockets[0].getsockname()), credentials, 30)

    with pytest.raises(AdminRequestError, match=hint):
        asyncio.run(request())
