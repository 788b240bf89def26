"""The SQL of two-phase commit in PostgreSQL, and in MySQL and MariaDB.

Most of these statements accept no parameters. Every xid in them has matched `protocol.XID`, so it needs no escaping.
They must mean the same in every SQL mode, because they run on the application's connections.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from math import ceil, inf
from types import MappingProxyType
from typing import Any, ClassVar, Final, NamedTuple
from uuid import uuid4

from sqlalchemy import (
    ClauseElement,
    Connection,
    CursorResult,
    Delete,
    Insert,
    RootTransaction,
    Table,
    TwoPhaseTransaction,
    Update,
)
from sqlalchemy.exc import DBAPIError

from quorate.client.twophase import drivers
from quorate.client.twophase.deadlines import BoundedConnection
from quorate.client.twophase.protocol import LOG_NAME, XID, PartlyCommitted, describe
from quorate.client.twophase.schema import TABLE
from quorate.common.text import get_logger
from quorate.errors import CannotStart, Unavailable

RECOVERY_TIMEOUT_S: Final = 5
IDLE_MARGIN_S: Final = 2
"""A server ends an idle branch this long after its deadline, so that the manager's clearer error comes first."""
TIMEOUT_PRECISION_S: Final = 0.5
"""A server's timeouts count from each statement, so a branch lowers them once they are this much too long."""
_PLAIN_EXECUTION: Final = MappingProxyType({"stream_results": False, "yield_per": None, "no_parameters": True})
"""Overrides the application's execution options."""


class Database(NamedTuple):
    """The facts about the database behind a connection. The participant reads them again if the settings change."""

    id: str
    table: str
    """The qualified name of the manager's table, because the application may change the default schema."""
    safe_tables: set[tuple[str | None, str]]
    """The schemas and names of the tables that are known to have transactions."""
    problem: str = ""
    """Why new transactions would be unsafe. Recovery still finishes the earlier ones."""
    connection_tag: str = ""
    client_port: int = 0
    is_mariadb: bool = False
    is_semisynchronous: bool = False
    role_hex: str = ""
    """Identifies the role in a form that needs no escaping."""
    is_read_only_by_default: bool = False
    session_read_only: str = "NULL"
    """The value to which a branch restores PostgreSQL's `default_transaction_read_only`, in SQL. NULL resets it."""


class Dialect(ABC):
    """Runs the statements of one kind of database on one connection, for one branch or for recovery."""

    drivers: ClassVar[tuple[str, ...]]
    privilege_errors: ClassVar[tuple[object, ...]]
    database: Database
    """The participant sets this before it uses any method but `describe_database`."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._timeout_s = inf
        """The timeout that the server applies to the branch's next statement."""

    def run(self, statement: str) -> CursorResult[*tuple[Any, ...]]:
        return self.connection.exec_driver_sql(statement, execution_options=_PLAIN_EXECUTION)

    def _send(self, *statements: str) -> list[Any]:
        """Run statements that a branch needs every time, as cheaply as possible. Return the rows of the last one."""
        if not statements:
            return []
        return self._bypass(lambda dbapi_connection: drivers.run_on_cursor(dbapi_connection, statements))

    def _bypass[R](self, call: Callable[[Any], R]) -> R:
        assert isinstance(self.connection, BoundedConnection)
        return self.connection.bypass(call)

    def _read_identity(self, table: str) -> Database:
        identity = self.run(f"SELECT value FROM {table} WHERE id = 'database'").scalar()
        if not re.fullmatch("[0-9a-f]{32}", identity or ""):
            raise _missing_table()
        return Database(str(identity), table, set())

    @abstractmethod
    def describe_database(self) -> Database:
        """Check a new connection. Raises `CannotStart` if not even recovery can work."""

    def check_tables(self) -> None:
        """Raise `CannotStart` if the database has a table that cannot roll back."""
        return None

    # --- the owner's connection --------------------------------------------------------------

    @abstractmethod
    def begin(self, xid: str, timeout_s: float) -> RootTransaction: ...

    def run_begin_hooks(self) -> None:
        """Run the application's listeners for SQLAlchemy's `begin` event, unless `begin` has done so."""
        return None

    @abstractmethod
    def before_statement(self, statement: object, text: str, timeout_s: float) -> None:
        """Make the server enforce the deadline, and refuse a commit. `text` is empty unless it is plain SQL."""

    def is_guarded(self) -> bool:
        """Return whether the driver's cursors are safe to use without a call of `before_statement`."""
        return True

    def would_evade_guard(self, text: str) -> bool:
        """Return whether a script could remove a guard, and then commit."""
        return False

    def is_intact_after(self, text: str) -> bool:
        """Return whether a statement of the application, which has succeeded, has left the branch open."""
        return True

    @abstractmethod
    def is_refused_ending(self, error: DBAPIError) -> bool:
        """Return whether the server has rejected a statement because it would end the branch."""

    @abstractmethod
    def end(self, xid: str, timeout_s: float, *, has_marker: bool) -> None:
        """Finish the branch's work. This or the next step raises an error if the branch is no longer intact."""

    @abstractmethod
    def prepare(self, xid: str, transaction: RootTransaction) -> bool:
        """Prepare the branch, also on the synchronous standbys. If it is read-only, return False instead."""

    @abstractmethod
    def commit(self, xid: str, transaction: RootTransaction, *, one_phase: bool) -> None:
        """Commit the branch, and restore the connection's settings. `one_phase` also requires the standbys."""

    @abstractmethod
    def rollback(self, xid: str, transaction: RootTransaction) -> None:
        """Undo the branch, and restore the connection's settings. Raises `PartlyCommitted` if changes remain."""

    # --- recovery's connections, which are in autocommit mode --------------------------------

    @abstractmethod
    def configure_for_recovery(self) -> None:
        """Override the settings of the server, the user and the engine that would disturb recovery."""

    @abstractmethod
    def list_prepared(self) -> Collection[str]: ...

    @abstractmethod
    def finish_prepared(self, xid: str, verb: str) -> None:
        """Run COMMIT or ROLLBACK for a branch, if it is prepared."""

    def is_held(self, xid: str) -> bool:
        """Return whether a prepared branch still belongs to its owner's connection."""
        return False

    def list_markers(self, prefix: str) -> list[str]:
        query = f"SELECT id FROM {self.database.table} WHERE id BETWEEN '{prefix}' AND '{prefix}~'"
        if markers := [*self.run(query).scalars()]:
            self.write_probe()  # A commit can be visible before it is on the disk, or on the standby.
        return markers

    def delete_markers(self, xids: Collection[str]) -> None:
        ids = ", ".join(f"'{xid}'" for xid in xids)
        self.run(f"DELETE FROM {self.database.table} WHERE id IN ({ids})")

    @abstractmethod
    def write_probe(self) -> None:
        """Commit a write that leaves nothing behind, which makes all earlier commits durable, also on the standbys.

        It needs the same privileges as markers.
        """

    def _write_and_delete_row(self) -> None:
        probe = f"probe-{uuid4().hex}"
        self.run(f"INSERT INTO {self.database.table} (id) VALUES ('{probe}')")
        self.delete_markers([probe])


