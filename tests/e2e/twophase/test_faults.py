"""Kills and pauses applications, databases and nodes during concurrent transfers, and checks every transaction.

Each fault has its own application process, which stops itself at the fault's step. The test injects the fault only
after it has seen that, so a step that is never reached fails the test. The other applications keep running.

An operator's commands and the backlog follow after the outages, because an outage would excuse any failed command.
"""

from __future__ import annotations

import enum
import os
import random
import signal
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import product
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import pytest
from sqlalchemy import NullPool, create_engine

import quorate
from quorate.client.twophase.decision_log import PAGE_KEYS
from quorate.client.twophase.runtime import INTERVAL_S
from quorate.twophase import TransactionManager
from tests.support.databases import BINARY_LOG, MariaDbServer, MySqlServer, PostgreSqlServer
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually, pause
from tests.support.e2e.transfer_app import ACKNOWLEDGED, IN_FLIGHT, NAME, STEPS, TTL_S, Workload
from tests.support.etcd.servers import Etcd, EtcdApiCluster, Quorate
from tests.support.two_phase_commit.bank import STATEMENT_TIMEOUT_S, TIMEOUT_S, Bank
from tests.support.two_phase_commit.operator_commands import COMMANDS, Operator

pytestmark = pytest.mark.processes

CONCURRENT_FAULTS = 4
CLEANUP_S = 2.5 * INTERVAL_S
"""Long enough for a round of recovery and then one of cleanup."""
POSTGRESQL_FIRST, MYSQL_FIRST = TRANSFERS = ("postgresql", "mysql"), ("mysql", "postgresql")
ONLY_POSTGRESQL, ONLY_MYSQL = ("postgresql",), ("mysql",)
OUTAGE_LOCK = threading.RLock()
"""Allows one outage at a time."""


class Action(enum.Enum):
    KILL = "SIGKILL of the application"
    PAUSE = "SIGSTOP of the application for up to 1.5 leases"
    EXPIRE = "SIGSTOP of the application until its lease, branches and records are gone"
    KILL_POSTGRESQL = "SIGKILL of PostgreSQL"
    KILL_MYSQL = "SIGKILL of MariaDB or MySQL"
    KILL_LEADER = "SIGKILL of the leader"
    KILL_NODES = "SIGKILL of all nodes"
    FAIL_OVER = "failover after the primary has outlived its standby by more than the statement timeout"
    RESTART_AND_FAIL_OVER = "failover after the primary has restarted without its standby"
    OPERATE_STOPPED = "all commands of an operator while the owner is stopped, but keeps its lease"
    OPERATE_RESUMING = "one command of an operator, during which the stopped owner continues"
    OPERATE_RUNNING = "all commands of an operator while the owner runs at full speed"


KILLED_DATABASES = {Action.KILL_POSTGRESQL: "postgresql", Action.KILL_MYSQL: "mysql"}
FAILOVERS = Action.FAIL_OVER, Action.RESTART_AND_FAIL_OVER
OPERATIONS = Action.OPERATE_STOPPED, Action.OPERATE_RESUMING, Action.OPERATE_RUNNING


class Fault(NamedTuple):
    action: Action
    step: str | None
    is_async: bool
    route: tuple[str, ...]
    commands: Sequence[str] = COMMANDS


def random_fault(action: Action, step: str | None, route: tuple[str, ...] = ()) -> Fault:
    return Fault(action, step, random.random() < 0.5, route or random.choice(TRANSFERS))


def application_faults() -> list[Fault]:
    cases = product([Action.KILL, Action.PAUSE, Action.EXPIRE], STEPS, TRANSFERS)
    return [random_fault(*case) for case in cases]


def server_faults() -> list[Fault]:
    database_steps = "end", "prepare", "commit", "recovery commit", "list markers"
    log_steps = IN_FLIGHT, "commit record", "delete records", ACKNOWLEDGED
    cases = [
        *product(
            [Action.KILL_POSTGRESQL, *FAILOVERS], [*log_steps, *(f"postgresql {step}" for step in database_steps)]
        ),
        *product([Action.KILL_MYSQL], [*log_steps, *(f"mysql {step}" for step in database_steps)]),
        *product([Action.KILL_LEADER, Action.KILL_NODES], [*log_steps, "mysql prepare", "abort record"]),
    ]
    return [random_fault(*case) for case in cases] + [
        Fault(each, "commit record", *how) for each in FAILOVERS for how in product((False, True), TRANSFERS)
    ]


