"""An application that transfers money between two databases, and stops itself at one step of two-phase commit.

It appends the outcomes to a journal, which survives SIGKILL. Each line is an event and a transaction's or owner's id.
It closes once a file with the suffix `.close` appears beside the journal. While there is one with the suffix
`.blocked`, its cleanup fails in MySQL.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import multiprocessing
import os
import random
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from sqlalchemy import URL, create_engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from quorate import AsyncClient, Client, OutcomeUnknown, Refused, Unavailable
from quorate.client.twophase import runtime
from quorate.client.twophase.decision_log import DecisionLog
from quorate.client.twophase.dialects import MySql, PostgreSql
from quorate.client.twophase.protocol import XID, Decision
from quorate.twophase import AsyncTransactionManager, Outcome, TransactionManager
from tests.support.deadlines import scaled

NAME: Final = "bank"
ACCOUNTS: Final = 50
AMOUNTS: Final = {"postgresql": -1, "mysql": 1}
ASYNC_DRIVERS: Final = {"postgresql": ("asyncpg", "psycopg"), "mysql": ("aiomysql", "asyncmy")}
PAUSE_S: Final = 0.15
TTL_S: Final = 2
TIMEOUT_S: Final = scaled(2)


class Step(NamedTuple):
    """The moment after a method has returned. `has_worked` takes its result and arguments, and excludes idle calls."""

    owner: type
    method: str
    has_worked: Callable[..., object] = lambda *_: True
    needs_orphans: bool = False


def _database_steps(name: str, dialect: type) -> dict[str, Step]:
    return {
        **{f"{name} {method}": Step(dialect, method) for method in ("begin", "end", "prepare", "commit", "rollback")},
        f"{name} list branches": Step(dialect, "list_prepared", lambda xids: xids, True),
        f"{name} recovery commit": Step(dialect, "finish_prepared", lambda _, xid, verb: verb == "COMMIT", True),
        f"{name} recovery rollback": Step(dialect, "finish_prepared", lambda _, xid, verb: verb == "ROLLBACK", True),
        f"{name} list markers": Step(dialect, "list_markers", lambda markers, _: markers),
        f"{name} delete markers": Step(dialect, "delete_markers", lambda _, xids: any(map(XID.fullmatch, xids))),
    }


class Journal(NamedTuple):
    """The file in which one application records its events."""

    path: Path

    def record(self, event: object, subject: str = "-") -> None:
        with self.path.open("a") as file:
            file.write(f"{event} {subject}\n")

    def read(self, event: str) -> set[str]:
        complete_lines = self.path.read_text().split("\n")[:-1]
        return {subject for kind, subject in map(str.split, complete_lines) if kind == event}


IN_FLIGHT: Final = "decision in flight"
ACKNOWLEDGED: Final = "acknowledged"
STEPS: Final = {
    **_database_steps("postgresql", PostgreSql),
    **_database_steps("mysql", MySql),
    "create owner": Step(DecisionLog, "create_owner"),
    IN_FLIGHT: Step(DecisionLog, "try_commit"),
    "commit record": Step(DecisionLog, "try_commit", lambda decision, *_: decision is Decision.COMMIT),
    "abort record": Step(DecisionLog, "try_abort", lambda decision, _: decision is Decision.ABORT, True),
    "read decision": Step(DecisionLog, "read", needs_orphans=True),
    "list records": Step(DecisionLog, "list_commits", lambda records, _: records),
    "delete records": Step(DecisionLog, "delete_commits", lambda _, transactions: transactions),
    ACKNOWLEDGED: Step(Journal, "record", lambda _, event, *subject: event is Outcome.COMMITTED),
}


class Workload(NamedTuple):
    """The behavior of one application.

    Attributes:
        routes: Each transaction uses the databases of one of these, in that order. With one database, it charges a fee.
        step: The key of `STEPS` at which the application stops itself, once.
        server_pid: A database server that it stops at the same moment, before the server can flush anything else.
        name: The name of its manager. Only applications with the same name recover each other's transactions.
    """

    routes: Sequence[tuple[str, ...]]
    is_async: bool = False
    step: str | None = None
    server_pid: int | None = None
    name: str = NAME
    ttl_s: float = TTL_S
    callers: int = 2
    pause_s: float = PAUSE_S


class Interrupt(BaseException):
    """Like Ctrl-C, leaves the prepared branches of a transaction to recovery."""


class Declined(Exception):
    """Makes the application roll a transfer back."""


class TransferApp:
    """The state of one process."""

    def __init__(self, endpoints: list[str], urls: dict[str, URL], journal: Journal, workload: Workload) -> None:
        self._endpoints, self._urls, self._journal, self._workload = endpoints, urls, journal, workload
        self._step = workload.step
        self._pending_signals = [signal.SIGSTOP] if workload.step else []
        self._options: dict[str, Any] = {"timeout": TIMEOUT_S, "ttl": workload.ttl_s}

    def run(self) -> None:
        random.seed()
        log_path = self._journal.path.with_suffix(".log")
        logging.basicConfig(filename=log_path, level="INFO", format="%(asctime)s %(message)s")
        vars(runtime)["SWEEP_INTERVAL_S"] = TTL_S
        call_after(DecisionLog, "create_owner", lambda owner, _: self._journal.record("owner", owner))
        call_after(MySql, "list_markers", self._fail_if_blocked)
        if self._step is not None:
            self._arm(STEPS[self._step])
        if self._workload.is_async:
            asyncio.run(self._run_async())
        else:
            self._run_blocking()
        self._journal.record("closed")

    def _is_running(self) -> bool:
        parent = multiprocessing.parent_process()
        return not self._journal.path.with_suffix(".close").exists() and parent is not None and parent.is_alive()

    # --- faults ------------------------------------------------------------------------------

    def _fail_if_blocked(self, *_: object) -> None:
        if self._journal.path.with_suffix(".blocked").exists():
            raise Unavailable("the test has blocked cleanup")

    def _stop_once(self) -> None:
        with suppress(IndexError):
            number = self._pending_signals.pop()
            if self._workload.server_pid is not None:
                os.kill(self._workload.server_pid, number)
            signal.raise_signal(number)

    def _arm(self, step: Step) -> None:
        try_commit = DecisionLog.try_commit

        async def decide(*arguments: Any) -> Decision:
            if step.needs_orphans and self._pending_signals and random.random() < 0.5:
                if random.random() < 0.5:
                    await try_commit(*arguments)
                raise Interrupt
            if self._step == IN_FLIGHT:
                asyncio.get_running_loop().call_later(random.uniform(0, 0.001), self._stop_once)
            return await try_commit(*arguments)

        def on_step(*values: object) -> None:
            if step.has_worked(*values):
                self._stop_once()

        DecisionLog.try_commit = decide  # type: ignore[method-assign,assignment]
        call_after(step.owner, step.method, on_step)

    # --- transfers ---------------------------------------------------------------------------

    def _statements(self, transaction: str) -> Iterator[tuple[str, str]]:
        route, account = random.choice(self._workload.routes), random.randrange(ACCOUNTS)
        self._journal.record("began", transaction)
        for name in route:
            table, change = (
                ("transfer", f"balance = balance + {AMOUNTS[name]}") if route[1:] else ("fee", "fees = fees + 1")
            )
            yield name, f"UPDATE account SET {change} WHERE id = {account}"
            yield name, f"INSERT INTO {table} VALUES ('{transaction}')"
        if random.random() < 0.2:
            raise Declined

    @contextmanager
    def _report_outcome(self) -> Iterator[Callable[[Any], None]]:
        """Record the outcome of the transaction that the block registers, which must agree with its exception."""
        transactions: list[Any] = []
        try:
            yield transactions.append
            outcome = Outcome.COMMITTED
        except Refused, Declined, DBAPIError, ConnectionError:  # asyncpg's network errors are not always wrapped.
            outcome = Outcome.ABORTED
        except OutcomeUnknown, Interrupt:
            outcome = Outcome.UNKNOWN
        for tx in transactions:
            assert tx.outcome is outcome, (tx.id, tx.outcome, outcome)
            self._journal.record(outcome, tx.id)

    def _needs_recovery(self) -> bool:
        """Return whether to run recovery at once, before another process finishes the orphans."""
        return bool(self._pending_signals and self._step and STEPS[self._step].needs_orphans)

    def _run_blocking(self) -> None:
        def transfer(manager: TransactionManager) -> None:
            while self._is_running():
                with self._report_outcome() as register, manager.begin() as tx:
                    register(tx)
                    for name, statement in self._statements(tx.id):
                        tx[name].exec_driver_sql(statement)
                if self._needs_recovery():
                    with suppress(Unavailable):
                        manager.recover()
                threading.Event().wait(self._workload.pause_s)

        engines: dict[str, Any] = {name: create_engine(url) for name, url in self._urls.items()}
        with Client(self._endpoints) as client, ThreadPoolExecutor(self._workload.callers) as pool:
            while self._is_running():
                try:
                    manager = TransactionManager(client, self._workload.name, **self._options, **engines)
                except Unavailable:
                    threading.Event().wait(PAUSE_S)
                    continue
                with manager:
                    list(pool.map(transfer, [manager] * self._workload.callers))

    async def _run_async(self) -> None:
        async def transfer() -> None:
            while self._is_running():
                with self._report_outcome() as register:
                    async with manager.begin() as tx:
                        register(tx)
                        for name, statement in self._statements(tx.id):
                            await (await tx[name]).exec_driver_sql(statement)
                if self._needs_recovery():
                    with suppress(Unavailable):
                        await manager.recover()
                await asyncio.sleep(self._workload.pause_s)

        engines: dict[str, Any] = {
            name: create_async_engine(url.set(drivername=f"{name}+{random.choice(ASYNC_DRIVERS[name])}"))
            for name, url in self._urls.items()
        }
        async with AsyncClient(self._endpoints) as client:
            manager = AsyncTransactionManager(client, self._workload.name, **self._options, **engines)
            await asyncio.gather(*[transfer() for _ in range(self._workload.callers)])
            await manager.close()
        for engine in engines.values():
            await engine.dispose()


def call_after(owner: type, name: str, callback: Callable[..., None]) -> None:
    """Make a method pass its result and its positional arguments to `callback` before it returns."""
    method = getattr(owner, name)

    def blocking(self: object, *arguments: object, **options: object) -> object:
        callback(result := method(self, *arguments, **options), *arguments)
        return result

    async def coroutine(self: object, *arguments: object) -> object:
        callback(result := await method(self, *arguments), *arguments)
        return result

    setattr(owner, name, coroutine if inspect.iscoroutinefunction(method) else blocking)
