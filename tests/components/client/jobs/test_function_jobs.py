"""Tests the producer's side of function jobs: `submit`, its options, and handles. The tests play the worker."""

from __future__ import annotations

import asyncio
import gc
import json
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from urllib.parse import quote

import pytest

import quorate
from quorate import JobStatus
from quorate.client.jobs.function_job import stored_function_id
from quorate.net.wire.job_records import public_function_id
from tests.support.cli.runner import invoke_cli
from tests.support.client.function_jobs import ManualWorker, add_tax, log_in, send_receipt
from tests.support.client.recipe_helpers import in_threads
from tests.support.deadlines import scaled

TIMEOUT_S = scaled(10)
NOW = datetime(2030, 1, 1, tzinfo=UTC)


class Clock:
    now_s = NOW.timestamp()

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def client(address: str, clock: Clock) -> Iterator[quorate.Client]:
    with quorate.Client(address, wall_clock=clock) as client:
        yield client


@pytest.fixture
def queue(client: quorate.Client, request: pytest.FixtureRequest) -> quorate.Queue:
    return client.queue(request.node.name)


@pytest.fixture
def worker(queue: quorate.Queue) -> ManualWorker:
    return ManualWorker(queue)


def test_result_has_the_return_type(queue: quorate.Queue, worker: ManualWorker) -> None:
    job = queue.submit(add_tax, Decimal("10.0"))
    assert job.status() is JobStatus.WAITING
    with pytest.raises(quorate.QueueEmpty):
        queue.get(timeout=0)
    taken = worker.take()
    assert json.loads(taken.value)["arguments"] == {"total": "10.0"}
    assert (job.status(), job.cancel()) == (JobStatus.RUNNING, False)
    with pytest.raises(quorate.JobPending, match="still running"):
        job.result(timeout=0)
    worker.succeed(taken, b'"12.0"')
    assert (job.wait(0), job.result(), job.cancel()) == (JobStatus.SUCCEEDED, Decimal("12.0"), False)
    assert (queue.job(job.id).result(), queue.job(job.id, add_tax).result()) == ("12.0", Decimal("12.0"))
    with pytest.raises(ValueError):
        queue.job(job.id, log_in).result()


@dataclass
class Receipt:
    threads: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.threads.append(threading.current_thread().name)


@quorate.activity(keep_result=60)
def make_receipt() -> Receipt:
    return Receipt()


def test_result_is_validated_in_the_thread_of_the_caller(queue: quorate.Queue, worker: ManualWorker) -> None:
    """A validator that blocks in the client's thread would stop the renewal of leases."""
    job = queue.submit(make_receipt)
    worker.succeed(worker.take(), b'{"threads":[]}')
    assert job.result().threads == [threading.current_thread().name]


def test_absent_job_is_never_reported_as_succeeded(queue: quorate.Queue, worker: ManualWorker) -> None:
    job = queue.submit(send_receipt, "1")
    with pytest.raises(quorate.ResultNotKept, match="keep_result"):
        job.result()
    worker.succeed(worker.take(), None)
    assert (job.status(), job.wait(), job.cancel()) == (JobStatus.FINISHED_OR_UNKNOWN,) * 2 + (False,)
    with pytest.raises(quorate.ResultNotKept, match="expired"):
        queue.job(job.id).result()


def test_wait_follows_a_job_through_a_retry_to_its_failure(queue: quorate.Queue, worker: ManualWorker) -> None:
    job = queue.submit(send_receipt, "1")

    def wait() -> None:
        with pytest.raises(quorate.JobFailed, match="attempt 2: OSError: down") as failure:
            job.wait(TIMEOUT_S)
        assert failure.value.__notes__ == ["Traceback: line 1"]

    with in_threads(wait):
        worker.fail(worker.take(), delay_s=60)
        with pytest.raises(quorate.JobPending, match="still delayed"):
            job.wait(timedelta(milliseconds=50))
        worker.promote()
        worker.fail(worker.take())
    assert (job.status(), job.cancel()) == (JobStatus.DEAD, False)


@pytest.mark.parametrize(("delay_s", "elapsed_s"), [(0, 0), (60, 0), (60, 60)], ids=["waiting", "delayed", "due"])
def test_cancel_removes_the_job_and_wakes_a_waiter(
    queue: quorate.Queue, worker: ManualWorker, clock: Clock, delay_s: int, elapsed_s: int
) -> None:
    job = queue.options(delay=delay_s).submit(add_tax, Decimal(1))
    clock.now_s += elapsed_s

    def wait() -> None:
        with pytest.raises(quorate.JobCancelled):
            job.result(TIMEOUT_S)

    with in_threads(wait):
        assert job.cancel() and job.cancel()
    assert job.status() is JobStatus.CANCELLED
    [marker] = worker.read("")
    assert marker.key.endswith(b"/outcome/" + stored_function_id(job.id)) and marker.lease


def test_cancel_and_take_exclude_each_other(queue: quorate.Queue, worker: ManualWorker) -> None:
    async def race() -> None:
        job = await queue._wrapped.submit(send_receipt, "1")
        etcd = queue._wrapped._context.etcd
        send = etcd.txn

        async def take_first(request: Any) -> Any:
            if request.success[-1].HasField("request_put"):
                patch.undo()
                await asyncio.to_thread(worker.take)
            return await send(request)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(etcd, "txn", take_first)
            assert (await job.cancel(), await job.status()) == (False, JobStatus.RUNNING)

    queue._current_portal.run(race())