def single_branch_faults() -> list[Fault]:
    """Return faults in transactions with one database. Only MariaDB's have a step between prepare and commit."""
    actions = Action.KILL, Action.PAUSE, Action.EXPIRE
    postgresql_steps = "postgresql end", "postgresql commit", ACKNOWLEDGED
    mysql_steps = "mysql end", "mysql prepare", "mysql commit", ACKNOWLEDGED
    cases = [
        *product([*actions, Action.KILL_POSTGRESQL, *FAILOVERS], postgresql_steps, [ONLY_POSTGRESQL]),
        *product([*actions, *[Action.KILL_MYSQL] * 3], mysql_steps, [ONLY_MYSQL]),
    ]
    return [random_fault(*case) for case in cases]


def operator_faults() -> list[Fault]:
    steps_in_doubt = (
        "postgresql prepare",
        "mysql prepare",
        IN_FLIGHT,
        "commit record",
        "postgresql commit",
        "mysql commit",
    )
    return [
        *(random_fault(Action.OPERATE_STOPPED, step) for step in STEPS),
        Fault(Action.OPERATE_STOPPED, "mysql prepare", False, ONLY_MYSQL, ["rollback", "list", "recover"]),
        Fault(Action.OPERATE_RESUMING, "mysql prepare", True, ONLY_MYSQL, ["rollback"]),
        *(
            random_fault(Action.OPERATE_RESUMING, step)._replace(commands=[command])
            for step, command in product(steps_in_doubt, [*COMMANDS, "rollback", "rollback"])
        ),
        *(random_fault(Action.OPERATE_RUNNING, None, route) for route in (*TRANSFERS, ONLY_MYSQL)),
    ]


SHORT_APPLICATION_FAULTS = [
    Fault(Action.EXPIRE, "mysql prepare", False, POSTGRESQL_FIRST),
    Fault(Action.EXPIRE, IN_FLIGHT, True, MYSQL_FIRST),
    Fault(Action.KILL, "postgresql prepare", True, POSTGRESQL_FIRST),
    Fault(Action.KILL, "postgresql commit", False, POSTGRESQL_FIRST),
    Fault(Action.KILL, "mysql commit", True, MYSQL_FIRST),
    Fault(Action.KILL, "postgresql recovery commit", False, MYSQL_FIRST),
    Fault(Action.KILL, "delete records", True, POSTGRESQL_FIRST),
    Fault(Action.PAUSE, "abort record", False, MYSQL_FIRST),
]
SHORT_SERVER_FAULTS = [
    Fault(Action.KILL_POSTGRESQL, "commit record", True, MYSQL_FIRST),
    Fault(Action.KILL_MYSQL, "commit record", False, POSTGRESQL_FIRST),
    Fault(Action.KILL_LEADER, IN_FLIGHT, False, MYSQL_FIRST),
    Fault(Action.KILL_POSTGRESQL, ACKNOWLEDGED, False, ONLY_POSTGRESQL),
    Fault(Action.KILL_MYSQL, ACKNOWLEDGED, False, ONLY_MYSQL),
    Fault(Action.KILL_MYSQL, "mysql prepare", True, ONLY_MYSQL),
    Fault(Action.FAIL_OVER, "commit record", False, MYSQL_FIRST),
    Fault(Action.RESTART_AND_FAIL_OVER, "commit record", True, MYSQL_FIRST),
]
SHORT_OPERATOR_FAULTS = [
    Fault(
        Action.OPERATE_STOPPED, "postgresql prepare", False, POSTGRESQL_FIRST, ["list", "forget", "commit", "rollback"]
    ),
    Fault(Action.OPERATE_STOPPED, "mysql commit", True, MYSQL_FIRST, ["rollback", "forget", "commit", "recover"]),
    Fault(Action.OPERATE_STOPPED, "mysql prepare", False, ONLY_MYSQL, ["rollback", "list"]),
    Fault(Action.OPERATE_RESUMING, "mysql prepare", False, POSTGRESQL_FIRST, ["rollback"]),
    Fault(Action.OPERATE_RUNNING, None, True, MYSQL_FIRST),
]


