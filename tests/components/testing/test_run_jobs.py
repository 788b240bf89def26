"""Tests for `Server.run_jobs` and `Server.arun_jobs`."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from contextvars import ContextVar, copy_context
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from unittest import mock

import pytest

import quorate

CLIENT = quorate.Client()
QUEUE = CLIENT.queue("default")
TENANT = ContextVar[str]("tenant")
service = mock.Mock()
pytestmark = pytest.mark.quorate(start_time=datetime(2031, 5, 1, tzinfo=UTC))


@pytest.fixture(autouse=True)
def reset_service() -> Iterator[None]:
    yield
    service.reset_mock(return_value=True, side_effect=True)


@quorate.activity(attempts=2, timeout=1e-9, backoff=quorate.Backoff(3600, 3600, jitter=False))
def call_service(text: str) -> None:
    service(text)


@quorate.activity(keep_result=60)
async def add_tax(total: Decimal) -> Decimal:
    service(asyncio.get_running_loop(), quorate.current_activity().attempt)
    return total * Decimal("1.2")


@quorate.activity(keep_result=60)
def count() -> int:
    result: int = service()
    return result


@quorate.activity
def fan_out(texts: list[str]) -> None:
    for text in texts:
        CLIENT.queue("other").submit(call_service, text)


@quorate.periodic("0 3 * * *", arguments={"text": "digest"})
@quorate.activity
def send_digest(text: str) -> None:
    service(text)


def sent() -> list[Any]:
    return [call.args[0] for call in service.call_args_list]


def test_jobs_run_by_priority_in_the_callers_thread_without_timeouts(quorate_server: quorate.Server) -> None:
    threads = set()
    service.side_effect = lambda text: threads.add((threading.current_thread(), TENANT.get()))
    for priority, text in enumerate("abc"):
        QUEUE.options(priority=priority).submit(call_service, text)
    context = copy_context()
    context.run(TENANT.set, "ann")
    assert context.run(quorate_server.run_jobs, call_service) == 3
    assert (sent(), threads) == (["c", "b", "a"], {(threading.current_thread(), "ann")})
    assert quorate_server.run_jobs(call_service) == 0


def test_jobs_that_jobs_submit_run_too(quorate_server: quorate.Server) -> None:
    QUEUE.submit(fan_out, ["a", "b"])
    assert quorate_server.run_jobs(__name__, queue=["default", "other"]) == 3
    assert sent() == ["a", "b"]


def test_blocking_test_runs_async_function(quorate_server: quorate.Server) -> None:
    job = QUEUE.submit(add_tax, Decimal(10))
    quorate_server.run_jobs(sys.modules[__name__])
    assert job.result(timeout=0) == Decimal(12)


def test_async_test_runs_async_functions_on_its_loop(quorate_server: quorate.Server) -> None:
    async def main() -> None:
        async with quorate.AsyncClient() as client:
            job = await client.queue("default").submit(add_tax, Decimal(10))
            await client.queue("default").submit(call_service, "a")
            assert await quorate_server.arun_jobs(add_tax, call_service) == 2
            assert await job.result(timeout=0) == Decimal(12)
            assert service.call_args_list == [mock.call(asyncio.get_running_loop(), 1), mock.call("a")]
            service.side_effect = KeyError("b")
            await client.queue("default").submit(add_tax, Decimal(10))
            with pytest.raises(KeyError):
                await quorate_server.arun_jobs(add_tax)
            with pytest.raises(RuntimeError, match="arun_jobs"):
                quorate_server.run_jobs(add_tax)

    asyncio.run(main())


def test_cancelled_call_leaves_no_worker_behind(quorate_server: quorate.Server) -> None:
    @quorate.activity
    async def hang_once() -> None:
        if not started.is_set():
            started.set()
            await asyncio.Event().wait()

    async def main() -> None:
        task = asyncio.create_task(quorate_server.arun_jobs(hang_once))
        await started.wait()
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        await asyncio.to_thread(quorate_server.advance_time, 60)
        assert await quorate_server.arun_jobs(hang_once) == 1

    started = asyncio.Event()
    QUEUE.submit(hang_once)
    asyncio.run(main())


@pytest.mark.parametrize("error", [ConnectionError(), StopIteration(), SystemExit(), pytest.fail.Exception("no")])
def test_failure_is_raised_and_retried_after_its_delay(quorate_server: quorate.Server, error: BaseException) -> None:
    service.side_effect = [error, None, error]
    failing, later = QUEUE.submit(call_service, "a"), QUEUE.submit(call_service, "b")
    with pytest.raises(type(error)) as raised:
        quorate_server.run_jobs(call_service)
    assert raised.value is error
    assert (failing.status(), later.status()) == ("delayed", "waiting")
    assert quorate_server.run_jobs(call_service) == 1
    quorate_server.advance_time(3600)
    with pytest.raises(type(error)):
        quorate_server.run_jobs(call_service)
    assert (sent(), failing.status()) == (["a", "b", "a"], "dead")


def test_invalid_result_is_raised(quorate_server: quorate.Server) -> None:
    service.return_value = object()
    QUEUE.submit(count)
    with pytest.raises(quorate.JobFailed, match="InvalidResult"):
        quorate_server.run_jobs(count)


def test_job_of_a_missing_function_is_raised(quorate_server: quorate.Server) -> None:
    QUEUE.options(delay=3600).submit(count)
    assert quorate_server.run_jobs(call_service) == 0
    QUEUE.submit(fan_out, [])
    with pytest.raises(quorate.JobFailed, match="fan_out"):
        quorate_server.run_jobs(call_service)


def test_delayed_and_periodic_jobs_follow_the_clock(quorate_server: quorate.Server) -> None:
    QUEUE.options(delay=timedelta(hours=5)).submit(call_service, "reminder")
    for hours, expected in [(4, ["digest"]), (0, []), (1, ["reminder"]), (72, ["digest"])]:
        service.reset_mock()
        quorate_server.advance_time(timedelta(hours=hours))
        quorate_server.run_jobs(call_service, send_digest)
        assert sent() == expected


def test_invalid_calls_are_refused(quorate_server: quorate.Server) -> None:
    with pytest.raises(TypeError, match="not decorated"):
        quorate_server.run_jobs(sent)
    with pytest.raises(TypeError, match="no activity"):
        quorate_server.run_jobs("json")
    with pytest.raises(ModuleNotFoundError):
        quorate_server.run_jobs("emails")
    with pytest.raises(ValueError, match="queue"):
        quorate_server.run_jobs(count, queue=[])
    with pytest.raises(quorate.NodeStopped):
        quorate.Server().run_jobs(count)
