"""Schedules client input fairly, limiting the time that it may take in each event loop iteration.

Most reads are small and are processed immediately. Input that is large, or that arrives after the iteration's time
budget is spent, is queued. The queues are served in round-robin order, one quantum of bytes per connection, until their
time budget runs out. However much some clients send, peer heartbeats, responses and other clients' small requests are
handled in between. A connection's socket is not read while it has a large backlog.

The total size of queued input is limited. Above the limit, the connection with the oldest large backlog is closed.

Established peer connections bypass the scheduler, so they are never delayed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from quorate.net.server.errors import ContainedError
from quorate.net.server.output_budget import BufferBudget

SMALL_INPUT_BYTES: Final = 8 << 10
"""More than a typical client has in flight. This many bytes of minimal requests take a few milliseconds to process."""
INITIAL_QUANTUM_BYTES: Final = 2 << 10
QUANTUM_RANGE_BYTES: Final = range(512, 64 << 10)
"""A connection's quantum grows while it is processed quickly, and shrinks if its bytes are expensive."""
TIME_BUDGET_S: Final = 0.004
"""Time budget per iteration for processing input immediately. A budget can carry over into the next iteration, which
may therefore take up to twice as long. Queued small input gets a separate budget of the same size.
"""
BULK_TIME_BUDGET_S: Final = 0.001
"""Time budget per iteration for bulk input while there are small requests too. It is short because each write request
needs several iterations. It also applies to new connections, unless established ones have a backlog.
"""


