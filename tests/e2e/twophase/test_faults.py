"""Kills and pauses applications, databases and nodes during concurrent transfers, and checks every transaction.

Each fault has its own application process, which stops itself at the fault's step. The test injects the fault only
after it has seen that, so a step that is never reached fails the test. The other applications keep running.
"""

from __future__ import annotations

import enum
import multiprocessing
import os
import random
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.exc import DBAPIError

import quorate
from quorate.twophase import Outcome, TransactionManager, create_table
from tests.support.databases import DatabaseServer, MariaDbServer, MySqlServer, PostgreSqlServer, run_sql
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually, pause
from tests.support.e2e.transfer_app import ACCOUNTS, AMOUNTS, IN_FLIGHT, NAME, STEPS, TTL_S, TransferApp
from tests.support.etcd.servers import Etcd, EtcdApiCluster, Quorate
from tests.support.process_state import has_exited, process_state

pytestmark = pytest.mark.processes

CONCURRENT_FAULTS = 4
TIMEOUT_S = scaled(120)
PROCESSES = multiprocessing.get_context("forkserver")
PRELOADED_MODULES = [
    *(TransferApp.__module__, "pytest", "quorate.client.twophase.sql"),
    *("sqlalchemy.dialects.mysql", "sqlalchemy.dialects.postgresql", "aiomysql", "asyncmy", "asyncpg", "psycopg"),
]


class Action(enum.Enum):
    KILL = "SIGKILL of the application"
    PAUSE = "SIGSTOP of the application for up to 1.5 leases"
    EXPIRE = "SIGSTOP of the application until its lease, branches and records are gone"
    KILL_POSTGRESQL = "SIGKILL of PostgreSQL"
    KILL_MYSQL = "SIGKILL of MariaDB or MySQL"
    KILL_LEADER = "SIGKILL of the leader"
    KILL_NODES = "SIGKILL of all nodes"


class Fault(NamedTuple):
    action: Action
    step: str
    is_async: bool
    first_database: str


def application_faults() -> list[Fault]:
    actions = Action.KILL, Action.PAUSE, Action.EXPIRE
    return [Fault(*each) for each in product(actions, STEPS, (False, True), AMOUNTS)]


def server_faults() -> list[Fault]:
    database_steps = "end", "prepare", "commit", "recovery commit", "list markers"
    log_steps = IN_FLIGHT, "commit record", "delete records"
    cases = [
        *product([Action.KILL_POSTGRESQL], [*log_steps, *(f"postgresql {step}" for step in database_steps)]),
        *product([Action.KILL_MYSQL], [*log_steps, *(f"mysql {step}" for step in database_steps)]),
        *product([Action.KILL_LEADER, Action.KILL_NODES], [*log_steps, "mysql prepare", "abort record"]),
    ]
    return [Fault(*case, random.random() < 0.5, random.choice([*AMOUNTS])) for case in cases]


SHORT_APPLICATION_FAULTS = [
    Fault(Action.EXPIRE, "mysql prepare", False, "postgresql"),
    Fault(Action.EXPIRE, IN_FLIGHT, True, "mysql"),
    Fault(Action.KILL, "postgresql prepare", True, "postgresql"),
    Fault(Action.KILL, "postgresql commit", False, "postgresql"),
    Fault(Action.KILL, "mysql commit", True, "mysql"),
    Fault(Action.KILL, "postgresql recovery commit", False, "mysql"),
    Fault(Action.KILL, "delete records", True, "postgresql"),
    Fault(Action.PAUSE, "abort record", False, "mysql"),
]
SHORT_SERVER_FAULTS = [
    Fault(Action.KILL_POSTGRESQL, "commit record", True, "mysql"),
    Fault(Action.KILL_MYSQL, "commit record", False, "postgresql"),
    Fault(Action.KILL_LEADER, IN_FLIGHT, False, "mysql"),
]


def read_events(journal: Path, event: str) -> set[str]:
    complete_lines = journal.read_text().split("\n")[:-1]
    return {subject for kind, subject in map(str.split, complete_lines) if kind == event}


