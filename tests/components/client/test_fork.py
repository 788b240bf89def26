"""Tests for using a client in a process that forks, as web servers do."""

from __future__ import annotations

import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads


def run_in_child(work: Callable[[], object]) -> None:
    child = os.fork()
    if not child:
        signal.alarm(round(TIMEOUT_S))
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0, "the child process failed"


@pytest.fixture
def client(quorate_server: quorate.Server) -> Iterator[quorate.Client]:
    with quorate.Client(quorate_server.address) as client:
        yield client


def test_child_opens_its_own_connections(client: quorate.Client) -> None:
    def child_main() -> None:
        entry = client.get("from")
        assert entry is not None and entry.text == "the parent"
        client.put("from", "the child")

    client.put("from", "the parent")
    run_in_child(child_main)
    entry = client.get("from")
    assert entry is not None and entry.text == "the child"


def test_recipes_created_before_fork_work_in_parent_and_child(client: quorate.Client) -> None:
    """Web applications create recipes at import time, before the server forks."""
    lock, jobs, hits = client.lock("shared"), client.queue("jobs"), client.counter("hits")
    config, api = client.config("shop", default={"debug": False}), client.service("api")

    def child_main() -> None:
        with pytest.raises(quorate.NotAcquired):
            lock.acquire(timeout=0)
        with jobs.get(timeout=TIMEOUT_S) as job:
            assert job.value == "resize"
        assert hits.add() == 2
        assert config["debug"]
        assert api.instances() == []

    with lock, api:
        jobs.put("resize")
        hits.add()
        config.update(debug=True)
        run_in_child(child_main)
        assert lock.held and jobs.counts().in_flight == 0


def test_concurrent_first_use_by_child_threads_is_safe(client: quorate.Client) -> None:
    lock = client.lock("shared")
    lock.acquire()
    lock.release()
    inside: list[int] = []
    start_barrier = threading.Barrier(8)

    def enter() -> None:
        start_barrier.wait()
        with lock:
            inside.append(1)
            assert len(inside) == 1
            client.get("something")
            inside.pop()

    def child_main() -> None:
        with in_threads(*[enter] * 8):
            pass

    run_in_child(child_main)


def test_child_does_not_inherit_locks_leases_or_jobs(client: quorate.Client) -> None:
    client.queue("jobs").put(1)
    with client.lock("parent's") as lock, client.lease(ttl=10) as lease, client.queue("jobs").get() as job:

        def child_main() -> None:
            assert (lock.held, lock.remaining, lease.alive, job.held) == (False, 0, False, False)
            for use in job.done, lease.open, lock.release:
                with pytest.raises(RuntimeError):
                    use()

        run_in_child(child_main)
        assert lock.held and lease.alive and job.held


def test_child_can_exit_block_entered_by_parent(client: quorate.Client) -> None:
    with client.lock("parent's") as lock:
        child = os.fork()
        if not child:
            signal.alarm(round(TIMEOUT_S))
    if not child:
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert not lock.held
