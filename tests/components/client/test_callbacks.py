"""Tests that coroutine functions are rejected as callbacks, because they would never be awaited."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import quorate


async def handle(*args: object) -> None:
    raise AssertionError("the callback must never be awaited")


async def register_coroutine_callback(address: str) -> None:
    async with quorate.AsyncClient(address) as client, client.lease(ttl=10) as lease:
        settings = await client.config("shop")
        registrars: list[Callable[[Any], object]] = [
            client.lock("printer").on_lost,
            client.service("api").on_change,
            settings.on_change,
            lease.on_lost,
        ]
        for register in registrars:
            with pytest.raises(TypeError, match=r"handle at .* expected a plain function"):
                register(handle)


def test_coroutine_function_is_rejected_as_callback(quorate_server: quorate.Server) -> None:
    asyncio.run(register_coroutine_callback(quorate_server.address))
