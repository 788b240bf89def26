"""Shares each event loop iteration among all the incremental work of a node.

Work that is too long for one callback is a *job*: a `Steps` generator that the `Scheduler` advances between heartbeats
and small requests. Each job has a `Priority` class and a *flow*, such as the input of one listener. In every
iteration the classes run in order, each for at most its share of the budget, so no class can starve another. Within a
class the flows get equal time, by deficit round-robin, and the jobs within a flow take turns. An unused share is not
passed on: the next iteration starts as soon as the sockets have been polled, and a short iteration keeps the latency of
small requests low.

A step is charged the time that it took, and at least `WORK_UNIT_S` for each unit of work that it yields. The budget
therefore also runs out in the simulator, whose clock may stand still during an iteration.

A few bulk steps cannot be split and take ten milliseconds, such as decoding a request or matching a regular expression.
A write needs about a dozen iterations, so a client that repeated such a step would delay every write by a dozen of
them. The bulk class therefore rests after a long iteration, for as long as it has run.
"""

from __future__ import annotations

import asyncio
import enum
import time
from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, Final, TypeVar

from quorate.common.runtime.steps import TURN_WORK, Steps

T = TypeVar("T")


class Priority(enum.IntEnum):
    """The classes of jobs, in the order in which they run."""

    CONTROL = 0
    """Work that keeps sessions alive or completes requests: expiry, keep-alives, and writing responses."""
    FOREGROUND = 1
    """Small requests that arrived when there was no time left to handle them inline."""
    BULK = 2
    """Large requests, large responses, and watchers that are catching up."""
    BACKGROUND = 3
    """Snapshots, searches, cleanup and other work that no application request waits for."""


INLINE_SHARE_S: Final = 0.004
"""Time per iteration for handling small requests without queueing them. See `Scheduler.has_time`."""
SHARES_S: Final = (0.004, 0.004, 0.002, 0.001)
"""Time per iteration for each `Priority`. The last two are short because a write needs several iterations."""
MIN_REST_S: Final = 0.005
MAX_REST_S: Final = 0.025
"""The bulk class rests if it has run for at least the first time in one iteration, and for at most the second."""
WORK_UNIT_S: Final = 1e-6
TURN_S: Final = TURN_WORK * WORK_UNIT_S
"""A job keeps running until it has used this much time. A step should not take much more than a millisecond."""


class Job:
    """A computation that the `Scheduler` advances."""

    __slots__ = ("future", "steps")

    def __init__(self, steps: Steps[Any]) -> None:
        self.steps: Steps[Any] | None = steps
        """None once the job has ended."""
        self.future: asyncio.Future[Any] | None = None
        """Receives the result or exception, if a coroutine is waiting for the job."""

    @property
    def is_done(self) -> bool:
        return self.steps is None

    def cancel(self) -> None:
        """Run no further step, and release the generator. A job may cancel itself."""
        self.steps = None


class _Flow:
    """The jobs that share their turns, in round-robin order."""

    __slots__ = ("credit_s", "jobs", "key")

    def __init__(self, key: Hashable) -> None:
        self.key = key
        self.jobs: deque[Job] = deque()
        self.credit_s = 0.0
        """Time that the flow may still use. It is negative after a long step, and the flow then skips turns."""


class JobQueue:
    """The jobs of one priority class, and its metrics."""

    __slots__ = ("busy_s", "flows", "job_count", "turns")

    def __init__(self) -> None:
        self.flows: dict[Hashable, _Flow] = {}
        self.turns: deque[_Flow] = deque()
        """The values of `flows` in round-robin order."""
        self.job_count = 0
        self.busy_s = 0.0
        """Total time spent on this class's jobs."""

    def add(self, job: Job, key: Hashable) -> None:
        flow = self.flows.get(key)
        if flow is None:
            flow = self.flows[key] = _Flow(key)
            self.turns.append(flow)
        flow.jobs.append(job)
        self.job_count += 1


