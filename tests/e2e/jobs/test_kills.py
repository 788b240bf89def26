"""Kills and shutdowns of workers, their children and nodes lose no job, while a producer keeps adding more."""

from __future__ import annotations

import os
import random
import signal
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import count, cycle, islice, product
from pathlib import Path
from typing import Any

import pytest

import quorate
from tests.support.e2e import job_app as app
from tests.support.e2e.cluster import READY_TIMEOUT_S, SMALL_STORAGE, eventually, running
from tests.support.e2e.job_app import Journal
from tests.support.e2e.job_workers import Worker, stored_jobs
from tests.support.etcd.servers import Etcd, Quorate, require_etcd
from tests.support.marks import soak
from tests.support.process_state import has_exited

pytestmark = pytest.mark.processes

FAULTS = [*product(("worker", "child", "node"), (signal.SIGKILL, signal.SIGTERM))]
JOBS_BETWEEN_FAULTS = 20
MAX_UNFINISHED = 100
BURST = 20


class Producer:
    """Keeps a backlog of short jobs, which workers prefetch, and of longer ones, which faults interrupt."""

    def __init__(self, client: quorate.Client, journal: Journal) -> None:
        self._client = client
        self._journal = journal
        self._numbers = count()
        self.jobs: dict[str, quorate.JobHandle[Any]] = {}
        """The jobs that the cluster has accepted, by their labels."""

    def run(self, stopping: threading.Event) -> None:
        queue = self._client.queue("default")
        functions: list[Any] = [app.work] * 8 + [app.work_async, app.work_once]
        while not stopping.wait(0.5):
            with suppress(quorate.Unavailable, quorate.OutcomeUnknown):
                stored = stored_jobs(self._client, "default")
                for number in islice(self._numbers, BURST if stored.total() - stored["dead"] < MAX_UNFINISHED else 0):
                    function = functions[number % len(functions)]
                    label, seconds = f"{function.__name__}-{number}", 0.001 if function is app.work else 0.1
                    submitter = queue.options(delay=0.1 if number % 7 == 0 else 0)
                    self.jobs[label] = submitter.submit(function, self._journal.path, label, seconds)


def wait_for_progress(journal: Journal) -> None:
    def count_ends() -> int:  # Parsing a long journal would take too much time.
        return path.read_bytes().count(b'["end"')

    (path := Path(journal.path)).touch()
    goal = count_ends() + JOBS_BETWEEN_FAULTS
    eventually(lambda: count_ends() >= goal, "more jobs finish")


def inject(target: str, number: signal.Signals, cluster: Etcd | Quorate, workers: list[Worker], held: Journal) -> None:
    """Signal a node, or the worker or the child that runs the job of `held`. Then let that job finish."""
    start = eventually(lambda: held.events("start"), "the held job starts")[-1]
    [worker] = [worker for worker in workers if worker.pid == start.worker_pid]
    if target == "node":
        cluster.restart(random.randrange(3), number)
    else:
        with suppress(ProcessLookupError):  # On a slow machine, the worker can lose its session and kill the child.
            os.kill(worker.pid if target == "worker" else start.pid, number)
        if number == signal.SIGKILL:
            eventually(lambda: has_exited(start.pid), "the child has ended")
    held.open_gate()
    if target == "worker":
        assert worker.exit_code() == (0 if number == signal.SIGTERM else -number)
        worker.start()


def check_history(producer: Producer, journal: Journal) -> None:
    starts, ended = journal.events("start"), {end.label for end in journal.events("end")}
    start_counts = Counter(start.label for start in starts)
    for label, job in producer.jobs.items():
        if label.startswith("work_once"):
            assert start_counts[label] <= 1, f"{label} has started twice"
            assert label in ended or job.status() == "dead", f"{label} is lost"
        else:
            assert label in ended, f"{label} is lost"
        if label.startswith("work_async"):
            assert job.result(0) == label
    assert len({(start.label, start.token) for start in starts}) == len(starts), "one claim has started twice"
    assert len({(start.label, start.job_id) for start in starts}) == len(start_counts), "a job was added twice"
    print(f"{len(producer.jobs)} jobs, {len(starts) - len(start_counts)} repeated starts")


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("server", "fault_count"), [("quorate", 6), ("etcd", 6), *soak(("quorate", 200))])
def test_no_job_is_lost(
    server: str, fault_count: int, start_worker: Callable[..., Worker], journal: Journal, tmp_path: Path
) -> None:
    if server == "etcd":
        require_etcd("etcd")
    etcd_options = ["--unsafe-no-fsync=false", "--heartbeat-interval=50", "--election-timeout=500"]
    cluster = Quorate(tmp_path, 3, SMALL_STORAGE) if server == "quorate" else Etcd(tmp_path, 3, options=etcd_options)
    address = ",".join(cluster.endpoints)
    faults = random.sample([*islice(cycle(FAULTS), fault_count)], fault_count)
    held_jobs = [Journal(str(tmp_path / f"held-{index}")) for index in range(fault_count)]
    with cluster, quorate.Client(address, timeout=READY_TIMEOUT_S) as client:
        workers = [start_worker(address, "-c", "4", "--ttl", "3", "--grace", grace) for grace in ("0", "25")]
        producer, urgent = Producer(client, journal), client.queue("default").options(priority=1)
        with running(producer.run, 3):
            for (target, number), held in zip(faults, held_jobs, strict=True):
                wait_for_progress(journal)
                print(number.name, "to a", target)
                urgent.submit(app.work_async, held.path, "held", is_gated=True)
                inject(target, number, cluster, workers, held)
        eventually(lambda: stored_jobs(client, "default").keys() <= {"dead"}, "all jobs have finished")
        assert all(held.events("end") for held in held_jobs), "a job that a fault has hit is lost"
        check_history(producer, journal)
        print(stored_jobs(client, "default")["dead"], "dead letters")
        assert [worker.wait_ready().stop() for worker in workers] == [0, 0]
