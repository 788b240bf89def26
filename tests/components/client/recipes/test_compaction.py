"""Tests that the recipes work while another client continuously compacts the whole history."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress

import pytest

import quorate
from quorate.client.etcd.errors import NotExecuted
from quorate.client.shared.prefix_cache import watch_prefix
from quorate.client.shared.watch_recovery import wait_for_deletions
from quorate.net.grpc.client.channel import Channel
from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.client.lost_responses import drop_responses
from tests.support.client.recipe_helpers import TIMEOUT_S

WORKERS, ROUNDS = 4, 5
NAME = "compacted"
pytestmark = pytest.mark.processes


@pytest.fixture
def address(start: Callable[[str], str]) -> str:
    """Only Quorate: etcd before 3.5.16 loses a deletion at the compacted revision, and its Lock RPC fails."""
    return start("quorate")


async def compact_forever(client: quorate.AsyncClient) -> None:
    etcd = client._context.etcd
    while True:
        revision = (await etcd.range(pb.RangeRequest(key=b"any"))).header.revision
        with suppress(NotExecuted):  # Nothing was written since the previous compaction.
            await etcd.compact(pb.CompactionRequest(revision=revision))


async def use_recipes(address: str, inside: list[str], finished_jobs: list[int]) -> None:
    async def hold(kind: str, limit: int = 1) -> None:
        inside.append(kind)
        assert inside.count(kind) <= limit
        await client.get("something")
        inside.remove(kind)

    async with quorate.AsyncClient(address) as client:
        host, port = address.rsplit(":", 1)
        await (channel := Channel(host, int(port))).connect()
        try:
            for _ in range(ROUNDS):
                response = await channel.unary("/v3lockpb.Lock/Lock", pb.LockRequest(name=b"rpc").SerializeToString())
                await hold("rpc")
                await client.delete(pb.LockResponse.FromString(response).key)
        finally:
            await channel.close()
        drop_responses(client, every=11)
        for number in range(ROUNDS):
            async with client.double_barrier(NAME, count=WORKERS), client.semaphore(NAME, limit=2):
                await hold("semaphore", 2)
            async with client.election(NAME):
                await hold("election")
            async with client.rwlock(NAME).write():
                await hold("rwlock")
            await client.counter(NAME).add(1)
            await client.queue(NAME).put(number, delay=number % 2 / 100)
            async with client.queue(NAME).get() as job:
                finished_jobs.append(job.value)


@pytest.mark.integration
def test_recipes_survive_continuous_compaction(address: str) -> None:
    async def wait_for_last_leader(client: quorate.AsyncClient) -> None:
        async with aclosing(client.election(NAME).observe()) as leaders:
            while (await anext(leaders)).value != "last":
                pass

    async def main() -> None:
        inside, finished_jobs = list[str](), list[int]()
        async with asyncio.timeout(3 * TIMEOUT_S), quorate.AsyncClient(address) as client, asyncio.TaskGroup() as tasks:
            compaction = tasks.create_task(compact_forever(client))
            observer = tasks.create_task(wait_for_last_leader(client))
            await asyncio.gather(*(use_recipes(address, inside, finished_jobs) for _ in range(WORKERS)))
            async with client.election(NAME, value="last"):
                await observer
            compaction.cancel()
            assert await client.counter(NAME).add(0) == WORKERS * ROUNDS
            assert sorted(finished_jobs) == sorted([*range(ROUNDS)] * WORKERS)
            assert not any(await client.queue(NAME).counts())

    asyncio.run(main())


def test_deletion_at_the_compacted_revision_is_not_missed(address: str) -> None:
    async def main() -> None:
        async with asyncio.timeout(TIMEOUT_S), quorate.AsyncClient(address) as client:
            revision, etcd = await client.put(NAME, ""), client._context.etcd
            async with aclosing(watch_prefix(etcd, NAME.encode())) as states:
                assert await anext(states)
                await client.delete(NAME)
                await etcd.compact(pb.CompactionRequest(revision=revision + 1, physical=True))
                await wait_for_deletions(etcd, NAME.encode(), b"", revision)
                assert not await anext(states)

    asyncio.run(main())
