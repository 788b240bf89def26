"""Measures how the time of a query grows with the number of objects, and what two indexes cost a write."""

from __future__ import annotations

import asyncio
import random
import statistics
import time

import quorate
from bank.cases import ACCOUNTS
from bank.orders import IndexedOrder, create_orders
from bank.raw_clients import HttpClient, post, run_load
from harness.cluster import BenchmarkError

SMALL_COUNT = 10_000
MATCHES = 100
FILL_BATCH = 500
QUERY_ROUNDS = 3
WRITE_ROUNDS = 3
MAX_QUERY_RATIO = 2.0
MAX_WRITE_COST = 0.25


async def fill(shop: quorate.AsyncObjects, start: int, end: int) -> None:
    """Create the indexed orders whose numbers are in [start, end)."""
    starts = iter(range(start, end, FILL_BATCH))

    async def create() -> None:
        for first in starts:
            await shop.run(create_orders, first, min(first + FILL_BATCH, end), MATCHES)

    await asyncio.gather(*[create() for _ in range(4)])


async def _query_ms(shop: quorate.AsyncObjects, count: int) -> float:
    """Return the median time of a query. Both sizes query equally many customers, so caches help them equally."""
    durations_ms = []
    for customer in random.sample(range(count // MATCHES), SMALL_COUNT // MATCHES // 2) * QUERY_ROUNDS:
        start_s = time.perf_counter()
        orders = [order async for order in shop.list(IndexedOrder, where={"customer": f"c{customer}"})]
        durations_ms.append((time.perf_counter() - start_s) * 1000)
        if len(orders) != MATCHES:
            raise BenchmarkError(f"expected {MATCHES} orders, found {len(orders)}")
    return statistics.median(durations_ms)


async def measure_queries(port: int, large_count: int) -> bool:
    """Print the time of a query at both sizes, and return whether their ratio meets its target."""
    times_ms = []
    async with quorate.AsyncObjects(f"http://127.0.0.1:{port}", timeout=60) as shop:
        for start, end in ((0, SMALL_COUNT), (SMALL_COUNT, large_count)):
            start_s = time.perf_counter()
            await fill(shop, start, end)
            fill_s = time.perf_counter() - start_s
            times_ms.append(await _query_ms(shop, end))
            print(f"query for {MATCHES} of {end:9,}: {times_ms[-1]:6.2f} ms (filled in {fill_s:.0f} s)", flush=True)
    print(f"ratio {times_ms[1] / times_ms[0]:.2f}, target at most {MAX_QUERY_RATIO:g}")
    return times_ms[1] <= MAX_QUERY_RATIO * times_ms[0]


async def measure_writes(port: int, connections: int, seconds: float) -> bool:
    """Print the throughput of calls that change both indexed fields, and return whether the cost meets its target."""

    async def rate(type_name: str, duration_s: float) -> float:
        def build_request() -> list[tuple[bytes, bytes]]:
            arguments = f'{{"customer":"w{random.getrandbits(16)}"}}'
            return [(post(f"/{type_name}/w{random.randrange(ACCOUNTS)}/reassign", arguments), b"HTTP/1.1 200 OK")]

        return (await run_load(HttpClient, [port], build_request, [], connections, duration_s)).per_second()

    # The classes alternate, because the machine's speed drifts. The first round warms up.
    rounds = [(await rate("order", s), await rate("indexed_order", s)) for s in (1, *[seconds] * WRITE_ROUNDS)]
    plain, indexed = map(statistics.median, zip(*rounds[1:], strict=True))
    cost: float = 1 - indexed / plain
    print(f"writes: {plain:,.0f}/s without indexes, {indexed:,.0f}/s with two")
    print(f"cost {cost:.0%}, target at most {MAX_WRITE_COST:.0%}", flush=True)
    return cost <= MAX_WRITE_COST
