"""Runs queues, locks, scans and watches on a real node whose etcd quota is full or nearly full."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import pytest

import quorate
from quorate.node.config.config import render_config
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Cluster

pytestmark = pytest.mark.processes

QUOTA_BYTES = 1 << 20


@pytest.fixture
def address(make_cluster: Callable[..., Cluster]) -> str:
    cluster = make_cluster(1, {"limits": {"quota_bytes": QUOTA_BYTES}}, services=("etcd",))
    cluster.start()
    return str(cluster.nodes[0].config.listen.clients["etcd"])


def fill(jobs: quorate.Queue, size_bytes: int) -> int:
    with pytest.raises(quorate.Refused, match=r"limits\.quota_bytes.*drain queues"):
        for _ in range(100):
            jobs.put_many(["x" * size_bytes] * (100 if size_bytes < 1_000 else 3))
    return jobs.counts().waiting


def test_finished_jobs_never_fill_the_quota(address: str) -> None:
    with quorate.Client(address) as client:
        jobs = client.queue("jobs")
        for _ in range(30):
            jobs.put("x" * 200_000)
            with client.lock("unrelated", timeout=0), jobs.get(timeout=0):
                pass


@pytest.mark.parametrize("size_bytes", [1, 250_000])
def test_full_queue_is_drained_although_every_job_fails_first(address: str, size_bytes: int) -> None:
    """The errors of tiny jobs are larger than the headroom, and so is the last batch of large jobs."""

    async def work(count: int, *, fails: bool) -> None:
        async with quorate.AsyncClient(address) as client, asyncio.timeout(scaled(60)), client.lock("unrelated"):
            jobs = client.queue("jobs", attempts=1)

            async def process(share: int) -> None:
                for _ in range(share, count, 16):
                    with suppress(ValueError):
                        async with jobs.get(timeout=scaled(10)):
                            if fails:
                                raise ValueError("the database is down")

            await asyncio.gather(*map(process, range(16)))

    with quorate.Client(address) as client:
        jobs = client.queue("jobs")
        count = fill(jobs, size_bytes)
        asyncio.run(work(count, fails=True))
        assert jobs.counts().dead == count
        with pytest.raises(quorate.Refused):
            jobs.put("x")
        letters = jobs.dead_letters(limit=500)
        assert letters[0].error == "ValueError: the database is down"
        for letter in letters:
            jobs.retry(letter)
        asyncio.run(work(len(letters), fails=False))
        jobs.put("x")


def test_queue_is_drained_after_the_quota_has_shrunk_below_its_backlog(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1, {"limits": {"quota_bytes": 64 * QUOTA_BYTES}}, services=("etcd",)).start()
    node = cluster.nodes[0]
    address = str(node.config.listen.clients["etcd"])
    with quorate.Client(address) as client:
        client.queue("jobs").put_many(["x" * 250_000] * 40, delay=0.1)
        client.queue("jobs").put_many(range(10), priority=1)
    node.shut_down()
    limits = replace(node.config.limits, quota_bytes=QUOTA_BYTES)
    node.config_path.write_text(render_config(replace(node.config, limits=limits)))
    cluster.start_node(node)
    cluster.wait_ready()
    with quorate.Client(address) as client:
        jobs = client.queue("jobs", backoff=quorate.Backoff(0.05))
        with pytest.raises(quorate.Refused):
            jobs.put("x")
        for _ in range(2 * 50):
            with suppress(ValueError), jobs.get(timeout=scaled(10)) as job:
                if job.attempt == 1:
                    raise ValueError("the database is down")
        assert jobs.counts() == (0, 0, 0, 0)
        jobs.put("x")


def test_value_of_another_tool_does_not_block_a_full_queue(address: str) -> None:
    with quorate.Client(address) as client:
        jobs = client.queue("jobs", attempts=1)
        client.put("quorate/queues/jobs/later/000000000000001/000/foreign", value := bytes(100_000))
        count = fill(jobs, 250_000) - 1  # The foreign job is due, so it counts as waiting.
        jobs.get(timeout=0).requeue()
        with suppress(ValueError), jobs.get(timeout=0):
            raise ValueError("the database is down")
        jobs.retry(*jobs.dead_letters())
        with jobs.get(timeout=0) as job:
            assert (job.value, job.attempt) == (value, 1)
        assert jobs.counts() == (count, 0, 0, 0)


@pytest.mark.soak
def test_new_client_takes_locks_while_a_full_queue_waits_for_retries(address: str) -> None:
    """Even without its error, a failed job has grown by its attempt count and the time of its retry."""

    async def fail_all() -> None:
        async with quorate.AsyncClient(address) as client, asyncio.timeout(scaled(60)):
            jobs = client.queue("jobs", backoff=quorate.Backoff(initial=3600))
            remaining = iter(range((await jobs.counts()).waiting))

            async def process() -> None:
                for _ in remaining:
                    with suppress(ValueError):
                        async with jobs.get():
                            raise ValueError("the database is down" * 10)

            await asyncio.gather(*[process() for _ in range(16)])

    with quorate.Client(address) as client:
        fill(client.queue("jobs"), 1)
    asyncio.run(fail_all())
    with quorate.Client(address) as client, client.lock("a"), client.semaphore("b", limit=2), client.election("c"):
        pass


def test_scan_and_watch_finish_under_writes_with_95_percent_live_data(address: str) -> None:
    key_count = int(0.95 * QUOTA_BYTES) // 366  # Each key has 10 bytes, a value of 100 and an overhead of 256.
    with quorate.Client(address) as client:
        for start in range(0, key_count, 100):
            with client.transaction() as transaction:
                for number in range(start, min(start + 100, key_count)):
                    transaction.put(f"live/{number:05}", bytes(100))
        revisions = [client.put("busy", bytes(4_000)) for _ in range(50)]
        with pytest.raises(quorate.Compacted):
            client.get("busy", revision=revisions[0])
        for round_number in range(5):
            listed_revision, revisions, count = client.put(f"new-{round_number}", ""), [], 0
            for count, _ in enumerate(client.scan("live/"), 1):
                if count % 250 == 0:
                    revisions.append(client.put("busy", bytes(4_000)))
            assert count == key_count
            with client.watch("busy", revision=listed_revision + 1) as watch:
                assert [next(watch).revision for _ in revisions] == revisions
