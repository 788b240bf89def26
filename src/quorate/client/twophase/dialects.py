"""The SQL of two-phase commit in PostgreSQL, and in MySQL and MariaDB.

Most of these statements accept no parameters. Every xid in them has matched `protocol.XID`, so it needs no escaping.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Collection
from math import ceil
from typing import Any, ClassVar, Final, NamedTuple
from uuid import uuid4

from sqlalchemy import Connection, CursorResult, RootTransaction, TwoPhaseTransaction, event
from sqlalchemy.exc import DBAPIError

from quorate.client.twophase.protocol import XID
from quorate.client.twophase.schema import TABLE
from quorate.errors import CannotStart, Unavailable

RECOVERY_TIMEOUT_S: Final = 5
IDLE_MARGIN_S: Final = 2
"""A server ends an idle branch this long after its deadline, so that the manager's clearer error comes first."""
_ROLLBACK: Final = r"ROLLBACK(?!(\s+WORK|\s+TRANSACTION)?\s+TO\b)"


class Database(NamedTuple):
    """The facts about the database behind a connection that stay the same until it disconnects."""

    id: str
    table: str
    """The qualified name of the manager's table, because the application may change the default schema."""
    connection_tag: str = ""
    is_mariadb: bool = False
    role: str = ""


class Dialect(ABC):
    """Runs the statements of one kind of database on one connection."""

    drivers: ClassVar[tuple[str, ...]]
    ends_transaction: ClassVar[re.Pattern[str]]
    """Finds the statements that would end a branch, in SQL without its literals and comments."""
    database: Database
    """The participant sets this before it uses any method but `describe_database`."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def run(self, statement: str) -> CursorResult[*tuple[Any, ...]]:
        return self.connection.exec_driver_sql(statement)

    def _read_identity(self, schema: str) -> Database:
        table = f"{self.connection.dialect.identifier_preparer.quote_identifier(schema)}.{TABLE}"
        identity = self.run(f"SELECT value FROM {table} WHERE id = 'database'").scalar()
        if not re.fullmatch("[0-9a-f]{32}", identity or ""):
            raise _missing_table()
        return Database(str(identity), table)

    @abstractmethod
    def describe_database(self) -> Database:
        """Check a new connection. Raises `CannotStart` if its server cannot take part."""

    # --- the owner's connection --------------------------------------------------------------

    @abstractmethod
    def begin(self, xid: str, timeout_s: float) -> RootTransaction: ...

    @abstractmethod
    def set_timeout(self, timeout_s: float) -> None:
        """Limit each wait for a lock, and the time for which the server keeps the branch of a silent client."""

    @abstractmethod
    def end(self, xid: str, *, has_marker: bool) -> None:
        """Finish the branch's work, and raise an error if it is no longer intact."""

    @abstractmethod
    def prepare(self, xid: str, transaction: RootTransaction) -> None: ...

    @abstractmethod
    def commit(self, xid: str, transaction: RootTransaction, *, one_phase: bool) -> None: ...

    @abstractmethod
    def rollback(self, xid: str, transaction: RootTransaction) -> None: ...

    @abstractmethod
    def reset(self) -> None:
        """Restore the settings of a connection whose branch is finished."""

    # --- recovery's connections, which are in autocommit mode --------------------------------

    @abstractmethod
    def configure_for_recovery(self) -> None: ...

    @abstractmethod
    def list_prepared(self) -> Collection[str]: ...

    @abstractmethod
    def finish_prepared(self, xid: str, verb: str) -> None:
        """Run COMMIT or ROLLBACK for a branch, if it is prepared."""

    def list_markers(self, prefix: str) -> list[str]:
        return [
            *self.run(f"SELECT id FROM {self.database.table} WHERE id BETWEEN '{prefix}' AND '{prefix}~'").scalars()
        ]

    def delete_markers(self, xids: Collection[str]) -> None:
        ids = ", ".join(f"'{xid}'" for xid in xids)
        self.run(f"DELETE FROM {self.database.table} WHERE id IN ({ids})")

    def write_probe(self) -> None:
        """Commit a write that leaves nothing behind. It needs the same privileges as markers."""
        probe = f"probe-{uuid4().hex}"
        self.run("BEGIN")
        self.run(f"INSERT INTO {self.database.table} (id) VALUES ('{probe}')")
        self.delete_markers([probe])
        self.run("COMMIT")


