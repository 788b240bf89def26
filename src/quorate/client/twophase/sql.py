"""Makes a SQLAlchemy engine a participant of two-phase commit.

Branches use the engine's pool. Recovery has a copy of it, because transactions that wait for the locks of a prepared
branch can take every connection. The code is blocking; for asyncio, SQLAlchemy runs it in a greenlet, like its own.
"""

from __future__ import annotations

import os
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from math import inf
from types import MappingProxyType
from typing import Final, cast

import sqlalchemy
from sqlalchemy import Connection, Engine, Pool
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.pool import NullPool, QueuePool

from quorate.client.twophase import drivers
from quorate.client.twophase.deadlines import Deadlines
from quorate.client.twophase.dialects import IDLE_MARGIN_S, Database, Dialect, MySql, PostgreSql
from quorate.client.twophase.participant import Participant
from quorate.client.twophase.protocol import describe
from quorate.client.twophase.schema import TABLE
from quorate.client.twophase.sql_branch import BranchConnection, SqlBranch
from quorate.common.addresses import show_address
from quorate.errors import CannotStart

FORGET_BATCH_ROWS: Final = 500
HUNG_CALL_S: Final = 10
DESCRIPTION_TTL_S: Final = 10
"""How soon a connection notices a change of its server's settings."""
_DIALECTS: Final[Mapping[str, type[PostgreSql | MySql]]] = MappingProxyType(
    {"postgresql": PostgreSql, "mysql": MySql, "mariadb": MySql}
)
_GREENLET_RUNNER: Final = AsyncSession()
"""Its `run_sync` is the public way into SQLAlchemy's greenlets that needs no connection."""


async def call_in_greenlet[R, *Args](method: Callable[[*Args], Awaitable[R] | R], /, *arguments: *Args) -> R:
    return cast(R, await _GREENLET_RUNNER.run_sync(lambda _: method(*arguments)))


def wrap_engine(engine: object, *, is_async: bool, only_recovers: bool) -> SqlParticipant | None:
    """Return the participant for an engine, or None if the value is not an engine of the expected kind."""
    if isinstance(engine, AsyncEngine) and is_async:
        return SqlParticipant(engine.sync_engine, engine, only_recovers=only_recovers)
    if isinstance(engine, Engine) and not is_async and not engine.dialect.is_async:
        return SqlParticipant(engine, only_recovers=only_recovers)
    return None


class _ProcessState:
    """The connections and threads of a participant, which a forked child must not share."""

    def __init__(self, engine: Engine) -> None:
        self.deadlines: Final = Deadlines(engine)
        self.recovery_pool = engine.pool.recreate()
        self._started_s: dict[object, float] = {}

    @contextmanager
    def use_recovery_pool(self) -> Iterator[Pool]:
        """Yield the pool. It is replaced if a call hangs, which may keep its connection even after a failover."""
        now_s, call = time.monotonic(), object()
        if any(now_s - each > HUNG_CALL_S for each in [*self._started_s.values()]):
            self.recovery_pool, self._started_s = self.recovery_pool.recreate(), {}
        self._started_s[call] = now_s
        try:
            yield self.recovery_pool
        finally:
            self._started_s.pop(call, None)


