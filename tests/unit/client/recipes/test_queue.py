"""Queues, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import Iterator

import pytest

import quorate
from quorate.client.etcd.errors import NotDone
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import TxnRequest, TxnResponse
from tests.support.client.lost_responses import lose_answers
from tests.support.client.recipe_helpers import LIMIT_S, end_all_sessions, end_sessions, in_threads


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


def test_an_empty_queue(client: quorate.Client) -> None:
    jobs = client.queue("empty")
    with pytest.raises(quorate.QueueEmpty, match=r"within 0\.1 s"):
        jobs.get(timeout=0.1)
    for kin in queue.Empty, TimeoutError, quorate.Refused:
        with pytest.raises(kin, match="at once"):
            jobs.get(timeout=0)


def test_a_waiting_worker_gets_the_next_job(client: quorate.Client, address: str) -> None:
    done: queue.Queue[int] = queue.Queue()

    def work() -> None:
        with quorate.Client(address) as own:
            for job in own.queue("waiting"):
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
        assert {done.get(timeout=LIMIT_S) for _ in range(10)} == {*range(10)}
        for _ in range(3):
            jobs.put(-1)


def test_a_job_that_fails_comes_back_and_is_given_up(client: quorate.Client) -> None:
    jobs = client.queue("failing", attempts=2)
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
    with pytest.raises(quorate.Conflict, match="no dead letter"):
        jobs.discard(letter)
    with pytest.raises(ZeroDivisionError), jobs.get(timeout=0) as job:
        assert job.attempt == 1
        _ = 1 // 0
    with pytest.raises(ZeroDivisionError), jobs.get(timeout=0):
        _ = 1 // 0
    jobs.discard(*jobs.dead_letters())
    assert jobs.counts() == (0, 0, 0, 0)


def test_who_is_interrupted_gives_the_job_back_uncounted(client: quorate.Client) -> None:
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
    jobs = client.queue(f"poison {text}", attempts=2)
    jobs.put("poison")
    for attempt in 1, 2:
        with pytest.raises(type(error)), jobs.get(timeout=LIMIT_S) as job:
            assert job.attempt == attempt
            raise error
    assert [(letter.value, letter.error) for letter in jobs.dead_letters()] == [("poison", text)]


async def time_out_a_job(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        jobs = client.queue("timed out", attempts=2)
        await jobs.put("hangs")
        for attempt in 1, 2:
            job = await jobs.get(timeout=LIMIT_S)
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
    with client.queue("unusual").get(timeout=LIMIT_S) as job:
        assert job.value == value


def test_a_delay_is_told_by_wall_clocks(address: str) -> None:
    now_s = 1_700_000_000.0
    with quorate.Client(address, wall_clock=lambda: now_s) as client:
        jobs = client.queue("delayed", retry_after=60)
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


def test_a_job_of_a_lost_worker_goes_to_another(client: quorate.Client, address: str) -> None:
    jobs = client.queue("lost", attempts=2)
    jobs.put("fragile")
    with quorate.Client(address) as other:
        for attempt in 1, 2:
            with pytest.raises(quorate.LockLost, match="of queue 'lost' was lost"), jobs.get(timeout=LIMIT_S) as job:
                assert job.attempt == attempt
                with pytest.raises(quorate.QueueEmpty):
                    other.queue("lost").get(timeout=0.1)
                end_sessions(address)
                # The call that the block waits for ends.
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
                        await end_all_sessions(address)
                        await asyncio.sleep(LIMIT_S)
                        pytest.fail("the body was not cancelled")
        task = asyncio.current_task()
        assert task is not None and not task.cancelling()
        async with jobs.get(timeout=LIMIT_S) as job:
            assert (job.value, job.attempt) == (3, 2)


def test_asynchronous_workers(address: str) -> None:
    asyncio.run(work_asynchronously(address))


async def work_among_rivals(address: str) -> None:
    async with (
        quorate.AsyncClient(address) as one,
        quorate.AsyncClient(address) as other,
        quorate.AsyncClient(address) as observer,
    ):
        lost = lose_answers(one, every=3), lose_answers(other, every=4)
        done: list[int] = []

        async def work(client: quorate.AsyncClient) -> None:
            async for job in client.queue("rivals"):
                async with job:
                    done.append(job.value)
                    assert job.attempt == 1

        workers = [asyncio.ensure_future(work(client)) for client in (one, other) for _ in range(10)]
        await asyncio.gather(*(client.queue("rivals").put(n) for n in range(100) for client in (one, other)))
        async with asyncio.timeout(LIMIT_S):
            while sum(await observer.queue("rivals").counts()):
                assert not any(worker.done() for worker in workers)
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)
        assert sorted(done) == sorted([*range(100)] * 2) and all(lost)


def test_each_job_is_done_once_although_answers_get_lost(address: str) -> None:
    asyncio.run(work_among_rivals(address))


async def give_up_taking(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        jobs = client.queue("given up")
        await jobs.put("wanted")
        turns = 0
        while True:
            taking = asyncio.ensure_future(jobs.next_job())
            for _ in range(turns):
                await asyncio.sleep(0)
            turns += 1
            if taking.done():
                break
            taking.cancel()
            await asyncio.wait([taking])
            if taking.cancelled():
                async with jobs.get(timeout=LIMIT_S) as job:
                    assert job.attempt == 1
                    await job.requeue()


def test_who_gives_up_keeps_no_job(address: str) -> None:
    asyncio.run(give_up_taking(address))


async def take_large_jobs(address: str) -> None:
    now_s = 1_700_000_000.0
    async with quorate.AsyncClient(address, wall_clock=lambda: now_s) as client:
        jobs = client.queue("large")
        with pytest.raises(ValueError, match="keep its data elsewhere"):
            await jobs.put("x" * 300_000)
        await asyncio.gather(*(jobs.put("x" * 250_000, delay=delay) for delay in (0, 1) for _ in range(6)))
        now_s += 1
        for job in await asyncio.gather(*(jobs.next_job(timeout=LIMIT_S) for _ in range(12))):
            assert len(job.value) == 250_000
            await job.done()


def test_large_jobs_are_taken_in_parts(address: str) -> None:
    asyncio.run(take_large_jobs(address))


def test_wrong_arguments_are_refused(client: quorate.Client) -> None:
    with pytest.raises(ValueError, match="at least 1 attempt"):
        client.queue("wrong", attempts=0)
    with pytest.raises(ValueError, match="expected -99 to 99"):
        client.queue("wrong").put(1, priority=100)
    with pytest.raises(TypeError):
        client.queue("wrong").put(object())


def test_a_client_lives_as_long_as_its_job(client: quorate.Client, address: str) -> None:
    client.queue("chained").put(1)
    with quorate.Client(address).queue("chained").get() as job:
        assert job.held


async def finish_without_room(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        jobs = client.queue("full")
        await jobs.put(1)
        etcd, refusals = client._core.etcd, 0
        txn = etcd.txn

        async def refuse_once(request: TxnRequest) -> TxnResponse:
            nonlocal refusals
            refusals += 1
            if refusals == 1:
                raise NotDone("no room", EtcdError.NO_SPACE)
            return await txn(request)

        async with jobs.get():
            etcd.txn = refuse_once  # type: ignore[method-assign]
        assert await jobs.counts() == (0, 0, 0, 0) and refusals > 1


def test_a_job_that_is_done_leaves_although_it_was_refused(address: str) -> None:
    asyncio.run(finish_without_room(address))
