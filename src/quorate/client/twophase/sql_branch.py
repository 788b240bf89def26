"""A transaction's branch in a SQL database, with the connection and the ORM session that the application uses."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from math import inf
from typing import Any, Final, NoReturn

from sqlalchemy import (
    Connection,
    PoolProxiedConnection,
    RollbackToSavepointClause,
    RootTransaction,
    TextClause,
    event,
)
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.orm import Session, SessionTransaction

from quorate.client.twophase import drivers
from quorate.client.twophase.deadlines import BoundedConnection
from quorate.client.twophase.dialects import IDLE_MARGIN_S, Dialect
from quorate.client.twophase.participant import Branch
from quorate.client.twophase.protocol import LAST_CALL_S, PartlyCommitted, TransactionAborted, describe
from quorate.errors import OutcomeUnknown, Refused, Unavailable

_REFUSED_COMMITS: Final = ("40001", "40P01")
"""PostgreSQL's serialization failure and deadlock."""
_MANAGED_BRANCH: Final[ContextVar[object]] = ContextVar("managed_branch", default=None)
"""The branch on which the current thread or task runs the manager's own statements."""


class SqlBranch(Branch):
    """A branch on one connection, which keeps the application from ending it alone or exceeding its deadline."""

    _has_own_resource = True

    def __init__(self, dialect: Dialect, xid: str, deadline_s: float, async_engine: AsyncEngine | None) -> None:
        assert isinstance(dialect.connection, BranchConnection)
        self._dialect = dialect
        self._connection = connection = dialect.connection
        self._xid = xid
        self._deadline_s = deadline_s
        self._transaction = dialect.begin(xid, self._remaining_s())
        self.resource = connection if async_engine is None else AsyncConnection(async_engine, connection)
        self._session: Session | None = None
        self._public_session: object = None
        self._refusal = ""
        """Why the application can no longer use or commit the branch."""
        self._running_statements = 0
        self._statement_ended = asyncio.Event()
        self._turn = asyncio.Lock()
        self._task_with_turn: object = None
        self._run_async: Any = getattr(connection.connection.dbapi_connection, "run_async", None)
        self._is_finished = False
        self._kept_changes: PartlyCommitted | None = None
        connection.branch = self
        dialect.run_begin_hooks()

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

    def run_statement[R](self, statement: object, run: Callable[[], R]) -> R:
        if _MANAGED_BRANCH.get() is self:
            return run()
        self._check_intact()
        self._on_use()
        text = _sql_text(statement)
        if self._dialect.would_evade_guard(text):
            self._refuse("a statement that ends the transaction")
        self._running_statements += 1
        try:
            if self.resource is self._connection or asyncio.current_task() is self._task_with_turn:
                return self._run_guarded(statement, text, run)
            with self._take_turn():
                return self._run_guarded(statement, text, run)
        except DBAPIError as error:
            if self._dialect.is_refused_ending(error):
                self._refuse("a statement that ends the transaction")
            raise
        finally:
            self._running_statements -= 1
            self._statement_ended.set()

    def _run_guarded[R](self, statement: object, text: str, run: Callable[[], R]) -> R:
        self._manage(self._dialect.before_statement, statement, text, self._remaining_s())
        result = run()
        if text and not self._manage(self._dialect.is_intact_after, text):
            self._refuse("a statement that ends the transaction")
        return result

    @contextmanager
    def _take_turn(self) -> Iterator[None]:
        """Run the statements of concurrent tasks one by one, each together with those of the manager."""
        self._run_async(lambda _: self._turn.acquire())
        self._task_with_turn = asyncio.current_task()
        try:
            yield
        finally:
            self._task_with_turn = None
            self._turn.release()

    def before_driver_use(self) -> None:
        """Guard the branch against any statement, because the manager does not see those on the driver's cursors."""
        if (
            not (self._refusal or self._running_statements or self._dialect.is_guarded())
            and self._transaction.is_active
        ):
            self.run_statement(None, lambda: None)

    def _check_intact(self) -> None:
        if self._refusal or not self._transaction.is_active:
            raise RuntimeError(self._refusal or "the branch was rolled back, for example by a flush that failed")

    def _remaining_s(self) -> float:
        if (remaining_s := self._deadline_s - time.monotonic()) <= 0:
            raise TransactionAborted("the transaction has exceeded its timeout")
        return remaining_s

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

    def roll_back_early(self) -> None:
        """End an XA branch after a failed flush. The server would reject a ROLLBACK, and so hide the cause."""
        connection = self._connection
        if self._transaction.is_active and not connection.invalidated:
            try:
                with suppress(DBAPIError):
                    self._manage(self._dialect.rollback, self._xid, self._transaction)
            except PartlyCommitted as error:
                self._kept_changes = error
            finally:
                connection.invalidate()

    # --- the manager's calls -----------------------------------------------------------------

    def _manage[R, *Args](self, step: Callable[[*Args], R], *arguments: *Args) -> R:
        """Run a step whose statements and calls are the manager's own."""
        token = _MANAGED_BRANCH.set(self)
        try:
            return step(*arguments)
        finally:
            _MANAGED_BRANCH.reset(token)

    def _run_last_step[R](self, step: Callable[[], R]) -> R:
        """Give a step of the commit its own time, because a hung participant may have used up the deadline."""
        self._connection.deadline_s = max(self._deadline_s + IDLE_MARGIN_S, time.monotonic() + LAST_CALL_S)
        result = self._manage(step)
        self._connection.deadline_s = inf
        return result

    def _is_busy(self) -> bool:
        return self._running_statements > 0

    def _has_changes(self) -> bool:
        return (session := self._session) is not None and bool(session.new or session.dirty or session.deleted)

    def _flush(self) -> None:
        assert self._session is not None
        self._session.flush()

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
        self._manage(lambda: self._dialect.end(self._xid, self._remaining_s(), has_marker=has_marker))

    def prepare(self) -> None:
        self._end(has_marker=True)
        try:
            self._is_read_only = not self._run_last_step(lambda: self._dialect.prepare(self._xid, self._transaction))
        except Unavailable:  # The branch is prepared, or has not tried to, so its rollback works.
            raise
        except Exception:
            self._connection.invalidate()  # psycopg would try to roll back a prepared transaction that does not exist.
            raise

    def commit(self, one_phase: bool) -> None:
        if one_phase:
            try:
                self._end(has_marker=False)
            except Exception as error:
                raise Refused(describe(error)) from error
        try:
            one_phase |= self._is_read_only
            self._run_last_step(lambda: self._dialect.commit(self._xid, self._transaction, one_phase=one_phase))
        except DBAPIError as error:
            if drivers.error_code(error) in _REFUSED_COMMITS:
                raise Refused(describe(error)) from error
            raise
        except Unavailable as error:  # The standby lacks the commit, but the primary may have it.
            raise OutcomeUnknown(str(error)) from error
        self._is_finished = True

    def rollback(self) -> None:
        if self._kept_changes is not None:
            raise self._kept_changes
        connection = self._connection
        is_lost = connection.invalidated or connection.is_disconnected
        if self._transaction.is_active and not (is_lost or self._running_statements):  # Otherwise, `close` disconnects.
            self._run_last_step(lambda: self._dialect.rollback(self._xid, self._transaction))
            self._is_finished = True

    def close(self) -> None:
        try:
            self._manage(lambda: self._connection.release(is_reusable=self._is_finished))
        finally:
            if self._session is not None:
                self._manage(self._session.close)


