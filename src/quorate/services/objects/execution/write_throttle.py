"""Limits the large commits in flight, so that small commits do not wait behind them.

A group commits commands in the order in which its frontend submits them. If eight clients each wrote a megabyte, every
other client's next write would wait for all eight. A commit's weight is its size in bytes plus a charge for each row
that it changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from quorate.services.api import Group, RejectReason
from quorate.services.objects.store.store import ApplyResult

SMALL_COMMIT_BYTES: Final = 16 << 10
"""A commit up to this weight bypasses the queue, unless it depends on an earlier commit."""
ROW_WEIGHT_BYTES: Final = 512
"""Writing an object or adding a task takes the store about as long as processing this many bytes."""
MAX_IN_FLIGHT_BYTES: Final = 512 << 10
"""The limit on the total weight of large commits in flight. A single commit may exceed it."""
MAX_QUEUED_BYTES: Final = 8 << 20
"""While more than this is queued, the frontend delays new calls."""


class Waiter(Protocol):
    """The callbacks that receive the outcome of a command that the objects service submitted. Exactly one runs."""

    def on_applied(self, result: ApplyResult) -> None: ...

    def on_rejected(self, reason: RejectReason) -> None: ...

    def on_outcome_unknown(self) -> None: ...


class _ThrottledCommit(NamedTuple):
    """A queued or in-flight commit, which wraps the original `Waiter` to notify the throttle when it finishes."""

    throttle: WriteThrottle
    command: bytes
    waiter: Waiter
    term: int | None
    weight_bytes: int

    def on_applied(self, result: ApplyResult) -> None:
        self.throttle.on_finished(self)
        self.waiter.on_applied(result)

    def on_rejected(self, reason: RejectReason) -> None:
        self.throttle.on_finished(self)
        self.waiter.on_rejected(reason)

    def on_outcome_unknown(self) -> None:
        self.throttle.on_finished(self)
        self.waiter.on_outcome_unknown()


class WriteThrottle:
    """Limits the objects service's large commits in flight, so that small commits do not wait behind them."""

    def __init__(self, group: Group, on_drain: Callable[[], None]) -> None:
        """`on_drain` is called when `is_overloaded` becomes false."""
        self._group: Final = group
        self._on_drain: Final = on_drain
        self._queue: deque[_ThrottledCommit] = deque()
        self._queued_bytes = 0
        self._in_flight_bytes = 0

    def submit(
        self, command: bytes, waiter: Waiter, term: int | None = None, *, rows: int = 0, is_dependent: bool = False
    ) -> None:
        """Submit a command to the group, either immediately or after queueing it.

        Args:
            command: The encoded command.
            waiter: Receives the outcome.
            term: Restricts the command to this term, as in `Group.submit`.
            rows: The number of objects and tasks that the command writes.
            is_dependent: Whether the command depends on an earlier one, which it must not overtake.
        """
        weight_bytes = len(command) + rows * ROW_WEIGHT_BYTES
        if weight_bytes <= SMALL_COMMIT_BYTES and not (is_dependent and self._queue):
            self._group.submit([command], [waiter], term)
            return
        self._queue.append(_ThrottledCommit(self, command, waiter, term, weight_bytes))
        self._queued_bytes += len(command)
        self._submit_queued()

    def is_overloaded(self) -> bool:
        return self._queued_bytes > MAX_QUEUED_BYTES

    def on_finished(self, commit: _ThrottledCommit) -> None:
        self._in_flight_bytes -= commit.weight_bytes
        self.resume()

    def resume(self) -> None:
        """Submit the queued commits that now fit, after a large commit has finished or the followers have caught up."""
        was_overloaded = self.is_overloaded()
        self._submit_queued()
        if was_overloaded and not self.is_overloaded():
            self._on_drain()

    def _submit_queued(self) -> None:
        while self._queue and self._group.followers_caught_up():
            commit = self._queue[0]
            if self._in_flight_bytes and self._in_flight_bytes + commit.weight_bytes > MAX_IN_FLIGHT_BYTES:
                return
            del self._queue[0]
            self._queued_bytes -= len(commit.command)
            self._in_flight_bytes += commit.weight_bytes
            self._group.submit([commit.command], [commit], commit.term)
