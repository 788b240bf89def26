"""Tests that puts and takes keep the order of a queue although they skip their reads, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any
from uuid import uuid4

import pytest

import quorate
from quorate.client.etcd.client import EtcdClient
from quorate.client.jobs.transitions import JobProducer, NewJob
from tests.support.client.lost_responses import drop_responses
from tests.support.earlier_client import EarlierClient


@dataclass
class Clock:
    now_s: float = 1e9


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def connect(address: str, clock: Clock) -> Iterator[Callable[[], quorate.Queue]]:
    """A function that opens the test's queue with a new client. One failure makes a job a dead letter."""
    name = uuid4().hex
    with ExitStack() as stack:
        yield lambda: stack.enter_context(quorate.Client(address, wall_clock=lambda: clock.now_s)).queue(
            name, attempts=1
        )


def take(queue: quorate.Queue, count: int) -> list[object]:
    """Complete `count` jobs, and return their payloads."""
    values = []
    for _ in range(count):
        with queue.get(timeout=0) as job:
            values.append(job.value)
    return values


def record_requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that collects the methods of all requests for queues, but not of those that sessions send."""
    methods: list[str] = []
    call = EtcdClient.call

    def record(etcd: EtcdClient, method: str, request: Any, *args: Any, **kwargs: Any) -> Any:
        if b"quorate/queues/" in request.SerializeToString():
            methods.append(method)
        return call(etcd, method, request, *args, **kwargs)

    monkeypatch.setattr(EtcdClient, "call", record)
    return methods


def fail(job: quorate.Job) -> None:
    with pytest.raises(ZeroDivisionError), job:
        raise ZeroDivisionError


@pytest.mark.parametrize("state", ["waiting", "delayed", "taken", "dead"])
def test_put_follows_the_job_of_another_producer(
    connect: Callable[[], quorate.Queue], clock: Clock, state: str
) -> None:
    queue, other = connect(), connect()
    queue.put("done")
    take(other, 1)
    other.put("first", delay=float(state == "delayed"))
    if state == "dead":
        fail(other.get(timeout=0))
    held = other.get(timeout=0) if state == "taken" else None
    queue.put("second")
    clock.now_s += 1
    if held:
        held.requeue()
    for letter in other.dead_letters():
        other.retry(letter)
    assert take(other, 2) == ["first", "second"]


def test_concurrent_puts_follow_the_jobs_of_each_priority(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client, quorate.AsyncClient(address) as other:
            queue = client.queue("two-ranks")
            await queue.put("")
            await other.put("a later revision", "")
            first = await other.queue("two-ranks").put("", priority=1)
            _, second = await asyncio.gather(queue.put(""), queue.put("", priority=1))
            assert first < second

    asyncio.run(scenario())


@pytest.mark.integration
def test_put_follows_a_restore_that_lowers_the_revision(tmp_path: Path) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    with quorate.Server(data) as server:
        server.stop()
        shutil.copytree(data, backup)
        server.start()
        with quorate.Client(server.address) as client:
            queue = client.queue("restored")
            for _ in range(20):
                queue.put("lost")
            server.stop()
            shutil.rmtree(data)
            shutil.copytree(backup, data)
            server.start()
            assert queue.counts().waiting == 0
            queue.put("first")
            with quorate.Client(server.address) as other:
                other.queue("restored").put("second")
            assert take(queue, 2) == ["first", "second"]


@pytest.mark.parametrize("change", ["urgent", "due", "requeued", "retried", "taken"])
def test_take_notices_a_change_since_its_last_read(
    connect: Callable[[], quorate.Queue], clock: Clock, change: str
) -> None:
    queue, other = connect(), connect()
    other.put_many(["early", *range(6)])
    early = other.get(timeout=0)
    assert take(queue, 3) == [0, 1, 2]
    if change == "requeued":
        early.requeue()
    elif change == "retried":
        fail(early)
        other.retry(*other.dead_letters())
    elif change == "taken":
        assert take(other, 1) == [3]
    else:
        other.put("early", priority=1, delay=float(change == "due"))
        clock.now_s += 1
    assert take(queue, 2) == ([4, 5] if change == "taken" else ["early", 3])


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(3))
def test_random_calls_of_several_clients_match_a_sequential_queue(
    connect: Callable[[], quorate.Queue], clock: Clock, seed: int
) -> None:
    random, queues = Random(seed), [connect() for _ in range(3)]
    queue = queues[0]
    due_s: dict[int, float] = {}  # For the jobs that are neither held nor dead, numbered in insertion order.
    priorities: list[int] = []
    held: list[quorate.Job] = []
    for _ in range(60):
        queue = random.choice([queue, *queues])
        action = random.choice(["put", "put", "take", "take", "requeue", "retry", "wait"])
        for _ in range(random.randint(1, 5)):
            delay_s = float(random.random() < 0.05)
            ready = [number for number in due_s if due_s[number] <= clock.now_s]
            if action == "put":
                priorities.append(int(random.random() < 0.2))
                queue.put(len(priorities) - 1, priority=priorities[-1], delay=delay_s)
                due_s[len(priorities) - 1] = clock.now_s + delay_s
            elif action == "take" and ready:
                job = queue.get(timeout=0)
                assert job.value == min(ready, key=lambda number: (-priorities[number], number))
                del due_s[job.value]
                random.choices([quorate.Job.done, held.append, fail], [8, 1, 1])[0](job)
            elif action == "take":
                with pytest.raises(quorate.QueueEmpty):
                    queue.get(timeout=0)
            elif action == "requeue" and held:
                due_s[held[-1].value] = clock.now_s + delay_s
                held.pop().requeue(delay_s)
            elif action == "retry":
                for letter in queue.dead_letters(1):
                    queue.retry(letter)
                    due_s[letter.value] = clock.now_s
            elif action == "wait":
                clock.now_s += 1


def test_lost_responses_change_neither_order_nor_tokens(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client:
            queue, dropped = client.queue("lossy-order"), drop_responses(client, every=4)
            ids = [await queue.put(number) for number in range(10)]
            for job_id in ids:
                async with queue.get() as job:
                    (entry,) = [entry async for entry in client.scan("quorate/queues/lossy-order/taken/")]
                    assert (job.id, job.attempt, job.token) == (job_id, 1, entry.revision)
            assert len(dropped) > 5 and await queue.counts() == (0, 0, 0, 0)

    asyncio.run(scenario())


def test_full_batch_of_concurrent_puts_is_ordered(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client:
            producer = JobProducer(client._context, b"batches/")
            job = NewJob(b"batches/waiting/", b"099", b"x" * 1024, b"", b"", 1)
            ids = await asyncio.gather(*(producer.put([job]) for _ in range(250)))
            assert ids == sorted(ids)
            assert len({entry.revision async for entry in client.scan("batches/")}) == 3

    asyncio.run(scenario())


@pytest.mark.processes
def test_calls_without_conflicts_need_one_request(start: Callable[[str], str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.client.jobs.upkeep.POLL_INTERVAL_S", float("inf"))  # No search for orphans.
    with quorate.Client(start("quorate")) as client:
        queue = client.queue("one-request")
        queue.put_many([0, 1])
        take(queue, 1)
        requests = record_requests(monkeypatch)
        for number in range(2, 35):
            queue.put(number)
        assert requests == ["KV/Txn"] * 33
        assert take(queue, 34) == [*range(1, 35)]
        assert len(requests) == 33 + 2 * 34 + 2


def test_calls_read_first_on_an_earlier_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.client.etcd.server_traits.CHEAP_EMPTINESS_TESTS", b"not in the response")
    with quorate.Server() as server, quorate.Client(server.address) as client:
        queue = client.queue("earlier")
        queue.put("")
        requests = record_requests(monkeypatch)
        queue.put("")
        assert requests == ["KV/Range", "KV/Txn"]


@pytest.mark.processes
def test_competing_producers_rarely_waste_a_write(start: Callable[[str], str], monkeypatch: pytest.MonkeyPatch) -> None:
    with quorate.Client(start("quorate")) as client, quorate.Client(start("quorate")) as other:
        requests = record_requests(monkeypatch)
        for _ in range(50):
            client.queue("competing").put("")
            other.queue("competing").put("")
        assert requests.count("KV/Txn") == 2 * (50 + 3)


@pytest.mark.integration
def test_queue_is_shared_with_an_earlier_client(address: str, earlier_client: Callable[[str], EarlierClient]) -> None:
    old = earlier_client(address)
    with quorate.Client(address) as client:
        queue = client.queue("rollout")
        for number in range(0, 12, 4):
            for offset in range(3):
                queue.put(number + offset)
            old.run(f"client.queue('rollout').put({number + 3})")
        assert take(queue, 4) == [0, 1, 2, 3]
        assert old.run("job = client.queue('rollout').get(); job.value") == 4
        assert take(queue, 3) == [5, 6, 7]
        old.run("job.requeue()")
        assert take(queue, 5) == [4, 8, 9, 10, 11]
