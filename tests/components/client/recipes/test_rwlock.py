"""Tests for the read-write lock recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads, revoke_all_sessions_sync


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_readers_share_lock_and_writer_is_exclusive(client: quorate.Client) -> None:
    table = client.rwlock("table")
    with table.read() as first_reader, table.read() as second_reader:
        assert first_reader.held and second_reader.held and len(first_reader.holders()) == 2
        tokens = [first_reader.token, second_reader.token]
        with pytest.raises(quorate.NotAcquired, match="lock 'table' for writing could not be acquired immediately"):
            table.write().acquire(timeout=0)
    with table.write() as writer:
        assert [*tokens, writer.token] == sorted({*tokens, writer.token})
        for side in table.read(), table.write():
            with pytest.raises(quorate.NotAcquired):
                side.acquire(timeout=0)


def test_a_writer_is_not_starved(client: quorate.Client) -> None:
    order: list[str] = []
    table = client.rwlock("starved")

    def write() -> None:
        with table.write():
            order.append("write")

    def read() -> None:
        with table.read():
            order.append("read")

    first = table.read()
    first.acquire()
    with in_threads(write):
        while len(first.waiters()) < 1:
            pass
        # A new reader queues behind the waiting writer, even though the current holder is a reader.
        with in_threads(read):
            while len(first.waiters()) < 2:
                pass
            assert len(first.holders()) == 1 and not order
            first.release()
    assert order == ["write", "read"]


def test_lost_read_or_write_lock_raises_lock_lost(client: quorate.Client, address: str) -> None:
    table = client.rwlock("fragile")
    for side in table.read, table.write:
        with pytest.raises(quorate.LockLost, match="lock 'fragile' for"), side():
            revoke_all_sessions_sync(address)
            next(client.watch("nobody writes this"))


async def exclude_writers(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        table = client.rwlock("async", ttl=5, timeout=TIMEOUT_S)
        inside = {"readers": 0, "writers": 0}
        readers_barrier = asyncio.Barrier(5)

        async def read() -> None:
            async with table.read():
                inside["readers"] += 1
                await readers_barrier.wait()
                assert not inside["writers"]
                inside["readers"] -= 1

        async def write() -> None:
            async with table.write():
                inside["writers"] += 1
                await client.get("something")
                assert inside == {"readers": 0, "writers": 1}
                inside["writers"] -= 1

        async with table.write():
            tasks = []
            for work in [read] * 5 + [write, write] + [read] * 5:
                tasks.append(asyncio.ensure_future(work()))
                while len(await table.read().waiters()) < len(tasks):
                    pass
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*tasks)


def test_async_writer_excludes_readers_and_writers(address: str) -> None:
    asyncio.run(exclude_writers(address))
