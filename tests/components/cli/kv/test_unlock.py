"""Tests for `quorate unlock`, which forcibly releases a lock."""

from __future__ import annotations

import threading

import pytest

from quorate import Client, Server
from tests.support.cli.runner import invoke_cli, spawn_in_terminal
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.etcd.servers import require_etcd, running_etcdctl


def test_the_holder_is_notified_and_keeps_its_other_locks(server: Server) -> None:
    with Client(server.address, name="ann") as client, client.lock("other") as other:
        lock, lost = client.lock("stuck"), threading.Event()
        lock.on_lost(lost.set)
        token = lock.acquire()
        wrong_token = invoke_cli(server.address, "unlock", "stuck", "--fencing-token", str(token + 1))
        assert wrong_token.exit_code == 1 and f"held by ann (token {token})" in wrong_token.output and lock.holders()
        result = invoke_cli(server.address, "unlock", "stuck")
        assert (result.exit_code, result.output) == (0, f"released lock 'stuck', held by ann (token {token})\n")
        assert lost.wait(scaled(20)) and other.held
        repeated = invoke_cli(server.address, "unlock", "stuck")
        assert repeated.exit_code == 1 and "is not held" in repeated.output


@pytest.mark.integration
def test_lock_reacquired_during_confirmation_is_not_released(server: Server) -> None:
    with Client(server.address, name="ann") as client:
        with client.lock("moving"):
            terminal = spawn_in_terminal(server.address, "unlock", "moving")
            terminal.wait_for("held by ann")
        with client.lock("moving"):
            terminal.type("y\n")
            assert terminal.wait() == 1 and "Nothing was released" in terminal.output


def test_one_of_several_holders_needs_a_token(server: Server) -> None:
    with Client(server.address) as client:
        first, second = (client.rwlock("table").read() for _ in range(2))
        first.acquire()
        token = second.acquire()
        assert "several holders" in invoke_cli(server.address, "unlock", "table", "--kind", "rwlock").output
        assert (
            invoke_cli(server.address, "unlock", "table", "--kind", "rwlock", "--fencing-token", str(token)).exit_code
            == 0
        )
        assert [holder.token for holder in first.holders()] == [first.token]


@pytest.mark.integration
def test_the_lease_of_an_etcd_holder_is_revoked(server: Server) -> None:
    require_etcd("etcdctl")
    with Client(server.address) as client, running_etcdctl([server.address], "lock", "quorate/locks/go") as holder:
        eventually(client.lock("go").holders, "etcdctl holds the lock")
        assert invoke_cli(server.address, "unlock", "go").exit_code == 0
        assert holder.wait(scaled(20)) != 0


def test_zookeeper_url_is_rejected(server: Server) -> None:
    result = invoke_cli(f"zookeeper://{server.zookeeper}", "unlock", "/lock")
    assert result.exit_code == 2 and "console" in result.output
