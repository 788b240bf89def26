"""Tests for locks, semaphores and read-write locks as decorators."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads


@pytest.mark.integration
def test_each_call_holds_the_lock_and_releases_it(address: str) -> None:
    with quorate.Client(address) as client:

        @client.lock("decorated", timeout=0)
        def divide(divisor: int) -> int:
            """Divide."""
            assert len(client.lock("decorated").holders()) == 1
            return divide(1) if divisor < 0 else 6 // divisor

        with pytest.raises(ZeroDivisionError):
            divide(0)
        with pytest.raises(quorate.NotAcquired):
            divide(-1)
        assert divide(divisor=2) == 3 and divide.__doc__ == "Divide."


@pytest.mark.integration
def test_threads_hold_shared_locks_together(address: str) -> None:
    both_inside = threading.Barrier(2, timeout=TIMEOUT_S)
    with quorate.Client(address) as client:
        for decorator in client.rwlock("decorated").read(), client.semaphore("decorated", limit=2):
            meet = decorator(both_inside.wait)
            with in_threads(meet, meet):
                pass


def test_tasks_acquire_independently(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client, asyncio.timeout(TIMEOUT_S):
            both_inside = asyncio.Barrier(2)
            for decorator in client.rwlock("tasks").read(), client.semaphore("tasks", limit=2):
                meet = decorator(both_inside.wait)
                await asyncio.gather(meet(), meet())

            @client.lock("tasks")
            async def increment() -> None:
                entry = await client.get("decorated")
                await client.put("decorated", entry.json() + 1 if entry else 1)

            await asyncio.gather(*(increment() for _ in range(4)))
            assert [entry.json() async for entry in client.scan("decorated")] == [4]

    asyncio.run(scenario())


def test_lost_lock_fails_the_call_and_runs_callbacks(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client, asyncio.timeout(TIMEOUT_S):
            lock, lost = client.lock("decorated-lost"), asyncio.Event()
            lock.on_lost(lost.set)

            @lock
            async def lose() -> None:
                await lock.force_release((await lock.holders())[0].token)
                await asyncio.Event().wait()

            with pytest.raises(quorate.LockLost):
                await lose()
            await lost.wait()

    asyncio.run(scenario())


def test_functions_that_would_run_unlocked_are_rejected(address: str) -> None:
    def generator() -> Iterator[None]:
        yield

    async def async_generator() -> AsyncIterator[None]:
        yield

    with quorate.Client(address) as client:
        blocking: Any = client.lock("rejected")
        asynchronous: Any = quorate.AsyncClient().lock("rejected")
        for lock in blocking, asynchronous:
            for function in generator, async_generator, contextmanager(generator):
                with pytest.raises(TypeError, match="is a generator"):
                    lock(function)
        with pytest.raises(TypeError, match="use AsyncClient"):
            blocking(asyncio.sleep)
        with pytest.raises(TypeError, match="use AsyncClient"):
            blocking(lambda: asyncio.sleep(0))()
        with pytest.raises(TypeError, match="use Client"):
            asynchronous(print)
