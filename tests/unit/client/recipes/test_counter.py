"""Counters, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import quorate
from tests.support.client.lost_responses import lose_answers


def test_a_counter_counts(address: str) -> None:
    with quorate.Client(address) as client:
        counter = client.counter("pages")
        assert counter.value() == 0
        assert [counter.add(3), counter.add(), counter.add(-5)] == [3, 4, -1]
        assert client.counter("pages").value() == -1
        entry = client.get("quorate/counters/pages")
        assert entry and entry.text == "-1"
        client.put("quorate/counters/pages", 41)
        assert counter.add() == 42


async def count_among_rivals(address: str) -> None:
    async with quorate.AsyncClient(address) as one, quorate.AsyncClient(address) as other:
        lost = lose_answers(one, every=3)
        adds = [client.counter("busy").add() for _ in range(50) for client in (one, other)]
        assert sorted(await asyncio.gather(*adds)) == [*range(1, 101)], "each value is somebody's"
        for _ in range(10):
            await one.counter("busy").add()
        assert await other.counter("busy").value() == 110 and lost


def test_nothing_is_counted_twice_or_lost(address: str) -> None:
    asyncio.run(count_among_rivals(address))


async def add_together(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.counter("together").add()
        await asyncio.gather(*(client.counter("together").add() for _ in range(100)))
        entry = await client.get("quorate/counters/together")
        assert entry and entry.text == "101" and entry.version <= 3


def test_adds_of_one_client_go_together(address: str) -> None:
    asyncio.run(add_together(address))


async def give_up(address: str) -> None:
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


def test_who_gives_up_before_it_began_is_not_counted(address: str) -> None:
    asyncio.run(give_up(address))


async def add_nonsense(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.counter("robust").add()
        amounts: list[Any] = [1, "1", 1.5, 1]
        first, *wrong, last = await asyncio.gather(
            *(client.counter("robust").add(amount) for amount in amounts), return_exceptions=True
        )
        assert (first, last) == (2, 3) and all(isinstance(error, TypeError) for error in wrong)


def test_a_wrong_amount_is_an_error_of_its_caller_alone(address: str) -> None:
    asyncio.run(add_nonsense(address))


def test_a_counter_goes_on_after_somebody_has_mended_it(quorate_server: quorate.Server) -> None:
    with quorate.Client(quorate_server.address) as client:
        counter = client.counter("pages")
        client.put("quorate/counters/pages", "many")
        for look in counter.add, counter.value:
            with pytest.raises(ValueError, match="quorate/counters/pages: expected a number, not b'many'"):
                look()
        client.put("quorate/counters/pages", "7\n")
        assert counter.add() == 8
