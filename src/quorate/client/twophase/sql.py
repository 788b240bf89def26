"""Makes a SQLAlchemy engine a participant of two-phase commit.

Branches use the engine's pool. Recovery has a copy of it, because transactions that wait for the locks of a prepared
branch can take every connection. The code is blocking; for asyncio, SQLAlchemy runs it in a greenlet, like its own.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any, Final, NoReturn, TypeVar, TypeVarTuple, cast

import sqlalchemy
from sqlalchemy import Connection, Engine, Pool, RollbackToSavepointClause, RootTransaction, TextClause, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.pool import NullPool, QueuePool

from quorate.client.twophase.dialects import IDLE_MARGIN_S, Database, Dialect, MySql, PostgreSql
from quorate.client.twophase.participant import Branch, Participant
from quorate.client.twophase.protocol import TransactionAborted, describe
from quorate.client.twophase.schema import TABLE
from quorate.errors import CannotStart, Refused

R = TypeVar("R")
Args = TypeVarTuple("Args")
FORGET_BATCH_ROWS: Final = 500
TIMEOUT_PRECISION_S: Final = 0.5
"""A server's timeouts count from each statement, so a branch lowers them once they are this much too long."""
_DIALECTS: Final[Mapping[str, type[PostgreSql | MySql]]] = MappingProxyType(
    {"postgresql": PostgreSql, "mysql": MySql, "mariadb": MySql}
)
_QUOTED_OR_COMMENT: Final = re.compile(r"""'[^']*'|"[^"]*"|--[^\n]*|/\*.*?\*/|(\$\w*\$).*?\1""", re.DOTALL)
_MUST_FOLLOW_DIRECTLY: Final = re.compile(r"\b(ROLLBACK|ROW_COUNT)\b", re.IGNORECASE)
"""Matches the statements before which a branch must not insert one of its own."""
_MANAGED_BRANCH: Final[ContextVar[object]] = ContextVar("managed_branch", default=None)
"""The branch on which the current thread or task runs the manager's own statements."""
_GREENLET_RUNNER: Final = AsyncSession()
"""Its `run_sync` is the public way into SQLAlchemy's greenlets that needs no connection."""


async def call_in_greenlet(method: Callable[[*Args], Awaitable[R] | R], /, *arguments: *Args) -> R:
    return cast(R, await _GREENLET_RUNNER.run_sync(lambda _: method(*arguments)))


def wrap_engine(engine: object, *, is_async: bool) -> SqlParticipant | None:
    """Return the participant for an engine, or None if the value is not an engine of the expected kind."""
    if isinstance(engine, AsyncEngine) and is_async:
        return SqlParticipant(engine.sync_engine, engine)
    if isinstance(engine, Engine) and not is_async and not engine.dialect.is_async:
        return SqlParticipant(engine)
    return None


