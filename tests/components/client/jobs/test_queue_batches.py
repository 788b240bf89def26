"""Tests for batches, deduplication and backoff in job queues, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterator
from datetime import timedelta
from random import Random
from uuid import UUID

import pytest

import quorate
from quorate.client.etcd.errors import NotExecuted
from quorate.common.retry_policy import Backoff, RetryPolicy
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import TxnRequest, TxnResponse
from tests.support.client.lost_responses import drop_responses
from tests.support.client.recipe_helpers import TIMEOUT_S, revoke_session


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address) as client:
        yield client


def group_sizes(client: quorate.Client, name: str) -> list[int]:
    """Return how many of a queue's waiting jobs each transaction added."""
    revisions = [entry.revision for entry in client.scan(f"quorate/queues/{name}/waiting/")]
    return [revisions.count(revision) for revision in dict.fromkeys(revisions)]


def test_batch_is_ordered_and_split_into_atomic_groups(client: quorate.Client) -> None:
    ids = client.queue("many").put_many(range(250))
    stored = [(entry.key, entry.json()["value"]) for entry in client.scan("quorate/queues/many/waiting/")]
    assert stored == [(f"quorate/queues/many/waiting/{job_id}", number) for number, job_id in enumerate(ids)]
    assert group_sizes(client, "many") == [100, 100, 50]
    client.queue("many-ids").put_many(range(60), dedup_ids=range(60))
    assert group_sizes(client, "many-ids") == [50, 10]
    client.queue("many-large").put_many(["x" * 250_000] * 7)
    assert group_sizes(client, "many-large") == [4, 3]
    assert client.queue("many").put_many([]) == []


