"""Tests for `quorate.django`, which tests/e2e/test_django_tasks.py runs in a copy of this project."""

from __future__ import annotations

import asyncio
import importlib
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import django
import pytest
from django.tasks import default_task_backend, signals, task
from django.tasks.exceptions import InvalidTask, InvalidTaskBackend, TaskResultDoesNotExist, TaskResultMismatch
from django.test import override_settings
from django.utils import timezone

import quorate
from quorate.django import TaskBackend

django.setup()
tasks = importlib.import_module("shop.tasks")
BACKEND = "quorate.django.TaskBackend"


@task  # type: ignore[untyped-decorator]
def local_task() -> str:
    return "local"


@pytest.fixture
def events() -> Iterator[list[tuple[str, Any]]]:
    """Record Django's signals as the status and the arguments of their results."""
    recorded: list[tuple[str, Any]] = []

    def record(sender: type, task_result: Any, **kwargs: Any) -> None:
        assert sender is TaskBackend
        recorded.append((task_result.status, *task_result.args))

    for signal in signals.task_enqueued, signals.task_started, signals.task_finished:
        signal.connect(record)  # The reference is weak.
    yield recorded
    signals.task_enqueued.disconnect(record)
    signals.task_started.disconnect(record)
    signals.task_finished.disconnect(record)


def finished(result: Any) -> Any:
    with quorate.Client() as client, suppress(quorate.JobFailed):
        client.queue(result.task.queue_name).job(result.id[:31]).wait()
    result.refresh()
    return result


def test_worker_runs_tasks_and_activities(quorate_server: quorate.Server, tmp_path: Path) -> None:
    command = [str(Path(sys.executable).with_name("quorate")), "worker", "quorate.django"]
    with (
        (tmp_path / "log").open("w") as log,
        subprocess.Popen([*command, "--queue", "default", "--queue", "emails"], stdout=log, stderr=log) as worker,
        quorate.Client() as client,
    ):
        try:
            unloaded = local_task.enqueue()
            order_id = finished(tasks.create_order.enqueue("ann")).return_value
            assert finished(tasks.count_orders.enqueue("ann")).return_value == 1
            assert finished(tasks.send_receipt.enqueue(order_id)).return_value is None
            assert client.queue("default").submit(tasks.customer_of, order_id).result() == "ann"
            (error,) = finished(tasks.fail.enqueue("no funds")).errors
            assert error.exception_class is tasks.Declined and "raise Declined(how)" in error.traceback
            crashed = finished(tasks.fail.enqueue("crash"))
            assert (crashed.status, crashed.errors[0].exception_class) == ("FAILED", quorate.JobFailed)
            unloaded.refresh()
            assert (unloaded.status, unloaded.attempts) == ("READY", 0)
        finally:
            worker.terminate()
    output = (tmp_path / "log").read_text()
    assert worker.returncode == 0, output
    assert "receipt for ann on attempt 1" in output and "Declined: no funds" in output


def test_result_describes_the_call(quorate_server: quorate.Server) -> None:
    values = [(1, b"a"), {1: None, "call": 2**70}, 1.0, "é\0"]
    expected = [[1, "a"], {"1": None, "call": 2**70}, 1.0, "é\0"]
    enqueued = tasks.echo.using(priority=100, queue_name="emails").enqueue(*values, call="x")
    assert len(enqueued.id) < 64 and "/" not in enqueued.id
    assert tasks.echo.get_result(enqueued.id) == enqueued
    quorate_server.run_jobs("quorate.django", queue="emails")
    result = default_task_backend.get_result(enqueued.id)
    assert (result.task, result.args, result.kwargs) == (enqueued.task, expected, {"call": "x"})
    assert (result.status, result.attempts, result.return_value) == ("SUCCESSFUL", 1, [expected, {"call": "x"}])
    assert enqueued.enqueued_at == result.enqueued_at <= result.started_at <= result.finished_at
    with pytest.raises(TaskResultMismatch):
        tasks.fail.get_result(result.id)
    quorate_server.advance_time(timedelta(days=2))
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()


def test_stored_result_of_the_first_release_is_readable(quorate_server: quorate.Server) -> None:
    stored = """{"result": {"call": {"task": "shop.tasks.echo", "args": [1], "kwargs": {}, "backend": "default",
        "queue": "emails", "priority": 3, "run_after": null, "enqueued_at": "2027-01-06T06:00:00Z"}, "value": 2,
        "started_at": "2027-01-06T06:00:01Z", "finished_at": "2027-01-06T06:00:02Z", "worker_ids": ["host:1"]}}"""
    with quorate.Client() as client:
        client.put("quorate/queues/emails/functions/outcome/096/000000000000007-0a1b2c3d-00", stored)
    result = tasks.echo.get_result("096-000000000000007-0a1b2c3d-00-emails")
    assert (result.args, result.return_value, result.task.priority, result.finished_at.second) == ([1], 2, 3, 2)


