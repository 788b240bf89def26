"""Tests that the traffic of the recipes grows linearly with the number of waiters and jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from itertools import cycle, islice

import pytest

import quorate
from quorate.client.recipes.lock_base import AsyncBaseLock
from tests.support.client.recipe_helpers import TIMEOUT_S
from tests.support.client.traffic import count_traffic

pytestmark = [pytest.mark.processes, pytest.mark.integration]
WAITERS = 100


@pytest.mark.parametrize(
    ("create", "holder_count", "client_count"),
    [
        pytest.param(lambda client: client.semaphore("cost", limit=30).permit(), 30, 1, id="semaphore-one-client"),
        pytest.param(lambda client: client.semaphore("cost", limit=3).permit(), 3, WAITERS, id="semaphore"),
        pytest.param(lambda client: client.rwlock("cost").write(), 1, 1, id="rwlock"),
        pytest.param(lambda client: client.double_barrier("cost", count=WAITERS), 0, 1, id="double-barrier"),
    ],
)
def test_traffic_per_waiter_is_small(
    start: Callable[[str], str],
    monkeypatch: pytest.MonkeyPatch,
    create: Callable[[quorate.AsyncClient], AsyncBaseLock],
    holder_count: int,
    client_count: int,
) -> None:
    address, traffic = start("quorate"), count_traffic(monkeypatch)

    async def work(lock: AsyncBaseLock) -> None:
        async with lock:
            pass

    async def main() -> None:
        async with asyncio.timeout(TIMEOUT_S), AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            clients = [await stack.enter_async_context(quorate.AsyncClient(address)) for _ in range(client_count)]
            holders = [create(clients[0]) for _ in range(holder_count)]
            for holder in holders:
                await holder.acquire()
            for client in islice(cycle(clients), WAITERS):
                tasks.create_task(work(create(client)))
                await client.put("one waiter after another", "")
            for holder in holders:
                await holder.release()

    asyncio.run(main())
    assert max(traffic.values()) < 25 * WAITERS, traffic


@pytest.mark.parametrize(("count", "size"), [(2000, 1), (40, 100_000)])
def test_priorities_apply_among_all_due_jobs(
    address: str, monkeypatch: pytest.MonkeyPatch, count: int, size: int
) -> None:
    now_s = 1e9
    with quorate.Client(address, wall_clock=lambda: now_s) as client:
        queue = client.queue(f"due-{count}")
        ordinary = queue.put_many(["x" * size] * count, delay=1)
        high, higher, _ = (queue.put("", priority=number, delay=10 * number) for number in (1, 2, 3))
        now_s += 25
        traffic = count_traffic(monkeypatch)
        for expected in higher, high, *ordinary[:2]:
            with queue.get(timeout=0) as job:
                assert job.id == expected
        assert traffic["keys"] < 3 * count
        client.delete_prefix(f"quorate/queues/due-{count}/")
