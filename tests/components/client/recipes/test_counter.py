"""Tests for the counter recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import quorate
from tests.support.client.lost_responses import drop_responses


def test_add_and_read_value(address: str) -> None:
    with quorate.Client(address) as client:
        counter = client.counter("pages")
        assert counter.value() == 0
        assert [counter.add(3), counter.add(), counter.add(-5)] == [3, 4, -1]
        assert client.counter("pages").value() == -1
        entry = client.get("quorate/counters/pages")
        assert entry and entry.text == "-1"
        client.put("quorate/counters/pages", 41)
        assert counter.add() == 42


async def add_under_contention(address: str) -> None:
    async with quorate.AsyncClient(address) as lossy_client, quorate.AsyncClient(address) as other:
        lost = drop_responses(lossy_client, every=3)
        adds = [client.counter("busy").add() for _ in range(50) for client in (lossy_client, other)]
        assert sorted(await asyncio.gather(*adds)) == [*range(1, 101)], "each value must be returned exactly once"
        for _ in range(10):
            await lossy_client.counter("busy").add()
        assert await other.counter("busy").value() == 110 and lost


def test_adds_apply_exactly_once_despite_lost_responses(address: str) -> None:
    asyncio.run(add_under_contention(address))


async def add_concurrently(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.counter("together").add()
        await asyncio.gather(*(client.counter("together").add() for _ in range(100)))
        entry = await client.get("quorate/counters/together")
        assert entry and entry.text == "101" and entry.version <= 3


def test_concurrent_adds_of_one_client_are_batched(address: str) -> None:
    asyncio.run(add_concurrently(address))


async def cancel_queued_add(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        counter = client.counter("given up")
        first = asyncio.ensure_future(counter.add(1))
        for _ in "called", "begun":
            await asyncio.sleep(0)
        second, third = asyncio.ensure_future(counter.add(10)), asyncio.ensure_future(counter.add(100))
        await asyncio.sleep(0)
        second.cancel()
        assert [await first, await third] == [1, 101]
        assert second.cancelled() and await counter.value() == 101


def test_add_cancelled_before_sending_is_not_applied(address: str) -> None:
    asyncio.run(cancel_queued_add(address))


async def add_invalid_amounts(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.counter("robust").add()
        amounts: list[Any] = [1, "1", 1.5, 1]
        first, *errors, last = await asyncio.gather(
            *(client.counter("robust").add(amount) for amount in amounts), return_exceptions=True
        )
        assert (first, last) == (2, 3) and all(isinstance(error, TypeError) for error in errors)


def test_invalid_amount_fails_only_its_own_call(address: str) -> None:
    asyncio.run(add_invalid_amounts(address))


def test_counter_recovers_after_invalid_value_is_fixed(quorate_server: quorate.Server) -> None:
    with quorate.Client(quorate_server.address) as client:
        counter = client.counter("pages")
        client.put("quorate/counters/pages", "many")
        for operation in counter.add, counter.value:
            with pytest.raises(ValueError, match="quorate/counters/pages: expected a number, not b'many'"):
                operation()
        client.put("quorate/counters/pages", "7\n")
        assert counter.add() == 8