class Scheduler:
    """Runs a node's jobs under one time budget per event loop iteration.

    Example:
        ```python
        job = scheduler.spawn(remove_watches(connection), Priority.BACKGROUND, connection)
        keys = await scheduler.run(sort_keys(unsorted, 500), Priority.BULK)
        ```
    """

    def __init__(
        self,
        clock: Callable[[], float] | None = None,
        call_soon: Callable[[Callable[[], None]], object] | None = None,
        call_later: Callable[[float, Callable[[], None]], object] | None = None,
    ) -> None:
        """Create a scheduler. By default it uses whichever event loop is running when it is called.

        Args:
            clock: Returns the time in seconds. It should also advance within an event loop iteration.
            call_soon: The event loop's `call_soon`.
            call_later: The event loop's `call_later`. Without it, the bulk class never rests.
        """
        self.clock: Callable[[], float] = clock or _loop_clock
        self._call_soon: Callable[[Callable[[], None]], object] = call_soon or _call_soon
        self._call_later = call_later
        self._resting_queue: JobQueue | None = None
        self.queues: Final = [JobQueue() for _ in Priority]
        self._new_jobs: list[tuple[Job, JobQueue, Hashable]] = []
        self._is_scheduled = False
        self._inline_end_s = 0.0
        self._inline_left_s = 0.0
        """The inline share less the work that callers have reported. It runs out even if the clock stands still."""
        self._is_inline_share_new = False
        """Whether the inline share was renewed in this iteration."""

    def spawn(self, steps: Steps[Any], priority: Priority, flow: Hashable = None) -> Job:
        """Queue `steps` as a job. Its first step runs later, and in the next iteration if the caller is a job.

        Anything may change between two steps. An exception ends only this job, and is raised from an event loop
        callback.

        Args:
            steps: Yields the work done since the previous yield, in units of at least a microsecond.
            priority: The job's class.
            flow: Jobs with the same flow share their turns. By default the job is a flow of its own.
        """
        job = Job(steps)
        self._new_jobs.append((job, self.queues[priority], job if flow is None else flow))
        self._schedule()
        return job

    def start(self, steps: Steps[Any], priority: Priority, flow: Hashable = None) -> None:
        """Run the first step now, and further ones while `has_time`. Spawn a job for any that remain."""
        for work in steps:
            if not self.has_time(work):
                self.spawn(steps, priority, flow)
                return

    def run(self, steps: Steps[T], priority: Priority, flow: Hashable = None) -> asyncio.Future[T]:
        """Spawn a job, and return a future for its result or exception. Cancelling the future cancels the job."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.spawn(steps, priority, flow).future = future
        return future

    def turn(self, priority: Priority, flow: Hashable = None, work: int = 1_000) -> asyncio.Future[None]:
        """Return a future that a coroutine awaits before its next piece of work.

        The coroutine runs outside the scheduler, so it is charged the estimate `work`. Prefer `run`, which measures.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.spawn(_resume(future, work), priority, flow)
        return future

    def has_time(self, work: int = 0) -> bool:
        """Return whether the caller may do a small piece of work inline. Otherwise it should leave the work to a job.

        This is the fast path of small requests. `work` is what the caller has done since it last asked.
        """
        now_s = self.clock()
        self._inline_left_s -= work * WORK_UNIT_S
        if now_s < self._inline_end_s and self._inline_left_s > 0:
            return True
        if self._is_inline_share_new:
            return False
        # Renew the share only when it has run out, because otherwise every request would cost an extra iteration. A
        # share can thus carry over into the next iteration, which may spend up to twice as much.
        self._is_inline_share_new = True
        self._inline_end_s, self._inline_left_s = now_s + INLINE_SHARE_S, INLINE_SHARE_S
        self._schedule()
        return True

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._run_iteration)

    def _run_iteration(self) -> None:
        for job, queue, flow in self._new_jobs:
            queue.add(job, flow)
        self._new_jobs.clear()
        has_more = False
        for priority, queue in enumerate(self.queues):
            if queue.job_count and queue is not self._resting_queue:
                spent_s = self._run_queue(queue, SHARES_S[priority])
                if spent_s >= MIN_REST_S and priority == Priority.BULK and self._call_later is not None:
                    self._resting_queue = queue
                    self._call_later(min(spent_s, MAX_REST_S), self._end_rest)
                else:
                    has_more = has_more or queue.job_count > 0
        self._is_scheduled = self._is_inline_share_new = False
        # This comes last, so that the callbacks which the jobs have scheduled, such as flushes, precede the next steps.
        if has_more or self._new_jobs:
            self._schedule()

    def _end_rest(self) -> None:
        self._resting_queue = None
        self._schedule()

    def _run_queue(self, queue: JobQueue, share_s: float) -> float:
        """Give turns to the flows of one class until none is left or `share_s` is spent. Return the time charged."""
        started_s, left_s = self.clock(), share_s
        while queue.turns and left_s > 0:
            flow = queue.turns.popleft()
            flow.credit_s = min(flow.credit_s + TURN_S, TURN_S)
            while flow.jobs and flow.credit_s > 0 and left_s > 0:
                job = flow.jobs.popleft()
                spent_s = self._run_turn(job)
                left_s -= spent_s
                # The debt is limited, because a step may have been slow only because the whole process stalled.
                flow.credit_s -= min(spent_s, share_s)
                if job.steps is None:
                    queue.job_count -= 1
                else:
                    flow.jobs.append(job)
            if flow.jobs:
                queue.turns.append(flow)
            else:
                del queue.flows[flow.key]
        queue.busy_s += self.clock() - started_s
        return share_s - left_s

    def _run_turn(self, job: Job) -> float:
        """Advance `job` for about `TURN_S`, and return the time to charge for it."""
        future = job.future
        if future is not None and future.done():
            job.cancel()
        started_s, work = self.clock(), 1
        try:
            while (steps := job.steps) is not None:
                work += max(next(steps), 1)
                if work >= TURN_WORK or self.clock() - started_s >= TURN_S:
                    break
        except StopIteration as stop:
            job.cancel()
            if future is not None and not future.done():
                future.set_result(stop.value)
        except Exception as error:
            job.cancel()
            if future is not None and not future.done():
                future.set_exception(error)
            else:
                self._call_soon(partial(_raise, error))
        return max(self.clock() - started_s, work * WORK_UNIT_S)


