"""Limits the backlog of a worker process, and shares its time fairly among methods.

A process handles its work in order. If it received all work immediately, a fast call could wait behind thousands of
calls that each take a hundred times as long. It therefore receives only enough to stay busy for a few milliseconds, and
the rest waits here.

The method that has used the least process time goes next (start-time fair queueing; Goyal, Vin and Cheng, 1996). Fast
calls to one method are therefore barely affected by a backlog of slow calls to another.
"""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush
from typing import Final, TypeAlias

from quorate.objects.protocol.messages import Call, CallBatch, RunTransaction

Work: TypeAlias = CallBatch | RunTransaction
MethodName: TypeAlias = tuple[str, str]
"""(class, method) for a call, or ("", name) for a transaction."""

MAX_BACKLOG_S: Final = 0.01
DEFAULT_COST_S: Final = MAX_BACKLOG_S
"""The assumed cost of a method that has not run yet. It fills the backlog, so nothing else is dispatched meanwhile."""
ASYNC_WORK_COST_S: Final = 0.0005
"""The virtual time charged for a transaction."""
COST_PER_BYTE_S: Final = 2e-8
"""The estimated cost of each byte of arguments and state."""
SMOOTHING: Final = 0.2
MAX_METHODS: Final = 1_000
"""Limits the number of tracked methods, because callers can request arbitrary names."""


def method_name(work: Work, call_index: int = 0) -> MethodName:
    """Return the name of the transaction, or of the method at `call_index` in a batch."""
    if isinstance(work, CallBatch):
        call = work.calls[call_index]
        return work.target.type_name, call.method if isinstance(call, Call) else ""
    return "", work.transaction


class _MethodQueue:
    """The queued work and the cost estimate of one user method or transaction in a worker's `FairQueue`."""

    __slots__ = ("mean_call_s", "virtual_time_s", "waiting")

    def __init__(self) -> None:
        self.mean_call_s: float | None = None
        """A moving average of the duration of one call, or None before the first measurement."""
        self.virtual_time_s = 0.0
        """The process time charged to this method. An idle method accumulates no credit."""
        self.waiting: deque[Work] = deque()


class FairQueue:
    """Limits the backlog of a worker process, and shares its time fairly among the methods of user code."""

    def __init__(self) -> None:
        self._methods: dict[MethodName, _MethodQueue] = {}
        self._ready_heap: list[tuple[float, MethodName]] = []
        """A heap of the methods that have queued work, ordered by virtual time."""
        self._virtual_time_s = 0.0
        """The virtual start time of the most recently dispatched work."""
        self._dispatched: dict[int, tuple[_MethodQueue, int, float]] = {}
        """Maps each dispatched work id to its method, call count and estimated cost. The cost is 0 for transactions,
        which mostly wait and do not block the process.
        """
        self._backlog_s = 0.0

    def add(self, work: Work) -> bool:
        """Return True if the caller should send the work immediately. Otherwise, queue it for `pop`."""
        name = method_name(work)
        method = self._methods.get(name)
        if method is None:
            method = self._add_method(name)
        if not self._ready_heap and self._backlog_s < MAX_BACKLOG_S:
            self._dispatch(method, work)
            return True
        if not method.waiting:
            method.virtual_time_s = max(method.virtual_time_s, self._virtual_time_s)
            heappush(self._ready_heap, (method.virtual_time_s, name))
        method.waiting.append(work)
        return False

    def pop(self) -> Work | None:
        """Return the next work to send, or None if nothing is queued or the process's backlog is full."""
        if not self._ready_heap or self._backlog_s >= MAX_BACKLOG_S:
            return None
        _, name = heappop(self._ready_heap)
        method = self._methods[name]
        work = method.waiting.popleft()
        self._dispatch(method, work)
        if method.waiting:
            heappush(self._ready_heap, (method.virtual_time_s, name))
        return work

    def _add_method(self, name: MethodName) -> _MethodQueue:
        if len(self._methods) >= MAX_METHODS:
            self._methods = {name: method for name, method in self._methods.items() if method.waiting}
        method = self._methods[name] = _MethodQueue()
        return method

    def _dispatch(self, method: _MethodQueue, work: Work) -> None:
        call_count, cost_s = 0, 0.0
        if isinstance(work, CallBatch):
            call_count, size_bytes = len(work.calls), len(work.state or b"")
            for call in work.calls:
                size_bytes += len(call.arguments)
            estimate_s = DEFAULT_COST_S if method.mean_call_s is None else call_count * method.mean_call_s
            cost_s = max(estimate_s, size_bytes * COST_PER_BYTE_S)
        self._virtual_time_s = max(self._virtual_time_s, method.virtual_time_s)
        method.virtual_time_s = self._virtual_time_s + (cost_s or ASYNC_WORK_COST_S)
        self._dispatched[work.work_id] = method, call_count, cost_s
        self._backlog_s += cost_s

    def is_dispatched(self, work_id: int) -> bool:
        return work_id in self._dispatched

    def complete(self, work_id: int, duration_s: float = 0.0, state_bytes: int = 0) -> None:
        """Remove finished or cancelled work from the backlog, and update the cost estimate of its method."""
        entry = self._dispatched.pop(work_id, None)
        if entry is None:
            return
        method, call_count, cost_s = entry
        self._backlog_s = self._backlog_s - cost_s if self._dispatched else 0.0
        if duration_s and call_count:
            sample_s = (duration_s + state_bytes * COST_PER_BYTE_S) / call_count
            old_mean_s = sample_s if method.mean_call_s is None else method.mean_call_s
            method.mean_call_s = old_mean_s + SMOOTHING * (sample_s - old_mean_s)

    def clear(self) -> None:
        """Discard all queued and dispatched work, but keep the cost estimates."""
        for method in self._methods.values():
            method.waiting.clear()
        self._ready_heap, self._dispatched, self._backlog_s = [], {}, 0.0
