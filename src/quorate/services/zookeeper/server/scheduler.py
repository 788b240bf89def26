"""Batches the work of all ZooKeeper connections into one callback per event-loop iteration.

The callback resumes paused connections, lets the frontend submit all pending commands in one call, and then writes to
each socket once. A change can affect thousands of connections, each of which may have requested a megabyte, so the
node's scheduler takes over the connections for which there is no time. It also runs the *tasks*: large replies and the
removal of watches. A large reply reflects the state at the time of the request, and later output waits behind it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Protocol

from quorate.common.runtime.scheduler import Priority, Scheduler, Worker
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.services.zookeeper.server.reply_queue import ReplyQueue
from quorate.services.zookeeper.store.store import ZooKeeperStore


class SchedulableConnection(Protocol):
    """The part of a ZooKeeper `Connection` through which the scheduler resumes its parsing and flushes its output."""

    is_flush_scheduled: bool
    replies: ReplyQueue[Any]

    def resume(self) -> None:
        """Continue to parse buffered requests."""

    def flush(self) -> None:
        """Write the buffered responses to the socket."""


class ConnectionScheduler:
    """Resumes and flushes ZooKeeper connections at the end of an event loop iteration, and runs their tasks."""

    def __init__(self, store: ZooKeeperStore, scheduler: Scheduler, before_flush: Callable[[], None]) -> None:
        self._store = store
        self._scheduler = scheduler
        self._before_flush = before_flush
        self.resumable: list[SchedulableConnection] = []
        """Paused connections that may continue to parse requests."""
        self.store_waiters: list[Callable[[], None]] = []
        """Callbacks that wait until the store has no partly applied command."""
        self._tasks: deque[Steps[None]] = deque()
        self._task_worker = Worker(scheduler, Priority.BULK, self._advance_tasks)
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
        if self.resumable:
            resumable, self.resumable = self.resumable, []
            self._scheduler.start(_resume_each(resumable), Priority.FOREGROUND, self)
        self._before_flush()
        to_flush, self._to_flush = self._to_flush, []
        if len(to_flush) == 1:
            to_flush[0].flush()
        elif to_flush:
            self._scheduler.start(_flush_each(to_flush), Priority.CONTROL, self)

    def start_task(self, steps: Steps[None]) -> None:
        """Run the first step of a task now, and the others while no command is partly applied."""
        if next(steps, None) is not None:
            self._tasks.append(steps)
            self._task_worker.wake()

    def _advance_tasks(self) -> Steps[None]:
        while self._tasks and self._store.tree.undo is None:
            steps, work = self._tasks.popleft(), 0
            for step_work in steps:
                work += step_work
                if work >= TURN_WORK:
                    self._tasks.append(steps)
                    break
            yield work
        if self._tasks and self._continue_tasks not in self.store_waiters:
            self.store_waiters.append(self._continue_tasks)

    def _continue_tasks(self) -> None:
        """Advance the tasks before the next command starts, and leave the rest to the worker."""
        for work in self._advance_tasks():
            if not self._scheduler.has_time(work):
                self._task_worker.wake()
                return

    def resume_store_waiters(self) -> None:
        """Run the callbacks in `store_waiters` if no command is partly applied.

        They must run immediately. The next command may be just as long, so a stream of such commands would otherwise
        starve reads.
        """
        if self._store.tree.undo is None:
            callbacks, self.store_waiters = self.store_waiters, []
            for callback in callbacks:
                callback()


def _resume_each(connections: list[SchedulableConnection]) -> Steps[None]:
    for connection in connections:
        connection.resume()
        yield 1_000 if connection.replies.has_large_reply else 1  # A large reply costs its time later, in the flush.


def _flush_each(connections: list[SchedulableConnection]) -> Steps[None]:
    """Flush one connection per step, starting with those that have no large replies or events."""
    for connection in sorted(connections, key=attrgetter("replies.has_large_reply")):
        connection.flush()
        yield 1
