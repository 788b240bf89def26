"""One real worker runs functions that succeed, fail, hang, crash, or do not match its code."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from decimal import Decimal

import pytest
from opentelemetry.sdk.trace import TracerProvider

import quorate
from tests.support.deadlines import scaled
from tests.support.e2e import job_app as app
from tests.support.e2e import job_app_next as next_release
from tests.support.e2e.cluster import READY_TIMEOUT_S as WAIT_S
from tests.support.e2e.cluster import eventually
from tests.support.e2e.job_app import Journal
from tests.support.e2e.job_workers import READY, Worker, jobs_prefix, stored_jobs, submit_many
from tests.support.process_state import has_exited

pytestmark = pytest.mark.processes

SLOTS = 4


@pytest.fixture(scope="module")
def worker(address: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    log_path, options = tmp_path_factory.mktemp("worker") / "log", ("-c", str(SLOTS), "--ttl", str(scaled(30)))
    with closing(Worker(log_path, address, *options, variables={"OTEL_TRACES_EXPORTER": "console"})) as worker:
        yield worker.start().wait_ready()
        assert worker.stop() == 0
        assert worker.log_text().count(READY) == 1


@pytest.fixture
def queue(client: quorate.Client, worker: Worker) -> Iterator[quorate.Queue]:
    yield client.queue("default")
    for state in "waiting/", "later/", "delayed/", "dead/":
        client.delete_prefix(jobs_prefix("default") + state)


def test_blocking_and_async_functions_run(queue: quorate.Queue, journal: Journal) -> None:
    assert queue.submit(app.add_tax, Decimal(10)).result(WAIT_S) == Decimal("12.0")
    assert queue.submit(app.work_async, journal.path, "async").result(WAIT_S) == "async"
    job = queue.submit(app.work, journal.path, "blocking")
    assert job.wait(WAIT_S) == "finished_or_unknown"
    assert [(end.job_id, end.attempt) for end in journal.events("end", "blocking")] == [(job.id, 1)]


def test_job_can_be_cancelled_only_before_it_starts(queue: quorate.Queue, journal: Journal) -> None:
    cancelled = queue.options(delay=3600).submit(app.work, journal.path, "cancelled")
    job = queue.options(delay=0.1).submit(app.work_async, journal.path, "delayed", is_gated=True)
    eventually(lambda: journal.events("start"), "the delayed job starts")
    assert (job.status(), job.cancel()) == ("running", False)
    assert (cancelled.status(), cancelled.cancel()) == ("delayed", True)
    journal.open_gate()
    assert job.wait(WAIT_S) == "succeeded"
    assert [start.label for start in journal.events("start")] == ["delayed"]


def test_failures_are_retried_and_logged(queue: quorate.Queue, worker: Worker, journal: Journal) -> None:
    since = len(worker.log_text())
    queue.submit(app.fail, journal.path, "recovers", 2).wait(WAIT_S)
    job = queue.submit(app.fail, journal.path, "dies", 3)
    with pytest.raises(quorate.JobFailed, match="attempt 3: ValueError: the database is down") as failure:
        job.wait(WAIT_S)
    assert "raise ValueError" in failure.value.__notes__[0]
    for label in "recovers", "dies":
        starts = journal.events("start", label)
        assert [start.attempt for start in starts] == [1, 2, 3]
        assert starts[0].token < starts[1].token < starts[2].token
    worker.wait_for_log(f"job {job.id} of queue 'default' (fail) failed on attempt 2, retrying")
    worker.wait_for_log(f"job {job.id} of queue 'default' (fail) failed on attempt 3, and is now a dead letter")
    eventually(lambda: worker.log_text()[since:].count("raise ValueError") == 5, "each traceback is logged")
    for attempt in 1, 2, 3:
        heading = f"attempt {attempt} of the activity fail failed in job {job.id} of queue 'default'"
        assert f"{heading}\n    Traceback" in worker.log_text()


def test_permanent_error_is_not_retried(queue: quorate.Queue) -> None:
    with pytest.raises(quorate.JobFailed, match=r"attempt 1: .*no such order"):
        queue.submit(app.fail_for_good).wait(WAIT_S)


def test_oversized_result_fails_only_its_job(queue: quorate.Queue) -> None:
    with pytest.raises(quorate.JobFailed):
        queue.submit(app.make_text, 2 << 20).wait(WAIT_S)
    assert len(queue.submit(app.make_text, 250_000).result(WAIT_S)) == 250_000


def test_async_function_is_cancelled_at_its_timeout(queue: quorate.Queue, journal: Journal) -> None:
    with pytest.raises(quorate.JobFailed, match=r"attempt 2: .*0\.3 s"):
        queue.submit(app.hang_async, journal.path, "").wait(WAIT_S)
    first, second = journal.events("cancelled")
    assert first.pid == second.pid


def test_timed_out_thread_keeps_its_job_until_its_process_ends(
    queue: quorate.Queue, worker: Worker, journal: Journal
) -> None:
    neighbor = queue.submit(app.work, journal.path, "neighbor", is_gated=True)
    [first] = eventually(lambda: journal.events("start"), "the neighbor starts")
    since, job = len(worker.log_text()), queue.submit(app.hang, journal.path, "hangs")
    worker.wait_for_log("replacing the activity process", since)
    queue.submit(app.work, journal.path, "later").wait(WAIT_S)
    assert journal.events("end", "later")[0].pid != first.pid
    assert job.status() == "running"
    journal.open_gate()
    with pytest.raises(quorate.JobFailed, match=r"attempt 1: .*0\.5 s"):
        job.wait(WAIT_S)
    assert has_exited(first.pid)
    neighbor.wait(WAIT_S)
    assert journal.events("start", "neighbor") == [first]


def test_function_that_holds_the_gil_times_out(queue: quorate.Queue, journal: Journal) -> None:
    with pytest.raises(quorate.JobFailed, match=r"attempt 1: .*0\.5 s"):
        queue.submit(app.hang, journal.path, "", holds_gil=True).wait(WAIT_S)
    [start] = journal.events("start")
    assert has_exited(start.pid)


def test_crash_counts_only_for_the_guilty_job(queue: quorate.Queue, journal: Journal) -> None:
    neighbor = queue.submit(app.work, journal.path, "neighbor", is_gated=True)
    once = queue.submit(app.work_once, journal.path, "once", is_gated=True)
    eventually(lambda: len(journal.events("start")) == 2, "both jobs start")
    with pytest.raises(quorate.JobFailed, match=r"attempt 2: .*exit code 3"):
        queue.submit(app.crash, journal.path, "guilty").wait(WAIT_S)
    with pytest.raises(quorate.JobFailed, match="attempt 1"):
        once.wait(WAIT_S)
    journal.open_gate()
    neighbor.wait(WAIT_S)
    attempts = {label: [each.attempt for each in journal.events("start", label)] for label in ("g", "n", "o")}
    assert attempts == {"g": [1, 1, 2], "n": [1, 1], "o": [1]}
    assert len({start.pid for start in journal.events("start")}) == 4


def test_skipped_jobs_do_not_hold_up_the_others(
    address: str, client: quorate.Client, queue: quorate.Queue, worker: Worker, journal: Journal
) -> None:
    submit_many(address, "default", next_release.new_function, [()] * 1500)
    submit_many(address, "default", app.work_in_pairs, [(journal.path, f"limited-{index}") for index in range(1500)])
    for priority in 0, 5, -5:
        assert queue.options(priority=priority).submit(app.add_tax, Decimal(5)).result(WAIT_S) == 6
    eventually(lambda: len(journal.events("start")) >= 2, "two limited jobs start")
    assert len(journal.events("start")) == 2
    assert stored_jobs(client, "default") == {"waiting": 2998, "taken": 2}
    journal.open_gate()
    eventually(lambda: stored_jobs(client, "default") == {"waiting": 1500}, "only the unknown jobs remain")
    assert len({end.label for end in journal.events("end")}) == len(journal.events("start")) == 1500
    assert worker.log_text().count("has jobs for 'new_function', which this worker has not loaded") == 1


def test_last_attempt_of_a_limited_function_does_not_hold_up_the_others(queue: quorate.Queue, journal: Journal) -> None:
    """The function has been fast, but the worker cannot prefetch a last attempt, so it must skip that job."""
    retried = queue.submit(app.work_alone, journal.path, "retried", fails=True)
    eventually(lambda: journal.events("failed"), "the first attempt fails")
    slow = queue.submit(app.work_alone, journal.path, "slow", is_gated=True)
    eventually(lambda: journal.events("start", "slow"), "the slow job starts")
    eventually(lambda: retried.status() in ("waiting", "finished_or_unknown"), "the retry is due")
    for _ in range(20):
        assert queue.submit(app.add_tax, Decimal(5)).result(WAIT_S) == 6
    journal.open_gate()
    assert slow.wait(WAIT_S) == retried.wait(WAIT_S) == "finished_or_unknown"


def test_prefetched_jobs_return_if_their_function_becomes_slow(
    address: str, client: quorate.Client, queue: quorate.Queue, journal: Journal
) -> None:
    calls = [(journal.path, f"{index}", 0, index >= 200) for index in range(300)]
    submit_many(address, "default", app.work, calls)

    def holds_only_running_jobs() -> bool:
        ended = len(journal.events("end"))
        is_stalled = sum(int(start.label) >= 200 for start in journal.events("start")) == SLOTS
        return is_stalled and stored_jobs(client, "default") == {"taken": SLOTS, "waiting": 300 - SLOTS - ended}

    eventually(holds_only_running_jobs, "the finished jobs are completed, and the prefetched ones have returned")
    journal.open_gate()
    eventually(lambda: not stored_jobs(client, "default"), "the queue is empty")
    assert [start.attempt for start in journal.events("start")] == [1] * 300


def test_job_with_other_parameters_waits_uncounted_for_two_hours(
    client: quorate.Client, queue: quorate.Queue, worker: Worker
) -> None:
    job = queue.submit(next_release.add_tax, Decimal(1), "de")
    assert "country" in worker.wait_for_log(f"job {job.id} of queue 'default' (add_tax) cannot start, retrying")

    def age_by_two_hours() -> bool:
        for item in client.scan(jobs_prefix("default") + "later/"):
            record = json.loads(item.value)
            assert record["attempts"] == 0
            record["unreadable_ms"] -= 2 * 3_600_000
            try:
                return bool(client.replace(item, json.dumps(record)))
            except quorate.Conflict:
                break
        return False

    eventually(age_by_two_hours, "the job is delayed")
    with pytest.raises(quorate.JobFailed, match="country"):
        job.wait(WAIT_S)


def test_worker_of_the_next_release_runs_the_jobs_that_this_one_cannot(
    address: str, queue: quorate.Queue, worker: Worker, start_worker: Callable[..., Worker], journal: Journal
) -> None:
    new, changed = queue.submit(next_release.new_function), queue.submit(next_release.add_tax, Decimal(1), "de")
    worker.wait_for_log(f"job {changed.id} of queue 'default' (add_tax) cannot start")
    # Keep the old worker busy, because it might otherwise win the changed job again and again.
    jobs = [queue.submit(app.work, journal.path, "", is_gated=True) for _ in range(SLOTS)]
    next_worker = start_worker(address, module=next_release.__name__)
    assert changed.result(WAIT_S) == 1
    eventually(lambda: new.status() == "finished_or_unknown", "the new job has run, and its result has expired")
    with pytest.raises(quorate.ResultNotKept):
        new.result(0)
    assert next_worker.stop() == 0
    journal.open_gate()
    for job in jobs:
        job.wait(WAIT_S)


def test_job_continues_the_trace_of_its_producer(queue: quorate.Queue) -> None:
    with TracerProvider().get_tracer("shop").start_as_current_span("checkout") as span:
        job = queue.submit(app.current_trace_id)
    assert job.result(WAIT_S) == span.get_span_context().trace_id
    assert queue.submit(app.current_trace_id).result(WAIT_S) == 0
