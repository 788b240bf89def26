"""Runs activities and outbound HTTP requests in a process of their own, and replaces that process if one gets stuck.

Python cannot stop a thread. When a blocking activity outlives its timeout, its process is therefore *retired*: new
attempts go to a new process, and the old one is killed as soon as its other attempts have finished.

Unlike a method call, an attempt is never sent twice. If its process ends, it fails with an unknown outcome.

A crash does not reveal which attempt caused it. The later attempts of all affected tasks are therefore *isolated*: each
gets a new process, which ends with it. The `ActivityRunner` bounds their number.

A job must not run in two places at once, so its timeout is reported only when the function has really ended: either its
process has been killed, or it has sent a second result. If a function holds the GIL, the process can report nothing.
Its jobs then wait until it responds again, or until all of them have outlived their timeouts.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from quorate.objects.protocol.messages import (
    NOT_STARTED,
    ActivityResult,
    ActivityWork,
    Catalogue,
    FromWorker,
    Problem,
    RunActivity,
    SetSchemas,
    failed_result,
    timeout_result,
)
from quorate.objects.supervision.supervisor import Spawn, WorkerOptions, WorkerProcess

_log = logging.getLogger(__name__)

RESPONSE_MARGIN_S: Final = 3.0
"""The process enforces timeouts itself. It counts as stuck if it has not reported one after this much more time."""
START_TIMEOUT_S: Final = 60.0
MAX_RETIRED: Final = 3
"""Beyond this number, a stuck process is killed at once. Its attempts are the youngest, so the least work is lost."""
_NO_TIME_LIMIT_S: Final = 30 * 86_400.0
"""Replaces the limit for methods, because an extension module may hold the GIL for an activity's whole timeout."""


class _ActivityProcess:
    """A supervised process, and the attempts that are assigned to it."""

    def __init__(self, options: WorkerOptions, spawn: Spawn) -> None:
        self.supervisor: Final = WorkerProcess(options, spawn=spawn)
        self.has_loaded = False
        """Until this is true, the assigned attempts have not been sent."""
        self.assigned: dict[int, tuple[ActivityWork, float]] = {}
        """Each attempt that may still finish, with the time by which the process must respond."""
        self.overdue: dict[int, ActivityWork] = {}
        """The jobs for which the process has not responded in time."""
        self.stuck: dict[int, ActivityResult] = {}
        """The results of the jobs that have timed out, but are still running."""
        self.timer: asyncio.TimerHandle | None = None
        self.timer_s = math.inf
        """When the timer fires, which is no later than any deadline in `assigned`."""


