"""Runs activities and outbound HTTP requests in a process of their own, and replaces that process if one gets stuck.

Python cannot stop a thread. When a blocking activity outlives its timeout, its process is therefore *retired*: new
attempts go to a new process, and the old one is killed as soon as its other attempts have finished.

Unlike a method call, an attempt is never sent twice. If its process ends, it fails with an unknown outcome.

A crash does not reveal which attempt caused it. The later attempts of all affected tasks are therefore *isolated*: each
gets a new process, which ends with it. The `ActivityRunner` bounds their number.
"""

from __future__ import annotations

import asyncio
import logging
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
    timeout_result,
)
from quorate.services.objects.workers.supervisor import Spawn, WorkerOptions, WorkerProcess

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
        self.assigned: dict[int, tuple[ActivityWork, asyncio.TimerHandle]] = {}


class ActivityPool:
    """The current activity process of a node, and the retired and isolated ones. Every attempt gets one result."""

    def __init__(self, options: WorkerOptions, spawn: Spawn, on_result: Callable[[ActivityResult], None]) -> None:
        self._options: Final = replace(options, time_limit_s=_NO_TIME_LIMIT_S)
        self._spawn: Final = spawn
        self._on_result: Final = on_result
        self._current: _ActivityProcess | None = None
        self._retired: list[_ActivityProcess] = []
        self._isolated: list[_ActivityProcess] = []
        self._schemas: SetSchemas | None = None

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
        processes = [*self._retired, *self._isolated, *filter(None, [self._current])]
        for process in processes:
            while process.assigned:
                process.assigned.popitem()[1][1].cancel()
        for process in processes:
            await process.supervisor.stop()

    def set_schemas(self, schemas: SetSchemas) -> None:
        self._schemas = schemas
        if self._current is not None:
            self._current.supervisor.send(schemas)

    def submit(self, work: ActivityWork) -> None:
        """Run an attempt. Its timeout starts when the process has loaded the code."""
        if isinstance(work, RunActivity) and work.is_isolated:
            self._isolated.append(process := self._start_process())
        else:
            process = self.start()
        self._assign(process, work)

    def _assign(self, process: _ActivityProcess, work: ActivityWork) -> None:
        if process.has_loaded:
            process.supervisor.send(work)
            timeout_s, result = work.timeout_s + RESPONSE_MARGIN_S, timeout_result(work, is_stuck=True)
        else:
            timeout_s, result = START_TIMEOUT_S, _not_started(work.work_id)
        timer = asyncio.get_running_loop().call_later(timeout_s, self._finish, process, result)
        process.assigned[work.work_id] = work, timer

    def _on_message(self, process: _ActivityProcess, message: FromWorker) -> None:
        if isinstance(message, ActivityResult):
            self._finish(process, message)
        elif isinstance(message, Catalogue) and (process is self._current or process in self._isolated):
            process.has_loaded = True
            if self._schemas is not None:
                process.supervisor.send(self._schemas)
            for work, timer in [*process.assigned.values()]:
                timer.cancel()
                self._assign(process, work)

    def _on_exit(self, process: _ActivityProcess, reason: str) -> None:
        had_loaded, process.has_loaded = process.has_loaded, False
        problem = Problem("failed", "ProcessEnded", reason)
        for work_id in [*process.assigned]:
            lost = ActivityResult(work_id, problem=problem, outcome_unknown=True, has_crashed=True)
            self._finish(process, lost if had_loaded else _not_started(work_id))

    def _finish(self, process: _ActivityProcess, result: ActivityResult) -> None:
        if (assignment := process.assigned.pop(result.work_id, None)) is None:
            return
        assignment[1].cancel()
        # An attempt that has not started can wait, so it is no reason to kill others.
        can_retire = result.outcome_unknown or len(self._retired) < MAX_RETIRED
        if result.is_stuck and process is self._current and can_retire:
            assert result.problem is not None
            _log.warning(
                "replacing the activity process, because %s in %s", result.problem.message, assignment[0].task_label
            )
            self._retired.append(process)
            self._current = None
            self.start()
            if len(self._retired) > MAX_RETIRED:
                self._on_exit(process, "the activity process was killed, because another activity was stuck in it")
        for processes in self._retired, self._isolated:
            if not process.assigned and process in processes:
                processes.remove(process)
                process.supervisor.stop_nowait()
        self._on_result(result)


def _not_started(work_id: int) -> ActivityResult:
    message = "the activity process cannot load the code; see the node's log"
    return ActivityResult(work_id, problem=Problem(NOT_STARTED, "NotStarted", message))
