"""Passes client input to the node's scheduler if it cannot be processed immediately.

Most reads are small and are processed immediately. Input that is large, or that arrives when the iteration has no time
left, becomes a job that processes one quantum of bytes per step. However much some clients send, peer heartbeats,
responses and other clients' small requests are handled in between. A connection's socket is not read while it has a
large backlog.

The total size of queued input is limited. Above the limit, the connection with the oldest large backlog is closed.

Established peer connections bypass the scheduler, so they are never delayed.
"""

from __future__ import annotations

import enum
from typing import Final, Protocol

from quorate.common.runtime.memory import INPUT, MemoryBudget
from quorate.common.runtime.scheduler import TURN_S, Job, Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.net.server.error_reporting import report_contained_error

SMALL_INPUT_BYTES: Final = 8 << 10
"""More than a typical client has in flight. This many bytes of minimal requests take a few milliseconds to process."""
INITIAL_QUANTUM_BYTES: Final = 2 << 10
QUANTUM_RANGE_BYTES: Final = range(512, 64 << 10)
"""A connection's quantum grows while it is processed quickly, and shrinks if its bytes are expensive."""
CLOSE_WORK: Final = 50
"""Closing a connection takes up to 50 us, and 10,000 clients may leave together."""


class Stage(enum.Enum):
    """How far a connection has progressed."""

    FIRST_BYTES = enum.auto()
    FIRST_REQUEST = enum.auto()
    ESTABLISHED = enum.auto()


class Closeable(Protocol):
    """The part of `asyncio.Transport` that the input scheduler needs to close a connection."""

    def close(self) -> None: ...


class ScheduledConnection(Protocol):
    """The interface through which the `InputScheduler` feeds input to a connection, pauses it or aborts it.

    The connection initializes `has_queued_input` to False. After that, only the scheduler changes it.
    """

    has_queued_input: bool
    """Whether the scheduler holds unprocessed input for this connection."""

    def process_input(self, data: bytes) -> None:
        """Process the next part of the connection's input."""
        ...

    def update_reading(self) -> None:
        """Pause reading from the socket if `has_queued_input` is set, and otherwise allow it to resume."""
        ...

    def abort(self) -> None:
        """Close the connection immediately."""
        ...


class _InputBacklog:
    """The received bytes of one client connection that wait for the `InputScheduler` to process them in quanta."""

    __slots__ = ("_connection", "_data", "_offset", "job", "quantum_bytes")

    def __init__(self, connection: ScheduledConnection, data: bytes) -> None:
        self._connection = connection
        self._data = data
        self._offset = 0
        """The data before this offset has been processed."""
        self.quantum_bytes = INITIAL_QUANTUM_BYTES
        self.job: Job | None = None

    def __len__(self) -> int:
        return len(self._data) - self._offset

    def add(self, data: bytes) -> None:
        """Append `data`. This copies the backlog, but is rare because the socket is usually paused."""
        self._data = self._data[self._offset :] + data
        self._offset = 0

    def held_bytes(self) -> int:
        """Return the memory held, including data that has already been processed."""
        return len(self._data)

    def on_budget_exceeded(self) -> None:
        """Abort the connection because the budget is exceeded.

        The backlog stays queued until `InputScheduler.remove`.
        """
        self._connection.abort()

    def take_quantum(self) -> bytes:
        start, self._offset = self._offset, min(self._offset + self.quantum_bytes, len(self._data))
        return self._data[start : self._offset]

    def adapt_quantum(self, elapsed_s: float) -> None:
        """Grow or shrink the quantum according to how long the last one took to process."""
        if elapsed_s < TURN_S:
            self.quantum_bytes = min(2 * self.quantum_bytes, QUANTUM_RANGE_BYTES.stop)
        elif elapsed_s > 4 * TURN_S:
            self.quantum_bytes = max(self.quantum_bytes // 2, QUANTUM_RANGE_BYTES.start)


class InputScheduler:
    """Decides when the input of one listener's connections is processed."""

    def __init__(self, scheduler: Scheduler, memory: MemoryBudget) -> None:
        self.scheduler = scheduler
        self._backlogs: dict[ScheduledConnection, _InputBacklog] = {}
        self.backlog_budget = memory.for_use(INPUT)
        """Limits the total size of the backlogs larger than `SMALL_INPUT_BYTES`."""

    def admit(self, connection: ScheduledConnection, data: bytes, stage: Stage = Stage.ESTABLISHED) -> bool:
        """Decide whether the caller may process `data` now.

        Args:
            connection: The connection that received the data.
            data: The received bytes.
            stage: The age of the connection. Each stage is a flow of its own, because thousands of connections may
                arrive together.

        Returns:
            True if the caller should process the data. Otherwise it is queued and passed to `connection.process_input`
            later, usually within the same iteration.
        """
        if len(data) <= SMALL_INPUT_BYTES and not connection.has_queued_input and self.scheduler.has_time():
            return True
        backlog = self.remove(connection)
        if backlog is None:
            backlog = _InputBacklog(connection, data)
        else:
            backlog.add(data)
        self._backlogs[connection] = backlog
        connection.has_queued_input = True
        is_new, is_large = stage is Stage.FIRST_BYTES, len(backlog) > SMALL_INPUT_BYTES
        priority = Priority.BULK if is_new or is_large else Priority.FOREGROUND
        backlog.job = self.scheduler.spawn(self._process(connection, backlog), priority, (self, stage))
        # Keep reading after small input. It is served soon, and pausing and resuming would cost more than the little
        # data that may follow.
        if is_new or is_large:
            connection.update_reading()
        if is_large:
            self.backlog_budget.update(backlog, backlog.held_bytes())
        return False

    def remove(self, connection: ScheduledConnection) -> _InputBacklog | None:
        """Stop processing the queued input of a connection, and return it if there is any."""
        backlog = self._backlogs.pop(connection, None)
        if backlog is not None:
            assert backlog.job is not None
            backlog.job.cancel()
            self.backlog_budget.update(backlog, 0)
        return backlog

    def close_soon(self, transport: Closeable) -> bool:
        """Let a job close `transport`. Return True, which `eof_received` returns to keep it open until then."""
        self.scheduler.spawn(_close(transport), Priority.BULK, self)
        return True

    def _process(self, connection: ScheduledConnection, backlog: _InputBacklog) -> Steps[None]:
        """Process one quantum per step, until `remove` cancels this job."""
        clock = self.scheduler.clock
        while True:
            started_s = clock()
            quantum = backlog.take_quantum()
            if not len(backlog):
                connection.has_queued_input = False
                self.remove(connection)
            try:
                connection.process_input(quantum)
            except Exception as error:
                # Close the connection, as the event loop does if `data_received` raises.
                self.remove(connection)
                connection.abort()
                report_contained_error(error)
                return
            if not connection.has_queued_input:
                connection.update_reading()
            backlog.adapt_quantum(clock() - started_s)
            yield 1


def _close(transport: Closeable) -> Steps[None]:
    transport.close()
    yield CLOSE_WORK