class Worker:
    """A job that drains its owner's queue, and that is started again whenever the queue has new work."""

    __slots__ = ("_drain", "_job", "_priority", "_scheduler")

    def __init__(self, scheduler: Scheduler, priority: Priority, drain: Callable[[], Steps[None]]) -> None:
        """Create an idle worker. The generator `drain` must check for more work after each of its yields."""
        self._scheduler = scheduler
        self._priority = priority
        self._drain = drain
        self._job: Job | None = None

    @property
    def is_active(self) -> bool:
        return self._job is not None and not self._job.is_done

    def wake(self) -> None:
        """Start the job unless it is active."""
        if not self.is_active:
            self._job = self._scheduler.spawn(self._drain(), self._priority)

    def cancel(self) -> None:
        if self._job is not None:
            self._job.cancel()


def _resume(future: asyncio.Future[None], work: int) -> Steps[None]:
    if not future.done():
        future.set_result(None)
        yield work


def _raise(error: Exception) -> None:
    raise error


def _call_soon(callback: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(callback)


def _loop_clock() -> float:
    """Return the time in seconds.

    uvloop's clock is frozen within an iteration, but a simulated loop must never see real time.
    """
    loop = asyncio.get_running_loop()
    return time.perf_counter() if type(loop).__module__ == "uvloop" else loop.time()
