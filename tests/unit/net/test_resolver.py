"""Tests for name lookups that are slow or fail, and for names with several addresses."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Any

import pytest

from quorate.net import resolver
from quorate.net.http1.client import HttpClient
from quorate.net.resolver import connect_by_name, connect_to_any, resolve
from tests.support.deadlines import scaled


def test_retry_joins_the_abandoned_lookup_but_nothing_is_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    release, ips = threading.Event(), ["10.0.0.1", "10.0.0.2"]

    def getaddrinfo(*arguments: object) -> list[Any]:
        ip = ips.pop(0)
        release.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0))]

    async def main() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await resolve("slow.example")
        release.set()
        assert await resolve("slow.example") == ["10.0.0.1"]
        assert await resolve("slow.example") == ["10.0.0.2"]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    asyncio.run(main())


def test_every_address_is_tried_and_the_first_error_is_raised() -> None:
    async def connect(ip: str, port: int) -> str:
        if ip != "10.0.0.3":
            raise ConnectionRefusedError(ip)
        return ip

    assert asyncio.run(connect_to_any(connect, ["::1", "::2", "10.0.0.3"], ("db", 1), None)) == "10.0.0.3"
    with pytest.raises(ConnectionRefusedError, match="::1"):
        asyncio.run(connect_to_any(connect, ["::1", "::2"], ("db", 1), None))


def test_client_gets_past_silent_and_refusing_addresses_of_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0)) for ip in ("10.0.0.1", "10.0.0.2", "127.0.0.1")]
    sockets: list[socket.socket] = []

    class Loop(asyncio.SelectorEventLoop):
        async def sock_connect(self, sock: socket.socket, address: Any) -> None:
            sockets.append(sock)
            if address[0] == "10.0.0.1":
                await asyncio.Event().wait()
            if address[0] != "127.0.0.1":
                raise ConnectionRefusedError(address[0])
            await super().sock_connect(sock, address)

    async def connect(port: int) -> None:
        async with asyncio.timeout(scaled(5)):
            _, writer = await connect_by_name(asyncio.open_connection, ("db.example", port), None)
        assert writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        writer.close()
        await writer.wait_closed()

    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: found)
    monkeypatch.setattr(resolver, "STAGGER_S", 0.001)
    with socket.create_server(("127.0.0.1", 0)) as server, asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(connect(server.getsockname()[1]))
        found[::2] = found[1:2] * 2
        with pytest.raises(ConnectionRefusedError):
            runner.run(connect(1))
        assert all(sock.fileno() == -1 for sock in sockets)


def test_http_client_reports_a_malformed_name_as_a_failed_connection() -> None:
    with pytest.raises(ConnectionRefusedError, match="cannot connect"):
        asyncio.run(HttpClient("db..example", 1).probe("/", {}))
