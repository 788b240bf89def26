"""`quorate unlock`."""

from __future__ import annotations

import threading

import pytest

from quorate import Client, Server
from tests.support.cli.runner import ask, in_terminal
from tests.support.e2e.cluster import eventually
from tests.support.etcd.servers import require_etcd, running_etcdctl


def test_the_holder_is_notified_and_keeps_its_other_locks(server: Server) -> None:
    with Client(server.address, name="ann") as client, client.lock("other") as other:
        lock, lost = client.lock("stuck"), threading.Event()
        lock.on_lost(lost.set)
        token = lock.acquire()
        wrong = ask(server.address, "unlock", "stuck", "--token", str(token + 1))
        assert wrong.exit_code == 1 and f"held by ann (token {token})" in wrong.output and lock.holders()
        result = ask(server.address, "unlock", "stuck")
        assert (result.exit_code, result.output) == (0, f"released lock 'stuck', held by ann (token {token})\n")
        assert lost.wait(20) and other.held
        again = ask(server.address, "unlock", "stuck")
        assert again.exit_code == 1 and "is not held" in again.output


def test_a_lock_that_changes_hands_during_the_question_is_not_released(server: Server) -> None:
    with Client(server.address, name="ann") as client:
        with client.lock("moving"):
            terminal = in_terminal(server.address, "unlock", "moving")
            terminal.wait_for("held by ann")
        with client.lock("moving"):
            terminal.type("y\n")
            assert terminal.end() == 1 and "Nothing was released" in terminal.said


def test_one_of_several_holders_needs_a_token(server: Server) -> None:
    with Client(server.address) as client:
        first, second = (client.rwlock("table").read() for _ in range(2))
        first.acquire()
        token = second.acquire()
        assert "several holders" in ask(server.address, "unlock", "table", "--kind", "rwlock").output
        assert ask(server.address, "unlock", "table", "--kind", "rwlock", "--token", str(token)).exit_code == 0
        assert [holder.token for holder in first.holders()] == [first.token]


@pytest.mark.thorough
def test_the_lease_of_an_etcd_holder_is_revoked(server: Server) -> None:
    require_etcd("etcdctl")
    with Client(server.address) as client, running_etcdctl([server.address], "lock", "quorate/locks/go") as holder:
        eventually(client.lock("go").holders, "etcdctl holds the lock")
        assert ask(server.address, "unlock", "go").exit_code == 0
        assert holder.wait(20) != 0


def test_a_zookeeper_url_is_refused(server: Server) -> None:
    result = ask(f"zookeeper://{server.zookeeper}", "unlock", "/lock")
    assert result.exit_code == 2 and "console" in result.output