class PostgreSql(Dialect):
    """PostgreSQL's prepared transactions. The owner uses SQLAlchemy's methods, since each driver tracks their state.

    PostgreSQL lets any statement end a transaction, so a branch sets two guards, which `end` removes:

    - A holdable cursor whose query fails. A COMMIT has to run that query, and rolls back instead.
    - A session that is read-only by default, so that the statements after a ROLLBACK cannot write.

    The setting `quorate.branch` is `open` inside the branch. It becomes the xid only after a commit, because a
    rollback undoes SET.
    """

    drivers = ("psycopg", "psycopg2", "asyncpg")
    privilege_errors = ("42501",)
    _REFUSAL: Final = "quorate.a_statement_must_not_commit_a_branch_of_a_transaction_manager"
    _ROLE: Final = "encode(convert_to(current_user, 'UTF8'), 'hex')"
    _SPACE: Final = r"(\s|--[^\n\r;]*\n|/\*[^;*]*\*/)*"
    _NEEDS_NO_SNAPSHOT: Final = re.compile(rf"({_SPACE}(SET|RESET|SHOW|LOCK)\b[^;]*(;|\Z))+\s*", re.IGNORECASE)
    """Statements that can neither write nor commit. They precede the cursor, which fixes the isolation level."""
    _LEADING_SETTINGS: Final = re.compile(rf"({_SPACE}(SET|LOCK)\b([\w\s,.=]|'[\w\s,./-]*')*;)+", re.IGNORECASE)
    _EVASIONS: Final = (
        (rf"(\A|;){_SPACE}(ROLLBACK|ABORT)\b(?!(\s+\w+)?\s+TO\b)", r"\b(CHAIN|RESET|READ\s+WRITE)\b|_read_only"),
        (r"\bCLOSE\s+ALL\b", rf";{_SPACE}(COMMIT|END)\b"),
    )
    """Pairs of patterns. A script that has the first and then the second could get past a guard."""
    _MAY_REMOVE_GUARD: Final = re.compile(r"\b(ROLLBACK|ABORT|CLOSE)\b", re.IGNORECASE)
    """A match inside a literal costs one statement, and does no harm."""
    _MENTIONS_READ_ONLY: Final = re.compile(r"READ(\s+|_)ONLY", re.IGNORECASE)
    _END_FAILURES: Final = MappingProxyType(
        {
            "quorate.has_ended": "the application has ended the branch, in a script or through the driver's connection",
            "quorate.has_role": "recovery could not finish a branch of another role: end the block with RESET ROLE",
            "25006": "the branch has become read-only, so the manager cannot write its marker: set that mode first",
        }
    )
    _cursors = 0
    _has_cursor = _is_prepared = False
    _can_write = True

    def describe_database(self) -> Database:
        role, is_standby, version, max_prepared, read_only, source, table = self.run(
            f"SELECT {self._ROLE}, pg_is_in_recovery(), current_setting('server_version_num')::int, "
            "current_setting('max_prepared_transactions'), setting, source, "
            f"(SELECT quote_ident(nspname) || '.{TABLE}' FROM pg_namespace n JOIN pg_class c ON c.relnamespace = n.oid "
            f"WHERE c.oid = to_regclass('{TABLE}')) FROM pg_settings WHERE name = 'default_transaction_read_only'"
        ).one()
        if is_standby:
            raise CannotStart("the server is a standby, which lists no prepared transactions: connect to the primary")
        if max_prepared == "0":
            raise CannotStart(
                "max_prepared_transactions is 0: run `ALTER SYSTEM SET max_prepared_transactions = 100`, or use the "
                "value of max_connections, and restart PostgreSQL"
            )
        if table is None:
            raise _missing_table()
        problem = f"PostgreSQL {version // 10_000} is too old: use 13 or newer" if version < 130_000 else ""
        return self._read_identity(table)._replace(
            role_hex=role,
            problem=problem,
            is_read_only_by_default=read_only == "on",
            session_read_only=f"'{read_only}'" if source == "session" else "NULL",
        )

    def check_own_session(self, other: PostgreSql) -> None:
        """Raise `CannotStart` unless each of two connections in autocommit mode keeps its own server process."""
        # A pooler that takes turns, or reuses the last server connection, cannot follow this pattern. Each statement
        # is different, so that the driver does not prepare it.
        processes = [
            each.run(f"SELECT pg_backend_pid(), {n}").scalar() for n, each in enumerate([self, self, other] * 5)
        ]
        if processes != [processes[0], processes[0], processes[2]] * 5 or processes[0] == processes[2]:
            raise CannotStart(
                "a pooler such as PgBouncer shares the server's connections in transaction mode, so a commit would "
                "wait behind the transactions that need its locks: give this engine a database with "
                "`pool_mode=session` in pgbouncer.ini, or connect it to PostgreSQL directly"
            )
        if self.run("SHOW fsync").scalar() == "off":  # Test servers run like this, and survive a crash of the process.
            get_logger(LOG_NAME).warning("PostgreSQL runs with fsync = off, so a power failure can corrupt its data")

    def begin(self, xid: str, timeout_s: float) -> RootTransaction:
        if not self.database.is_read_only_by_default:
            drivers.begin_with_default_access(self.connection)
        self._may_be_read_only = self.database.is_read_only_by_default or drivers.is_read_only(self.connection)
        transaction = self.connection.begin_twophase(xid)
        if self.connection.dialect.driver == "asyncpg":
            self._send("SHOW transaction_read_only")  # SQLAlchemy sends BEGIN before its first statement, not ours.
        self._pending = [
            "SET default_transaction_read_only = on",
            "COMMIT AND CHAIN",  # This keeps the isolation level and the access mode.
        ]
        """The statements that go to the server before the application's next one."""
        self._settings = [("quorate.branch", xid, False), ("quorate.branch", "open", True)]
        """The name and value of each setting that goes with them, and whether it is local."""
        return transaction

    def run_begin_hooks(self) -> None:
        self.connection.dispatch.begin(self.connection)  # Applications choose their tenant in this event.

    def before_statement(self, statement: object, text: str, timeout_s: float) -> None:
        self._may_be_read_only |= bool(self._MENTIONS_READ_ONLY.search(text))
        # After an error, only a rollback to a savepoint works, and it would restore an earlier timeout anyway.
        if not (self._has_cursor and self._MAY_REMOVE_GUARD.search(text)):
            self._update_timeouts(timeout_s)
        if not self._has_cursor and not self._NEEDS_NO_SNAPSHOT.fullmatch(text):
            if settings := self._LEADING_SETTINGS.match(text):  # The script repeats them, which changes nothing.
                self._add_settings(takes_snapshot=False)
                self._pending.append(settings[0])
            self._declare_cursor()
        self._send_pending()

    def _update_timeouts(self, timeout_s: float) -> None:
        if timeout_s < self._timeout_s - TIMEOUT_PRECISION_S:
            self._timeout_s, timeout_ms = timeout_s, ceil(1000 * timeout_s)
            self._settings += [
                ("statement_timeout", str(timeout_ms), True),
                ("idle_in_transaction_session_timeout", str(timeout_ms + 1000 * IDLE_MARGIN_S), True),
            ]

    def _add_settings(self, *, takes_snapshot: bool) -> None:
        """Turn the settings into statements. One query is cheaper, but fixes the isolation level."""
        settings, self._settings = self._settings, []
        if not takes_snapshot:
            self._pending += [f"SET {'LOCAL ' * is_local}{name} = '{value}'" for name, value, is_local in settings]
        elif settings:
            self._pending.append("SELECT " + ", ".join(f"set_config{each}" for each in settings))

    def _declare_cursor(self) -> None:
        self._cursors += 1
        self._has_cursor = True
        self._add_settings(takes_snapshot=True)
        query = f"SELECT current_setting('{self._REFUSAL}')"
        self._pending.append(f"DECLARE quorate_{self._cursors} NO SCROLL CURSOR WITH HOLD FOR {query}")

    def _send_pending(self) -> None:
        self._add_settings(takes_snapshot=False)
        if self._pending:
            script, self._pending = "; ".join(self._pending), []
            self._bypass(lambda connection: drivers.run_script(self.connection.dialect.driver, connection, script))

    def is_intact_after(self, text: str) -> bool:
        if not self._MAY_REMOVE_GUARD.search(text):
            return True
        if self.run("SHOW quorate.branch").scalar() != "open":
            return False
        self._timeout_s = inf
        if self._has_cursor:
            self._declare_cursor()
            self._send_pending()
        return True

    def is_guarded(self) -> bool:
        return self._has_cursor

    def would_evade_guard(self, text: str) -> bool:
        return bool(self._MAY_REMOVE_GUARD.search(text)) and any(
            (found := re.search(first, text, re.IGNORECASE)) and re.search(second, text[found.end() :], re.IGNORECASE)
            for first, second in self._EVASIONS
        )

    def is_refused_ending(self, error: DBAPIError) -> bool:
        return self._REFUSAL in str(error.orig)

    def end(self, xid: str, timeout_s: float, *, has_marker: bool) -> None:
        self.connection.execution_options(stream_results=False, yield_per=None)  # With asyncpg, PREPARE is a statement.
        self._update_timeouts(timeout_s)
        self._add_settings(takes_snapshot=False)
        if has_marker and self._may_be_read_only:
            self._send_pending()
            query = "SELECT current_setting('transaction_read_only'), pg_current_xact_id_if_assigned() IS NULL"
            has_marker = self._can_write = tuple(self._send(query)[0]) != ("on", True)
        # An unknown setting is the way to fail without a second round trip. Any statement also fails after an error
        # that the application has caught, while PREPARE and COMMIT would silently roll back.
        checks = "WHEN current_setting('quorate.branch') <> 'open' THEN current_setting('quorate.has_ended')"
        if has_marker:
            checks += f" WHEN {self._ROLE} <> '{self.database.role_hex}' THEN current_setting('quorate.has_role')"
        self._pending += [
            f"SELECT CASE {checks} WHEN current_setting('synchronous_commit') NOT IN ('on', 'remote_apply') "
            "THEN set_config('synchronous_commit', 'on', true) END, "
            f"set_config('client_min_messages', 'warning', true), {self._restore_session()}",
            # During the commit, these would have no timeout, and their notices would look like those about a standby.
            "SET CONSTRAINTS ALL IMMEDIATE",
            "CLOSE ALL",
            *[f"INSERT INTO {self.database.table} (id) VALUES ('{xid}')"] * has_marker,
        ]
        try:
            self._send_pending()
        except DBAPIError as error:
            for sign, reason in self._END_FAILURES.items():
                if sign in (drivers.error_code(error), *re.findall(r"quorate\.\w+", describe(error))):
                    raise RuntimeError(reason) from error
            raise

    def _restore_session(self) -> str:
        return f"set_config('default_transaction_read_only', {self.database.session_read_only}, false)"

    @contextmanager
    def _confirmed_by_standbys(self) -> Iterator[None]:
        """Detect a cancelled wait for the synchronous standbys, which PostgreSQL reports as success with a warning."""
        with drivers.collect_notices(self.connection) as notices:
            yield
        if notices:
            raise Unavailable(f"the synchronous standby has not confirmed the write: {notices[0]}")

    def prepare(self, xid: str, transaction: RootTransaction) -> bool:
        assert isinstance(transaction, TwoPhaseTransaction)
        if self._can_write:
            self._is_prepared = True
            with self._confirmed_by_standbys():
                transaction.prepare()
        return self._can_write

    def commit(self, xid: str, transaction: RootTransaction, *, one_phase: bool) -> None:
        if one_phase:
            with self._confirmed_by_standbys():
                transaction.commit()
        else:
            transaction.commit()

    def rollback(self, xid: str, transaction: RootTransaction) -> None:
        transaction.rollback()
        if self._is_prepared or "COMMIT AND CHAIN" in self._pending:
            return
        state = self.run(f"SELECT current_setting('quorate.branch', true), {self._restore_session()}").scalar()
        self.connection.commit()
        if state == xid:
            raise PartlyCommitted("the application has closed the manager's cursor, and then committed")

    def configure_for_recovery(self) -> None:
        timeout_ms = 1000 * RECOVERY_TIMEOUT_S
        settings = {
            "default_transaction_read_only": "off",
            "default_transaction_isolation": "read committed",
            "synchronous_commit": "on",
            "client_min_messages": "warning",
            "statement_timeout": 0,
            "lock_timeout": timeout_ms,
            "idle_in_transaction_session_timeout": timeout_ms,
        }
        self.run("SELECT " + ", ".join(f"set_config('{name}', '{value}', false)" for name, value in settings.items()))

    def list_prepared(self) -> dict[str, str | None]:
        """Return each xid with the role that has to finish it, or with None if this connection's role may do so."""
        rows = self.run(
            "SELECT gid, CASE WHEN owner <> current_user AND current_setting('is_superuser') = 'off' THEN owner END "
            "FROM pg_prepared_xacts WHERE CASE WHEN database = current_database() THEN gid ~ '^quorate-[!-~]+$' END"
        )
        return {xid: role for xid, role in rows if XID.fullmatch(xid)}

    def finish_prepared(self, xid: str, verb: str) -> None:
        prepared = self.list_prepared()
        if role := prepared.get(xid):
            raise Unavailable(f"only the role {role} or a superuser can finish {xid}: use one role in all processes")
        if xid in prepared:
            self.run(f"{verb} PREPARED '{xid}'")

    def write_probe(self) -> None:
        self.run("START TRANSACTION")
        try:
            # A wait for a standby outlasts its client. With this lock, such probes cannot use up the connections.
            self.run(f"SELECT pg_advisory_xact_lock(hashtext('{TABLE}'), 1)")
        except DBAPIError as error:
            if drivers.error_code(error) == "55P03":
                raise Unavailable("an earlier commit is still waiting, probably for the synchronous standby") from error
            raise
        self._write_and_delete_row()
        with self._confirmed_by_standbys():
            self.run("COMMIT")


