"""A client in a process that forks, as web servers do."""

from __future__ import annotations

import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator

import pytest

import quorate
from tests.support.client.recipe_helpers import LIMIT_S, in_threads


def in_child(work: Callable[[], object]) -> None:
    child = os.fork()
    if not child:
        signal.alarm(LIMIT_S)
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0, "the child has failed"


@pytest.fixture
def client(quorate_server: quorate.Server) -> Iterator[quorate.Client]:
    with quorate.Client(quorate_server.address) as client:
        yield client


def test_a_child_makes_connections_of_its_own(client: quorate.Client) -> None:
    def use_it() -> None:
        entry = client.get("from")
        assert entry is not None and entry.text == "the parent"
        client.put("from", "the child")

    client.put("from", "the parent")
    in_child(use_it)
    entry = client.get("from")
    assert entry is not None and entry.text == "the child"


def test_recipes_that_were_made_before_a_fork_work_in_both(client: quorate.Client) -> None:
    """Modules of web applications make them, and the server forks then."""
    lock, jobs, hits = client.lock("shared"), client.queue("jobs"), client.counter("hits")
    config, api = client.config("shop", default={"debug": False}), client.service("api")

    def use_them() -> None:
        with pytest.raises(quorate.NotAcquired):
            lock.acquire(timeout=0)
        with jobs.get(timeout=LIMIT_S) as job:
            assert job.value == "resize"
        assert hits.add() == 2
        assert config["debug"]
        assert api.instances() == []

    with lock, api:
        jobs.put("resize")
        hits.add()
        config.update(debug=True)
        in_child(use_them)
        assert lock.held and jobs.counts().in_flight == 0


def test_threads_of_a_child_may_come_first_at_the_same_time(client: quorate.Client) -> None:
    lock = client.lock("shared")
    lock.acquire()
    lock.release()
    inside: list[int] = []
    together = threading.Barrier(8)

    def enter() -> None:
        together.wait()
        with lock:
            inside.append(1)
            assert len(inside) == 1
            client.get("something")
            inside.pop()

    def use_it() -> None:
        with in_threads(*[enter] * 8):
            pass

    in_child(use_it)


def test_a_child_holds_nothing_of_its_parent(client: quorate.Client) -> None:
    client.queue("jobs").put(1)
    with client.lock("parent's") as lock, client.lease(ttl=10) as lease, client.queue("jobs").get() as job:

        def ask() -> None:
            assert (lock.held, lock.remaining, lease.alive, job.held) == (False, 0, False, False)
            for use in job.done, lease.open, lock.release:
                with pytest.raises(RuntimeError):
                    use()

        in_child(ask)
        assert lock.held and lease.alive and job.held


def test_a_child_may_leave_a_block_of_its_parent(client: quorate.Client) -> None:
    with client.lock("parent's") as lock:
        child = os.fork()
        if not child:
            signal.alarm(LIMIT_S)
    if not child:
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert not lock.held