def test_delays_and_times_end_at_the_right_moment(queue: quorate.Queue, clock: Clock) -> None:
    later = (NOW + timedelta(seconds=60)).astimezone(timezone(timedelta(hours=8)))
    submitters = queue.options(at=later), queue.options(delay=60), queue.options(delay=timedelta(minutes=1))
    jobs = [each.submit(send_receipt, "1") for each in submitters]
    for ready in queue.options(at=NOW - timedelta(1)), queue.options(delay=-1):
        assert ready.submit(send_receipt, "1").status() is JobStatus.WAITING
    never = queue.options(at=datetime.max.replace(tzinfo=UTC)).submit(send_receipt, "1")
    clock.now_s += 59.99
    assert {job.status() for job in jobs} == {JobStatus.DELAYED}
    clock.now_s = later.timestamp()
    assert {job.status() for job in jobs} == {JobStatus.WAITING}
    assert (never.status(), queue.counts()) == (JobStatus.DELAYED, (5, 1, 0, 0))


def test_jobs_are_ordered_by_priority_and_submission(queue: quorate.Queue, worker: ManualWorker) -> None:
    ids = [queue.options(priority=priority).submit(send_receipt, "1").id for priority in (0, -99, 99, 0)]
    assert [public_function_id(job.key.partition(b"/waiting/")[2]) for job in worker.read("waiting/")] == [
        ids[index] for index in (2, 0, 3, 1)
    ]


def test_duplicate_gets_the_handle_of_the_original(queue: quorate.Queue, worker: ManualWorker) -> None:
    queue.put("plain jobs have their own IDs", dedup_id=7)
    original = queue.options(dedup_id=7, delay=60).submit(send_receipt, "1")
    assert queue.options(dedup_id="7", priority=3).submit(send_receipt, "2").id == original.id
    assert queue.counts() == (1, 1, 0, 0) and len(worker.read("delayed/")) == 1
    assert original.cancel()
    assert queue.options(dedup_id=7).submit(send_receipt, "3").status() is JobStatus.CANCELLED


def test_each_function_has_its_own_deduplication_ids(queue: quorate.Queue) -> None:
    receipt = queue.options(dedup_id="order-1").submit(send_receipt, "1")
    tax = queue.options(dedup_id="order-1").submit(add_tax, Decimal(1))
    assert receipt.id != tax.id and queue.counts().waiting == 2


def test_job_id_fits_into_a_url(queue: quorate.Queue) -> None:
    job_id = queue.submit(send_receipt, "1").id
    assert quote(job_id, safe="") == job_id and queue.job(job_id).status() is JobStatus.WAITING


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 100},
        {"delay": float("nan")},
        {"delay": float("inf")},
        {"delay": NOW},
        {"delay": "5"},
        {"at": NOW.replace(tzinfo=None)},
        {"at": 1_900_000_000},
        {"at": NOW, "delay": 1},
        {"dedup_id": ""},
        {"dedup_id": b"a"},
        {"dedup_window": 0},
    ],
    ids=str,
)
def test_invalid_option_is_named(options: dict[str, Any], client: quorate.Client) -> None:
    with pytest.raises((ValueError, TypeError), match=next(iter(options))):
        client.queue("invalid").options(**options)


def test_invalid_call_adds_nothing(queue: quorate.Queue) -> None:
    submit: Any = queue.submit
    for call in [(print,), ("send_receipt",), (send_receipt,), (send_receipt, 1), (send_receipt, "1", "2")]:
        with pytest.raises(TypeError, match=r"send_receipt|print"):
            submit(*call)
    with pytest.raises(ValueError, match="262144 at most"):
        submit(send_receipt, "x" * (256 << 10))
    for job_id in ["", "099/", "../waiting", 5, "099-000000000000001-0a1b2c3d-00\n"]:
        with pytest.raises(ValueError, match="not the ID of a job"):
            queue.job(job_id)  # type: ignore[arg-type]
    assert queue.counts() == (0, 0, 0, 0)


def test_handle_keeps_its_client_open(address: str) -> None:
    job = quorate.Client(address).queue("unreferenced").submit(send_receipt, "1")
    gc.collect()
    assert job.cancel()


def test_asyncio_client_submits_concurrently(address: str, queue: quorate.Queue, worker: ManualWorker) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client:
            jobs = client.queue(queue._wrapped._name)
            delayed = await asyncio.gather(
                *(jobs.options(delay=1e9, dedup_id=number % 70).submit(send_receipt, "1") for number in range(140))
            )
            assert len({job.id for job in delayed}) == 70 and await jobs.job(delayed[0].id).cancel()
            with pytest.raises(quorate.JobCancelled):
                await delayed[70].wait()
            job = await jobs.submit(add_tax, total=Decimal(5))
            result = asyncio.create_task(job.result(TIMEOUT_S))
            await asyncio.to_thread(lambda: worker.succeed(worker.take(), b'"6"'))
            assert (await result, await jobs.counts()) == (Decimal(6), (0, 69, 0, 0))

    asyncio.run(scenario())
    # A purge of more jobs than one write holds must stay within etcd's limit of nested operations.
    assert invoke_cli(address, "queue", "purge", queue._wrapped._name, "--yes").output == "69 purged\n"


def test_outage_is_not_reported_as_a_status() -> None:
    with quorate.Server() as server, quorate.Client(server.address, timeout=0.2) as client:
        job = client.queue("outage").submit(send_receipt, "1")
        server.stop()
        for call in job.status, job.cancel, lambda: job.wait(0):
            with pytest.raises(quorate.Unavailable):
                call()