class SqlParticipant(Participant):
    """A PostgreSQL, MySQL or MariaDB database. Each new connection is checked to lead to the same one."""

    def __init__(self, engine: Engine, async_engine: AsyncEngine | None = None) -> None:
        if not hasattr(engine.dialect, "detect_autocommit_setting"):
            raise CannotStart(f"two-phase commit needs SQLAlchemy 2.0.43 or newer, not {sqlalchemy.__version__}")
        if engine.name not in _DIALECTS or engine.driver not in _DIALECTS[engine.name].drivers:
            raise CannotStart(
                f"two-phase commit does not support {engine.name}+{engine.driver}: use PostgreSQL with one of "
                f"{', '.join(PostgreSql.drivers)}, or MySQL or MariaDB with one of {', '.join(MySql.drivers)}"
            )
        if not isinstance(engine.pool, QueuePool | NullPool):
            raise CannotStart(f"{type(engine.pool).__name__} shares connections: use the default pool, or NullPool")
        if "@" in (engine.url.host or ""):  # The driver's error would show a part of the password.
            raise CannotStart("the host of a database URL contains @: write this character as %40 in a password")
        self._engine = engine
        self._async_engine = async_engine
        self._database: Database | None = None
        """The database as recovery saw it at startup."""
        self._recovery_pools: dict[int, Pool] = {os.getpid(): engine.pool.recreate()}
        self._inherited_pools: list[Pool] = []
        """Pools of the parent process. With some drivers, freeing them would end the parent's connections."""

    def _recovery_pool(self) -> Pool:
        """Return this process's pool for recovery. After a fork, also replace the engine's pool."""
        if os.getpid() not in self._recovery_pools:
            self._inherited_pools.append(self._engine.pool)
            self._engine.dispose(close=False)
            self._recovery_pools[os.getpid()] = self._engine.pool.recreate()
        return self._recovery_pools[os.getpid()]

    def _check(self, connection: Connection) -> Dialect:
        dialect: Dialect = _DIALECTS[self._engine.name](connection)
        if TABLE not in connection.info:
            connection.info[TABLE] = dialect.describe_database()
            connection.rollback()
        dialect.database = connection.info[TABLE]
        if (expected := self._database) is not None:
            if dialect.database.id != expected.id:
                raise CannotStart(f"the URL now leads to the database {dialect.database.id}, not {expected.id}")
            dialect.database = dialect.database._replace(role=expected.role)  # A `begin` hook may have changed it.
        return dialect

    @contextmanager
    def _connect_for_recovery(self) -> Iterator[Dialect]:
        with Connection(self._engine, self._recovery_pool().connect()) as connection:
            try:
                dialect = self._check(connection.execution_options(isolation_level="AUTOCOMMIT"))
                dialect.configure_for_recovery()
                yield dialect
            except BaseException:
                connection.invalidate()
                raise

    def identify(self) -> str:
        with Connection(self._engine, self._recovery_pool().connect()) as connection:
            _check_not_autocommit(connection)
        try:
            with self._connect_for_recovery() as dialect:
                dialect.write_probe()
                dialect.list_prepared()
        except DBAPIError as error:
            if error.connection_invalidated:
                raise
            raise CannotStart(
                f"{describe(error)}; the user needs the privileges SELECT, INSERT and DELETE on {TABLE}, and on MySQL "
                "also XA_RECOVER_ADMIN"
            ) from error
        self._database = dialect.database
        return self._database.id

    def begin(self, xid: str, timeout: float) -> SqlBranch:
        deadline_s = time.monotonic() + timeout
        self._recovery_pool()
        connection = _BranchConnection(self._engine)
        try:
            _check_not_autocommit(connection)
            connection.branch = SqlBranch(self._check(connection), xid, deadline_s, self._async_engine)
        except BaseException:
            connection.invalidate()
            connection.close()
            raise
        return connection.branch

    def list_prepared(self) -> list[str]:
        with self._connect_for_recovery() as dialect:
            return [*dialect.list_prepared()]

    def commit_prepared(self, xid: str) -> None:
        with self._connect_for_recovery() as dialect:
            dialect.finish_prepared(xid, "COMMIT")

    def rollback_prepared(self, xid: str) -> None:
        with self._connect_for_recovery() as dialect:
            dialect.finish_prepared(xid, "ROLLBACK")

    def list_committed(self, prefix: str) -> list[str]:
        with self._connect_for_recovery() as dialect:
            return dialect.list_markers(prefix)

    def forget(self, xids: Collection[str]) -> None:
        ordered = sorted(xids)
        with self._connect_for_recovery() as dialect:
            for start in range(0, len(ordered), FORGET_BATCH_ROWS):
                dialect.delete_markers(ordered[start : start + FORGET_BATCH_ROWS])

    def close(self) -> None:
        """Close the connections of recovery."""
        self._recovery_pool().dispose()


def _check_not_autocommit(connection: Connection) -> None:
    driver_connection = connection.connection.dbapi_connection
    assert driver_connection is not None
    if connection.dialect.detect_autocommit_setting(driver_connection):
        raise CannotStart("the engine commits every statement by itself: use an engine without AUTOCOMMIT")


