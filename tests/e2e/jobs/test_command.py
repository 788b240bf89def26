"""The options of `quorate worker`, and how it starts, stops, and survives failures."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from collections import Counter
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import TypeAlias

import pytest

import quorate
from tests.support.deadlines import scaled
from tests.support.e2e import job_app as app
from tests.support.e2e.cluster import READY_TIMEOUT_S as WAIT_S
from tests.support.e2e.cluster import eventually, pause
from tests.support.e2e.job_app import Event, Journal
from tests.support.e2e.job_workers import READY, Worker, jobs_prefix, stored_jobs, submit_many, wait_until_drained
from tests.support.etcd.servers import etcdctl
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.process_state import has_exited

pytestmark = pytest.mark.processes

StartWorker: TypeAlias = Callable[..., Worker]
SHORT_TTL = ("--ttl", str(scaled(3)))


def wait_for_starts(journal: Journal, count: int) -> list[Event]:
    eventually(lambda: len(journal.events("start")) >= count, f"{count} attempts have started")
    return journal.events("start")


def test_client_in_a_job_uses_the_cluster_of_the_worker(
    address: str, client: quorate.Client, start_worker: StartWorker
) -> None:
    client.put("cluster", "this one")
    start_worker(address, "-q", "nested", variables={"QUORATE_URL": "not an address"})
    assert client.queue("nested").submit(app.read_key, "cluster").result(WAIT_S) == "this one"


def test_queues_take_turns_and_keep_their_order(
    address: str, client: quorate.Client, start_worker: StartWorker, journal: Journal
) -> None:
    """`work_once` is never prefetched, so each turn takes one job."""
    priorities = [0, 5, -5, 0, 5, -5]
    for name in "a", "b":
        for index, priority in enumerate(priorities):
            client.queue(name).options(priority=priority).submit(app.work_once, journal.path, f"{name}{index}")
    worker = start_worker(address, "-q", "a", "-q", "b", "-c", "1", "--log-format", "json")
    labels = [start.label for start in wait_for_starts(journal, 12)]
    assert labels == [f"{name}{index}" for index in (1, 4, 0, 3, 2, 5) for name in "ab"]

    blocker = client.queue("a").submit(app.work_once, journal.path, "blocker", is_gated=True)
    wait_for_starts(journal, 13)
    for index in range(60):
        client.queue("b").options(priority=index % 2).submit(app.work, journal.path, f"fast{index}")
    journal.open_gate()
    blocker.wait(WAIT_S)
    labels = [start.label for start in wait_for_starts(journal, 73)[13:]]
    assert labels == [f"fast{index}" for index in (*range(1, 60, 2), *range(0, 60, 2))]
    assert worker.stop() == 0
    assert all(json.loads(line) for line in worker.log_text().splitlines())


def test_processes_share_the_jobs_and_finish_them_after_sigterm(
    address: str, client: quorate.Client, start_worker: StartWorker, journal: Journal
) -> None:
    queue = client.queue("graceful")
    jobs = [queue.submit(app.work, journal.path, f"{index}", is_gated=True) for index in range(6)]
    worker = start_worker(address, "-q", "graceful", "-c", "4", "--processes", "2", "--grace", "3600")
    children = Counter(start.pid for start in wait_for_starts(journal, 4))
    assert [*children.values()] == [2, 2]
    for pid in worker.pid, *children:  # systemd signals all processes of a service.
        os.kill(pid, signal.SIGTERM)
    worker.wait_for_log("stopping: 4 running jobs")
    journal.open_gate()
    assert worker.exit_code() == 0
    assert [job.status() for job in jobs] == ["finished_or_unknown"] * 4 + ["waiting"] * 2
    assert len(journal.events("start")) == len(journal.events("end")) == 4
    assert all(map(has_exited, children))
    assert not [*client.scan(jobs_prefix("graceful") + "workers/")]


def test_second_signal_and_end_of_grace_return_jobs_uncounted(
    address: str, client: quorate.Client, start_worker: StartWorker, journal: Journal
) -> None:
    queue = client.queue("interrupted")
    jobs = [queue.submit(each, journal.path, "", is_gated=True) for each in (app.work, app.work_async, app.work_once)]
    worker = start_worker(address, "-q", "interrupted", "--grace", "3600")
    wait_for_starts(journal, 3)
    worker.send(signal.SIGINT)
    worker.wait_for_log("stopping: 3 running jobs")
    assert worker.stop(signal.SIGINT) == 0
    assert [job.status() for job in jobs] == ["waiting", "waiting", "dead"]

    worker = start_worker(address, "-q", "interrupted", "--grace", "0.1")
    wait_for_starts(journal, 5)
    assert worker.stop() == 0
    assert [job.status() for job in jobs] == ["waiting", "waiting", "dead"]
    assert [(start.attempt, has_exited(start.pid)) for start in journal.events("start")] == [(1, True)] * 5


def test_jobs_of_a_suspended_or_killed_worker_go_to_another(
    address: str, client: quorate.Client, start_worker: StartWorker, journal: Journal
) -> None:
    job = client.queue("handover").submit(app.work_async, journal.path, "done", is_gated=True)
    workers = [start_worker(address, "-q", "handover", *SHORT_TTL) for _ in range(2)]
    [first] = wait_for_starts(journal, 1)
    suspended, other = sorted(workers, key=lambda worker: worker.wait_ready().pid != first.worker_pid)
    suspended.send(signal.SIGSTOP)
    second = wait_for_starts(journal, 2)[1]
    assert (second.worker_pid, second.attempt) == (other.pid, 2)
    suspended.send(signal.SIGCONT)
    eventually(lambda: has_exited(first.pid), "the worker kills the job that it has lost")
    other.kill()
    eventually(lambda: has_exited(second.pid), "the child dies with its worker")
    third = wait_for_starts(journal, 3)[2]
    assert (third.worker_pid, third.attempt) == (suspended.pid, 3)
    assert first.token < second.token < third.token
    journal.open_gate()
    assert job.result(WAIT_S) == "done"
    assert len(journal.events("end")) == 1


@pytest.mark.soak
def test_job_that_kills_its_workers_dies_alone(
    address: str, client: quorate.Client, start_worker: StartWorker, journal: Journal
) -> None:
    queue = client.queue("poison")
    submit_many(address, "poison", app.fail, [(journal.path, f"before-{index}", 0) for index in range(300)])
    job = queue.submit(app.kill_worker, journal.path, "guilty")
    submit_many(address, "poison", app.fail, [(journal.path, f"after-{index}", 0) for index in range(300)])
    worker = start_worker(address, "-q", "poison", *SHORT_TTL)

    def is_drained() -> bool:
        if not worker.is_running():
            worker.start()
        return stored_jobs(client, "poison").keys() <= {"dead"}

    eventually(is_drained, "only dead letters remain")
    assert (job.status(), stored_jobs(client, "poison")) == ("dead", {"dead": 1})
    assert [start.attempt for start in journal.events("start", "guilty")] == [1, 2]
    assert len({start.label for start in journal.events("start")}) == 601


def test_two_workers_submit_each_periodic_job_once_and_merge_missed_times(
    address: str, client: quorate.Client, start_worker: StartWorker, journal: Journal
) -> None:
    def submitted_times() -> list[int]:
        keys = " ".join(item.key for item in client.scan(jobs_prefix("ticks") + "dedup/"))
        return [int(seconds) for seconds in re.findall(r"tick@(\d+)", keys)]

    workers = [start_worker(address, "-q", "ticks", variables={"TICK_JOURNAL": journal.path}) for _ in range(2)]
    for worker in workers:
        worker.wait_ready()
    for worker in workers:
        wait_for_starts(journal, len(journal.events("start")) + 2)
        assert worker.stop() == 0
    starts = journal.events("start", "tick")
    assert len(starts) + stored_jobs(client, "ticks").total() == len(submitted_times())
    assert len({start.job_id for start in starts}) == len(starts)

    stopped_s = time.time()
    pause(2)
    restarted_s = time.time()
    workers[0].start()
    eventually(lambda: max(submitted_times()) > restarted_s, "the schedule continues")
    assert sum(stopped_s < each <= restarted_s for each in submitted_times()) <= 1


def test_idle_workers_that_compete_for_jobs_stay_awake(
    address: str, client: quorate.Client, start_worker: StartWorker, journal: Journal
) -> None:
    """Each new job wakes both workers, and the loser of a claim pauses."""
    queue, workers = client.queue("contended"), [start_worker(address, "-q", "contended", "-c", "1") for _ in range(2)]
    for worker in workers:
        worker.wait_ready()
    for _ in range(30):
        assert queue.submit(app.add_tax, Decimal(5)).result(WAIT_S) == 6
    for _ in workers:
        queue.submit(app.work, journal.path, "", is_gated=True)
    assert {start.worker_pid for start in wait_for_starts(journal, 2)} == {worker.pid for worker in workers}


def test_worker_waits_through_outages(make_cluster: MakeCluster, start_worker: StartWorker, journal: Journal) -> None:
    cluster = make_cluster(1, services=["etcd"])
    [node] = cluster.nodes
    address = str(node.config.listen["etcd"])
    worker, stopped = (start_worker(address, *SHORT_TTL) for _ in range(2))
    for each in worker, stopped:
        assert address in each.wait_for_log("waiting for the cluster")
    assert stopped.stop() == 0
    assert READY not in worker.log_text()
    cluster.start()
    with quorate.Client(address, timeout=WAIT_S) as client:
        job = client.queue("default").submit(app.work_async, journal.path, "done", is_gated=True)
        [first] = wait_for_starts(journal, 1)
        node.kill()
        eventually(lambda: has_exited(first.pid), "the worker kills its job, because another worker may get it")
        journal.open_gate()
        cluster.start()
        assert job.result(WAIT_S) == "done"
    assert [start.attempt for start in journal.events("start")] == [1, 1]
    node.kill()
    assert worker.stop() == 0


def test_module_that_does_not_load_ends_the_worker(address: str, start_worker: StartWorker, tmp_path: Path) -> None:
    (broken := tmp_path / "broken.py").write_text("import os\nos.environ['SHOP_DATABASE']\n")
    messages = {str(broken): "KeyError: 'SHOP_DATABASE'", "shop.missing": "shop.missing"}
    workers = {module: start_worker(address, module=module) for module in messages}
    for module, worker in workers.items():
        assert worker.exit_code() == 1
        *details, last_line = worker.log_text().splitlines()
        assert f"cannot load {module}" in last_line
        assert any(messages[module] in line for line in details)
        assert READY not in worker.log_text()


def test_backlog_drains_from_a_full_quota(
    make_cluster: MakeCluster, start_worker: StartWorker, journal: Journal
) -> None:
    cluster = make_cluster(1, {"limits": {"quota_bytes": 1 << 20}}, services=["etcd"]).start()
    address = str(cluster.nodes[0].config.listen["etcd"])
    with quorate.Client(address, timeout=WAIT_S) as client:
        queue = client.queue("default")
        large = client.queue("large").submit(app.make_text, 200_000)
        submit_many(address, "default", app.fail, [(journal.path, f"{index}", 1) for index in range(200)])
        submit_many(address, "default", app.discard, [("",)] * 500)
        queue.submit(app.discard, "x" * 200_000)
        for size in 50_000, 1000, 0:  # Dead weight keeps the quota full until the first jobs have finished.
            with pytest.raises(quorate.Refused):
                for _ in range(100):
                    client.queue("unserved").submit(app.discard, "x" * size)
        worker = start_worker(address, "-q", "large")
        with pytest.raises(quorate.ResultNotKept):
            large.result(WAIT_S)
        worker.wait_for_log("without its result")
        start_worker(address, "-c", "1")
        wait_until_drained(client, "default")
        assert Counter(start.attempt for start in journal.events("start")) == {1: 200, 2: 200}
        assert queue.submit(app.add_tax, Decimal(5)).result(WAIT_S) == 6


@pytest.mark.needs("etcdctl")
def test_role_limits_the_queues(make_cluster: MakeCluster, start_worker: StartWorker, journal: Journal) -> None:
    cluster = make_cluster(1, {"etcd": {"bcrypt_cost": 4}}, services=["etcd"]).start()
    address = str(cluster.nodes[0].config.listen["etcd"])
    grant = "role grant-permission app --prefix"
    for command in (
        *("user add root:secret", "user grant-role root root", "user add app:secret", "role add app"),
        *(f"{grant} readwrite quorate/queues/ticks/", f"{grant} readwrite quorate/cron/ticks:"),
        *(f"{grant} readwrite quorate/sessions/app:", f"{grant} read quorate/sessions/"),
        *("user grant-role app app", "auth enable"),
    ):
        assert (result := etcdctl([address], *command.split())).returncode == 0, result.stderr
    worker = start_worker(address, "--user", "app:secret", "-q", "ticks", variables={"TICK_JOURNAL": journal.path})
    refused = [
        start_worker(address, "--user", "app:secret", "-q", "other"),
        start_worker(address, "--user", "app:wrong", "-q", "ticks"),
    ]
    with quorate.Client(address, user="app", password="secret", timeout=WAIT_S) as client:
        assert client.queue("ticks").submit(app.add_tax, Decimal(5)).result(WAIT_S) == 6
        client.queue("ticks").submit(app.fail, journal.path, "retried", 1).wait(WAIT_S)
    eventually(lambda: journal.events("start", "tick"), "a periodic job runs")
    for each, reason in zip(refused, ("permission denied", "authentication failed"), strict=True):
        assert each.exit_code() == 1
        assert reason in each.log_text().splitlines()[-1]
        assert "Traceback" not in each.log_text()
    assert etcdctl([address], "--user", "root:secret", "user", "revoke-role", "app", "app").returncode == 0
    assert worker.exit_code() == 1
    assert "permission denied" in worker.log_text().splitlines()[-1]
    assert "for the queues 'other'" in refused[0].log_text().splitlines()[-1]
