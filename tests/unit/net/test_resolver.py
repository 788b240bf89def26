"""Tests for name lookups that are slow, and for names with several addresses."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Any

import pytest

from quorate.net.resolver import connect_to_any, resolve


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
