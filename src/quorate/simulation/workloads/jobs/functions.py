"""The functions that simulated workers run, and the records of their workers, processes and runs.

The functions differ in their options and usual durations. A job's arguments say whether it misbehaves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from types import MappingProxyType
from typing import Any, Final

from quorate.common.retry_policy import Backoff
from quorate.errors import PermanentError
from quorate.objects.model.activity import ActivityInfo, activity, current_activity
from quorate.objects.model.job_calls import periodic
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.workloads.objects.worker_process import SimulatedProcess, current_process

QUEUES: Final = ("first", "second")
TIMEOUT_S: Final = 1.5
PERIOD_S: Final = 2
IN_TRANSIT_S: Final = 0.002
"""A message between a worker and its child arrives within this time, unless their machine is paused."""


@dataclass(slots=True, eq=False)
class Worker:
    """One run of `quorate worker`, as the checker sees it."""

    machine: Machine
    concurrency: int
    kill: Callable[[str], None]
    """Kills the worker on behalf of the job with the given ID."""
    children: list[Child] = field(default_factory=list)
    is_shutting_down: Callable[[], bool] = bool
    """Whether the worker was stopped, or has lost its session."""

    @property
    def runs(self) -> list[Run]:
        return [run for child in self.children for run in child.runs]

    @property
    def is_frozen(self) -> bool:
        """Whether the worker is dead or paused, or has resumed too recently to know about its session."""
        return not self.machine.alive or self.machine.true_s() < self.machine.paused_until_s + IN_TRANSIT_S


class Child(SimulatedProcess):
    """A child process of a simulated job worker, which records its runs, and when and why it has ended."""

    def __init__(self, worker: Worker, *arguments: Any) -> None:
        self.worker = worker
        self.runs: list[Run] = []
        self.ended_s = inf
        self.was_shut_down = False
        worker.children.append(self)
        super().__init__(*arguments)

    def _terminate(self, code: int) -> None:
        if self.ended_s == inf:
            self.ended_s, self.was_shut_down = self.worker.machine.true_s(), self.worker.is_shutting_down()
            for run in self.runs:
                run.is_interrupted = run.ended_s > self.ended_s - IN_TRANSIT_S or self.worker.is_frozen
        super()._terminate(code)


@dataclass(slots=True, eq=False)
class Run:
    """One start of a job's function."""

    function: str
    info: ActivityInfo
    child: Child
    ended_s: float = inf
    ending: str = ""
    """One of "returned", "failed" and "failed permanently", or empty if the function has not got that far."""
    is_interrupted: bool = False
    """Whether the process has ended before the worker certainly had the result."""

    @property
    def is_running(self) -> bool:
        return self.ended_s == self.child.ended_s == inf


def _define(name: str, attempts: int, **options: Any) -> Callable[..., Any]:
    async def function(number: int, action: str, duration_s: float) -> int:
        child = current_process()
        assert isinstance(child, Child)
        if child.ended_s < inf:
            return 0  # The tasks of a simulated process outlive it.
        child.runs.append(run := Run(name, current_activity(), child))
        child.report(run)
        try:
            await asyncio.sleep(2 * TIMEOUT_S if action == "hang" else duration_s)
            if action == "crash" and run.is_running:
                child.kill()
            elif action == "kill" and run.is_running:
                child.worker.kill(run.info.idempotency_key)
                await asyncio.Future()
            elif action == "reject":
                run.ending = "failed permanently"
                raise PermanentError("rejected")
            elif action == "fail" and child.random.random() < 0.7:
                run.ending = "failed"
                raise ValueError("failed")
            run.ending = "returned"
            return -number
        except asyncio.CancelledError:
            run.ending = "failed"
            await asyncio.sleep(child.random.choice((0, 2 * TIMEOUT_S)))  # Like a thread, which cannot be stopped.
            raise
        finally:
            run.ended_s = child.worker.machine.true_s()

    return activity(name=name, attempts=attempts, backoff=Backoff(0.05, 0.4), timeout=TIMEOUT_S, **options)(function)


FUNCTIONS: Final = MappingProxyType(
    {
        "fast": _define("fast", 3),
        "slow": _define("slow", 2),
        "uneven": _define("uneven", 4),
        "once": _define("once", 1),
        "limited": _define("limited", 3, concurrency=2),
        "kept": _define("kept", 2, keep_result=86_400),
        "rare": _define("rare", 2),
    }
)
"""Only some workers have the function `rare`."""
TICK: Final = periodic(
    f"*/{PERIOD_S} * * * * *", queue=QUEUES[0], arguments={"number": 0, "action": "return", "duration_s": 0.01}
)(_define("tick", 3))