def inject(bank: Bank, fault: Fault) -> Action:
    """Kill or pause an application, or cause an outage, at the fault's step."""
    workload = Workload([fault.route], fault.is_async, fault.step)
    with ExitStack() as processes:
        with ExitStack() as outage_lock:
            if killed := KILLED_DATABASES.get(fault.action):
                outage_lock.enter_context(OUTAGE_LOCK)  # The server must keep its pid until the application stops it.
                bank.servers[killed].list_prepared()  # This fails if the server has crashed by itself.
                workload = workload._replace(server_pid=bank.servers[killed].pid)
            app = processes.enter_context(bank.run_application(workload))
            app.wait_until_stopped()
            if fault.action is Action.KILL:
                os.kill(app.pid, signal.SIGKILL)
                return fault.action
            if fault.action is Action.PAUSE:
                pause(random.uniform(0, 1.5 * TTL_S))
            elif fault.action is Action.EXPIRE:
                app.wait_until(lambda: bank.is_recovered(app.journal.read("owner")), "is recovered")
            else:
                with OUTAGE_LOCK, outage(bank, fault.action):
                    os.kill(app.pid, signal.SIGCONT)
                    pause(0.3)
        os.kill(app.pid, signal.SIGCONT)
        app.commit_and_close()
    return fault.action


@contextmanager
def outage(bank: Bank, action: Action) -> Iterator[None]:
    if action in KILLED_DATABASES:
        server = bank.servers[KILLED_DATABASES[action]]
        server.kill()
        yield
        server.start()
    elif action in FAILOVERS:
        # Both the timeout and a restart make commits visible that the standby lacks. Cleanup must not trust them.
        bank.standby.kill()
        yield
        if action is Action.RESTART_AND_FAIL_OVER:
            bank.primary.kill()
            bank.primary.start()
        pause(STATEMENT_TIMEOUT_S + CLEANUP_S)
        bank.fail_over()
    else:
        assert isinstance(bank.log, Quorate)
        cluster = bank.log.cluster
        nodes = [cluster.leader()] if action is Action.KILL_LEADER else cluster.nodes
        for node in nodes:
            assert node.is_running(), node.log_text()
            node.kill()
        yield
        for node in nodes:
            cluster.start_node(node)
        cluster.wait_ready()


def operate(bank: Bank, fault: Fault) -> Action:
    """Run an operator's commands against an owner whose transactions no other manager recovers."""
    workload = Workload([fault.route], fault.is_async, fault.step, name=uuid4().hex, ttl_s=TIMEOUT_S, pause_s=0.02)
    with bank.run_application(workload) as app:
        if fault.action is Action.OPERATE_RUNNING:
            app.wait_for_commit()
        else:
            app.wait_until_stopped()
        operator = Operator(bank, app)
        for command in random.sample(COMMANDS, len(COMMANDS)) if fault.commands is COMMANDS else fault.commands:
            operator.run(command, resumes=fault.action is Action.OPERATE_RESUMING)
        os.kill(app.pid, signal.SIGCONT)
        app.commit_and_close()
        assert operator.run("recover").exit_code == 0
        assert bank.leftovers(app.journal.read("owner")) == []
    return fault.action


def build_and_clear_backlog(bank: Bank, factor: int) -> None:
    """Block the cleanup of two busy applications, and give each `factor` times the usual backlog of both.

    Most decisions are copies, because real ones would take minutes to accumulate. One application is then killed,
    and leaves its backlog to `quorate twophase recover`. The other cleans up by itself.
    """
    workload = Workload([POSTGRESQL_FIRST], name="backlog", ttl_s=TIMEOUT_S, callers=4, pause_s=0)
    with bank.run_application(workload) as survivor, bank.run_application(workload) as victim:
        survivor.wait_for_commit()
        victim.wait_for_commit()
        usual = 0
        for _ in range(15):
            pause(INTERVAL_S / 10)
            usual = max(usual, len(bank.list_keys("commits")))
        backlog = max(factor * usual, 3 * PAGE_KEYS)
        print(f"a backlog of 2 x {backlog} decisions; the usual peak is {usual}")
        for app in survivor, victim:
            app.journal.path.with_suffix(".blocked").touch()
        for app in survivor, victim:
            bank.add_completed(app, backlog)
        operator, (dead,) = Operator(bank, survivor), victim.journal.read("owner")
        os.kill(victim.pid, signal.SIGKILL)
        bank.client.delete(f"quorate/twophase/{workload.name}/owners/{dead}")  # Like the end of its lease.
        operator.run("list")
        survivor.wait_until(lambda: dead not in " ".join(bank.list_prepared()), "recovers despite the backlog")
        assert len(bank.list_keys("commits")) >= 2 * backlog
        operator.run("recover")
        assert bank.leftovers({dead}) == []
        kept = {*bank.list_keys("commits")}
        assert len(kept) >= backlog, "only a live owner may delete its decisions"
        survivor.journal.path.with_suffix(".blocked").unlink()
        survivor.wait_until(lambda: kept.isdisjoint(bank.list_keys("commits")), "deletes its backlog")
        survivor.commit_and_close()
        assert bank.leftovers(survivor.journal.read("owner")) == []