class SqlBranch(Branch):
    """A branch on one connection, which keeps the application from ending it alone or exceeding its deadline."""

    def __init__(self, dialect: Dialect, xid: str, deadline_s: float, async_engine: AsyncEngine | None) -> None:
        self._dialect = dialect
        self._connection = connection = dialect.connection
        self._xid = xid
        self._deadline_s = deadline_s
        self._timeout_s = self._remaining_s()
        """The timeout that the server applies to the next statement."""
        self._transaction = dialect.begin(xid, self._timeout_s)
        self.resource = connection if async_engine is None else AsyncConnection(async_engine, connection)
        self._session: Session | None = None
        self._public_session: object = None
        self._refusal = ""
        """Why the application can no longer use or commit the branch."""
        self._running_statements = 0
        self._statement_ended = asyncio.Event()
        self._is_finished = False

    # --- the application's calls -------------------------------------------------------------

    def check_managed(self, operation: str) -> None:
        """Refuse an operation that would end this branch alone, unless the manager itself runs it."""
        if _MANAGED_BRANCH.get() is not self:
            self._refuse(operation)

    def _refuse(self, operation: str) -> NoReturn:
        self._refusal = (
            f"{operation} is not allowed inside a transaction of a manager: leave the `with` block to commit, raise an "
            "exception to roll back, and call flush() to send a session's changes"
        )
        raise RuntimeError(self._refusal)

    def run_statement(self, statement: object, run: Callable[[], R]) -> R:
        if _MANAGED_BRANCH.get() is self:
            return run()
        self._check_intact()
        text = statement.text if isinstance(statement, TextClause) else statement
        keywords = _QUOTED_OR_COMMENT.sub(" ", text) if isinstance(text, str) else ""
        if found := self._dialect.ends_transaction.search(keywords):
            self._refuse(f"the statement {found[2]}")
        self._running_statements += 1
        try:
            if isinstance(statement, RollbackToSavepointClause) or _MUST_FOLLOW_DIRECTLY.search(keywords):
                self._timeout_s = float("inf")  # In PostgreSQL, a rollback restores an earlier timeout.
            else:
                self._update_timeout()
            return run()
        finally:
            self._running_statements -= 1
            self._statement_ended.set()

    def _check_intact(self) -> None:
        if self._refusal or not self._transaction.is_active:
            raise RuntimeError(self._refusal or "the branch was rolled back, for example by a flush that failed")

    def _remaining_s(self) -> float:
        if (remaining_s := self._deadline_s - time.monotonic()) <= 0:
            raise TransactionAborted("the transaction has exceeded its timeout")
        return remaining_s

    def _update_timeout(self) -> None:
        if (remaining_s := self._remaining_s()) < self._timeout_s - TIMEOUT_PRECISION_S:
            self._timeout_s = remaining_s
            with self._managed():
                self._dialect.set_timeout(remaining_s)

    def open_session(self, factory: Callable[..., Any] | None) -> object:
        if self._session is None:
            factory = getattr(factory, "session_factory", factory)  # A `scoped_session` would keep the session.
            factory = factory or (Session if self.resource is self._connection else AsyncSession)
            public = self._public_session = factory(
                bind=self.resource,
                binds=None,
                twophase=False,
                join_transaction_mode="rollback_only",
                close_resets_only=False,
            )
            session = self._session = public.sync_session if isinstance(public, AsyncSession) else public
            if session.bind is not self._connection:
                self._refuse("a session factory that ignores `bind`")
            session.begin()
        return self._public_session

    # --- the manager's calls -----------------------------------------------------------------

    @contextmanager
    def _managed(self) -> Iterator[None]:
        token = _MANAGED_BRANCH.set(self)
        try:
            yield
        finally:
            _MANAGED_BRANCH.reset(token)

    def _is_busy(self) -> bool:
        return self._running_statements > 0

    def _flush(self) -> bool:
        session = self._session
        if session is None or not (session.new or session.dirty or session.deleted):
            return False
        session.flush()
        return True

    async def _wait_until_idle(self) -> None:
        # When one task of a `gather` fails, the others continue. Drivers do not survive a disconnect under them.
        if self._running_statements and self._connection.dialect.is_async:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._deadline_s + IDLE_MARGIN_S - time.monotonic()):
                    while self._running_statements:
                        self._statement_ended.clear()
                        await self._statement_ended.wait()
        self._refusal = "the transaction has ended"

    def _end(self, *, has_marker: bool) -> None:
        self._check_intact()
        if self._session is not None and not self._session.is_active:
            raise RuntimeError("a flush of the session has failed")
        if self._running_statements or self._connection.in_nested_transaction():
            raise RuntimeError("a statement or a savepoint was still open at the end of the block")
        self._refusal = "the transaction has ended"
        self._update_timeout()
        with self._managed():
            self._dialect.end(self._xid, has_marker=has_marker)

    def prepare(self) -> None:
        self._end(has_marker=True)
        try:
            with self._managed():
                self._dialect.prepare(self._xid, self._transaction)
        except DBAPIError:
            self._connection.invalidate()  # psycopg would try to roll back a prepared transaction that does not exist.
            raise

    def commit(self, one_phase: bool) -> None:
        if one_phase:
            try:
                self._end(has_marker=False)
            except Exception as error:
                raise Refused(describe(error)) from error
        try:
            with self._managed():
                self._dialect.commit(self._xid, self._transaction, one_phase=one_phase)
        except DBAPIError as error:
            sqlstate = getattr(error.orig, "sqlstate", None) or getattr(error.orig, "pgcode", None) or ""
            if sqlstate.startswith(("23", "40001", "40P01", "55P03")):  # A constraint, conflict, deadlock or timeout.
                raise Refused(describe(error)) from error
            raise
        self._is_finished = True

    def rollback(self) -> None:
        connection = self._connection
        is_busy = self._running_statements or connection.in_nested_transaction()
        if (
            self._transaction.is_active and not connection.invalidated and not is_busy
        ):  # Otherwise, `close` disconnects.
            with self._managed():
                self._dialect.rollback(self._xid, self._transaction)
            self._is_finished = True

    def close(self) -> None:
        is_reusable = False
        with self._managed():
            try:
                if self._is_finished:
                    self._dialect.reset()
                    is_reusable = True
            finally:
                if not is_reusable:
                    # Closing it would roll back even a prepared branch. A disconnect ends only an unprepared one.
                    self._connection.invalidate()
                if self._session is not None:
                    self._session.close()
                self._connection.close()


