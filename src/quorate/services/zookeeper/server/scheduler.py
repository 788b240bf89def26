"""Batches the work of all ZooKeeper connections into one callback per event-loop iteration.

The callback resumes paused connections, advances background work, lets the frontend submit all pending commands
in one call, and then writes to each socket once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from operator import attrgetter
from typing import Final, Protocol

from quorate.net.server.input_scheduler import InputScheduler
from quorate.runtime.steps import Steps
from quorate.services.zookeeper.server.background_work import BackgroundTasks
from quorate.services.zookeeper.store.store import Store

RESUME_BUDGET_BYTES: Final = 1 << 20
"""Once this many reply bytes were produced, the remaining connections are resumed in the next iteration."""
FLUSH_BUDGET_S: Final = 0.01
"""Time limit for flushing in one iteration. A change can affect thousands of connections, each of which may have
requested a megabyte.
"""


class SchedulableConnection(Protocol):
    """The part of a ZooKeeper `Connection` through which the scheduler resumes its parsing and flushes its output."""

    is_flush_scheduled: bool
    has_large_reply: bool

    def resume(self) -> None:
        """Continue to parse buffered requests."""

    def flush(self) -> None:
        """Write the buffered responses to the socket."""


class ConnectionScheduler:
    """Resumes and flushes ZooKeeper connections at the end of an event loop iteration, within a budget."""

    def __init__(self, store: Store, input_scheduler: InputScheduler, before_flush: Callable[[], None]) -> None:
        self._store = store
        self._input_scheduler = input_scheduler
        self._before_flush = before_flush
        self.resumable: list[SchedulableConnection] = []
        """Paused connections that may continue to parse requests."""
        self.produced_bytes = 0
        """The size of the responses that resumed connections produced in this iteration."""
        self.store_waiters: list[Callable[[], None]] = []
        """Callbacks that wait until the store has no partly applied command."""
        self._tasks = BackgroundTasks()
        self._to_flush: list[SchedulableConnection] = []
        self._is_run_scheduled = False

    def schedule(self, connection: SchedulableConnection) -> None:
        """Flush this connection, and run all other pending work, at the end of this event loop iteration."""
        if not connection.is_flush_scheduled:
            connection.is_flush_scheduled = True
            self._to_flush.append(connection)
        self.wake()

    def wake(self) -> None:
        """Make sure that `run` is called at the end of this iteration."""
        if not self._is_run_scheduled:
            self._is_run_scheduled = True
            asyncio.get_running_loop().call_soon(self.run)

    def run(self) -> None:
        """Do the work that has accumulated since the last call."""
        self._is_run_scheduled = False
        self.produced_bytes = 0
        if self.resumable:
            resumable, self.resumable = self.resumable, []
            for index, connection in enumerate(resumable):
                if self.produced_bytes > RESUME_BUDGET_BYTES:
                    self.resumable = [*resumable[index:], *self.resumable]
                    self.wake()
                    break
                connection.resume()
        if self._tasks:
            if self._store.tree.undo is None:
                self._advance_tasks()
            elif self._advance_tasks not in self.store_waiters:
                self.store_waiters.append(self._advance_tasks)
        self._before_flush()
        to_flush, self._to_flush = self._to_flush, []
        if len(to_flush) == 1:
            to_flush[0].flush()
        elif to_flush:
            self._flush(to_flush)

    def _flush(self, connections: list[SchedulableConnection]) -> None:
        """Flush connections until the time budget is used up, starting with those that have no large replies."""
        connections.sort(key=attrgetter("has_large_reply"))
        clock = self._input_scheduler.clock
        deadline_s = clock() + FLUSH_BUDGET_S
        for flushed, connection in enumerate(connections, 1):
            connection.flush()
            if clock() > deadline_s:
                self._to_flush = connections[flushed:] + self._to_flush
                break
        if self._to_flush:
            self.wake()

    def start_task(self, steps: Steps[None]) -> None:
        """Start an incremental task, and continue it in later iterations if necessary."""
        self._tasks.start(steps)
        if self._tasks:
            self.wake()

    def _advance_tasks(self) -> None:
        self._tasks.advance()
        if self._tasks:
            self.wake()

    def resume_store_waiters(self) -> None:
        """Run the callbacks in `store_waiters` if no command is partly applied.

        They must run immediately. The next command may be just as long, so a stream of such commands would otherwise
        starve reads.
        """
        if self._store.tree.undo is None:
            callbacks, self.store_waiters = self.store_waiters, []
            for callback in callbacks:
                callback()
