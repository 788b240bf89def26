"""Tests that stopping an asyncio worker with a signal costs no attempt, while a timeout does."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from contextlib import suppress

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S

SIGNALS = (signal.SIGINT, signal.SIGTERM)


@pytest.fixture(autouse=True)
def _documented_handlers() -> Iterator[None]:
    previous = [signal.signal(number, signal.default_int_handler) for number in SIGNALS]
    yield
    remaining = [signal.signal(number, handler) for number, handler in zip(SIGNALS, previous, strict=True)]
    assert remaining == [signal.default_int_handler] * 2


@pytest.mark.parametrize("number", SIGNALS)
@pytest.mark.parametrize("workers", [1, 3])
def test_signal_returns_running_jobs_uncounted(quorate_server: quorate.Server, number: int, workers: int) -> None:
    attempts: list[int] = []

    async def work(client: quorate.AsyncClient) -> None:
        async for job in client.queue("jobs", attempts=1):
            async with job:
                attempts.append(job.attempt)
                if len(attempts) % workers == 0:
                    asyncio.get_running_loop().call_soon(signal.raise_signal, number)
                await asyncio.Event().wait()

    async def main() -> None:
        async with quorate.AsyncClient(quorate_server.address) as client, asyncio.TaskGroup() as tasks:
            for _ in range(workers - 1):
                tasks.create_task(work(client))
            await work(client)

    with quorate.Client(quorate_server.address) as client:
        client.queue("jobs").put_many(range(workers))
        for _ in range(2):
            with pytest.raises(KeyboardInterrupt):
                asyncio.run(main())
            assert client.queue("jobs").counts() == (workers, 0, 0, 0)
            assert not [*client.scan("quorate/queues/jobs/taken/")]
    assert attempts == [1] * 2 * workers


@pytest.mark.parametrize("number", SIGNALS)
@pytest.mark.parametrize("request_number", [1, 2], ids=["claim", "completion"])
def test_signal_during_a_request_leaves_no_job_in_flight(
    quorate_server: quorate.Server, number: int, request_number: int
) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(quorate_server.address) as client:
            etcd, writes = client._context.etcd, 0
            send = etcd.txn

            async def interrupt(request: object) -> object:
                nonlocal writes
                writes += (is_write := "request_delete_range" in str(request))
                if not is_write or writes != request_number:
                    return await send(request)  # type: ignore[arg-type]
                if request_number == 1:
                    await send(request)  # type: ignore[arg-type]
                asyncio.get_running_loop().call_soon(signal.raise_signal, number)
                return await asyncio.Event().wait()

            etcd.txn = interrupt  # type: ignore[method-assign,assignment]
            async with client.queue("jobs").get():
                pass

    with quorate.Client(quorate_server.address) as client:
        (jobs := client.queue("jobs")).put("")
        with pytest.raises(KeyboardInterrupt):
            asyncio.run(main())
        assert jobs.counts() == (2 - request_number, 0, 0, 0) and not [*client.scan("quorate/queues/jobs/taken/")]
        assert request_number == 2 or jobs.get(timeout=0).attempt == 1


def test_timeouts_count_after_a_signal_that_the_program_survived(quorate_server: quorate.Server) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(quorate_server.address) as client:
            await (jobs := client.queue("jobs", attempts=1)).put_many(["quick", "hangs"])
            async with jobs.get(timeout=TIMEOUT_S):
                with suppress(KeyboardInterrupt):
                    signal.raise_signal(signal.SIGTERM)
            job = await jobs.get(timeout=TIMEOUT_S)

            async def hang() -> None:
                async with job:
                    await asyncio.Event().wait()

            with pytest.raises(TimeoutError):
                await asyncio.wait_for(hang(), 0.01)
            assert await jobs.counts() == (0, 0, 0, 1)

    asyncio.run(main())


def test_ctrl_c_works_after_a_worker_has_outlived_the_main_task(quorate_server: quorate.Server) -> None:
    async def work(is_working: asyncio.Event) -> None:
        async with quorate.AsyncClient(quorate_server.address) as client:
            await client.queue("jobs").put("")
            async with client.queue("jobs").get():
                is_working.set()
                await asyncio.Event().wait()

    async def main() -> asyncio.Task[None]:
        worker = asyncio.create_task(work(is_working := asyncio.Event()))
        await is_working.wait()
        return worker

    assert asyncio.run(main()).cancelled()
    for number in SIGNALS:
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(number)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # The handler of the finished run is still installed.