def _sql_text(statement: object) -> str:
    """Return the text of a statement if it is plain SQL. Otherwise, return only what the dialects must know of it."""
    if isinstance(statement, TextClause):
        return statement.text
    if isinstance(statement, RollbackToSavepointClause):
        return "ROLLBACK TO SAVEPOINT"
    return statement if isinstance(statement, str) else ""


# These listeners ignore sessions without a branch. They are global because adding them to each session is slow: it
# costs 6% of a transaction's CPU time.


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
    branch = session.bind.branch if isinstance(session.bind, BranchConnection) else None
    return branch if branch is not None and branch._session is session else None


class _XaTransaction(RootTransaction):
    """SQLAlchemy's transaction around an XA branch. A listener for its rollback would slow every statement down."""

    def rollback(self) -> None:
        if isinstance(self.connection, BranchConnection) and self.connection.branch is not None:
            self.connection.branch.roll_back_early()
        super().rollback()

    def close(self) -> None:
        """Send no ROLLBACK after the end of the branch. A connection whose branch has not ended is invalidated."""
        connection = self.connection
        if connection.invalidated or not (isinstance(connection, BranchConnection) and connection.is_released):
            super().close()


class BranchConnection(BoundedConnection):
    """A connection that lets its branch check each statement, and each call that would end the transaction."""

    branch: SqlBranch | None = None
    _has_commit_listeners = False

    def _check_managed(self, operation: str) -> None:
        if self.branch is not None and not self.closed:
            self.branch.check_managed(operation)

    def _run[R](self, method: Callable[..., R], statement: object, /, *args: Any, **kwargs: Any) -> R:
        if self.branch is None:
            return method(statement, *args, **kwargs)
        return self.branch.run_statement(statement, lambda: method(statement, *args, **kwargs))

    @property
    def connection(self) -> PoolProxiedConnection:
        if self.branch is not None and not self.closed and not self.invalidated:
            self.branch.before_driver_use()
        return super().connection

    @property
    def info(self) -> dict[Any, Any]:
        return super().connection.info

    def execute(self, statement: Any, *args: Any, **kwargs: Any) -> Any:
        return self._run(super().execute, statement, *args, **kwargs)

    def scalar(self, statement: Any, *args: Any, **kwargs: Any) -> Any:
        return self._run(super().scalar, statement, *args, **kwargs)

    def exec_driver_sql(self, statement: str, *args: Any, **kwargs: Any) -> Any:
        return self._run(super().exec_driver_sql, statement, *args, **kwargs)

    def begin(self) -> RootTransaction:
        return super().begin() if self.in_transaction() else _XaTransaction(self)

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
