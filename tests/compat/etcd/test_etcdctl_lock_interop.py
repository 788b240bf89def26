"""Locks and elections together with etcd's own tool, which uses Go's `concurrency` package: one line, one leader."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from subprocess import Popen
from typing import Any

import pytest

import quorate
from tests.support.client.recipe_helpers import LIMIT_S, in_threads
from tests.support.etcd.servers import require_etcd, running_etcdctl


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    require_etcd("etcdctl")
    with quorate.Client(address, name="tester") as client:
        yield client


def line(process: Popen[Any]) -> str:
    assert process.stdout is not None
    return str(process.stdout.readline().decode().rstrip("\n"))


def resign(process: Popen[Any]) -> None:
    process.send_signal(signal.SIGINT)
    process.wait(LIMIT_S)


def test_etcdctl_waits_for_our_lock(client: quorate.Client, address: str) -> None:
    with (
        client.lock("ours") as lock,
        running_etcdctl([address], "lock", "quorate/locks/ours", "echo", "it is mine") as other,
    ):
        while not lock.waiters():
            assert other.poll() is None
        assert lock.held and len(lock.holders()) == 1
        lock.release()
        assert line(other) == "it is mine"
        assert other.wait(LIMIT_S) == 0


def test_we_wait_for_the_lock_of_etcdctl(client: quorate.Client, address: str) -> None:
    lock = client.lock("theirs", timeout=LIMIT_S)
    with running_etcdctl([address], "lock", "quorate/locks/theirs") as other:
        assert line(other).startswith("quorate/locks/theirs/")
        with pytest.raises(quorate.NotAcquired):
            lock.acquire(timeout=0)
        with in_threads(lock.acquire):
            while not lock.waiters():
                assert other.poll() is None
            assert len(lock.holders()) == 1
            resign(other)
        assert lock.held


def test_etcdctl_stands_in_our_election(client: quorate.Client, address: str) -> None:
    name = "quorate/elections/common"
    election = client.election("common", value="ours", timeout=LIMIT_S)
    leaders = election.observe()
    with running_etcdctl([address], "elect", "-l", name) as observer:
        with running_etcdctl([address], "elect", name, "theirs") as candidate:
            assert line(candidate).startswith(name) and line(candidate) == "theirs"
            assert (leader := election.leader()) is not None and leader.value == "theirs"
            assert next(leaders) == leader
            assert line(observer).startswith(name) and line(observer) == "theirs"
            with in_threads(election.acquire):
                while not election.waiters():
                    assert candidate.poll() is None
                resign(candidate)
        assert election.held and next(leaders).value == "ours"
        assert line(observer).startswith(name) and line(observer) == "ours"
        with running_etcdctl([address], "elect", name, "theirs again") as candidate:
            while not election.waiters():
                assert candidate.poll() is None
            election.release()
            assert line(candidate).startswith(name) and line(candidate) == "theirs again"
            assert next(leaders).value == "theirs again"
            assert line(observer).startswith(name) and line(observer) == "theirs again"