def run_faults(
    directory: Path, log: EtcdApiCluster, mysql: MariaDbServer, faults: Sequence[Fault], backlog_factor: int = 0
) -> int:
    """Inject the faults, check the result, and return how many have fired."""
    reconnect_quickly = "--wal_retrieve_retry_interval=100ms"
    with (
        PostgreSqlServer(reconnect_quickly) as primary,
        PostgreSqlServer(reconnect_quickly, standby_of=primary) as standby,
        mysql,
        quorate.Client(log.endpoints) as client,
    ):
        bank = Bank(directory, log, client, (primary, standby), mysql)
        mixed = Workload([POSTGRESQL_FIRST, ONLY_POSTGRESQL, ONLY_MYSQL])
        with bank.run_application(mixed) as survivor, ThreadPoolExecutor(CONCURRENT_FAULTS) as pool:
            fired = Counter(pool.map(partial(inject, bank), [each for each in faults if each.action not in OPERATIONS]))
            fired.update(pool.map(partial(operate, bank), [each for each in faults if each.action in OPERATIONS]))
            survivor.commit_and_close()
        print(f"{fired.total()} faults:", *(f"{fired[action]:4} {action.value}" for action in Action), sep="\n")
        engines = {name: create_engine(url, poolclass=NullPool) for name, url in bank.urls.items()}
        owners = bank.events("owner")
        with (
            TransactionManager(client, NAME, timeout=TIMEOUT_S, ttl=TTL_S, tolerate_outage=False, **engines),
            suppress(AssertionError),
        ):
            eventually(lambda: not bank.leftovers(owners), "cleanup", TIMEOUT_S)
        if backlog_factor:
            build_and_clear_backlog(bank, backlog_factor)
        bank.check_transactions()
        with suppress(AssertionError):  # The assertion below lists the leftovers.
            eventually(lambda: not bank.leftovers(), "the last lease ends")
        assert bank.leftovers() == []
    return fired.total()


def test_transfers_stay_atomic_on_quorate(tmp_path: Path) -> None:
    faults = SHORT_APPLICATION_FAULTS + SHORT_SERVER_FAULTS + SHORT_OPERATOR_FAULTS
    with Quorate(tmp_path, nodes=3) as log:
        run_faults(tmp_path, log, MariaDbServer(*BINARY_LOG), faults, backlog_factor=10)


@pytest.mark.needs("etcd")
def test_transfers_stay_atomic_on_etcd(tmp_path: Path) -> None:
    with Etcd(tmp_path) as log:
        run_faults(tmp_path, log, MariaDbServer(), SHORT_APPLICATION_FAULTS)


@pytest.mark.soak
@pytest.mark.timeout(scaled(3600))
def test_transfers_stay_atomic_with_faults_at_every_step(tmp_path: Path) -> None:
    faults = application_faults() + server_faults() + single_branch_faults() + operator_faults()
    random.shuffle(faults)
    with Quorate(tmp_path, nodes=3) as log:
        assert run_faults(tmp_path, log, MariaDbServer(*BINARY_LOG), faults, backlog_factor=100) >= 300


@pytest.mark.soak
@pytest.mark.timeout(scaled(1800))
def test_transfers_stay_atomic_with_mysql(tmp_path: Path) -> None:
    faults = [fault for fault in application_faults() if str(fault.step).startswith("mysql")]
    faults = random.sample(faults, 50) + SHORT_APPLICATION_FAULTS
    faults += [fault for fault in SHORT_OPERATOR_FAULTS if fault.route != ONLY_MYSQL]  # MySQL skips that prepare.
    faults += [fault for fault in server_faults() if fault.action is Action.KILL_MYSQL]
    faults += [random_fault(Action.KILL_MYSQL, step, ONLY_MYSQL) for step in ("mysql end", ACKNOWLEDGED)]
    with Quorate(tmp_path, nodes=3) as log:
        run_faults(tmp_path, log, MySqlServer(), random.sample(faults, len(faults)))
