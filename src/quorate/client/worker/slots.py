"""Decides which jobs a worker may take: one for each free slot, and about 50 ms of prefetched work beyond those.

A job that cannot run for a reason of its own is behind a closed *gate*, and does not hold up the jobs after it.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final, TypeAlias

from quorate.client.jobs.function_job import FunctionPolicy
from quorate.net.wire.job_records import FunctionRecord
from quorate.objects.protocol.messages import ActivityOptions

PREFETCH_US: Final = 50_000
MAX_PREFETCH_BYTES: Final = 16 << 20
SLOW_S: Final = 0.05
"""A function that takes longer is not prefetched."""
MIN_COST_US: Final = 50
MAX_ISOLATED: Final = 4
"""How many jobs may have a process of their own at a time."""


@dataclass(slots=True, eq=False)
class Function:
    """A function that the worker has loaded, with its current load and its measured duration."""

    options: ActivityOptions
    limit: int
    """The most attempts that run at a time."""
    taken: int = 0
    running: int = 0
    duration_s: float = inf
    """A moving average, which is infinite before the first measurement."""

    def measure(self, duration_s: float) -> None:
        """Record the duration of an attempt. A single slow one stops the prefetching."""
        if duration_s > SLOW_S or self.duration_s == inf:
            self.duration_s = duration_s
        else:
            self.duration_s += (duration_s - self.duration_s) / 4


class SharedGate(enum.Enum):
    """The reasons to skip a job, other than its function's `concurrency`."""

    UNKNOWN_FUNCTION = enum.auto()
    ISOLATED = enum.auto()
    """The job needs its own process."""
    LOST = enum.auto()
    """The job has lost a worker, and must not run beside a suspect."""
    SUSPECT = enum.auto()
    """The job may be what kills its workers. It runs apart from other lost jobs, so only the guilty one dies."""


Gate: TypeAlias = Function | SharedGate


@dataclass(slots=True, eq=False)
class TakenJob:
    """A job for which a worker has reserved room, from before its claim until it has finished or returned."""

    policy: FunctionPolicy
    record: FunctionRecord
    function: Function
    prefetch_us: int
    """The job's share of the prefetch budget until it starts. It is 0 if the job got a free slot."""
    is_slow: bool
    gates: tuple[SharedGate, ...]
    id: bytes = b""
    key: bytes = b""
    """The job's key below `taken/`."""
    revision: int = 0
    """The revision of its claim, which is its fencing token."""
    number: int = 0
    """Jobs with consecutive numbers have adjacent keys."""
    started_s: float | None = None


class Slots:
    """The capacity of one worker, and the jobs that use it."""

    def __init__(self, concurrency: int) -> None:
        self.concurrency: Final = concurrency
        self.prefetched_us = 0
        """The estimated time until all prefetched jobs have started."""
        self._functions: dict[str, Function] = {}
        self._busy = 0
        """The slots that are in use or spoken for. Jobs beyond their function's limit need none yet."""
        self._slow = self._isolated = 0
        self._prefetched_bytes = 0
        self._behind_gate = dict.fromkeys(SharedGate, 0)
        """The jobs that have passed each gate, until their outcomes are written."""

    def load(self, activities: Mapping[str, ActivityOptions]) -> None:
        """Set the functions of the code that a child process has loaded."""
        known, self._functions = self._functions, {}
        for name, options in activities.items():
            is_unchanged = name in known and known[name].options == options
            limit = min(options.concurrency or self.concurrency, self.concurrency)
            self._functions[name] = known[name] if is_unchanged else Function(options, limit)

    def is_open(self, gate: Gate) -> bool:
        if isinstance(gate, Function):
            return gate.taken < gate.limit or self._prefetch_cost_us(gate) > 0
        if gate is SharedGate.ISOLATED:
            return self._isolated < MAX_ISOLATED
        rivals = SharedGate.LOST if gate is SharedGate.SUSPECT else SharedGate.SUSPECT
        return gate is not SharedGate.UNKNOWN_FUNCTION and not self._behind_gate[rivals]

    def reserve(self, policy: FunctionPolicy, record: FunctionRecord) -> TakenJob | Gate | None:
        """Reserve room for a job. Otherwise, return its closed gate, or None if it must wait for a free slot."""
        if (function := self._functions.get(record.function)) is None:
            return SharedGate.UNKNOWN_FUNCTION
        is_last_attempt = record.attempts + 1 >= (function.options.attempts or inf)
        gates = _gates_of(record, is_last_attempt) if record.losses or record.isolated else ()
        for gate in gates:
            if not self.is_open(gate):
                return gate
        has_free_slot, prefetch_us = self._busy < self.concurrency, 0
        if not has_free_slot or function.taken >= function.limit:
            # A prefetched job returns uncounted if the worker dies, so that must not happen to it again and again.
            if not (is_last_attempt or gates):
                prefetch_us = self._prefetch_cost_us(function)
            if not prefetch_us:
                if has_free_slot and self.is_open(function):
                    function.duration_s = inf  # Close the gate until an attempt ends, or this job would block others.
                return function if has_free_slot else None
            self.prefetched_us += prefetch_us
            self._prefetched_bytes += len(record.arguments)
        job = TakenJob(policy, record, function, prefetch_us, function.duration_s > SLOW_S, gates)
        self._count(job, 1)
        for gate in gates:
            self._behind_gate[gate] += 1
        return job

    def _prefetch_cost_us(self, function: Function) -> int:
        """Return how much of the budget one more job of the function needs, or 0 if it must not be prefetched."""
        lanes = min(function.limit, self.concurrency - self._slow)
        if function.duration_s > SLOW_S or function.options.attempts == 1:
            return 0
        if lanes <= 0 or self._prefetched_bytes >= MAX_PREFETCH_BYTES:
            return 0
        cost_us = max(int(function.duration_s * 1e6) // lanes, MIN_COST_US)
        return cost_us if self.prefetched_us + cost_us <= PREFETCH_US else 0

    def start(self, job: TakenJob, now_s: float) -> None:
        job.started_s = now_s
        job.function.running += 1
        self._end_prefetch(job)

    def release(self, job: TakenJob) -> None:
        """Free the room of a job that has finished, has returned, or could not be claimed."""
        if job.started_s is None:
            self._end_prefetch(job)
        else:
            job.function.running -= 1
        self._count(job, -1)

    def open_gates(self, jobs: Iterable[TakenJob]) -> None:
        """Stop counting jobs whose claims have ended. Until then, a crash of the worker would cost them an attempt."""
        for job in jobs:
            for gate in job.gates:
                self._behind_gate[gate] -= 1

    def _end_prefetch(self, job: TakenJob) -> None:
        if job.prefetch_us:
            self.prefetched_us -= job.prefetch_us
            self._prefetched_bytes -= len(job.record.arguments)

    def _count(self, job: TakenJob, change: int) -> None:
        function = job.function
        function.taken += change
        if function.taken + (change < 0) <= function.limit:
            self._busy += change
        if job.is_slow:
            self._slow += change
        if job.record.isolated:
            self._isolated += change


def _gates_of(record: FunctionRecord, is_last_attempt: bool) -> tuple[SharedGate, ...]:
    applies = {
        SharedGate.ISOLATED: record.isolated,
        SharedGate.LOST: record.losses > 0,
        SharedGate.SUSPECT: record.losses >= (1 if is_last_attempt else 2),
    }
    return tuple(gate for gate in applies if applies[gate])
