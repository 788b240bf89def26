"""Runs the bank workload through the libraries that applications use: `quorate.AsyncObjects` and asyncpg."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, cast

import asyncpg

import quorate
from bank.cases import ADD_SQL, MAX_AGE_S, READ_SQL, LatencyStats, pick_accounts
from bank.classes import Account, transfer
from quorate.client.objects.client import Consistency


async def run_load(requests: Sequence[Callable[[], Awaitable[object]]], seconds: float) -> LatencyStats:
    """Call each function in `requests` repeatedly in its own task for `seconds`, and return the statistics."""
    stats = LatencyStats(seconds)

    async def repeat(request: Callable[[], Awaitable[object]]) -> None:
        while (sent_s := time.perf_counter()) < stats.deadline_s:
            await request()
            stats.record(sent_s)

    await asyncio.gather(*(request() for request in requests))  # Connect and prepare statements.
    stats.start()
    await asyncio.gather(*map(repeat, requests))
    return stats


def request_quorate(case: str, bank: quorate.AsyncObjects | quorate.Objects) -> Any:
    source, target = pick_accounts(case)
    if case.startswith("transfer"):
        return bank.run(transfer, source, target, 1)
    if case in ("one", "all"):
        return bank.call(Account.add, source, 1)
    if case == "read bounded":
        return bank.get(Account, source, max_age=MAX_AGE_S)
    return bank.get(Account, source, consistency=cast(Consistency, case.removeprefix("read ")))


async def load_quorate(case: str, ports: Sequence[int], connections: int, seconds: float) -> LatencyStats:
    async with contextlib.AsyncExitStack() as stack:
        banks = [await stack.enter_async_context(quorate.AsyncObjects(f"127.0.0.1:{port}")) for port in ports]
        return await run_load(
            [partial(request_quorate, case, banks[number % len(banks)]) for number in range(connections)], seconds
        )


async def load_postgres(case: str, ports: Sequence[int], connections: int, seconds: float) -> LatencyStats:
    async def request(connection: asyncpg.Connection) -> None:
        source, target = pick_accounts(case)
        if case.startswith("transfer"):
            async with connection.transaction():
                # Lock the rows in a consistent order to avoid deadlocks.
                for key, amount in sorted([(source, -1), (target, 1)]):
                    await connection.fetchval(ADD_SQL, key, amount)
        elif case in ("one", "all"):
            await connection.fetchval(ADD_SQL, source, 1)
        else:
            await connection.fetchval(READ_SQL, source)

    async with contextlib.AsyncExitStack() as stack:
        requests = []
        for number in range(connections):
            connection = await asyncpg.connect(f"postgresql://bench@127.0.0.1:{ports[number % len(ports)]}/postgres")
            stack.push_async_callback(connection.close)
            requests.append(partial(request, connection))
        return await run_load(requests, seconds)