# These listeners ignore sessions without a branch. Adding them to each session took 6% of a transaction's CPU time.


@event.listens_for(Session, "after_begin")
def _on_session_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if (branch := _branch_of(session)) and connection is not branch._connection:
        branch._refuse("a session that chooses another engine in get_bind()")


@event.listens_for(Session, "before_commit")
def _on_session_commit(session: Session) -> None:
    if (branch := _branch_of(session)) and not session.in_nested_transaction():
        branch._refuse("Session.commit()")


@event.listens_for(Session, "after_transaction_end")
def _on_session_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and (branch := _branch_of(session)):  # This drops the pending changes.
        branch.check_managed("Session.rollback() or Session.close()")


def _branch_of(session: Session) -> SqlBranch | None:
    branch = session.bind.branch if isinstance(session.bind, _BranchConnection) else None
    return branch if branch is not None and branch._session is session else None


class _BranchConnection(Connection):
    """A connection that lets its branch check each statement, and each call that would end the transaction."""

    branch: SqlBranch | None = None
    _has_commit_listeners = False

    def _check_managed(self, operation: str) -> None:
        if self.branch is not None and not self.closed:
            self.branch.check_managed(operation)

    def _run(self, method: Callable[..., R], statement: object, /, *args: Any, **kwargs: Any) -> R:
        if self.branch is None:
            return method(statement, *args, **kwargs)
        return self.branch.run_statement(statement, lambda: method(statement, *args, **kwargs))

    def execute(self, statement: Any, *args: Any, **kwargs: Any) -> Any:
        return self._run(super().execute, statement, *args, **kwargs)

    def scalar(self, statement: Any, *args: Any, **kwargs: Any) -> Any:
        return self._run(super().scalar, statement, *args, **kwargs)

    def exec_driver_sql(self, statement: str, *args: Any, **kwargs: Any) -> Any:
        return self._run(super().exec_driver_sql, statement, *args, **kwargs)

    def get_transaction(self) -> RootTransaction | None:
        # Listeners slow every statement down, so they are added only if the application can reach the transaction.
        # MySQL itself rejects a commit inside a branch.
        if not self._has_commit_listeners:
            self._has_commit_listeners = True
            for name in ("prepare_twophase", "commit_twophase"):
                event.listen(self, name, lambda *_: self._check_managed("commit()"))
        return super().get_transaction()

    def commit(self) -> None:
        self._check_managed("commit()")
        super().commit()

    def rollback(self) -> None:
        self._check_managed("rollback()")
        super().rollback()

    def close(self) -> None:
        self._check_managed("close()")
        super().close()
