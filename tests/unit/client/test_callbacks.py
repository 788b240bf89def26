"""Callbacks are plain functions: a coroutine function would be called, and never run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import quorate


async def handle(*news: object) -> None:
    raise AssertionError("nobody awaits it")


async def offer_it(address: str) -> None:
    async with quorate.AsyncClient(address) as client, client.lease(ttl=10) as lease:
        settings = await client.config("shop")
        places: list[Callable[[Any], object]] = [
            client.lock("printer").on_lost,
            client.service("api").on_change,
            settings.on_change,
            lease.on_lost,
        ]
        for place in places:
            with pytest.raises(TypeError, match=r"handle at .* expected a plain function"):
                place(handle)


def test_a_coroutine_function_is_refused(quorate_server: quorate.Server) -> None:
    asyncio.run(offer_it(quorate_server.address))
