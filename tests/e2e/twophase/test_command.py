"""Tests `quorate twophase` on transactions that a killed application has left in real databases."""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import URL, NullPool, create_engine

import quorate
from quorate.client.twophase.decision_log import DecisionLog
from quorate.client.twophase.protocol import Decision, owner_of
from quorate.client.twophase.sql import SqlParticipant
from quorate.twophase import TransactionManager
from tests.support.cli.runner import invoke_cli, run_cli, spawn_cli
from tests.support.databases import PASSWORD, DatabaseServer, run_sql
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually

APPLICATION = """
import os, signal, sys
import quorate
from sqlalchemy import create_engine, text
from quorate.client.twophase.sql import SqlBranch
from quorate.twophase import TransactionManager

address, step, ttl, stock, payments = sys.argv[1:]
original = getattr(SqlBranch, step)

def run_and_die(*arguments):
    original(*arguments)
    os.kill(os.getpid(), signal.SIGKILL)

setattr(SqlBranch, step, run_and_die)
engines = {"stock": create_engine(stock), "payments": create_engine(payments)}
with TransactionManager(quorate.Client(address), "shop", ttl=float(ttl), **engines).begin() as tx:
    for name in ("payments", "stock"):
        tx[name].execute(text("INSERT INTO item VALUES (1)"))
"""


class Operator:
    """Two databases, and the commands for them."""

    def __init__(self, address: str, urls: dict[str, URL]) -> None:
        self.address, self.urls = address, urls

    def crash_after_first(self, step: str, ttl_s: float = 600) -> None:
        urls = [url.render_as_string(hide_password=False) for url in self.urls.values()]
        command = [sys.executable, "-c", APPLICATION, self.address, step, str(ttl_s), *urls]
        assert subprocess.run(command, timeout=scaled(60), check=False).returncode == -signal.SIGKILL

    def options(self, **urls: URL) -> list[str]:
        return [f"-p{name}={url.render_as_string(hide_password=False)}" for name, url in (urls or self.urls).items()]

    def run(self, command: str, exit_code: int = 0, **urls: URL) -> str:
        result = invoke_cli(self.address, "twophase", *command.split(), *self.options(**urls))
        assert result.exit_code == exit_code and PASSWORD not in result.output, (result.output, result.exception)
        return result.stdout if "--json" in command else result.output

    def in_doubt(self) -> Any:
        (transaction,) = json.loads(self.run("list shop --json", 1))["transactions"]
        return transaction

    def counts(self, table: str = "item") -> list[int]:
        return [run_sql(url, f"SELECT COUNT(*) FROM {table}")[0][0] for url in self.urls.values()]


@pytest.fixture
def operator(postgresql: DatabaseServer, mariadb: DatabaseServer) -> Iterator[Operator]:
    urls = {"stock": postgresql.create_database(), "payments": mariadb.create_database()}
    for url in urls.values():
        migration = invoke_cli("", "twophase", "sql", url.get_backend_name()).output
        run_sql(url, *migration.splitlines(), "CREATE TABLE item (id int)")
    with quorate.Server() as server:
        yield Operator(server.address, urls)


def test_decided_transaction_is_listed_and_recovered(operator: Operator) -> None:
    operator.crash_after_first("commit")
    found = operator.in_doubt()
    assert (found["reason"], found["prepared"], found["committed"]) == ("committing", ["stock"], ["payments"])
    assert "No transaction" in operator.run("list shop --older-than 3600")
    assert "must commit everywhere" in operator.run(f"resolve shop {found['id']} rollback", 1)
    stock, payments = operator.urls.values()
    operator.run("recover shop", 69, stock=stock.set(drivername="postgresql+asyncpg"), payments=payments.set(port=1))
    assert operator.counts() == [1, 1], "one unreachable database must not stop the recovery of the other"
    assert "No transaction" in operator.run("recover shop")

    assert "no transaction manager named 'shpo'" in operator.run("list shpo", 78)
    assert "payments: it was not checked" in operator.run("list shop", 78, stock=stock)
    assert "wrong database" in operator.run("recover shop", 78, stock=payments, payments=stock)
    operator.run("resolve shop ID commit", 78, stock=payments, payments=stock)
    operator.run("list shop", 69, stock=stock, payments=payments.set(port=1))
    for bad in ("postgresql://u:{}@h/d?a=b", "a=postgresql://u:{}", "a=postgresql+psycopg://u:x@{}@h", "a=x://u:{}@h"):
        operator.run(f"list shop -p {bad.format(PASSWORD)}", 2)


def test_undecided_transaction_can_only_be_rolled_back(operator: Operator) -> None:
    operator.crash_after_first("prepare")
    found = operator.in_doubt()
    assert found["reason"] == "undecided" and found["owner"]
    assert "could break atomicity" in operator.run(f"resolve shop {found['id']} commit", 1)
    operator.run(f"resolve shop {found['id']} forget", 1)
    operator.run(f"resolve shop {found['id']} rollback")
    assert "No transaction" in operator.run("list shop") and operator.counts() == [0, 0]