class MySql(Dialect):
    """The XA transactions of MySQL and MariaDB. The server itself rejects the statements that would end a branch.

    The second part of an XA id is `PARTICIPANT.DATABASE BOOT USER CONNECTION`, without the spaces. XA RECOVER lists the
    whole server, so it names the database. The rest identifies the owner's connection: MariaDB can acknowledge an XA
    COMMIT that races with the end of that connection without committing, and then hides the branch until a restart.
    """

    drivers = ("pymysql", "mysqldb", "aiomysql", "asyncmy")
    privilege_errors = (1044, 1142, 1143, 1227, 1401)
    _SYNTAX_ERROR: Final = 1064
    _WRONG_XA_STATE: Final = 1399
    _READ_ONLY_TRANSACTION: Final = 1792
    _INCOMPLETE_ROLLBACK: Final = 1196
    _TAG: Final = re.compile("[0-9a-f]{38}")
    _BOOT: Final = "UUID_SHORT() >> 24"
    """The server's id and its start time. Connection ids start again after a restart."""
    _TARGET: Final = re.compile(
        r"\s*((INSERT|REPLACE|UPDATE|DELETE|IGNORE|INTO|FROM)\s+)+"
        r"""([`"]?(?P<schema>[\w$-]+)[`"]?\.)?[`"]?(?P<name>[\w$-]+)""",
        re.IGNORECASE,
    )
    _READS_LAST_RESULT: Final = re.compile(
        r"\b(ROW_COUNT|FOUND_ROWS)\s*\(|@@(\w+\.)?WARNING_COUNT|\A\s*(SHOW|GET)\b", re.IGNORECASE
    )
    """Matches the statements before which a branch must not insert one of its own."""
    _HAS_SEVERAL_RESULTS: Final = re.compile(r";\s*\S|\bCALL\b", re.IGNORECASE)
    _has_unchecked_script = _is_prepared = False
    _script_error = ""
    _unconfirmed_writes: str | None = None

    def describe_database(self) -> Database:
        schema, engine, version, boot, user, connection_id, completion_type, client = self.run(
            "SELECT DATABASE(), (SELECT engine FROM information_schema.tables WHERE table_schema = DATABASE() AND "
            f"table_name = '{TABLE}'), VERSION(), {self._BOOT}, CRC32(SUBSTRING_INDEX(USER(), '@', 1)), "
            "CONNECTION_ID(), @@completion_type, (SELECT host FROM information_schema.processlist WHERE "
            "id = CONNECTION_ID()) LIMIT 1"
        ).one()
        if isinstance(version, bytes):
            raise CannotStart("the driver returns text as bytes: remove use_unicode=False")
        settings = self._read_settings() | {"completion_type": completion_type}
        if settings["read_only"] != "OFF":
            raise CannotStart("the server is read-only, because read_only is on: connect to the primary")
        if engine is None:
            raise _missing_table()
        if engine != "InnoDB":
            raise CannotStart(f"the table {TABLE} uses {engine}: run `ALTER TABLE {TABLE} ENGINE=InnoDB`")
        database = self._read_identity(f"`{schema.replace('`', '``')}`.{TABLE}")
        return database._replace(
            problem=self._find_problem(version, settings),
            is_mariadb="MariaDB" in version,
            client_port=int(port) if (port := str(client).rpartition(":")[2]).isdigit() else 0,
            is_semisynchronous=settings.get("rpl_semi_sync_enabled") == "ON",
            connection_tag=f"{database.id[:8]}{boot:010x}{user:08x}{connection_id:012x}",
        )

    def _read_settings(self) -> dict[str, str]:
        names = ["read_only", "innodb_flush_log_at_trx_commit", "log_bin", "sync_binlog", "wsrep_on"]
        names += _semi_sync_names("enabled", "wait_point", "wait_no_slave", "wait_no_replica")
        return self._show("VARIABLES", names) | self._show("STATUS", ["innodb_redo_log_enabled"])

    def _show(self, kind: str, names: list[str]) -> dict[str, str]:
        """Return the variables that exist, without `master` or `source` in their names. Some need a plugin."""
        query = f"SHOW GLOBAL {kind} WHERE variable_name IN ({', '.join(map(repr, names))})"
        self.run("SET @quorate_limit = @@sql_select_limit, @@sql_select_limit = 100")  # It also applies to SHOW.
        rows = self.run(query).all()
        self.run("SET @@sql_select_limit = @quorate_limit")
        return {re.sub("_(master|source)", "", name.lower()): value for name, value in rows}

    def _find_problem(self, version: str, settings: dict[str, str]) -> str:
        if (self.connection.dialect.server_version_info or ()) < ((10, 5, 2) if "MariaDB" in version else (8, 0, 30)):
            return f"version {version} can lose prepared transactions: use MariaDB 10.5.2 or MySQL 8.0.30, or newer"
        if (mode := settings["innodb_flush_log_at_trx_commit"]) in ("0", "2"):
            return f"innodb_flush_log_at_trx_commit is {mode}, so a crash can lose prepared branches: set it to 1"
        if settings["log_bin"] == "ON" and (interval := settings["sync_binlog"]) != "1":
            return f"sync_binlog is {interval}, so a crash can lose the binary log's last commits: set it to 1"
        if settings.get("innodb_redo_log_enabled") == "OFF":
            return "InnoDB's redo log is disabled: run `ALTER INSTANCE ENABLE INNODB REDO_LOG`"
        if settings.get("rpl_semi_sync_enabled") == "ON":
            for name, value in ("wait_point", "AFTER_SYNC"), ("wait_no_slave", "ON"), ("wait_no_replica", "ON"):
                if settings.get(f"rpl_semi_sync_{name}", value) != value:
                    variable = f"rpl_semi_sync_master_{name}, or rpl_semi_sync_source_{name},"
                    return f"XA PREPARE might not wait for the semisynchronous replica: set {variable} to {value}"
        if settings["completion_type"] != "NO_CHAIN":
            return f"completion_type is {settings['completion_type']}, so no branch can begin: set it to NO_CHAIN"
        if settings.get("wsrep_on") == "ON":
            return "wsrep_on is ON, but Galera does not replicate prepared transactions: use a server without it"
        return ""

    def check_tables(self) -> None:
        if tables := self._list_tables_without_transactions("table_schema = DATABASE()"):
            raise CannotStart(
                f"a rollback would keep the changes of {tables}: run `ALTER TABLE ... ENGINE=InnoDB` for each such "
                "table, or move it to another database"
            )

    def _list_tables_without_transactions(self, condition: str) -> str:
        rows = self.run(
            "SELECT table_schema, table_name, engine FROM information_schema.tables "
            f"WHERE {condition} AND engine <> 'InnoDB' AND table_type NOT IN ('SEQUENCE', 'TEMPORARY') "
            "ORDER BY 1, 2 LIMIT 10"
        )
        return ", ".join(f"{schema}.{table} ({engine})" for schema, table, engine in rows)

    def _xa_id(self, xid: str, tag: str = "") -> str:
        transaction, participant = xid.split(".")
        return f"'{transaction}', '{participant}.{tag or self.database.connection_tag}'"

    def begin(self, xid: str, timeout_s: float) -> RootTransaction:
        transaction = self._transaction = self.connection.begin()
        saved = ", ".join(f"@quorate_{name} = @@{name}" for name in self._timeouts())
        self._send(*self._join([f"SET {saved}, {self._assign_timeouts(timeout_s)}", f"XA START {self._xa_id(xid)}"]))
        return transaction

    def before_statement(self, statement: object, text: str, timeout_s: float) -> None:
        target = self._find_unchecked_target(statement, text)
        is_timeout_stale = timeout_s < self._timeout_s - TIMEOUT_PRECISION_S
        is_script = self.database.is_mariadb and self._HAS_SEVERAL_RESULTS.search(text)
        if not (target or is_timeout_stale or is_script or self._has_unchecked_script):
            return
        if not text and isinstance(statement, ClauseElement):
            text = str(statement.compile(dialect=self.connection.dialect))
        if self._READS_LAST_RESULT.search(text):
            return
        if self._has_unchecked_script:
            self._check_script()
        if is_timeout_stale:
            self.run(f"SET {self._assign_timeouts(timeout_s)}")
        if target:
            self._check_target(*target)
        if is_script:  # MariaDB keeps an earlier error until a statement uses a table.
            self._send("SELECT 1 FROM (SELECT 1) x")

    def is_guarded(self) -> bool:
        return not self._has_unchecked_script

    def is_intact_after(self, text: str) -> bool:
        self._has_unchecked_script |= bool(self._HAS_SEVERAL_RESULTS.search(text))
        return True

    def _check_script(self) -> None:
        """Find an error after a script's first result, such as a rejected COMMIT. SQLAlchemy would discard it."""
        if not self._script_error:
            self._script_error = "its last results could not be read"
            self._script_error = "".join(message for _, _, message in self.run("SHOW ERRORS LIMIT 1"))
        if self._script_error:
            raise RuntimeError(f"a script or procedure has stopped halfway: {self._script_error}")
        self._has_unchecked_script = False

    def _find_unchecked_target(self, statement: object, text: str) -> tuple[str | None, str] | None:
        """Return the schema and name of the table that a statement writes to, unless it is known to be safe."""
        target = None
        if isinstance(statement, Insert | Update | Delete) and isinstance(table := statement.table, Table):
            target = self.connection.schema_for_object(table), table.name
        elif found := self._TARGET.match(text):
            target = found["schema"], found["name"]
        return None if target in self.database.safe_tables else target

    def _check_target(self, schema: str | None, name: str) -> None:
        # `check_tables` misses newer tables, and those of other databases. What this misses too, `rollback` reports.
        condition = f"table_schema = {_literal(schema) if schema else 'DATABASE()'} AND table_name = {_literal(name)}"
        if table := self._list_tables_without_transactions(condition):
            raise RuntimeError(f"a rollback would keep the changes of {table}: convert it to InnoDB")
        self.database.safe_tables.add((schema, name))

    def _timeouts(self, seconds: int = 0) -> dict[str, int]:
        names = ["innodb_lock_wait_timeout", "lock_wait_timeout"]
        if self.database.is_mariadb:  # MySQL cannot limit the duration of a write.
            names.append("max_statement_time")
        return dict.fromkeys(names, seconds) | {"wait_timeout": seconds + IDLE_MARGIN_S}

    def _assign_timeouts(self, timeout_s: float) -> str:
        self._timeout_s = timeout_s
        return ", ".join(f"@@{name} = {value}" for name, value in self._timeouts(ceil(timeout_s)).items())

    def is_refused_ending(self, error: DBAPIError) -> bool:
        # Most drivers do not enable scripts, which makes one a syntax error.
        is_rejected = drivers.error_code(error) in (self._WRONG_XA_STATE, self._SYNTAX_ERROR)
        return is_rejected and bool(re.search(r"\b(COMMIT|ROLLBACK)\s*(;|$)", error.statement or "", re.IGNORECASE))

    def end(self, xid: str, timeout_s: float, *, has_marker: bool) -> None:
        self.before_statement(None, "", timeout_s)
        self._unconfirmed_writes = self._check_replicas()
        self._marker = [f"INSERT INTO {self.database.table} (id) VALUES ('{xid}')"] * has_marker
        self._ending = [f"XA END {self._xa_id(xid)}"]
        if self.database.is_semisynchronous and self.database.is_mariadb:
            self._ending.append("SET @@max_statement_time = 0")  # It would end the wait for the replica.
        if has_marker:
            return
        # With a binary log, a crash of MariaDB turns an acknowledged one-phase commit into a prepared branch.
        if self.database.is_mariadb:
            self.prepare(xid, self._transaction)
        else:
            self._send(self._ending.pop())

    def _check_replicas(self) -> str | None:
        """Check that no write since `end` has missed the semisynchronous replica, and return the count of all such.

        The server stops waiting after a timeout, or for a killed statement, and still reports success.
        """
        if not self.database.is_semisynchronous:
            return None
        status = self._show("STATUS", _semi_sync_names("status", "no_tx"))
        count = status.get("rpl_semi_sync_no_tx")
        is_confirmed = status.get("rpl_semi_sync_status") == "ON" and self._unconfirmed_writes in (None, count)
        if (
            not is_confirmed
            and self._show("VARIABLES", _semi_sync_names("enabled")).get("rpl_semi_sync_enabled") == "ON"
        ):
            raise Unavailable(
                "semisynchronous replication has become asynchronous, so a failover could lose the write: "
                "restore a replica, or disable rpl_semi_sync_master_enabled or rpl_semi_sync_source_enabled"
            )
        return count

    def prepare(self, xid: str, transaction: RootTransaction) -> bool:
        try:
            self._run_step(self._join([*self._marker, *self._ending]), f"XA PREPARE {self._xa_id(xid)}", [])
        except DBAPIError as error:
            if not self._marker or drivers.error_code(error) != self._READ_ONLY_TRANSACTION:
                raise
            self._marker = []
            return False
        self._ending, self._is_prepared = [], True
        self._check_replicas()
        return True

    def commit(self, xid: str, transaction: RootTransaction, *, one_phase: bool) -> None:
        statement = f"XA COMMIT {self._xa_id(xid)}{'' if self._is_prepared else ' ONE PHASE'}"
        self._run_step(self._ending, statement, [self._restore_timeouts()])
        if one_phase:
            self._check_replicas()

    def _join(self, statements: list[str]) -> list[str]:
        """Save round trips with a compound statement, which only MariaDB accepts outside a procedure."""
        if self.database.is_mariadb and len(statements) > 1:
            return [f"BEGIN NOT ATOMIC {'; '.join(statements)}; END"]
        return statements

    def _run_step(self, before: list[str], statement: str, after: list[str]) -> None:
        """Run a step of the commit in one call, unless the application's listeners or log have to see it."""
        events = self.connection.dispatch
        if not (events.before_cursor_execute or events.after_cursor_execute or self.connection.engine.echo):
            self._send(*before, statement, *after)
            return
        self._send(*before)
        self.run(statement)
        self._send(*after)

    def rollback(self, xid: str, transaction: RootTransaction) -> None:
        try:
            self.run(f"XA END {self._xa_id(xid)}")
        except DBAPIError as error:  # The branch may have ended already, or been the victim of a deadlock.
            if error.connection_invalidated:
                raise
        self.run(f"XA ROLLBACK {self._xa_id(xid)}")
        if any(code == self._INCOMPLETE_ROLLBACK for _, code, _ in self.run("SHOW WARNINGS").all()):
            self._report_incomplete_rollback()
        self._send("ROLLBACK", self._restore_timeouts())

    def _report_incomplete_rollback(self) -> None:
        tables = ""
        with suppress(DBAPIError):
            system_schemas = "'mysql', 'sys', 'information_schema', 'performance_schema'"
            tables = self._list_tables_without_transactions(f"table_schema NOT IN ({system_schemas})")
            query = "SELECT 1 FROM information_schema.tables WHERE table_type = 'SEQUENCE' LIMIT 1"
            if not tables and self.run(query).first():  # MariaDB gives the same warning for the use of a sequence.
                return
        raise PartlyCommitted(f"it has changed a table without transactions, such as {tables or 'a MyISAM table'}")

    def _restore_timeouts(self) -> str:
        return "SET " + ", ".join(f"@@{name} = @quorate_{name}" for name in self._timeouts())

    def configure_for_recovery(self) -> None:
        # READ UNCOMMITTED would show the markers of prepared branches, and SERIALIZABLE would wait for them. With
        # READ COMMITTED, a binary log of statements rejects writes.
        self.run("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ WRITE")
        settings = dict.fromkeys(["innodb_lock_wait_timeout", "lock_wait_timeout"], RECOVERY_TIMEOUT_S)
        settings |= {"sql_safe_updates": 0, "sql_big_selects": 1, "sql_select_limit": 2**64 - 1}
        if self.database.is_mariadb:
            settings["max_statement_time"] = 0
        self.run("SET " + ", ".join(f"@@{name} = {value}" for name, value in settings.items()))

    def list_prepared(self) -> dict[str, str]:
        """Return each xid with the tag of the connection that prepared it."""
        prepared = {}
        # Another program's id may be any bytes. MariaDB sends them as such, and MySQL would call them text.
        for _, length, _, data in self.run("XA RECOVER" if self.database.is_mariadb else "XA RECOVER CONVERT XID"):
            text = (data if self.database.is_mariadb else bytes.fromhex(data[2:])).decode("latin-1")
            xid, _, tag = f"{text[:length]}.{text[length:]}".rpartition(".")
            if XID.fullmatch(xid) and self._TAG.fullmatch(tag) and tag[:8] == self.database.id[:8]:
                prepared[xid] = tag
        return prepared

    def finish_prepared(self, xid: str, verb: str) -> None:
        if tag := self.list_prepared().get(xid):
            if self._is_connected(tag):
                connection_id = int(tag[26:], 16)
                raise Unavailable(f"connection {connection_id} still holds {xid}; the server ends it after its timeout")
            self.run(f"XA {verb} {self._xa_id(xid, tag)}")

    def is_held(self, xid: str) -> bool:
        tag = self.list_prepared().get(xid)
        return tag is not None and self._is_connected(tag)

    def _is_connected(self, tag: str) -> bool:
        if int(tag[8:18], 16) != self.run(f"SELECT {self._BOOT}").scalar():
            return False
        if tag[18:26] != self.database.connection_tag[18:26]:
            # Without the PROCESS privilege, the list would omit another user's connection. This query fails instead.
            self.run("SELECT COUNT(*) FROM information_schema.innodb_trx").close()
        if self.run(f"SELECT 1 FROM information_schema.processlist WHERE id = {int(tag[26:], 16)}").first():
            return True
        self.run("DO SLEEP(0.02)")  # The server removes a connection from the list just before it is completely gone.
        return False

    def delete_markers(self, xids: Collection[str]) -> None:
        # A scan of this small table would wait for the markers of prepared branches. For `id IN (...)`, MariaDB scans
        # it despite FORCE INDEX.
        ids = " UNION ALL ".join(f"SELECT _ascii'{xid}' AS id" for xid in xids)
        self.run(f"DELETE t FROM ({ids}) x STRAIGHT_JOIN {self.database.table} t FORCE INDEX (PRIMARY) ON t.id = x.id")

    def write_probe(self) -> None:
        self._unconfirmed_writes = self._check_replicas()
        self.run("START TRANSACTION")
        self._write_and_delete_row()
        self.run("COMMIT AND NO CHAIN NO RELEASE")
        self._check_replicas()


def _semi_sync_names(*names: str) -> list[str]:
    return [f"rpl_semi_sync_{role}_{name}" for role in ("master", "source") for name in names]


def _literal(text: str) -> str:
    """Return a string for MySQL that needs no escaping."""
    return f"_utf8mb4 X'{text.encode().hex()}'"


def _missing_table() -> CannotStart:
    return CannotStart(
        f"the table {TABLE} or its id is missing, or this user has no privileges on it: check the URL, and call "
        "quorate.twophase.create_table(engine) once, or add the output of `quorate twophase sql` to a migration"
    )