def test_async_api_runs_a_task_of_the_test_module(quorate_server: quorate.Server) -> None:
    async def main() -> None:
        result = await local_task.aenqueue()
        await quorate_server.arun_jobs("quorate.django")
        await result.arefresh()
        assert result.return_value == (await local_task.aget_result(result.id)).return_value == "local"

    asyncio.run(main())


@pytest.mark.parametrize("use_tz", [True, False])
def test_priority_and_run_after(quorate_server: quorate.Server, events: list[Any], use_tz: bool) -> None:
    with override_settings(USE_TZ=use_tz):
        later = tasks.echo.using(priority=100, run_after=timezone.now() + timedelta(hours=1)).enqueue("later")
        for priority in -100, 0, 100:
            tasks.echo.using(priority=priority).enqueue(priority)
        for minutes, count in (59, 3), (2, 1):
            quorate_server.advance_time(timedelta(minutes=minutes))
            assert quorate_server.run_jobs("quorate.django") == count
        assert [argument for status, argument in events if status == "SUCCESSFUL"] == [100, 0, -100, "later"]
        assert tasks.echo.get_result(later.id).task.run_after == later.task.run_after


@pytest.mark.parametrize(("attempt", "status"), [(3, "SUCCESSFUL"), (4, "FAILED")])
def test_retries_and_signals(quorate_server: quorate.Server, events: list[Any], attempt: int, status: str) -> None:
    result = tasks.succeed_on.enqueue(attempt)
    for number in range(1, attempt):
        with pytest.raises(tasks.Declined):
            quorate_server.run_jobs("quorate.django")
        result.refresh()
        assert (result.status, result.attempts) == ("READY" if number < 3 else "FAILED", number)
        assert f"Declined: {number}" in result.errors[0].traceback and result.last_attempted_at
        quorate_server.advance_time(3600)
    quorate_server.run_jobs("quorate.django")
    result.refresh()
    assert (result.status, result.attempts, bool(result.finished_at)) == (status, 3, True)
    assert status == "FAILED" or result.return_value == [result.id, "RUNNING"]
    assert [event[0] for event in events] == ["READY", "RUNNING", "RUNNING", "RUNNING", status]


def test_periodic_task_runs(quorate_server: quorate.Server) -> None:
    quorate_server.advance_time(timedelta(days=1))
    assert quorate_server.run_jobs("quorate.django", queue="nightly") == 1


def test_options_apply_to_all_tasks(quorate_server: quorate.Server) -> None:
    for options, status in ({}, "FAILED"), ({"attempts": 2}, "READY"):
        with override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": options, "QUEUES": []}}):
            result = tasks.fail.enqueue("result")
            with pytest.raises(TypeError):
                quorate_server.run_jobs("quorate.django")
            assert tasks.fail.get_result(result.id).status == status


def test_invalid_input_is_refused(quorate_server: quorate.Server) -> None:
    with pytest.raises(TypeError):
        tasks.echo.enqueue(datetime.now())
    for value in float("nan"), "x" * 300_000:
        with pytest.raises(ValueError):
            tasks.echo.enqueue(value)
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": []}}), pytest.raises(InvalidTask):
        tasks.echo.using(queue_name="q" * 32)
    with (
        override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": {"retries": 3}}}),
        pytest.raises(InvalidTaskBackend, match="retries"),
    ):
        tasks.echo.enqueue()
    with quorate.Client() as client:
        activity_id = client.queue("default").submit(tasks.customer_of, 1).id.replace("/", "-")
    for result_id in "", "1", f"{activity_id}-default", f"{activity_id}-other", f"{activity_id}-\udc00\ud800":
        with pytest.raises(TaskResultDoesNotExist):
            default_task_backend.get_result(result_id)


def test_job_cannot_make_a_process_import_a_module(quorate_server: quorate.Server) -> None:
    Path("extra.py").write_text("from django.tasks import task\n@task\ndef work(): pass\n")
    script = "import django; django.setup(); import extra; print(extra.work.enqueue().id)"
    result_id = subprocess.check_output([sys.executable, "-c", script], text=True).strip()
    with pytest.raises(quorate.JobFailed, match=r"extra\.work"):
        quorate_server.run_jobs("quorate.django")
    with pytest.raises(TaskResultDoesNotExist, match="has not loaded"):
        default_task_backend.get_result(result_id)
    assert "extra" not in sys.modules


def test_outage_is_not_a_missing_result(quorate_server: quorate.Server) -> None:
    result = tasks.echo.enqueue()
    quorate_server.stop()
    with pytest.raises(quorate.Unavailable):
        result.refresh()