@pytest.mark.parametrize(("command", "survey"), [("resolve shop {} rollback", 1), ("list shop", 2)])
def test_transaction_that_commits_during_a_command_is_not_reported_as_aborted(
    operator: Operator, monkeypatch: pytest.MonkeyPatch, command: str, survey: int
) -> None:
    operator.crash_after_first("commit")
    transaction, calls, list_committed = operator.in_doubt()["id"], itertools.count(1), SqlParticipant.list_committed

    def recover_first(participant: SqlParticipant, prefix: str) -> object:
        """Finish the transaction and delete its record, after the command's last survey has seen a branch."""
        if next(calls) == 2 * survey - 1:
            with quorate.Client(operator.address) as client:
                client.delete(f"quorate/twophase/shop/owners/{owner_of(transaction)}")
            assert run_cli(operator.address, "twophase", "recover", "shop", *operator.options()).returncode == 0
        return list_committed(participant, prefix)

    monkeypatch.setattr(SqlParticipant, "list_committed", recover_first)
    monkeypatch.setattr("quorate.client.twophase.manager.CALL_TIMEOUT_S", scaled(120))  # It includes the recovery.
    output = operator.run(command.format(transaction), 0 if command == "list shop" else 1)
    assert "in doubt" in output and operator.counts() == operator.counts("quorate_twophase") == [1, 1]


def test_rollback_that_the_owner_overtakes_is_refused(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    """The owner commits and deletes its record after the survey, so the command can still write an abort record."""
    is_prepared, may_decide = threading.Event(), threading.Event()
    try_commit, try_abort = DecisionLog.try_commit, DecisionLog.try_abort

    async def commit_late(log: DecisionLog, *arguments: Any) -> Decision:
        is_prepared.set()
        await asyncio.to_thread(may_decide.wait, scaled(60))
        return await try_commit(log, *arguments)

    async def abort_late(log: DecisionLog, transaction: str) -> Decision:
        may_decide.set()
        await asyncio.to_thread(
            eventually, lambda: not owner.is_alive() and operator.counts("quorate_twophase") == [1, 1], "cleanup"
        )
        return await try_abort(log, transaction)

    def insert() -> None:
        with manager.begin() as tx:
            for name in operator.urls:
                tx[name].exec_driver_sql("INSERT INTO item VALUES (1)")

    monkeypatch.setattr(DecisionLog, "try_commit", commit_late)
    monkeypatch.setattr(DecisionLog, "try_abort", abort_late)
    engines: dict[str, Any] = {name: create_engine(url, poolclass=NullPool) for name, url in operator.urls.items()}
    with (
        quorate.Client(operator.address) as client,
        TransactionManager(client, "shop", timeout=600, ttl=600, **engines) as manager,
    ):
        (owner := threading.Thread(target=insert)).start()
        assert is_prepared.wait(scaled(60))
        assert "no branch" in operator.run(f"resolve shop {operator.in_doubt()['id']} rollback", 1)
    assert operator.counts() == [1, 1]


def test_watch_recovers_until_ctrl_c(operator: Operator) -> None:
    operator.crash_after_first("prepare", ttl_s=2)
    with spawn_cli(operator.address, "twophase", "recover", "shop", "--watch", *operator.options()) as process:
        assert process.stderr is not None
        assert any(b"recovery rolled back" in line for line in process.stderr)
        process.send_signal(signal.SIGINT)
        assert b"Traceback" not in process.stderr.read()
    operator.run("list shop")


def test_record_of_a_lost_branch_stays_until_it_is_forgotten(operator: Operator) -> None:
    operator.crash_after_first("commit")
    transaction = operator.in_doubt()["id"]
    run_sql(operator.urls["stock"], f"ROLLBACK PREPARED '{transaction}.stock'")
    assert "missing_branch" in operator.run("recover shop", 1)
    operator.run(f"resolve shop {transaction} forget")
    operator.run("recover shop")
    assert operator.counts("quorate_twophase") == [1, 1]


def test_cluster_that_has_lost_a_decision_leaves_it_to_the_operator(operator: Operator, tmp_path: Path) -> None:
    original, survivor = tmp_path / "original", tmp_path / "survivor"
    with quorate.Server(original) as server:
        operator.address = server.address
        operator.crash_after_first("close")
    shutil.copytree(original, survivor)
    with quorate.Server(original) as server:
        operator.address = server.address
        operator.crash_after_first("commit")
    assert invoke_cli("", "recover", "--data", str(survivor), "--yes").exit_code == 0
    with quorate.Server(survivor) as server:
        operator.address = server.address
        assert "other_log" in operator.run("recover shop", 1)
        transaction = operator.in_doubt()["id"]
        operator.run(f"resolve shop {transaction} rollback", 1)
        operator.run(f"resolve shop {transaction} commit")
        operator.run("list shop")
    assert operator.counts() == [2, 2]