class PostgreSql(Dialect):
    """PostgreSQL's prepared transactions. The owner uses SQLAlchemy's methods, since each driver tracks their state."""

    drivers = ("psycopg", "psycopg2", "asyncpg")
    ends_transaction = re.compile(rf"(^|;)\s*(COMMIT|{_ROLLBACK}|END|ABORT|PREPARE\s+TRANSACTION)\b", re.IGNORECASE)

    def describe_database(self) -> Database:
        role, is_standby, max_prepared, schema = self.run(
            "SELECT current_user, pg_is_in_recovery(), current_setting('max_prepared_transactions'), (SELECT nspname "
            f"FROM pg_namespace n JOIN pg_class c ON c.relnamespace = n.oid WHERE c.oid = to_regclass('{TABLE}'))"
        ).one()
        if is_standby:
            raise CannotStart("the server is a standby, which lists no prepared transactions: connect to the primary")
        if max_prepared == "0":
            raise CannotStart(
                "max_prepared_transactions is 0: run `ALTER SYSTEM SET max_prepared_transactions = 100`, or use the "
                "value of max_connections, and restart PostgreSQL"
            )
        if schema is None:
            raise _missing_table()
        return self._read_identity(schema)._replace(role=role)

    def begin(self, xid: str, timeout_s: float) -> RootTransaction:
        transaction = self.connection.begin_twophase(xid)
        self.connection.dispatch.begin(self.connection)  # Applications choose their tenant in this event.
        self._set_local("quorate.in_branch = 'yes'", *self._timeouts(timeout_s))
        return transaction

    def set_timeout(self, timeout_s: float) -> None:
        self._set_local(*self._timeouts(timeout_s))

    def _timeouts(self, timeout_s: float) -> list[str]:
        timeout_ms = 100 * ceil(10 * timeout_s)  # Rounding lets the driver reuse a prepared statement.
        idle_ms = timeout_ms + 1000 * IDLE_MARGIN_S
        return [f"statement_timeout = {timeout_ms}", f"idle_in_transaction_session_timeout = {idle_ms}"]

    def _set_local(self, *assignments: str) -> None:
        # After `SELECT set_config(...)`, the application could no longer choose an isolation level.
        statements = [f"SET LOCAL {assignment}" for assignment in assignments]
        for statement in statements if self.connection.dialect.driver == "asyncpg" else ["; ".join(statements)]:
            self.run(statement)

    def end(self, xid: str, *, has_marker: bool) -> None:
        # After an error that the application has caught, PREPARE and COMMIT silently roll back. Any statement fails.
        # The lock timeout is for deferred constraints, to which the statement timeout does not apply.
        columns = "current_user, set_config('lock_timeout', current_setting('statement_timeout'), true)"
        is_intact = "current_setting('quorate.in_branch', true) = 'yes'"
        if has_marker:  # With a literal, each marker would displace a statement from the driver's cache.
            parameter = "$1" if self.connection.dialect.driver == "asyncpg" else "%s"
            insert = f"INSERT INTO {self.database.table} (id) SELECT {parameter} WHERE {is_intact} RETURNING {columns}"
            role = self.connection.exec_driver_sql(insert, (xid,)).scalar()
        else:
            role = self.run(f"SELECT {columns} WHERE {is_intact}").scalar()
        if role is None:
            raise RuntimeError("the application has itself committed or rolled back through the driver's connection")
        if has_marker and role != self.database.role:
            raise RuntimeError(f"recovery could not finish a branch of the role {role}: end the block with RESET ROLE")

    def prepare(self, xid: str, transaction: RootTransaction) -> None:
        assert isinstance(transaction, TwoPhaseTransaction)
        transaction.prepare()

    def commit(self, xid: str, transaction: RootTransaction, *, one_phase: bool) -> None:
        transaction.commit()

    def rollback(self, xid: str, transaction: RootTransaction) -> None:
        transaction.rollback()

    def reset(self) -> None:
        """Do nothing, because the settings have ended with the transaction."""

    def configure_for_recovery(self) -> None:
        """Do nothing. No statement of recovery waits for a branch's locks, or reads uncommitted rows."""

    def list_prepared(self) -> dict[str, str | None]:
        """Return each xid with the role that has to finish it, or with None if this connection's role may do so."""
        rows = self.run(
            "SELECT gid, CASE WHEN owner <> current_user AND current_setting('is_superuser') = 'off' THEN owner END "
            "FROM pg_prepared_xacts WHERE database = current_database()"
        )
        return {xid: role for xid, role in rows if XID.fullmatch(xid)}

    def finish_prepared(self, xid: str, verb: str) -> None:
        prepared = self.list_prepared()
        if role := prepared.get(xid):
            raise Unavailable(f"only the role {role} or a superuser can finish {xid}: use one role in all processes")
        if xid in prepared:
            self.run(f"{verb} PREPARED '{xid}'")


