"""Ends the waits for a database at a deadline, even if its server is hung or its pool is empty.

A server's own timeouts work only while it runs, and the kernel of a hung server still acknowledges packets. So the
watchdog disconnects a connection whose deadline has passed. A checkout from the pool has no socket to close yet, and
that of some drivers cannot always be found. Such a call runs in another thread, and the caller stops waiting for it.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final

from sqlalchemy import Connection, Engine, PoolProxiedConnection, QueuePool, event
from sqlalchemy.engine.interfaces import ExecutionContext
from sqlalchemy.exc import DBAPIError, IntegrityError, SQLAlchemyError

from quorate.client.twophase import drivers
from quorate.common.runtime.loop_thread import start_daemon_thread

WATCH_INTERVAL_S: Final = 0.1
IDLE_THREAD_S: Final = 10
_MYSQL_CONNECTION_LOST: Final = 2013
_MYSQL_PORT: Final = 3306
_SOCKET: Final = "quorate_socket"


class Workers:
    """Runs blocking calls in daemon threads. Unlike an executor's threads, these never delay the process's exit."""

    def __init__(self) -> None:
        self._idle: dict[SimpleQueue[Callable[[], None]], None] = {}
        """The inbox of each idle thread. The caller that removes one owns that thread."""

    def run[R](self, call: Callable[[], R], deadline_s: float, on_abandon: Callable[[], None] = lambda: None) -> R:
        """Return the result of `call`, or raise `TimeoutError`. After that, or Ctrl-C, the call still continues."""
        context, results, errors, is_done = copy_context(), list[R](), list[BaseException](), threading.Lock()

        def work() -> None:
            try:
                results.append(context.run(call))
            except BaseException as error:
                errors.append(error)
            is_done.release()

        is_done.acquire()
        try:
            inbox, _ = self._idle.popitem()
        except KeyError:
            start_daemon_thread("quorate-sql", partial(self._serve, inbox := SimpleQueue()))
        try:
            inbox.put(work)
            if not is_done.acquire(timeout=max(deadline_s - time.monotonic(), 0)):
                raise TimeoutError
        except BaseException:
            on_abandon()
            raise
        if errors:
            raise errors.pop()
        return results.pop()

    def _serve(self, inbox: SimpleQueue[Callable[[], None]]) -> None:
        while True:
            try:
                inbox.get(timeout=IDLE_THREAD_S)()
                self._idle[inbox] = None
            except Empty:
                with suppress(KeyError):
                    del self._idle[inbox]
                    return


class Watchdog:
    """Disconnects the connections whose deadline has passed. Its thread runs only while it has connections."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loops: dict[BoundedConnection, asyncio.AbstractEventLoop | None] = {}
        self._is_running = False

    def add(self, connection: BoundedConnection) -> None:
        with self._lock:
            if not self._is_running:
                start_daemon_thread("quorate-deadlines", self._watch)
                self._is_running = True
            self._loops[connection] = asyncio.get_running_loop() if connection.dialect.is_async else None

    def remove(self, connection: BoundedConnection) -> None:
        """Stop watching a connection, before it returns to the pool."""
        with self._lock:
            self._loops.pop(connection, None)

    def _watch(self) -> None:
        while True:
            time.sleep(WATCH_INTERVAL_S)
            with self._lock:
                if not (watched := [*self._loops.items()]):
                    self._is_running = False
                    return
            for connection, loop in watched:
                if loop is None:
                    self._check(connection)
                elif connection.deadline_s <= time.monotonic():
                    try:
                        loop.call_soon_threadsafe(self._check, connection)
                    except RuntimeError:  # The loop is closed.
                        self.remove(connection)

    def _check(self, connection: BoundedConnection) -> None:
        with self._lock:
            if connection in self._loops and connection.deadline_s <= time.monotonic():
                del self._loops[connection]
                connection.disconnect()


class Deadlines:
    """The threads that enforce the deadlines of one engine in one process."""

    def __init__(self, engine: Engine) -> None:
        self.engine: Final = engine
        self.workers: Final = Workers()
        self.watchdog: Final = Watchdog()
        self._checks_out_in_worker = not engine.dialect.is_async  # With asyncio, the manager limits the whole call.
        if engine.driver in drivers.UNINTERRUPTIBLE and not event.contains(engine.dialect, "do_execute", _execute):
            event.listen(engine.dialect, "do_execute", _execute)
            event.listen(engine.dialect, "do_executemany", _execute_many)
            event.listen(engine.dialect, "do_execute_no_params", _execute_without_parameters)

    def check_out(self, deadline_s: float) -> PoolProxiedConnection:
        """Take a connection from the engine's pool, which can involve waiting, pinging and connecting."""
        if not self._checks_out_in_worker:
            return self.engine.raw_connection()
        # A `checkout` listener may read thread-local state, such as the tenant, so it must run in the caller's thread.
        # The other thread then only finds out whether a checkout would return.
        has_listeners = bool(self.engine.pool.dispatch.checkout)
        try:
            pooled = self.workers.run(self.engine.raw_connection, deadline_s)  # The pool collects a late one.
        except TimeoutError as error:
            raise TimeoutError(
                f"no connection within the transaction's timeout. {self.engine.pool.status()}"
            ) from error
        except Exception as error:
            if not has_listeners or isinstance(error, self.engine.dialect.loaded_dbapi.Error | SQLAlchemyError):
                raise
            self._checks_out_in_worker = False  # Each failure of a listener would cost a connection.
        else:
            if not has_listeners:
                return pooled
            pooled.close()
        return self.engine.raw_connection()