class Application(NamedTuple):
    pid: int
    journal: Path

    def wait_until(self, check: Callable[[], object], description: str) -> None:
        eventually(lambda: has_exited(self.pid) or check(), f"{self.journal} {description}", TIMEOUT_S)
        assert not has_exited(self.pid), f"{self.journal} has crashed: see the captured stderr"

    def commit_and_close(self) -> None:
        """Check that the application can still commit a new transaction, and that it ends without an error."""
        earlier = read_events(self.journal, "began")
        self.wait_until(lambda: read_events(self.journal, Outcome.COMMITTED) - earlier, "commits again")
        self.journal.with_suffix(".close").touch()
        eventually(lambda: has_exited(self.pid), f"{self.journal} exits", TIMEOUT_S)
        assert read_events(self.journal, "closed"), f"{self.journal} has crashed: see the captured stderr"


class Bank:
    """Two databases with accounts, a cluster, and the journals of all applications that have used them."""

    def __init__(
        self, directory: Path, log: EtcdApiCluster, client: quorate.Client, servers: dict[str, DatabaseServer]
    ) -> None:
        self.directory, self.log, self.client, self.servers = directory, log, client, servers
        self.urls = {name: server.create_database() for name, server in servers.items()}
        self._starting = threading.Lock()
        self._restarting = threading.Lock()
        for url in self.urls.values():
            create_table(create_engine(url, poolclass=NullPool))
            run_sql(
                url,
                "CREATE TABLE transfer (id varchar(64) PRIMARY KEY)",
                "CREATE TABLE account (id int PRIMARY KEY, balance int)",
                "INSERT INTO account VALUES " + ", ".join(f"({number}, 0)" for number in range(ACCOUNTS)),
            )

    @contextmanager
    def run_application(self, step: str | None, is_async: bool, first_database: str) -> Iterator[Application]:
        journal = self.directory / f"{step or 'survivor'} {uuid4().hex[:8]}.journal".replace(" ", "-")
        journal.touch()
        app = TransferApp(self.log.endpoints, {first_database: self.urls[first_database]} | self.urls, journal, step)
        process = PROCESSES.Process(target=app.run, args=(is_async,), daemon=True)
        with self._starting:  # Starting a process polls all others, which is not thread-safe.
            process.start()
        try:
            assert process.pid is not None
            yield Application(process.pid, journal)
        finally:
            with self._starting:
                process.kill()
                process.join()

    def inject(self, fault: Fault) -> Action:
        with self.run_application(fault.step, fault.is_async, fault.first_database) as app:
            app.wait_until(lambda: process_state(app.pid) == "T", f"reaches {fault}")
            if fault.action is Action.KILL:
                os.kill(app.pid, signal.SIGKILL)
                return fault.action
            if fault.action is Action.PAUSE:
                pause(random.uniform(0, 1.5 * TTL_S))
            elif fault.action is Action.EXPIRE:
                app.wait_until(lambda: self._is_recovered(read_events(app.journal, "owner")), "is recovered")
            else:
                with self._restarting, self._outage(fault.action):
                    os.kill(app.pid, signal.SIGCONT)
                    pause(0.3)
            os.kill(app.pid, signal.SIGCONT)
            app.commit_and_close()
        return fault.action

    @contextmanager
    def _outage(self, action: Action) -> Iterator[None]:
        if action in (Action.KILL_POSTGRESQL, Action.KILL_MYSQL):
            server = self.servers["mysql" if action is Action.KILL_MYSQL else "postgresql"]
            server.list_prepared()  # This fails if the server has crashed by itself.
            server.kill()
            yield
            server.start()
        else:
            assert isinstance(self.log, Quorate)
            cluster = self.log.cluster
            nodes = [cluster.leader()] if action is Action.KILL_LEADER else cluster.nodes
            for node in nodes:
                assert node.is_running(), node.log_text()
                node.kill()
            yield
            for node in nodes:
                cluster.start_node(node)
            cluster.wait_ready()

    def _keys_and_branches(self) -> Iterator[str]:
        for kind in ("owners", "commits", "aborts"):
            yield from (entry.key for entry in self.client.scan(f"quorate/twophase/{NAME}/{kind}/"))
        for server in self.servers.values():
            yield from server.list_prepared()

    def _is_recovered(self, owners: set[str]) -> bool:
        with suppress(quorate.Unavailable, DBAPIError):  # Another fault has killed a server.
            return not any(owner in item for item in self._keys_and_branches() for owner in owners)
        return False

    def query(self, name: str, statement: str) -> set[str]:
        return {value for (value,) in run_sql(self.urls[name], statement)}

    def leftovers(self) -> list[str]:
        markers = [self.query(name, "SELECT id FROM quorate_twophase WHERE id <> 'database'") for name in self.urls]
        return [*self._keys_and_branches(), *set().union(*markers)]

    def events(self, event: str) -> set[str]:
        return {each for journal in self.directory.glob("*.journal") for each in read_events(journal, event)}

    def check_transactions(self) -> None:
        debits, credits = (self.query(name, "SELECT id FROM transfer") for name in self.urls)
        assert not debits ^ credits, "partly committed"
        assert not self.events(Outcome.COMMITTED) - debits, "falsely reported as committed"
        assert not self.events(Outcome.ABORTED) & debits, "falsely reported as aborted"
        for name, url in self.urls.items():
            # The locks also reveal a branch that its server no longer lists.
            balances = run_sql(url, "SELECT balance FROM account FOR UPDATE NOWAIT")
            assert sum(balance for (balance,) in balances) == AMOUNTS[name] * len(debits)
        outcomes = ", ".join(f"{len(self.events(outcome))} {outcome}" for outcome in Outcome)
        print(f"{len(self.events('began'))} transactions, {len(debits)} in both databases; reported: {outcomes}")


