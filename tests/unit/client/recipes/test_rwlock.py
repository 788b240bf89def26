"""Read-write locks, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import quorate
from tests.support.client.recipe_helpers import LIMIT_S, end_sessions, in_threads


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_many_read_and_one_writes(client: quorate.Client) -> None:
    table = client.rwlock("table")
    with table.read() as one, table.read() as other:
        assert one.held and other.held and len(one.holders()) == 2
        tokens = [one.token, other.token]
        with pytest.raises(quorate.NotAcquired, match="lock 'table' for writing was not to be had at once"):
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
        # A reader that comes now has the writer before it, although others read.
        with in_threads(read):
            while len(first.waiters()) < 2:
                pass
            assert len(first.holders()) == 1 and not order
            first.release()
    assert order == ["write", "read"]


def test_a_lost_side_is_told(client: quorate.Client, address: str) -> None:
    table = client.rwlock("fragile")
    for side in table.read, table.write:
        with pytest.raises(quorate.LockLost, match="lock 'fragile' for"), side():
            end_sessions(address)
            next(client.watch("nobody writes this"))


async def exclude_writers(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        table = client.rwlock("async", ttl=5, timeout=LIMIT_S)
        inside = {"readers": 0, "writers": 0}
        five = asyncio.Barrier(5)

        async def read() -> None:
            async with table.read():
                inside["readers"] += 1
                await five.wait()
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
        async with asyncio.timeout(LIMIT_S):
            await asyncio.gather(*tasks)


def test_writers_are_alone(address: str) -> None:
    asyncio.run(exclude_writers(address))
