"""Tests for the counter recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

import quorate
from quorate.net.wire.etcd.etcd_pb2 import TxnRequest, TxnResponse
from tests.support.client.lost_responses import drop_responses
from tests.support.client.recipe_helpers import TIMEOUT_S
from tests.support.deadlines import scaled
from tests.support.earlier_client import EarlierClient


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


async def add_in_loops(address: str, name: str, client_count: int, total: int) -> list[list[int]]:
    """Return the values that each client got, from adds without a pause until there were `total` of them."""
    values: list[list[int]] = [[] for _ in range(client_count)]

    async def add(client: quorate.AsyncClient, own: list[int]) -> None:
        while sum(map(len, values)) < total:
            own.append(await client.counter(name).add())

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(quorate.AsyncClient(address, timeout=TIMEOUT_S)) for _ in values]
        await asyncio.gather(*(client.counter(f"{name} session").add(0) for client in clients))
        await asyncio.gather(*map(add, clients, values, strict=True))
    return values


@pytest.mark.integration
def test_clients_of_a_busy_counter_take_turns(address: str) -> None:
    counts = [*map(len, asyncio.run(add_in_loops(address, "turns", 10, 150)))]
    assert min(counts) >= 7, counts


@pytest.mark.integration
def test_adds_are_atomic_beside_an_earlier_client(
    quorate_server: quorate.Server, earlier_client: Callable[[str], EarlierClient]
) -> None:
    old = earlier_client(quorate_server.address)
    old.run("client.counter('mixed').add(0)")
    old.start("[client.counter('mixed').add() for _ in range(100)]")
    values = sum(asyncio.run(add_in_loops(quorate_server.address, "mixed", 3, 100)), old.result())
    assert sorted(values) == [*range(1, len(values) + 1)]


def test_tickets_of_dead_clients_are_passed_and_removed(address: str) -> None:
    with quorate.Client(address) as client:
        for number in range(40):
            client.put(f"quorate/counters/stalled/line/{0:019}.{number}", "")
        assert client.counter("stalled").add() == 1
        assert [*client.scan("quorate/counters/stalled/")] == []


@pytest.mark.integration
def test_add_that_always_conflicts_is_refused_at_its_timeout(
    quorate_server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(quorate_server.address, timeout=scaled(0.5)) as client:
            send = client._context.etcd.txn

            async def overwrite_first(request: TxnRequest) -> TxnResponse:
                await client.put("quorate/counters/lost", 7)
                return await send(request)

            monkeypatch.setattr(client._context.etcd, "txn", overwrite_first)
            with pytest.raises(quorate.Unavailable, match=r"was not changed within .* too many clients"):
                await asyncio.wait_for(client.counter("lost").add(), TIMEOUT_S)
            assert await client.counter("lost").value() == 7

    asyncio.run(main())
