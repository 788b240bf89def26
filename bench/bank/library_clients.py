"""The same requests through the libraries that Python programs use: `quorate.AsyncObjects` and asyncpg."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import cast

import asyncpg

import quorate
from bank.cases import ADD, MAX_AGE_S, READ, Tally, accounts
from bank.classes import Account, transfer
from quorate.client.objects import Consistency


async def load(requests: Sequence[Callable[[], Awaitable[object]]], seconds: float) -> Tally:
    """Run one task for each of `requests`, which calls it again and again."""
    tally = Tally(seconds)

    async def repeat(request: Callable[[], Awaitable[object]]) -> None:
        while (asked_s := time.perf_counter()) < tally.until_s:
            await request()
            tally.answered(asked_s)

    await asyncio.gather(*(request() for request in requests))  # connect, and prepare statements
    tally.begin()
    await asyncio.gather(*map(repeat, requests))
    return tally


async def load_quorate(case: str, ports: Sequence[int], connections: int, seconds: float) -> Tally:
    def request(bank: quorate.AsyncObjects) -> Awaitable[object]:
        source, target = accounts(case)
        if case.startswith("transfer"):
            return bank.run(transfer, source, target, 1)
        if case in ("one", "all"):
            return bank.call(Account.add, source, 1)
        if case == "read bounded":
            return bank.get(Account, source, max_age=MAX_AGE_S)
        return bank.get(Account, source, consistency=cast(Consistency, case.removeprefix("read ")))

    async with contextlib.AsyncExitStack() as stack:
        banks = [await stack.enter_async_context(quorate.AsyncObjects(f"127.0.0.1:{port}")) for port in ports]
        return await load([partial(request, banks[number % len(banks)]) for number in range(connections)], seconds)


async def load_postgres(case: str, ports: Sequence[int], connections: int, seconds: float) -> Tally:
    async def request(connection: asyncpg.Connection) -> None:
        source, target = accounts(case)
        if case.startswith("transfer"):
            async with connection.transaction():
                # In one order everywhere, or two would wait for each other.
                for key, amount in sorted([(source, -1), (target, 1)]):
                    await connection.fetchval(ADD, key, amount)
        elif case in ("one", "all"):
            await connection.fetchval(ADD, source, 1)
        else:
            await connection.fetchval(READ, source)

    async with contextlib.AsyncExitStack() as stack:
        requests = []
        for number in range(connections):
            connection = await asyncpg.connect(f"postgresql://bench@127.0.0.1:{ports[number % len(ports)]}/postgres")
            stack.push_async_callback(connection.close)
            requests.append(partial(request, connection))
        return await load(requests, seconds)