class ActivityPool:
    """The current activity process, and the retired and isolated ones. Every attempt gets one result."""

    def __init__(self, options: WorkerOptions, spawn: Spawn, on_result: Callable[[ActivityResult], None]) -> None:
        self._options: Final = replace(options, time_limit_s=_NO_TIME_LIMIT_S)
        self._spawn: Final = spawn
        self._on_result: Final = on_result
        self._current: _ActivityProcess | None = None
        self._retired: list[_ActivityProcess] = []
        self._isolated: list[_ActivityProcess] = []
        self._ending: dict[_ActivityProcess, None] = {}
        """The processes that are being killed."""
        self._schemas: SetSchemas | None = None
        self._is_stopped = False
        self.catalogue: Catalogue | None = None
        """The catalogue of the current process, or of its predecessor until it has loaded the code."""
        self.on_change: Callable[[], None] = lambda: None
        """Called whenever `is_ready`, `is_failing` or `catalogue` may have changed."""

    @property
    def is_ready(self) -> bool:
        """Whether the current process has loaded the code, so that `submit` starts an attempt at once."""
        return self._current is not None and self._current.has_loaded and not self._is_stopped

    @property
    def is_failing(self) -> bool:
        return self._current is not None and self._current.supervisor.is_failing

    def start(self) -> _ActivityProcess:
        """Return the current process, and start it if there is none."""
        if self._current is None:
            self._current = self._start_process()
        return self._current

    def _start_process(self) -> _ActivityProcess:
        process = _ActivityProcess(self._options, self._spawn)
        process.supervisor.on_exit = partial(self._on_exit, process)
        process.supervisor.start_nowait(partial(self._on_message, process))
        return process

    async def stop(self) -> None:
        """Kill all processes, and wait until they have ended. The unfinished attempts get no results."""
        self._is_stopped = True
        processes = [*self._retired, *self._isolated, *self._ending, *filter(None, [self._current])]
        for process in processes:
            if process.timer is not None:
                process.timer.cancel()
            process.supervisor.stop_nowait()
        for process in processes:
            await process.supervisor.stop()

    def set_schemas(self, schemas: SetSchemas) -> None:
        self._schemas = schemas
        if self._current is not None:
            self._current.supervisor.send(schemas)

    def submit(self, work: ActivityWork) -> None:
        """Run an attempt. Its timeout starts when the process has loaded the code."""
        if self._is_stopped:
            return
        if isinstance(work, RunActivity) and work.is_isolated:
            self._isolated.append(process := self._start_process())
        else:
            process = self.start()
        self._assign(process, work)

    def _assign(self, process: _ActivityProcess, work: ActivityWork) -> None:
        if process.has_loaded:
            process.supervisor.send(work)
        self._expect(process, work)

    def _expect(self, process: _ActivityProcess, work: ActivityWork) -> None:
        wait_s = work.timeout_s + RESPONSE_MARGIN_S if process.has_loaded else START_TIMEOUT_S
        deadline_s = asyncio.get_running_loop().time() + wait_s
        process.assigned[work.work_id] = work, deadline_s
        if deadline_s < process.timer_s:
            self._set_timer(process, deadline_s)

    def _set_timer(self, process: _ActivityProcess, when_s: float) -> None:
        if process.timer is not None:
            process.timer.cancel()
        process.timer, process.timer_s = asyncio.get_running_loop().call_at(when_s, self._on_timer, process), when_s

    def _on_timer(self, process: _ActivityProcess) -> None:
        now_s, process.timer_s = process.timer_s, math.inf
        for work, deadline_s in [*process.assigned.values()]:
            if deadline_s > now_s or work.work_id not in process.assigned:
                continue
            if not process.has_loaded:
                self._finish(process, self._not_started(work.work_id))
            elif _is_job(work):
                process.overdue[work.work_id] = process.assigned.pop(work.work_id)[0]
                if len(self._retired) < MAX_RETIRED or not process.assigned:
                    self._retire(process, f"it does not respond for {work.task_label}")
                self._end_if_unused(process)
            else:
                self._finish(process, timeout_result(work, is_stuck=True))
        if process.assigned:
            self._set_timer(process, min(deadline_s for _, deadline_s in process.assigned.values()))

    def _on_message(self, process: _ActivityProcess, message: FromWorker) -> None:
        if self._is_stopped or process in self._ending:
            return
        while process.overdue:  # The process enforces their timeouts again. They may not even have started.
            self._expect(process, process.overdue.popitem()[1])
        if isinstance(message, ActivityResult):
            self._finish(process, message)
        elif isinstance(message, Catalogue) and (process is self._current or process in self._isolated):
            process.has_loaded = True
            if self._schemas is not None:
                process.supervisor.send(self._schemas)
            for work, _ in [*process.assigned.values()]:
                self._assign(process, work)
            if process is self._current:
                self.catalogue = message
                self.on_change()

    def _on_exit(self, process: _ActivityProcess, reason: str, *, was_killed: bool = False) -> None:
        """Report the results of all attempts of a process that has ended."""
        had_loaded, process.has_loaded = process.has_loaded, False
        results, lost = [*process.stuck.values()], [*process.assigned, *process.overdue]
        if was_killed and len(lost) == len(process.overdue) == 1 and not results:  # No other job can have held the GIL.
            results.append(timeout_result(process.overdue[lost.pop()], is_stuck=True))
        problem = Problem("failed", "ProcessEnded", reason)
        for work_id in lost:
            crashed = failed_result(work_id, problem, outcome_unknown=True, has_crashed=True)
            results.append(crashed if had_loaded else self._not_started(work_id))
        process.assigned, process.overdue, process.stuck = {}, {}, {}
        self._ending.pop(process, None)
        self._end_if_unused(process)
        for result in results:
            if not self._is_stopped:
                self._on_result(result)
        if not self._is_stopped:
            self.on_change()

    def _finish(self, process: _ActivityProcess, result: ActivityResult) -> None:
        if (assignment := process.assigned.pop(result.work_id, None)) is None:
            if process.stuck.pop(result.work_id, None) is not None:
                self._on_result(result)
            return
        if result.is_stuck:
            work, problem = assignment[0], result.problem
            assert problem is not None
            if problem.code == "too_long" and _is_job(work):
                process.stuck[work.work_id] = result
            # An attempt that has not started can wait, so it is no reason to kill others.
            if result.outcome_unknown or len(self._retired) < MAX_RETIRED:
                self._retire(process, f"{problem.message} in {work.task_label}")
        if process is not self._current:
            self._end_if_unused(process)
        if result.work_id not in process.stuck:
            self._on_result(result)

    def _retire(self, process: _ActivityProcess, reason: str) -> None:
        if process is self._current:
            _log.warning("replacing the activity process, because %s", reason)
            self._retired.append(process)
            self._current = None
            self.start()
            if len(self._retired) > MAX_RETIRED:
                self._end(process, self._retired)
            self.on_change()

    def _end_if_unused(self, process: _ActivityProcess) -> None:
        for processes in self._retired, self._isolated:
            if not process.assigned and process in processes:
                self._end(process, processes)

    def _end(self, process: _ActivityProcess, processes: list[_ActivityProcess]) -> None:
        """Kill a process. Its remaining attempts get their results when it has ended."""
        processes.remove(process)
        self._ending[process] = None
        if process.timer is not None:
            process.timer.cancel()
        task = process.supervisor.stop_nowait()
        assert task is not None
        reason = "the activity process was killed, because an activity was stuck in it"
        task.add_done_callback(lambda _: self._on_exit(process, reason, was_killed=True))

    def _not_started(self, work_id: int) -> ActivityResult:
        log = "the worker's log" if self._options.job_modules else "the node's log"
        message = f"the activity process cannot load the code; see {log}"
        return failed_result(work_id, Problem(NOT_STARTED, "NotStarted", message))


def _is_job(work: ActivityWork) -> bool:
    return isinstance(work, RunActivity) and work.is_job
