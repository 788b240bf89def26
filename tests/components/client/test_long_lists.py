"""Tests reads and batches that need more than one request, and lists that are longer than the usual page of 1,000."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import aclosing

import pytest

import quorate
from quorate.client.consul.kv_adapter import ConsulKVClient
from quorate.client.jobs.upkeep import TAKE_BATCH_SIZE
from quorate.client.kv.keys import SCAN_PAGE_SIZE
from quorate.client.twophase.decision_log import PAGE_KEYS, DecisionLog
from quorate.client.zookeeper.kv_adapter import READ_BATCH_SIZE, ZooKeeperKVClient
from tests.support.client.recipe_helpers import TIMEOUT_S, revoke_session

pytestmark = pytest.mark.integration

LONG = 1_050


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, timeout=TIMEOUT_S) as client:
        yield client


def put_all(client: quorate.Client, values: Mapping[str, object]) -> None:
    keys = [*values]
    for start in range(0, len(keys), 100):
        with client.transaction() as txn:
            for key in keys[start : start + 100]:
                txn.put(key, values[key])


def test_scan_continues_with_the_very_next_key_and_keeps_its_options(client: quorate.Client) -> None:
    keys = [f"boundary/{number:04}" for number in range(SCAN_PAGE_SIZE)]
    keys += [keys[-1] + "\0", keys[-1] + "\0\0", "boundary/z"]
    put_all(client, dict.fromkeys(keys, "old"))
    revision = client.put("boundary0", "after the prefix")
    assert [(entry.key, entry.value) for entry in client.scan("boundary/", keys_only=True)] == [(k, b"") for k in keys]
    assert client.delete_prefix("boundary/") == len(keys)
    assert [(entry.key, entry.value) for entry in client.scan("boundary/", revision=revision)] == [
        (key, b"old") for key in keys
    ]


def test_every_contender_of_a_long_wait_queue_is_listed(client: quorate.Client) -> None:
    owners = [f"{number:04}" for number in range(LONG)]
    put_all(client, {f"quorate/semaphores/long/{owner}": owner for owner in owners})
    semaphore = client.semaphore("long", limit=100)
    assert sorted(each.owner for each in semaphore.holders()) == owners[:100]
    assert sorted(each.owner for each in semaphore.waiters()) == owners[100:]
    with client.semaphore("long", limit=LONG + 1, timeout=0), pytest.raises(quorate.NotAcquired):
        client.semaphore("long", limit=LONG + 1).permit().acquire(timeout=0)
    client.delete_prefix("quorate/semaphores/long/")


def test_service_view_holds_every_instance(client: quorate.Client, address: str) -> None:
    ids = [f"{number:04}" for number in range(LONG)]
    put_all(client, {f"quorate/services/long/{each}": {"address": "10.0.0.7:80"} for each in ids})
    assert [instance.id for instance in client.service("long").instances()] == ids

    async def follow() -> None:
        async with quorate.AsyncClient(address) as other, aclosing(other.service("long").changes()) as changes:
            assert [instance.id for instance in await anext(changes)] == ids
            await other.delete_prefix("quorate/services/long/")
            assert await anext(changes) == []

    asyncio.run(asyncio.wait_for(follow(), TIMEOUT_S))


def test_every_dead_letter_is_listed_and_counted(client: quorate.Client) -> None:
    queue = client.queue("long-dead", attempts=1)
    queue.put("payload")
    with pytest.raises(KeyError), queue.get():
        raise KeyError
    [letter] = client.scan("quorate/queues/long-dead/dead/")
    put_all(client, {f"{letter.key}{number:04}": letter.value for number in range(1, LONG)})
    ids = [each.id for each in queue.dead_letters()]
    assert len(ids) == queue.counts().dead == LONG and ids == sorted(set(ids))
    for limit in 0, 2, LONG - 1:
        assert [each.id for each in queue.dead_letters(limit)] == ids[:limit]
    with pytest.raises(ValueError, match="limit=-1"):
        queue.dead_letters(-1)
    client.delete_prefix("quorate/queues/long-dead/")


def test_jobs_of_more_dead_workers_than_one_batch_are_recovered(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as workers, quorate.AsyncClient(address) as survivor:
            queue = survivor.queue("many-orphans", backoff=quorate.Backoff(0))
            ids = await queue.put_many(range(2 * TAKE_BATCH_SIZE + 1))
            ttls = range(600, 600 + len(ids))  # Each TTL has its own session.
            jobs = [await workers.queue("many-orphans", ttl=ttl).get() for ttl in ttls]
            for ttl in ttls[1:]:
                await revoke_session(address, (await workers._context.sessions.get_shared(ttl)).lease)
            again = await asyncio.gather(*[queue.get(timeout=0) for _ in ids[1:]])
            assert {(job.id, job.attempt) for job in again} == {(each, 2) for each in ids[1:]}
            await jobs[0].done()

    asyncio.run(scenario())


def test_jobs_of_dead_workers_are_recovered_behind_a_batch_of_live_ones(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as workers, quorate.AsyncClient(address) as survivor:
            queue = survivor.queue("orphans", backoff=quorate.Backoff(0))
            ids = await queue.put_many(range(2 * TAKE_BATCH_SIZE + 1))
            jobs = {}
            for ttl in range(600, 600 + len(ids)):  # Each TTL has its own session.
                lease = (await workers._context.sessions.get_shared(ttl)).lease
                jobs[lease] = await workers.queue("orphans", ttl=ttl).get()
            dead = sorted(jobs, key=lambda lease: f"{lease:x}")[TAKE_BATCH_SIZE:]
            for lease in dead:
                await revoke_session(address, lease)
            again = [await queue.get(timeout=TIMEOUT_S) for _ in dead]
            assert {(job.id, job.attempt) for job in again} == {(jobs[lease].id, 2) for lease in dead}
            assert (await queue.counts()).waiting == 0

    asyncio.run(scenario())


def test_decision_log_lists_and_deletes_more_commits_than_one_request_holds(
    client: quorate.Client, address: str
) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as other:
            log = DecisionLog(other._context, "long")
            await log.open(may_create=True)
            names = [f"mine-{number:04}" for number in range(PAGE_KEYS + 50)]
            put_all(client, {log.key("commits", name).decode(): "a,b" for name in [*names, "other"]})
            assert await log.list_commits("mine-") == {name: ["a", "b"] for name in names}
            await log.delete_commits(names[1:])
            assert [*await log.list_commits("")] == [names[0], "other"]

    asyncio.run(scenario())


def test_znodes_of_several_batches_are_scanned_and_deleted(quorate_server: quorate.Server) -> None:
    children = [f"/long/{number:04}" for number in range(2 * READ_BATCH_SIZE + 1)]
    paths = sorted([*children, f"{children[READ_BATCH_SIZE - 1]}/leaf", f"{children[-1]}/leaf"])

    async def scenario() -> None:
        async with ZooKeeperKVClient(f"zookeeper://{quorate_server.zookeeper}", "tester") as client:
            await client.put("/long", "/long")
            for level in children[::-1], {*paths} - {*children}:
                await asyncio.gather(*(client.create(path, path) for path in level))
            found = [(entry.key, entry.value.decode()) async for entry in client.scan("/long")]
            assert found == [(path, path) for path in ["/long", *paths]]
            assert await client.delete_prefix("/long") == len(found)
            assert await client.get("/long") is None

    asyncio.run(scenario())


def test_consul_keys_beyond_one_transaction_are_scanned_and_deleted(quorate_server: quorate.Server) -> None:
    keys = [f"long/{number:03}" for number in range(130)]  # A transaction of Consul has at most 128 operations.

    async def scenario() -> None:
        async with ConsulKVClient(f"consul://{quorate_server.consul.removeprefix('http://')}") as client:
            for key in [*keys, "long0"]:
                await client.put(key, key)
            assert [(entry.key, entry.value.decode()) async for entry in client.scan("long/")] == [(k, k) for k in keys]
            assert await client.delete_prefix("long/") == len(keys)
            assert [entry.key async for entry in client.scan(keys_only=True)] == ["long0"]

    asyncio.run(scenario())
