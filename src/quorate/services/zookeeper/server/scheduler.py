"""Batches the work of all ZooKeeper connections into one callback per event-loop iteration.

The callback resumes paused connections, advances background work, lets the frontend submit all pending commands
in one call, and then writes to each socket once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from operator import attrgetter
from typing import Final, Protocol

from quorate.net.server.input_scheduler import Turns
from quorate.runtime.steps import Steps
from quorate.services.zookeeper.server.background_work import LongWork
from quorate.services.zookeeper.store.store import Store

RESUMED_BYTES: Final = 1 << 20
"""Once so many replies are made, other connections parse on in the next turn."""
FLUSH_S: Final = 0.01
"""Of a turn of the loop.  One change may concern thousands of connections, and each may have asked for a megabyte."""


class Schedulable(Protocol):
    """The part of `Connection` that the scheduler uses."""

    queued: bool
    has_large: bool

    def resume(self) -> None:
        """Continue to parse buffered requests."""

    def flush(self) -> None:
        """Write the buffered responses to the socket."""


class Scheduler:
    """Resumes and flushes connections at the end of an event-loop iteration, within a byte and a time budget."""

    def __init__(self, store: Store, turns: Turns, before_flush: Callable[[], None]) -> None:
        self._store = store
        self._turns = turns
        self._before_flush = before_flush
        self.resumable: list[Schedulable] = []
        """Paused connections that may continue to parse requests."""
        self.made_bytes = 0
        """The size of the responses that resumed connections produced in this iteration."""
        self.after_change: list[Callable[[], None]] = []
        """Callbacks that wait until the store has no partly applied command."""
        self._long_work = LongWork()
        self._to_flush: list[Schedulable] = []
        self._turn_is_due = False

    def schedule(self, connection: Schedulable) -> None:
        """Flush this connection, and do whatever else has gathered, at the end of the turn."""
        if not connection.queued:
            connection.queued = True
            self._to_flush.append(connection)
        self.wake()

    def wake(self) -> None:
        """Make sure that `run` is called at the end of this iteration."""
        if not self._turn_is_due:
            self._turn_is_due = True
            asyncio.get_running_loop().call_soon(self.run)

    def run(self) -> None:
        """Do the work that has accumulated since the last call."""
        self._turn_is_due = False
        self.made_bytes = 0
        if self.resumable:
            resumable, self.resumable = self.resumable, []
            for number, connection in enumerate(resumable):
                if self.made_bytes > RESUMED_BYTES:
                    self.resumable = [*resumable[number:], *self.resumable]
                    self.wake()
                    break
                connection.resume()
        if self._long_work:
            if self._store.tree.undo is None:
                self._work()
            elif self._work not in self.after_change:
                self.after_change.append(self._work)
        self._before_flush()
        to_flush, self._to_flush = self._to_flush, []
        if len(to_flush) == 1:
            to_flush[0].flush()
        elif to_flush:
            self._flush(to_flush)

    def _flush(self, connections: list[Schedulable]) -> None:
        """While the time lasts.  Who has much to come waits for who has little."""
        connections.sort(key=attrgetter("has_large"))
        clock = self._turns.clock
        until_s = clock() + FLUSH_S
        for number, connection in enumerate(connections, 1):
            connection.flush()
            if clock() > until_s:
                self._to_flush = connections[number:] + self._to_flush
                break
        if self._to_flush:
            self.wake()

    def begin(self, steps: Steps[None]) -> None:
        """Do something that may take long."""
        self._long_work.begin(steps)
        if self._long_work:
            self.wake()

    def _work(self) -> None:
        self._long_work.advance()
        if self._long_work:
            self.wake()

    def resume_after_change(self) -> None:
        """Now, since the next command may change as much: else reads would wait as long as somebody sends such ones."""
        if self._store.tree.undo is None:
            waiting, self.after_change = self.after_change, []
            for go_on in waiting:
                go_on()
