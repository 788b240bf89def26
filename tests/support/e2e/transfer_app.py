"""An application that transfers money between two databases, and stops itself at one step of two-phase commit.

It appends the outcomes to a journal, which survives SIGKILL. Each line is an event and a transaction's or owner's id.
It closes once a file with the suffix `.close` appears beside the journal.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import multiprocessing
import random
import signal
import threading
from collections.abc import Callable, Iterator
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
CALLERS: Final = 2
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


IN_FLIGHT: Final = "decision in flight"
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
}


class Interrupt(BaseException):
    """Like Ctrl-C, leaves the prepared branches of a transaction to recovery."""


class Declined(Exception):
    """Makes the application roll a transfer back."""


class TransferApp:
    """The state of one process. It uses the databases in the order of `urls`."""

    def __init__(self, endpoints: list[str], urls: dict[str, URL], journal: Path, step: str | None) -> None:
        self._endpoints, self._urls, self._journal, self._step = endpoints, urls, journal, step
        self._pending_signals = [signal.SIGSTOP] if step else []

    def run(self, is_async: bool) -> None:
        random.seed()
        logging.basicConfig(filename=self._journal.with_suffix(".log"), level="INFO", format="%(asctime)s %(message)s")
        vars(runtime)["SWEEP_INTERVAL_S"] = TTL_S
        _call_after(DecisionLog, "create_owner", lambda owner, _: self._record("owner", owner))
        if self._step is not None:
            self._arm(STEPS[self._step])
        if is_async:
            asyncio.run(self._run_async())
        else:
            self._run_blocking()
        self._record("closed")

    def _record(self, event: object, subject: str = "-") -> None:
        with self._journal.open("a") as journal:
            journal.write(f"{event} {subject}\n")

    def _is_running(self) -> bool:
        parent = multiprocessing.parent_process()
        return not self._journal.with_suffix(".close").exists() and parent is not None and parent.is_alive()

    # --- faults ------------------------------------------------------------------------------

    def _stop_once(self) -> None:
        with suppress(IndexError):
            signal.raise_signal(self._pending_signals.pop())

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
        _call_after(step.owner, step.method, on_step)

    # --- transfers ---------------------------------------------------------------------------

    def _statements(self, transaction: str) -> Iterator[tuple[str, str]]:
        self._record("began", transaction)
        account = random.randrange(ACCOUNTS)
        for name in self._urls:
            yield name, f"UPDATE account SET balance = balance + {AMOUNTS[name]} WHERE id = {account}"
            yield name, f"INSERT INTO transfer VALUES ('{transaction}')"
        if random.random() < 0.2:
            raise Declined

    @contextmanager
    def _report_outcome(self) -> Iterator[Callable[[Any], None]]:
        """Record the outcome of the transaction that the block registers, which must agree with its exception."""
        transactions: list[Any] = []
        try:
            yield transactions.append
            outcome = Outcome.COMMITTED
        except (Refused, Declined, DBAPIError, ConnectionError):  # asyncpg's network errors are not always wrapped.
            outcome = Outcome.ABORTED
        except (OutcomeUnknown, Interrupt):
            outcome = Outcome.UNKNOWN
        for tx in transactions:
            assert tx.outcome is outcome, (tx.id, tx.outcome, outcome)
            self._record(outcome, tx.id)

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
                threading.Event().wait(PAUSE_S)

        engines = {name: create_engine(url) for name, url in self._urls.items()}
        with Client(self._endpoints) as client, ThreadPoolExecutor() as pool:
            while self._is_running():
                try:
                    manager = TransactionManager(
                        client, NAME, timeout=TIMEOUT_S, ttl=TTL_S, tolerate_outage=False, **engines
                    )
                except Unavailable:
                    threading.Event().wait(PAUSE_S)
                    continue
                with manager:
                    list(pool.map(transfer, [manager] * CALLERS))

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
                await asyncio.sleep(PAUSE_S)

        engines = {
            name: create_async_engine(url.set(drivername=f"{name}+{random.choice(ASYNC_DRIVERS[name])}"))
            for name, url in self._urls.items()
        }
        async with AsyncClient(self._endpoints) as client:
            manager = AsyncTransactionManager(
                client, NAME, timeout=TIMEOUT_S, ttl=TTL_S, tolerate_outage=False, **engines
            )
            await asyncio.gather(*[transfer() for _ in range(CALLERS)])
            await manager.close()
        for engine in engines.values():
            await engine.dispose()


def _call_after(owner: type, name: str, callback: Callable[..., None]) -> None:
    """Make a method pass its result and its positional arguments to `callback` before it returns."""
    method = getattr(owner, name)

    def blocking(self: object, *arguments: object, **options: object) -> object:
        callback(result := method(self, *arguments, **options), *arguments)
        return result

    async def coroutine(self: object, *arguments: object) -> object:
        callback(result := await method(self, *arguments), *arguments)
        return result

    setattr(owner, name, coroutine if inspect.iscoroutinefunction(method) else blocking)
