"""Tests that the client's locks and elections interoperate with etcdctl, which uses Go's `concurrency` package."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from subprocess import Popen
from typing import Any

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads
from tests.support.etcd.servers import require_etcd, running_etcdctl


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    require_etcd("etcdctl")
    with quorate.Client(address, name="tester") as client:
        yield client


def read_line(process: Popen[Any]) -> str:
    assert process.stdout is not None
    return str(process.stdout.readline().decode().rstrip("\n"))


def resign(process: Popen[Any]) -> None:
    process.send_signal(signal.SIGINT)
    process.wait(TIMEOUT_S)


def test_etcdctl_waits_for_lock_held_by_client(client: quorate.Client, address: str) -> None:
    with (
        client.lock("ours") as lock,
        running_etcdctl([address], "lock", "quorate/locks/ours", "echo", "it is mine") as etcdctl_process,
    ):
        while not lock.waiters():
            assert etcdctl_process.poll() is None
        assert lock.held and len(lock.holders()) == 1
        lock.release()
        assert read_line(etcdctl_process) == "it is mine"
        assert etcdctl_process.wait(TIMEOUT_S) == 0


def test_client_waits_for_lock_held_by_etcdctl(client: quorate.Client, address: str) -> None:
    lock = client.lock("theirs", timeout=TIMEOUT_S)
    with running_etcdctl([address], "lock", "quorate/locks/theirs") as etcdctl_process:
        assert read_line(etcdctl_process).startswith("quorate/locks/theirs/")
        with pytest.raises(quorate.NotAcquired):
            lock.acquire(timeout=0)
        with in_threads(lock.acquire):
            while not lock.waiters():
                assert etcdctl_process.poll() is None
            assert len(lock.holders()) == 1
            resign(etcdctl_process)
        assert lock.held


def test_etcdctl_and_client_campaign_in_same_election(client: quorate.Client, address: str) -> None:
    name = "quorate/elections/common"
    election = client.election("common", value="ours", timeout=TIMEOUT_S)
    leaders = election.observe()
    with running_etcdctl([address], "elect", "-l", name) as observer:
        with running_etcdctl([address], "elect", name, "theirs") as candidate:
            assert read_line(candidate).startswith(name) and read_line(candidate) == "theirs"
            assert (leader := election.leader()) is not None and leader.value == "theirs"
            assert next(leaders) == leader
            assert read_line(observer).startswith(name) and read_line(observer) == "theirs"
            with in_threads(election.acquire):
                while not election.waiters():
                    assert candidate.poll() is None
                resign(candidate)
        assert election.held and next(leaders).value == "ours"
        assert read_line(observer).startswith(name) and read_line(observer) == "ours"
        with running_etcdctl([address], "elect", name, "theirs again") as candidate:
            while not election.waiters():
                assert candidate.poll() is None
            election.release()
            assert read_line(candidate).startswith(name) and read_line(candidate) == "theirs again"
            assert next(leaders).value == "theirs again"
            assert read_line(observer).startswith(name) and read_line(observer) == "theirs again"