def run_faults(
    directory: Path, log: EtcdApiCluster, faults: Sequence[Fault], server_type: type[MariaDbServer] = MariaDbServer
) -> int:
    """Inject the faults, check the result, and return how many have fired."""
    PROCESSES.set_forkserver_preload(PRELOADED_MODULES)
    with PostgreSqlServer() as postgresql, server_type() as mysql, quorate.Client(log.endpoints) as client:
        bank = Bank(directory, log, client, {"postgresql": postgresql, "mysql": mysql})
        with bank.run_application(None, False, "postgresql") as survivor, ThreadPoolExecutor(CONCURRENT_FAULTS) as pool:
            fired = Counter(pool.map(bank.inject, faults))
            survivor.commit_and_close()
        print(f"{fired.total()} faults:", *(f"{fired[action]:4} {action.value}" for action in Action), sep="\n")
        engines = {name: create_engine(url, poolclass=NullPool) for name, url in bank.urls.items()}
        owners = bank.events("owner")
        with (
            TransactionManager(client, NAME, timeout=TIMEOUT_S, ttl=TTL_S, tolerate_outage=False, **engines),
            suppress(AssertionError),
        ):
            eventually(lambda: not any(o in item for item in bank.leftovers() for o in owners), "cleanup", TIMEOUT_S)
        bank.check_transactions()
        with suppress(AssertionError):  # The assertion below lists the leftovers.
            eventually(lambda: not bank.leftovers(), "the last lease ends")
        assert bank.leftovers() == []
    return fired.total()


def test_transfers_stay_atomic_on_quorate(tmp_path: Path) -> None:
    with Quorate(tmp_path, nodes=3) as log:
        run_faults(tmp_path, log, SHORT_APPLICATION_FAULTS + SHORT_SERVER_FAULTS)


@pytest.mark.needs("etcd")
def test_transfers_stay_atomic_on_etcd(tmp_path: Path) -> None:
    with Etcd(tmp_path) as log:
        run_faults(tmp_path, log, SHORT_APPLICATION_FAULTS)


@pytest.mark.soak
@pytest.mark.timeout(scaled(3600))
def test_transfers_stay_atomic_with_faults_at_every_step(tmp_path: Path) -> None:
    faults = application_faults() + server_faults()
    with Quorate(tmp_path, nodes=3) as log:
        assert run_faults(tmp_path, log, random.sample(faults, len(faults))) >= 300


@pytest.mark.soak
@pytest.mark.timeout(scaled(1800))
def test_transfers_stay_atomic_with_mysql(tmp_path: Path) -> None:
    faults = [fault for fault in application_faults() if fault.step.startswith("mysql")]
    faults = random.sample(faults, 50) + SHORT_APPLICATION_FAULTS
    faults += [fault for fault in server_faults() if fault.action is Action.KILL_MYSQL]
    with Quorate(tmp_path, nodes=3) as log:
        run_faults(tmp_path, log, random.sample(faults, len(faults)), MySqlServer)