class SqlParticipant(Participant):
    """A PostgreSQL, MySQL or MariaDB database. Each new connection is checked to lead to the same one."""

    def __init__(self, engine: Engine, async_engine: AsyncEngine | None = None, *, only_recovers: bool = False) -> None:
        """`only_recovers` is true for an operator's command, which must also work on a server that is not safe."""
        if not hasattr(engine.dialect, "detect_autocommit_setting"):
            raise CannotStart(f"two-phase commit needs SQLAlchemy 2.0.43 or newer, not {sqlalchemy.__version__}")
        if engine.name not in _DIALECTS or engine.driver not in _DIALECTS[engine.name].drivers:
            raise CannotStart(
                f"two-phase commit does not support {engine.name}+{engine.driver}: use PostgreSQL with one of "
                f"{', '.join(PostgreSql.drivers)}, or MySQL or MariaDB with one of {', '.join(MySql.drivers)}"
            )
        if not isinstance(engine.pool, QueuePool | NullPool):
            raise CannotStart(f"{type(engine.pool).__name__} shares connections: use the default pool, or NullPool")
        host, database = engine.url.host or "", engine.url.database or ""
        if show_address(host) != host or "@" in database or ":" in database:  # The driver's error would show them.
            raise CannotStart("the host or database of a URL may contain a password: write @ as %40 in a password")
        self._engine = engine
        self._async_engine = async_engine
        self._database: Database | None = None
        """The database as recovery saw it at startup."""
        self._settings: object = None
        self._only_recovers = only_recovers
        self._processes = {os.getpid(): _ProcessState(engine)}
        self._inherited_pools: list[Pool] = []
        """Pools of the parent process. With some drivers, freeing them would end the parent's connections."""

    def _process(self) -> _ProcessState:
        """Return this process's state. After a fork, also replace the engine's pool."""
        if os.getpid() not in self._processes:
            self._inherited_pools.append(self._engine.pool)
            self._engine.dispose(close=False)
            self._processes[os.getpid()] = _ProcessState(self._engine)
        return self._processes[os.getpid()]

    def _check(self, connection: Connection) -> Dialect:
        dialect: Dialect = _DIALECTS[self._engine.name](connection)
        expires_s, known = connection.info.get(TABLE, (-inf, None))
        dialect.database, is_branch = known, isinstance(connection, BranchConnection)
        # Recovery reads the settings periodically. The many connections of branches do so only after a change.
        if expires_s < time.monotonic() and not (is_branch and known and _settings(known) == self._settings):
            if self._engine.driver == "asyncpg":  # The rollback below would undo the work of a `checkout` listener.
                connection.connection.commit()
            dialect.database = dialect.describe_database()
            connection.info[TABLE] = time.monotonic() + DESCRIPTION_TTL_S, dialect.database
            if isinstance(connection, BranchConnection):
                connection.call_driver(connection.rollback)
            else:
                self._settings = _settings(dialect.database)
        if (expected := self._database) is not None:
            if dialect.database.id != expected.id:
                raise CannotStart(f"the URL now leads to the database {dialect.database.id}, not {expected.id}")
            dialect.database = dialect.database._replace(role_hex=expected.role_hex)  # A `begin` hook may change it.
        return dialect

    @contextmanager
    def _connect_in_autocommit(self, pool: Pool) -> Iterator[Connection]:
        with Connection(self._engine, pool.connect()) as connection:
            try:
                yield connection.execution_options(isolation_level="AUTOCOMMIT")
            except BaseException:
                connection.invalidate()
                raise

    @contextmanager
    def _connect_for_recovery(self) -> Iterator[Dialect]:
        with self._process().use_recovery_pool() as pool, self._connect_in_autocommit(pool) as connection:
            dialect = self._check(connection)
            dialect.configure_for_recovery()
            yield dialect

    def identify(self) -> str:
        with self._process().use_recovery_pool() as pool, Connection(self._engine, pool.connect()) as connection:
            _check_not_autocommit(connection)
        try:
            self._check_route()
            with self._connect_for_recovery() as dialect:
                if not self._only_recovers:
                    _check_settings(dialect)
                    dialect.check_tables()
                dialect.write_probe()
                dialect.list_prepared()
        except DBAPIError as error:
            if error.connection_invalidated:
                raise
            is_denied = drivers.error_code(error) in _DIALECTS[self._engine.name].privilege_errors
            privileges = f"the privileges SELECT, INSERT and DELETE on {TABLE}, and on MySQL also XA_RECOVER_ADMIN"
            raise CannotStart(describe(error) + (f"; the user needs {privileges}" if is_denied else "")) from error
        self._database = dialect.database
        return self._database.id

    def _check_route(self) -> None:
        """Refuse a pooler that shares sessions, before any statement changes the settings of one."""
        if self._engine.name == "postgresql":
            second_pool = self._engine.pool.recreate()  # The pool of recovery may allow only one connection.
            try:
                with (
                    self._connect_in_autocommit(self._process().recovery_pool) as first,
                    self._connect_in_autocommit(second_pool) as second,
                ):
                    PostgreSql(first).check_own_session(PostgreSql(second))
            finally:
                second_pool.dispose()

    def begin(self, xid: str, timeout: float) -> SqlBranch:
        deadline_s, deadlines = time.monotonic() + timeout, self._process().deadlines
        connection = BranchConnection(deadlines, deadlines.check_out(deadline_s), deadline_s + IDLE_MARGIN_S)
        try:
            _check_not_autocommit(connection)
            _check_settings(dialect := self._check(connection))
            connection.look_for_socket(dialect.database.client_port)
            return SqlBranch(dialect, xid, deadline_s, self._async_engine)
        except BaseException:
            connection.branch = None
            connection.release(is_reusable=False)
            raise

    def list_prepared(self) -> list[str]:
        with self._connect_for_recovery() as dialect:
            return [*dialect.list_prepared()]

    def commit_prepared(self, xid: str) -> None:
        with self._connect_for_recovery() as dialect:
            dialect.finish_prepared(xid, "COMMIT")

    def rollback_prepared(self, xid: str) -> None:
        with self._connect_for_recovery() as dialect:
            dialect.finish_prepared(xid, "ROLLBACK")

    def _is_held(self, xid: str) -> bool:
        with self._connect_for_recovery() as dialect:
            return dialect.is_held(xid)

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
        self._process().recovery_pool.dispose()


def _settings(database: Database) -> object:
    return database.problem, database.is_semisynchronous


def _check_settings(dialect: Dialect) -> None:
    if dialect.database.problem:
        raise CannotStart(dialect.database.problem)


def _check_not_autocommit(connection: Connection) -> None:
    driver_connection = connection.connection.dbapi_connection
    assert driver_connection is not None
    if connection.dialect.detect_autocommit_setting(driver_connection):
        raise CannotStart("the engine commits every statement by itself: use an engine without AUTOCOMMIT")