class MySql(Dialect):
    """The XA transactions of MySQL and MariaDB.

    The second part of an XA id is `PARTICIPANT.DATABASE BOOT USER CONNECTION`, without the spaces. XA RECOVER lists the
    whole server, so it names the database. The rest identifies the owner's connection: MariaDB can acknowledge an XA
    COMMIT that races with the end of that connection without committing, and then hides the branch until a restart.
    """

    drivers = ("pymysql", "mysqldb", "aiomysql", "asyncmy")
    ends_transaction = re.compile(rf"(^|;)\s*(COMMIT|{_ROLLBACK}|XA)\b", re.IGNORECASE)
    _TAG: Final = re.compile("[0-9a-f]{38}")
    _BOOT: Final = "UUID_SHORT() >> 24"
    """The server's id and its start time. Connection ids start again after a restart."""

    def describe_database(self) -> Database:
        schema, engine, version, is_read_only, flush_mode, boot, user, connection_id = self.run(
            "SELECT DATABASE(), (SELECT engine FROM information_schema.tables WHERE table_schema = DATABASE() AND "
            f"table_name = '{TABLE}'), VERSION(), @@read_only, @@innodb_flush_log_at_trx_commit, {self._BOOT}, "
            "CRC32(SUBSTRING_INDEX(USER(), '@', 1)), CONNECTION_ID()"
        ).one()
        if (self.connection.dialect.server_version_info or ()) < ((10, 5, 2) if "MariaDB" in version else (8,)):
            raise CannotStart(
                f"version {version} can lose prepared transactions: use MariaDB 10.5 or MySQL 8, or newer"
            )
        if is_read_only not in (0, "OFF"):
            raise CannotStart("the server is read-only: connect to the primary")
        if flush_mode in (0, 2):
            raise CannotStart(
                f"innodb_flush_log_at_trx_commit is {flush_mode}, so a crash can lose prepared branches: set it to 1"
            )
        if engine is None:
            raise _missing_table()
        if engine != "InnoDB":
            raise CannotStart(f"the table {TABLE} uses {engine}: run `ALTER TABLE {TABLE} ENGINE=InnoDB`")
        database = self._read_identity(schema)._replace(is_mariadb="MariaDB" in version)
        return database._replace(connection_tag=f"{database.id[:8]}{boot:010x}{user:08x}{connection_id:012x}")

    def _xa_id(self, xid: str, tag: str = "") -> str:
        transaction, participant = xid.split(".")
        return f"'{transaction}', '{participant}.{tag or self.database.connection_tag}'"

    def begin(self, xid: str, timeout_s: float) -> RootTransaction:
        transaction = self.connection.begin()
        saved = ", ".join(f"@quorate_{name} = @@{name}" for name in self._timeouts())
        self.run(f"SET {saved}, {self._assign_timeouts(timeout_s)}")
        self.run(f"XA START {self._xa_id(xid)}")
        self._is_in_branch = True
        event.listen(self.connection, "rollback", self._on_rollback)
        return transaction

    def _on_rollback(self, connection: Connection) -> None:
        # A failed flush rolls the connection back. The server would reject that, and its error would hide the cause.
        if self._is_in_branch:
            connection.invalidate()

    def set_timeout(self, timeout_s: float) -> None:
        self.run(f"SET {self._assign_timeouts(timeout_s)}")

    def _timeouts(self, seconds: int = 0) -> dict[str, int]:
        names = ["innodb_lock_wait_timeout", "lock_wait_timeout"]
        if self.database.is_mariadb:  # MySQL cannot limit the duration of a write.
            names.append("max_statement_time")
        return dict.fromkeys(names, seconds) | {"wait_timeout": seconds + IDLE_MARGIN_S}

    def _assign_timeouts(self, timeout_s: float) -> str:
        return ", ".join(f"{name} = {value}" for name, value in self._timeouts(ceil(timeout_s)).items())

    def end(self, xid: str, *, has_marker: bool) -> None:
        if has_marker:
            self.run(f"INSERT INTO {self.database.table} (id) VALUES ('{xid}')")
        self.run(f"XA END {self._xa_id(xid)}")

    def prepare(self, xid: str, transaction: RootTransaction) -> None:
        self.run(f"XA PREPARE {self._xa_id(xid)}")

    def commit(self, xid: str, transaction: RootTransaction, *, one_phase: bool) -> None:
        self.run(f"XA COMMIT {self._xa_id(xid)}{' ONE PHASE' if one_phase else ''}")

    def rollback(self, xid: str, transaction: RootTransaction) -> None:
        try:
            self.run(f"XA END {self._xa_id(xid)}")
        except DBAPIError as error:  # The branch may have ended already, or been the victim of a deadlock.
            if error.connection_invalidated:
                raise
        self.run(f"XA ROLLBACK {self._xa_id(xid)}")

    def reset(self) -> None:
        self._is_in_branch = False
        self.run("SET " + ", ".join(f"{name} = @quorate_{name}" for name in self._timeouts()))

    def configure_for_recovery(self) -> None:
        # A weaker level would show the markers of prepared branches. A stronger one would lock the gaps between them.
        self.run("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
        self.run(f"SET innodb_lock_wait_timeout = {RECOVERY_TIMEOUT_S}, lock_wait_timeout = {RECOVERY_TIMEOUT_S}")

    def list_prepared(self) -> dict[str, str]:
        """Return each xid with the tag of the connection that prepared it."""
        prepared = {}
        for _, length, _, data in self.run("XA RECOVER"):
            text = data if isinstance(data, str) else data.decode("latin-1")
            xid, _, tag = f"{text[:length]}.{text[length:]}".rpartition(".")
            if XID.fullmatch(xid) and self._TAG.fullmatch(tag) and tag[:8] == self.database.id[:8]:
                prepared[xid] = tag
        return prepared

    def finish_prepared(self, xid: str, verb: str) -> None:
        if tag := self.list_prepared().get(xid):
            if int(tag[8:18], 16) == self.run(f"SELECT {self._BOOT}").scalar():
                self._check_disconnected(xid, user=tag[18:26], connection_id=int(tag[26:], 16))
            self.run(f"XA {verb} {self._xa_id(xid, tag)}")

    def _check_disconnected(self, xid: str, user: str, connection_id: int) -> None:
        if user != self.database.connection_tag[18:26]:
            # Without the PROCESS privilege, the list would omit another user's connection. This query fails instead.
            self.run("SELECT COUNT(*) FROM information_schema.innodb_trx").close()
        if self.run(f"SELECT 1 FROM information_schema.processlist WHERE id = {connection_id}").first():
            raise Unavailable(f"connection {connection_id} still holds {xid}; the server ends it after its timeout")
        self.run("DO SLEEP(0.02)")  # The server removes a connection from the list just before it is completely gone.

    def list_markers(self, prefix: str) -> list[str]:
        if markers := super().list_markers(prefix):
            self.write_probe()  # InnoDB shows a commit before it has flushed it. A later commit flushes both.
        return markers

    def delete_markers(self, xids: Collection[str]) -> None:
        # A scan of this small table would wait for the markers of prepared branches. For `id IN (...)`, MariaDB scans
        # it despite FORCE INDEX.
        ids = " UNION ALL ".join(f"SELECT _ascii'{xid}' AS id" for xid in xids)
        self.run(f"DELETE t FROM ({ids}) x STRAIGHT_JOIN {self.database.table} t FORCE INDEX (PRIMARY) ON t.id = x.id")


def _missing_table() -> CannotStart:
    return CannotStart(
        f"the table {TABLE} or its id is missing, or this user has no privileges on it: check the URL, and call "
        "quorate.twophase.create_table(engine) once, or add the output of `quorate twophase sql` to a migration"
    )
