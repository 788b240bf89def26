"""Kills and shutdowns of workers, their children and nodes lose no job, while a producer keeps adding more."""

from __future__ import annotations

import os
import random
import signal
import sys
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
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually, running
from tests.support.e2e.job_app import Journal
from tests.support.e2e.job_workers import Worker, stored_jobs
from tests.support.etcd.servers import Etcd, Quorate, require_etcd
from tests.support.marks import soak

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform != "linux", reason="finds children in /proc")]

FAULTS = [*product(("worker", "child", "node"), (signal.SIGKILL, signal.SIGTERM))]
JOBS_BETWEEN_FAULTS = 30
MAX_UNFINISHED = 100


class Producer:
    """Keeps a backlog of short jobs, which workers prefetch, and of longer ones, which faults interrupt."""

    def __init__(self, client: quorate.Client, journal: Journal) -> None:
        self._client = client
        self._journal = journal
        self.jobs: dict[str, quorate.JobHandle[Any]] = {}
        """The jobs that the cluster has accepted, by their labels."""

    def run(self, stopping: threading.Event) -> None:
        queue, numbers = self._client.queue("default"), count()
        functions: list[Any] = [app.work] * 8 + [app.work_async, app.work_once]
        while not stopping.wait(0.05):
            with suppress(quorate.Unavailable, quorate.OutcomeUnknown):
                stored = stored_jobs(self._client, "default")
                for number in islice(numbers, max(MAX_UNFINISHED - stored.total() + stored["dead"], 0)):
                    function = functions[number % len(functions)]
                    label, seconds = f"{function.__name__}-{number}", 0.001 if function is app.work else 0.1
                    submitter = queue.options(delay=0.1 if number % 7 == 0 else 0)
                    self.jobs[label] = submitter.submit(function, self._journal.path, label, seconds)


def stop_worker(worker: Worker, number: signal.Signals) -> None:
    worker.wait_ready().assert_running()
    assert worker.stop(number) == (0 if number == signal.SIGTERM else -number)
    worker.start()


def signal_child(worker: Worker, number: signal.Signals, choices: random.Random) -> None:
    def send() -> bool:
        with suppress(IndexError, ProcessLookupError):
            os.kill(choices.choice(worker.children()), number)
            return True
        return False

    worker.wait_ready()  # A worker exits if its first child ends before it has loaded the code.
    eventually(send, "the worker has a child")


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
    assert len(starts) > len(start_counts), "no fault has interrupted a job"
    print(f"{len(producer.jobs)} jobs, {len(starts) - len(start_counts)} repeated starts")


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("server", "fault_count"), [("quorate", 6), ("etcd", 6), *soak(("quorate", 200))])
def test_no_job_is_lost(
    server: str, fault_count: int, start_worker: Callable[..., Worker], journal: Journal, tmp_path: Path
) -> None:
    if server == "etcd":
        require_etcd("etcd")
    choices = random.Random()
    cluster = Quorate(tmp_path, 3) if server == "quorate" else Etcd(tmp_path, 3, options=["--unsafe-no-fsync=false"])
    address = ",".join(cluster.endpoints)
    with cluster, quorate.Client(address, timeout=READY_TIMEOUT_S) as client:
        workers = [start_worker(address, "-c", "4", "--ttl", "3", "--grace", grace) for grace in ("0", "25")]
        producer = Producer(client, journal)
        with running(producer.run):
            faults = [*islice(cycle(FAULTS), fault_count)]
            choices.shuffle(faults)
            for target, number in faults:
                goal = len(journal.events("end")) + JOBS_BETWEEN_FAULTS
                eventually(lambda: len(journal.events("end")) >= goal, "more jobs finish")  # noqa: B023
                print(number.name, "to a", target)
                if target == "node":
                    cluster.restart(choices.randrange(3), number)
                elif target == "worker":
                    stop_worker(choices.choice(workers), number)
                else:
                    signal_child(choices.choice(workers), number, choices)
        eventually(lambda: stored_jobs(client, "default").keys() <= {"dead"}, "all jobs have finished")
        check_history(producer, journal)
        print(stored_jobs(client, "default")["dead"], "dead letters")
        assert [worker.wait_ready().stop() for worker in workers] == [0, 0]