class BoundedConnection(Connection):
    """A connection from the engine's pool whose calls fail once `deadline_s` has passed. Its user may change that."""

    def __init__(self, deadlines: Deadlines, pooled: PoolProxiedConnection, deadline_s: float) -> None:
        self.deadline_s = deadline_s
        self.is_disconnected = self.is_released = False
        self._deadlines = deadlines
        self._pooled = pooled
        self._driver_connection = pooled.driver_connection
        self._socket: drivers.FoundSocket | None = pooled.info.get(_SOCKET)
        self._uses_workers = deadlines.engine.driver in drivers.UNINTERRUPTIBLE and self._socket is None
        self.dialect = deadlines.engine.dialect
        if not self._uses_workers:
            deadlines.watchdog.add(self)
        initialize = partial(super().__init__, deadlines.engine, pooled)
        try:
            # This runs the `engine_connect` listeners, one of which sends the engine's isolation level.
            if "isolation_level" in deadlines.engine.get_execution_options():
                self.call_driver(initialize)
            else:
                initialize()
        except BaseException:
            deadlines.watchdog.remove(self)
            if pooled.is_valid:
                pooled.invalidate()
            raise

    def look_for_socket(self, client_port: int) -> None:
        """Find the socket by the port that the server has seen. Calls in other threads cost 10% of the throughput."""
        if self._uses_workers and _SOCKET not in self._pooled.info and isinstance(self.engine.pool, QueuePool):
            with suppress(OSError):
                self._socket = drivers.find_socket(client_port, self.engine.url.port or _MYSQL_PORT)
            self._pooled.info[_SOCKET] = self._socket
            if self._socket is not None:
                self._deadlines.watchdog.add(self)
                self._uses_workers = False

    def disconnect(self) -> None:
        """Make the call in progress fail, and all later ones."""
        self.is_disconnected = True
        with suppress(Exception):  # The connection may be closed already.
            if self._socket is None:
                drivers.disconnect(self.dialect.driver, self._driver_connection)
            else:
                self._socket.shut_down()

    def call_driver[R](self, call: Callable[[], R]) -> R:
        """Make a call that waits for the server."""
        if not self._uses_workers:
            return call()
        try:
            self._uses_workers = False  # The call may be nested.
            return self._deadlines.workers.run(call, self.deadline_s, self._abandon)
        except TimeoutError:
            message = "no response from the server within the transaction's timeout"
            raise self.dialect.loaded_dbapi.OperationalError(_MYSQL_CONNECTION_LOST, message) from None
        finally:
            self._uses_workers = True

    def bypass[R](self, call: Callable[[Any], R]) -> R:
        """Call a function with the DBAPI connection, and raise its errors as SQLAlchemy would.

        This costs a third of an `execute`, and the application's options and listeners do not apply.
        """
        dbapi_connection, dbapi = super().connection.dbapi_connection, self.dialect.loaded_dbapi
        try:
            return self.call_driver(partial(call, dbapi_connection))
        except Exception as error:
            if not self.is_disconnected and drivers.is_closed(self.dialect, dbapi_connection, error):
                with suppress(DBAPIError):  # This failure makes SQLAlchemy replace all connections of the pool.
                    Connection.exec_driver_sql(self, "SELECT 1")
                self.is_disconnected = True
            if self.is_disconnected:
                self.invalidate()
            if str(getattr(error, "sqlstate", None)).startswith("23"):  # The errors of asyncpg are not DBAPI's.
                raise IntegrityError(None, None, error) from error
            wrapped = DBAPIError.instance(None, None, error, dbapi.Error, connection_invalidated=self.is_disconnected)
            raise (wrapped if isinstance(wrapped, DBAPIError) else DBAPIError(None, None, error)) from error

    def _abandon(self) -> None:
        # Closing it would wait for the other thread. The driver closes it when that thread drops the last reference.
        self.is_disconnected, self._driver_connection = True, None
        if self._pooled.is_valid:
            self._pooled.detach()

    def release(self, *, is_reusable: bool) -> None:
        """Return the connection to the pool, or else disconnect, which ends a branch only if it is not prepared."""
        self._deadlines.watchdog.remove(self)
        self.is_released = True
        if not is_reusable or self.is_disconnected:
            if not self._uses_workers:
                self.disconnect()  # An orderly shutdown could wait for the server.
            if not self.closed:
                self.invalidate()
        self.close()
        self._driver_connection = None


def _call_bounded(context: ExecutionContext, call: Callable[[], object]) -> bool:
    """Run a statement of a `BoundedConnection`. For the application's other connections, leave it to SQLAlchemy."""
    connection = getattr(context, "root_connection", None)
    if isinstance(connection, BoundedConnection):
        connection.call_driver(call)
    return isinstance(connection, BoundedConnection)


def _execute(cursor: Any, statement: str, parameters: Any, context: ExecutionContext) -> bool:
    return _call_bounded(context, lambda: context.dialect.do_execute(cursor, statement, parameters, context))


def _execute_many(cursor: Any, statement: str, parameters: Any, context: ExecutionContext) -> bool:
    return _call_bounded(context, lambda: context.dialect.do_executemany(cursor, statement, parameters, context))


def _execute_without_parameters(cursor: Any, statement: str, context: ExecutionContext) -> bool:
    return _call_bounded(context, lambda: context.dialect.do_execute_no_params(cursor, statement, context))
