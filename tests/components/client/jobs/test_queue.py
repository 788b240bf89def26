"""Tests for the job queue recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import Iterator

import pytest

import quorate
from quorate.client.etcd.errors import NotExecuted
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import TxnRequest, TxnResponse
from tests.support.client.lost_responses import drop_responses
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads, revoke_all_sessions, revoke_all_sessions_sync


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_jobs_keep_their_type_and_order(client: quorate.Client, address: str) -> None:
    jobs = client.queue("order")
    values = [{"resize": 7}, "你好", b"\x00\xff", None, [1.5, True]]
    ids = [jobs.put(value) for value in values]
    with quorate.Client(address) as other:
        ids.append(other.queue("order").put("last"))
    urgent = jobs.put("urgent", priority=1), jobs.put("idle", priority=-1)
    taken = []
    for _ in range(8):
        with jobs.get(timeout=0) as job:
            assert job.held and job.attempt == 1
            taken.append((job.id, job.value))
    assert taken == [(urgent[0], "urgent"), *zip(ids, [*values, "last"], strict=True), (urgent[1], "idle")]
    assert jobs.counts() == (0, 0, 0, 0) and not [*client.scan("quorate/queues/order/waiting/")]


def test_get_from_empty_queue_raises_queue_empty(client: quorate.Client) -> None:
    jobs = client.queue("empty")
    with pytest.raises(quorate.QueueEmpty, match=r"within 0\.1 s"):
        jobs.get(timeout=0.1)
    for base_class in queue.Empty, TimeoutError, quorate.Refused:
        with pytest.raises(base_class, match="had no job ready"):
            jobs.get(timeout=0)


def test_a_waiting_worker_gets_the_next_job(client: quorate.Client, address: str) -> None:
    done: queue.Queue[int] = queue.Queue()

    def work() -> None:
        with quorate.Client(address) as worker_client:
            for job in worker_client.queue("waiting"):
                with job:
                    done.put(job.value)
                if job.value < 0:
                    return

    jobs = client.queue("waiting")
    with in_threads(*[work] * 3):
        while len([*client.scan("quorate/queues/waiting/line/")]) < 3:
            assert jobs.counts().in_flight == 0
        for number in range(10):
            jobs.put(number)
        assert {done.get(timeout=TIMEOUT_S) for _ in range(10)} == {*range(10)}
        for _ in range(3):
            jobs.put(-1)


def test_failing_job_is_retried_and_then_dead_lettered(client: quorate.Client) -> None:
    jobs = client.queue("failing", attempts=2, backoff=quorate.Backoff(0))
    jobs.put("broken")
    jobs.put("next")
    for attempt in 1, 2:
        with pytest.raises(ZeroDivisionError), jobs.get(timeout=0) as job:
            assert (job.value, job.attempt) == ("broken", attempt)
            _ = 1 // 0
    with jobs.get(timeout=0) as job:
        assert job.value == "next" and jobs.counts() == (0, 0, 1, 1)
    (letter,) = jobs.dead_letters()
    assert (letter.value, letter.attempts, letter.error[:17]) == ("broken", 2, "ZeroDivisionError")
    jobs.retry(letter)
    with pytest.raises(quorate.Conflict, match="no longer a dead letter"):
        jobs.discard(letter)
    with pytest.raises(ZeroDivisionError), jobs.get(timeout=0) as job:
        assert job.attempt == 1
        _ = 1 // 0
    with pytest.raises(ZeroDivisionError), jobs.get(timeout=0):
        _ = 1 // 0
    jobs.discard(*jobs.dead_letters())
    assert jobs.counts() == (0, 0, 0, 0)


def test_interrupted_job_is_requeued_without_using_an_attempt(client: quorate.Client) -> None:
    jobs = client.queue("interrupted", attempts=1)
    jobs.put("long")
    with pytest.raises(KeyboardInterrupt), jobs.get(timeout=0):
        raise KeyboardInterrupt
    with jobs.get(timeout=0) as job:
        assert job.attempt == 1
        job.requeue()
    with jobs.get(timeout=0) as job:
        assert job.attempt == 1
        job.done()
        assert not job.held


class Unprintable(Exception):
    """An exception that cannot be converted to a string."""

    def __str__(self) -> str:
        raise RuntimeError("no text")


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (SystemExit(2), "SystemExit: 2"),
        (asyncio.CancelledError(), "CancelledError"),
        (ValueError("caf\udce9.jpg"), "ValueError: caf\\udce9.jpg"),
        (Unprintable(), "Unprintable: <exception str() failed>"),
    ],
    ids=["exit", "cancelled", "not-utf8", "unprintable"],
)
def test_poison_job_becomes_a_dead_letter(client: quorate.Client, error: BaseException, text: str) -> None:
    jobs = client.queue(f"poison {text}", attempts=2, backoff=quorate.Backoff(0))
    jobs.put("poison")
    for attempt in 1, 2:
        with pytest.raises(type(error)), jobs.get(timeout=TIMEOUT_S) as job:
            assert job.attempt == attempt
            raise error
    assert [(letter.value, letter.error) for letter in jobs.dead_letters()] == [("poison", text)]


async def time_out_a_job(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        jobs = client.queue("timed out", attempts=2, backoff=quorate.Backoff(0))
        await jobs.put("hangs")
        for attempt in 1, 2:
            job = await jobs.get(timeout=TIMEOUT_S)
            assert job.attempt == attempt
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0), job:
                    await asyncio.Event().wait()
        assert await jobs.counts() == (0, 0, 0, 1)


def test_job_cancelled_by_a_timeout_uses_up_its_attempts(address: str) -> None:
    asyncio.run(time_out_a_job(address))


@pytest.mark.parametrize(
    ("stored", "value"),
    [
        (b'{"value":"caf\\udce9"}', "caf\udce9"),
        (b'{"value":1,"attempts":Infinity}', b'{"value":1,"attempts":Infinity}'),
        (b"[" * 100_000, b"[" * 100_000),
    ],
    ids=["surrogate", "infinite", "nested"],
)
def test_unusual_stored_job_does_not_block_the_queue(client: quorate.Client, stored: bytes, value: object) -> None:
    client.put("quorate/queues/unusual/waiting/099/0", stored)
    with client.queue("unusual").get(timeout=TIMEOUT_S) as job:
        assert job.value == value


def test_delays_use_wall_clock(address: str) -> None:
    now_s = 1_700_000_000.0
    with quorate.Client(address, wall_clock=lambda: now_s) as client:
        jobs = client.queue("delayed", backoff=quorate.Backoff(60, jitter=False))
        jobs.put("in an hour", delay=3600)
        jobs.put("now")
        with pytest.raises(ZeroDivisionError), jobs.get(timeout=0) as job:
            assert job.value == "now"
            _ = 1 // 0
        assert jobs.counts() == (0, 2, 0, 0)
        with pytest.raises(quorate.QueueEmpty):
            jobs.get(timeout=0)
        now_s += 60
        with jobs.get(timeout=0) as job:
            assert (job.value, job.attempt) == ("now", 2)
        now_s += 3539
        with pytest.raises(quorate.QueueEmpty):
            jobs.get(timeout=0)
        now_s += 1
        with jobs.get(timeout=0) as job:
            assert job.value == "in an hour"


@pytest.mark.integration
def test_job_of_lost_worker_is_redelivered(client: quorate.Client, address: str) -> None:
    jobs = client.queue("lost", attempts=2)
    jobs.put("fragile")
    with quorate.Client(address) as other:
        for attempt in 1, 2:
            with pytest.raises(quorate.LockLost, match="of queue 'lost' was lost"), jobs.get(timeout=TIMEOUT_S) as job:
                assert job.attempt == attempt
                with pytest.raises(quorate.QueueEmpty):
                    other.queue("lost").get(timeout=0.1)
                revoke_all_sessions_sync(address)
                # Losing the job aborts this blocking call.
                next(client.watch("nobody writes this"))
        with pytest.raises(quorate.QueueEmpty):
            other.queue("lost", attempts=2).get(timeout=3)
        (letter,) = jobs.dead_letters()
        assert letter.error == "its worker disappeared"


async def work_asynchronously(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        jobs = client.queue("async")
        for number in range(4):
            await jobs.put(number)
        async with jobs.get() as job:
            assert job.value == 0
        async with await jobs.get(timeout=1) as job:
            assert job.value == 1
        with pytest.raises(quorate.LockLost):
            async for job in jobs:
                async with job:
                    if job.value == 3:
                        await revoke_all_sessions(address)
                        await asyncio.sleep(TIMEOUT_S)
                        pytest.fail("the body was not cancelled")
        task = asyncio.current_task()
        assert task is not None and not task.cancelling()
        async with jobs.get(timeout=TIMEOUT_S) as job:
            assert (job.value, job.attempt) == (3, 2)


def test_asynchronous_workers(address: str) -> None:
    asyncio.run(work_asynchronously(address))


async def work_under_contention(address: str) -> None:
    async with (
        quorate.AsyncClient(address) as first,
        quorate.AsyncClient(address) as second,
        quorate.AsyncClient(address) as observer,
    ):
        lost = drop_responses(first, every=3), drop_responses(second, every=4)
        done: list[int] = []

        async def work(client: quorate.AsyncClient) -> None:
            async for job in client.queue("rivals"):
                async with job:
                    done.append(job.value)
                    assert job.attempt == 1

        workers = [asyncio.ensure_future(work(client)) for client in (first, second) for _ in range(10)]
        await asyncio.gather(*(client.queue("rivals").put(n) for n in range(100) for client in (first, second)))
        async with asyncio.timeout(TIMEOUT_S):
            while sum(await observer.queue("rivals").counts()):
                assert not any(worker.done() for worker in workers)
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)
        assert sorted(done) == sorted([*range(100)] * 2) and all(lost)


@pytest.mark.integration
@pytest.mark.usefixtures("cancels_transactions")
def test_each_job_runs_once_despite_lost_responses(address: str) -> None:
    asyncio.run(work_under_contention(address))


async def cancel_get_at_every_step(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        jobs = client.queue("given up")
        await jobs.put("wanted")
        iterations = 0
        while True:
            get_task = asyncio.ensure_future(jobs._next_job())
            for _ in range(iterations):
                await asyncio.sleep(0)
            iterations += 1
            if get_task.done():
                break
            get_task.cancel()
            await asyncio.wait([get_task])
            if get_task.cancelled():
                async with jobs.get(timeout=TIMEOUT_S) as job:
                    assert job.attempt == 1
                    await job.requeue()


@pytest.mark.usefixtures("cancels_transactions")
def test_cancelled_get_does_not_keep_job(address: str) -> None:
    asyncio.run(cancel_get_at_every_step(address))


async def take_large_jobs(address: str) -> None:
    now_s = 1_700_000_000.0
    async with quorate.AsyncClient(address, wall_clock=lambda: now_s) as client:
        jobs = client.queue("large")
        with pytest.raises(ValueError, match="keep its data elsewhere"):
            await jobs.put("x" * 300_000)
        await asyncio.gather(*(jobs.put("x" * 250_000, delay=delay) for delay in (0, 1) for _ in range(6)))
        now_s += 1
        for job in await asyncio.gather(*(jobs._next_job(timeout=TIMEOUT_S) for _ in range(12))):
            assert len(job.value) == 250_000
            await job.done()


@pytest.mark.integration
def test_large_jobs_are_taken_in_several_batches(address: str) -> None:
    asyncio.run(take_large_jobs(address))


def test_invalid_arguments_are_rejected(client: quorate.Client) -> None:
    with pytest.raises(ValueError, match="at least 1 attempt"):
        client.queue("wrong", attempts=0)
    with pytest.raises(ValueError, match="expected -99 to 99"):
        client.queue("wrong").put(1, priority=100)
    with pytest.raises(TypeError):
        client.queue("wrong").put(object())


def test_job_keeps_its_client_alive(client: quorate.Client, address: str) -> None:
    client.queue("chained").put(1)
    with quorate.Client(address).queue("chained").get() as job:
        assert job.held


async def finish_job_on_full_disk(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        jobs = client.queue("full")
        await jobs.put(1)
        etcd, txn_count = client._context.etcd, 0
        txn = etcd.txn

        async def reject_once(request: TxnRequest) -> TxnResponse:
            nonlocal txn_count
            txn_count += 1
            if txn_count == 1:
                raise NotExecuted("no space", EtcdError.NO_SPACE)
            return await txn(request)

        async with jobs.get():
            etcd.txn = reject_once  # type: ignore[method-assign]
        assert await jobs.counts() == (0, 0, 0, 0) and txn_count > 1


def test_job_completion_is_retried_after_rejection(address: str) -> None:
    asyncio.run(finish_job_on_full_disk(address))