def test_concurrent_gets_take_more_jobs_than_fit_into_one_transaction(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client:
            jobs = client.queue("large-takes")
            ids = await jobs.put_many(["x" * 250_000] * 4)
            *taken, last = await asyncio.gather(*[jobs.get(timeout=0) for _ in range(5)], return_exceptions=True)
            assert [job if isinstance(job, BaseException) else job.id for job in taken] == ids
            assert isinstance(last, quorate.QueueEmpty)

    asyncio.run(scenario())


def test_invalid_batch_adds_nothing(client: quorate.Client) -> None:
    jobs = client.queue("invalid-batch")
    with pytest.raises(TypeError, match="not JSON serializable"):
        jobs.put_many([*range(150), object()])
    with pytest.raises(TypeError, match="not a str"):
        jobs.put_many("abc")
    with pytest.raises(ValueError, match="one for each of the 2 values"):
        jobs.put_many([1, 2], dedup_ids=["a"])
    with pytest.raises(ValueError, match="expected 1 to 512 bytes"):
        jobs.put(1, dedup_id="")
    assert jobs.put_many(client.get("missing") for _ in range(1)) and jobs.counts().waiting == 1


def test_failed_batch_reports_its_prefix_and_can_be_repeated(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client:
            jobs, etcd = client.queue("partial"), client._context.etcd
            txn = etcd.txn

            async def reject_second_group(request: TxnRequest) -> TxnResponse:
                if any(compare.key.endswith(b"dedup/50") for compare in request.compare):
                    raise NotExecuted("the disk is full", EtcdError.NO_SPACE)
                return await txn(request)

            etcd.txn = reject_second_group  # type: ignore[method-assign]
            with pytest.raises(quorate.PartiallyEnqueued, match="first 50 of 70") as failure:
                await jobs.put_many(range(70), dedup_ids=range(70))
            etcd.txn = txn  # type: ignore[method-assign]
            ids = await jobs.put_many(range(70), dedup_ids=range(70))
            assert isinstance(cause := failure.value.__cause__, NotExecuted) and cause.__cause__ is None
            assert pickle.loads(pickle.dumps(failure.value)).ids == ids[:50]
            assert (await jobs.counts()).waiting == 70

    asyncio.run(scenario())


def test_duplicate_returns_the_original_even_after_it_is_done(client: quorate.Client, address: str) -> None:
    jobs = client.queue("dedup")
    original = jobs.put("first", dedup_id=UUID(int=1))
    with jobs.get(timeout=0):
        pass
    ids = jobs.put_many([*"abcde"], dedup_ids=[str(UUID(int=1)), "new", "new", None, None])
    assert ids[0] == original and ids[1] == ids[2] and len({*ids}) == 4
    assert jobs.counts() == (3, 0, 0, 0)
    (lease,) = {entry.lease for entry in client.scan("quorate/queues/dedup/dedup/")}
    asyncio.run(revoke_session(address, lease))
    assert jobs.put("after the window", dedup_id="new") != ids[1]


@pytest.mark.integration
def test_deduplication_id_is_deleted_after_its_window(client: quorate.Client) -> None:
    jobs = client.queue("window")
    with client.watch("quorate/queues/window/dedup/a") as changes:
        original = jobs.put(1, dedup_id="a", dedup_window=2)
        assert next(changes).entry is not None and next(changes).entry is None
    assert jobs.put(1, dedup_id="a") != original and jobs.counts().waiting == 2


def test_concurrent_producers_with_lost_responses_add_each_job_once(address: str) -> None:
    async def produce() -> list[str]:
        async with quorate.AsyncClient(address) as client:
            drop_responses(client, every=2)
            return await asyncio.gather(*(client.queue("race").put(n, dedup_id=n) for n in range(40)))

    async def scenario() -> None:
        first, second = await asyncio.gather(produce(), produce())
        async with quorate.AsyncClient(address) as client:
            assert first == second and len({*first}) == (await client.queue("race").counts()).waiting == 40

    asyncio.run(scenario())


def test_backoff_doubles_up_to_its_cap_and_continues_after_a_crash(address: str) -> None:
    now_s = 1_700_000_000

    def wall_clock() -> float:
        return now_s

    with quorate.Client(address, wall_clock=wall_clock) as client:
        client.queue("backoff").put("fragile")
        for delay_s, crashes in (10, False), (20, True), (30, False):
            jobs = client.queue("backoff", backoff=Backoff(10, 30, jitter=False))
            job = jobs.get(timeout=TIMEOUT_S)
            if crashes:
                asyncio.run(revoke_session(address, job._wrapped._session.lease))
                other = quorate.Client(address, wall_clock=wall_clock)
                with other, pytest.raises(quorate.QueueEmpty):
                    other.queue("backoff", backoff=Backoff(10, jitter=False)).get(timeout=0)
            else:
                with pytest.raises(OSError, match="down"), job:
                    raise OSError("down")
            (delayed,) = client.scan("quorate/queues/backoff/later/")
            now_s += delay_s
            assert int(delayed.key.split("/")[4]) == now_s * 1000


def test_delay_can_be_a_timedelta(address: str) -> None:
    with quorate.Client(address, wall_clock=lambda: 1_700_000_000) as client:
        client.queue("timedelta").put("reminder", delay=timedelta(minutes=1))
        (delayed,) = client.scan("quorate/queues/timedelta/later/001700000060000/")
        assert delayed.json()["value"] == "reminder"


def test_retry_delays_and_dedup_window_can_be_timedeltas(address: str) -> None:
    minute = timedelta(minutes=1)
    with quorate.Client(address, wall_clock=lambda: 1_700_000_000) as client:
        fixed = client.queue("fixed", backoff=Backoff(minute, minute, jitter=False))
        growing = client.queue("growing", backoff=Backoff(minute, 2 * minute, jitter=False))
        for name, jobs in ("fixed", fixed), ("growing", growing):
            jobs.put("fragile", dedup_id="once", dedup_window=minute)
            with pytest.raises(OSError, match="down"), jobs.get(timeout=TIMEOUT_S):
                raise OSError("down")
            assert len([*client.scan(f"quorate/queues/{name}/later/001700000060000/")]) == 1


def test_jitter_stays_between_half_and_all_of_the_backoff() -> None:
    policy, random = RetryPolicy(None, Backoff(1, 600)), Random(1)
    delays = [policy.delay_s(10**6, random) or 0 for _ in range(100)]
    assert 300 <= min(delays) < 350 and 550 < max(delays) <= 600


def test_failed_jobs_back_off_with_jitter_by_default(address: str) -> None:
    with quorate.Client(address, wall_clock=lambda: 1_700_000_000) as client:
        jobs = client.queue("default")
        for _ in jobs.put_many(range(6)):
            with pytest.raises(OSError, match="down"), jobs.get(timeout=TIMEOUT_S):
                raise OSError("down")
        delays_ms = {int(job.key.split("/")[4]) % 10_000 for job in client.scan("quorate/queues/default/later/")}
        assert 500 <= min(delays_ms) < max(delays_ms) <= 1000


def test_backoff_above_its_cap_is_rejected() -> None:
    """Celery silently shortens such a backoff to ten minutes (hypothesis/lms#5511)."""
    with pytest.raises(ValueError, match="above maximum=3600"):
        Backoff(timedelta(days=1))


def test_take_sends_only_as_many_jobs_as_its_contention_requires(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client, quorate.AsyncClient(address) as rival:
            jobs, etcd = client.queue("contended"), client._context.etcd
            txn, payload_counts = etcd.txn, list[int]()
            ids = await jobs.put_many(["payload"] * 40)

            async def lose_first_candidate(request: TxnRequest) -> TxnResponse:
                if count := request.SerializeToString().count(b"payload"):
                    payload_counts.append(count)
                    await rival.queue("contended").get(timeout=TIMEOUT_S)
                return await txn(request)

            etcd.txn = lose_first_candidate  # type: ignore[method-assign]
            assert [(await jobs.get(timeout=TIMEOUT_S)).id for _ in range(8)] == ids[2:18:2]
            assert len(payload_counts) == 9, "only the first take needs a second write"
            assert max(payload_counts) == 3

    asyncio.run(scenario())