CLOSE_BATCH_SIZE: Final = 50
"""Connections closed per iteration after their clients disconnect. Each close takes up to 50 us, and 10,000 clients may
leave together.
"""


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

    __slots__ = ("_connection", "_data", "_offset", "quantum_bytes")

    def __init__(self, connection: ScheduledConnection, data: bytes) -> None:
        self._connection = connection
        self._data = data
        self._offset = 0
        """The data before this offset has been processed."""
        self.quantum_bytes = INITIAL_QUANTUM_BYTES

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
        if elapsed_s < BULK_TIME_BUDGET_S / 4:
            self.quantum_bytes = min(2 * self.quantum_bytes, QUANTUM_RANGE_BYTES.stop)
        elif elapsed_s > BULK_TIME_BUDGET_S:
            self.quantum_bytes = max(self.quantum_bytes // 2, QUANTUM_RANGE_BYTES.start)


class InputScheduler:
    """Shares the event loop's time fairly among the client connections of all listeners on one node."""

    def __init__(self, clock: Callable[[], float], call_soon: Callable[[Callable[[], None]], object]) -> None:
        """Create the scheduler.

        Args:
            clock: Returns the time in seconds. It must also advance within an event loop iteration.
            call_soon: The event loop's `call_soon`.
        """
        self.clock = clock
        self._call_soon = call_soon
        self._small_queue: dict[ScheduledConnection, _InputBacklog] = {}
        """Small input that arrived after the time budget was spent, in round-robin order."""
        self._new_queue: dict[ScheduledConnection, _InputBacklog] = {}
        """The first input of new connections."""
        self._bulk_queue: dict[ScheduledConnection, _InputBacklog] = {}
        """Large input, queued separately so that it does not delay the others."""
        self.backlog_budget = BufferBudget()
        """Limits the total size of the backlogs larger than `SMALL_INPUT_BYTES`."""
        self._is_budget_started = False
        """Whether the current time budget was started in this iteration."""
        self._has_served_small = False
        """Whether small input was processed immediately in this iteration."""
        self._budget_end_s = 0.0
        """Small input is processed immediately until this time."""
        self._is_scheduled = False
        self._close_queue: deque[Closeable] = deque()
        """Transports that are waiting to be closed."""

    def admit(self, connection: ScheduledConnection, data: bytes, is_new: bool = False) -> bool:
        """Decide whether the caller may process `data` now.

        Args:
            connection: The connection that received the data.
            data: The received bytes.
            is_new: Whether this is the connection's first input. New connections have a separate budget, because
                thousands may arrive together.

        Returns:
            True if the caller should process the data. Otherwise it is queued and passed to `connection.process_input`
            later, usually within the same iteration.
        """
        now_s = self.clock()
        if now_s >= self._budget_end_s and not self._is_budget_started:
            # Do not start a new budget in every iteration, because a single request would then cost an extra iteration.
            self._is_budget_started = True
            self._budget_end_s = now_s + TIME_BUDGET_S
            self._schedule()
        if len(data) <= SMALL_INPUT_BYTES and now_s < self._budget_end_s and not connection.has_queued_input:
            self._has_served_small = True
            return True
        self._schedule()
        self._enqueue(connection, data, is_new)
        return False

    def remove(self, connection: ScheduledConnection) -> None:
        """Discard the queued input of a closed connection."""
        for queue in (self._small_queue, self._new_queue, self._bulk_queue):
            backlog = queue.pop(connection, None)
            if backlog is not None:
                self.backlog_budget.update(backlog, 0)

    def close_soon(self, transport: Closeable) -> bool:
        """Queue `transport` to be closed in a batch.

        Return True, which `eof_received` returns to keep it open until then.
        """
        if not self._close_queue:
            self._call_soon(self._close_batch)
        self._close_queue.append(transport)
        return True

    def _close_batch(self) -> None:
        for _ in range(min(CLOSE_BATCH_SIZE, len(self._close_queue))):
            self._close_queue.popleft().close()
        if self._close_queue:
            self._call_soon(self._close_batch)

    def _enqueue(self, connection: ScheduledConnection, data: bytes, is_new: bool) -> None:
        """Add `data` to the connection's backlog, and put that at the end of the queue for new, small or bulk input."""
        if connection.has_queued_input:
            queue = next(
                queue for queue in (self._small_queue, self._new_queue, self._bulk_queue) if connection in queue
            )
            backlog = queue.pop(connection)
            self.backlog_budget.update(backlog, 0)
            backlog.add(data)
        else:
            backlog = _InputBacklog(connection, data)
            connection.has_queued_input = True
        if is_new:
            self._new_queue[connection] = backlog
            connection.update_reading()
        elif len(backlog) <= SMALL_INPUT_BYTES:
            # Keep reading. This input is served soon, and pausing and resuming would cost more than the little data
            # that may follow.
            self._small_queue[connection] = backlog
        else:
            self._bulk_queue[connection] = backlog
            connection.update_reading()
        if len(backlog) > SMALL_INPUT_BYTES:
            self.backlog_budget.update(backlog, backlog.held_bytes())

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._run_queues)

    def _run_queues(self) -> None:
        is_bulk_only = not (self._has_served_small or self._small_queue)
        self._is_budget_started = self._has_served_small = self._is_scheduled = False
        if self._small_queue or self._new_queue or self._bulk_queue:
            self._schedule()
            self._run_queue(self._small_queue, TIME_BUDGET_S)
            # If established clients fill every iteration, the short budget would starve new connections.
            self._run_queue(self._new_queue, TIME_BUDGET_S if self._small_queue else BULK_TIME_BUDGET_S)
            self._run_queue(self._bulk_queue, TIME_BUDGET_S if is_bulk_only else BULK_TIME_BUDGET_S)

    def _run_queue(self, queue: dict[ScheduledConnection, _InputBacklog], budget_s: float) -> None:
        """Process one quantum per connection in round-robin order, until the queue is empty or `budget_s` is spent."""
        now_s = self.clock()
        deadline_s = now_s + budget_s
        while queue and now_s < deadline_s:
            connection = next(iter(queue))
            backlog = queue.pop(connection)
            quantum = backlog.take_quantum()
            connection.has_queued_input = len(backlog) > 0
            if connection.has_queued_input:
                queue[connection] = backlog
            elif backlog.held_bytes() > SMALL_INPUT_BYTES:
                self.backlog_budget.update(backlog, 0)
            try:
                connection.process_input(quantum)
            except Exception as error:
                # Close the connection, as the event loop does if `data_received` raises.
                connection.abort()
                raise ContainedError(f"a connection was closed after an internal error: {error!r}") from error
            if not connection.has_queued_input:
                connection.update_reading()
            started_s, now_s = now_s, self.clock()
            backlog.adapt_quantum(now_s - started_s)
