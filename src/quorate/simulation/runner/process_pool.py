"""A process pool that limits each task's CPU time and replaces hung or crashed workers without affecting other tasks.

`concurrent.futures` is unsuitable because one dead process breaks its whole pool, and a hung task cannot be stopped.
Here each process runs one task at a time with a time limit, and a process that exceeds the limit is killed and
replaced. The limit is on CPU time, so that a healthy task on a busy machine is not mistaken for a hung one.

```python
with ProcessPool(2, function) as pool:
    pool.submit(pool.idle[0], task, limit_s=60)
    for worker, task, result in pool.wait(timeout_s=1):
        ...
```
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import pickle
import signal
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from types import TracebackType
from typing import Generic, TypeVar, cast

from quorate.common.compilation.finder import TARGETS, loaded_target, use_compiled

T = TypeVar("T")
R = TypeVar("R")

HANG = "hang"
DIED = "died"
HANG_EXIT_CODE = 93
"""The exit code of a worker that exceeded its task's CPU time limit."""
REAL_TIME_LIMIT_FACTOR = 10
"""A task's real time limit is its CPU time limit times this factor. It catches tasks that hang without using the
CPU.
"""
CPU_POLL_INTERVAL_S = 0.5
"""The interval at which a worker checks its own CPU time."""


@dataclass(frozen=True, slots=True)
class TaskFailure:
    """Why a `ProcessPool` task produced no result: it hung, its process died, or it raised an exception."""

    reason: str
    """`HANG`, `DIED`, or "error" followed by the name of the exception class."""
    text: str


@dataclass(slots=True)
class _RunningTask(Generic[T]):
    """A task that a `ProcessPool` worker is running, with its time limits."""

    task: T
    deadline: float
    limit_s: float


@dataclass(frozen=True, slots=True)
class _Worker:
    """One of the simulator's `ProcessPool` worker processes, and the parent's end of the pipe to it."""

    process: BaseProcess
    connection: Connection


class ProcessPool(Generic[T, R]):
    """Runs simulations in parallel worker processes, and replaces any worker that hangs or dies.

    Each process is started when it receives its first task. `function` is called in the workers, so it must be a
    module-level function or a `functools.partial` of one. The function, its tasks and its results must be picklable.
    Workers load the same compiled modules as this process.
    """

    def __init__(self, jobs: int, function: Callable[[T], R]) -> None:
        assert jobs > 0, f"jobs must be positive, got {jobs}"
        self._function = function
        self._workers: list[_Worker | None] = [None] * jobs
        self._tasks: list[_RunningTask[T] | None] = [None] * jobs

    @property
    def idle(self) -> list[int]:
        return [worker for worker, running_task in enumerate(self._tasks) if running_task is None]

    @property
    def busy(self) -> list[int]:
        return [worker for worker, running_task in enumerate(self._tasks) if running_task is not None]

    def submit(self, worker: int, task: T, limit_s: float) -> None:
        """Give a task to an idle worker, with a limit of `limit_s` seconds of CPU time."""
        assert self._tasks[worker] is None, f"worker {worker} is busy"
        handle = self._workers[worker]
        if handle is None or not handle.process.is_alive():
            self._discard(worker)
            handle = self._workers[worker] = _start_worker(self._function)
        self._tasks[worker] = _RunningTask(task, time.monotonic() + REAL_TIME_LIMIT_FACTOR * limit_s, limit_s)
        try:
            handle.connection.send((task, limit_s))
        except OSError:
            return  # the worker has just died, which `wait` will report

    def wait(self, timeout_s: float) -> list[tuple[int, T, R | TaskFailure]]:
        """Wait up to `timeout_s` for a task to finish, and return (worker, task, result) for every finished task."""
        deadlines = [running_task.deadline for running_task in self._tasks if running_task is not None]
        wait_s = max(0.0, min([timeout_s, *(deadline - time.monotonic() for deadline in deadlines)]))
        wait([handle.connection for worker in self.busy if (handle := self._workers[worker])], wait_s)
        finished: list[tuple[int, T, R | TaskFailure]] = []
        for worker in self.busy:
            running_task, handle = self._tasks[worker], self._workers[worker]
            assert running_task is not None and handle is not None
            result = self._poll_result(worker, running_task, handle)
            if result is not None:
                self._tasks[worker] = None
                finished.append((worker, running_task.task, result))
        return finished

    def _poll_result(self, worker: int, running_task: _RunningTask[T], handle: _Worker) -> R | TaskFailure | None:
        """Return the task's result or failure, or None if it is still running."""
        if handle.connection.poll():
            try:
                return cast("R | TaskFailure", handle.connection.recv())
            except EOFError, OSError:
                handle.process.join(1.0)  # get its own exit code before `_discard` kills it
                self._discard(worker)
                if handle.process.exitcode == HANG_EXIT_CODE:
                    return TaskFailure(HANG, f"did not finish within {running_task.limit_s:.0f} s of CPU time")
                return TaskFailure(DIED, f"the worker process exited with code {handle.process.exitcode}")
        if time.monotonic() >= running_task.deadline:
            self._discard(worker)
            return TaskFailure(
                HANG, f"did not finish within {REAL_TIME_LIMIT_FACTOR * running_task.limit_s:.0f} s of real time"
            )
        return None

    def _discard(self, worker: int) -> None:
        handle, self._workers[worker] = self._workers[worker], None
        if handle is not None:
            handle.process.kill()
            handle.process.join()
            handle.connection.close()

    def close(self) -> None:
        """Kill all worker processes, including busy ones."""
        for worker in range(len(self._workers)):
            self._tasks[worker] = None
            self._discard(worker)

    def __enter__(self) -> ProcessPool[T, R]:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, exc_traceback: TracebackType | None
    ) -> None:
        self.close()


def _start_worker(function: Callable[[T], R]) -> _Worker:
    # Spawn instead of forking, so that no state of this process can affect a run and each worker has its own hash seed.
    context = multiprocessing.get_context("spawn")
    parent_end, child_end = context.Pipe()
    # Unpickling the function imports its module, which must wait until the worker has chosen the compiled modules.
    arguments = child_end, loaded_target(), pickle.dumps(function)
    process = context.Process(target=_worker_main, args=arguments, daemon=True)
    # Ctrl-C signals every process of the terminal. A child that ignores SIGINT from the start prints no traceback.
    is_main = threading.current_thread() is threading.main_thread()
    previous_handler = signal.signal(signal.SIGINT, signal.SIG_IGN) if is_main else None
    try:
        process.start()
    finally:
        if previous_handler is not None:
            signal.signal(signal.SIGINT, previous_handler)
        child_end.close()
    return _Worker(process, parent_end)


def _worker_main(connection: Connection, compiled_target: str | None, pickled_function: bytes) -> None:
    """Run the main loop of a worker process: receive a task, execute it and send the result."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    logging.getLogger().addHandler(logging.NullHandler())  # suppress the warnings of simulated nodes
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    if compiled_target is not None:
        use_compiled(TARGETS[compiled_target])
    function = pickle.loads(pickled_function)
    watchdog = _CpuWatchdog()
    threading.Thread(target=watchdog.run, daemon=True).start()
    while True:
        watchdog.deadline_s = None
        try:
            task, limit_s = connection.recv()
        except EOFError:
            return
        watchdog.deadline_s = time.process_time() + limit_s
        try:
            result = function(task)
        except Exception as error:
            result = TaskFailure(f"error {type(error).__name__}", traceback.format_exc())
        connection.send(result)


class _CpuWatchdog:
    """A thread that exits a `ProcessPool` worker when a hung task exceeds its CPU time limit."""

    def __init__(self) -> None:
        self.deadline_s: float | None = None

    def run(self) -> None:
        while True:
            time.sleep(CPU_POLL_INTERVAL_S)
            deadline_s = self.deadline_s
            if deadline_s is not None and time.process_time() >= deadline_s:
                os._exit(HANG_EXIT_CODE)


def _exit_with_parent() -> None:
    """Exit this worker as soon as the parent process exits, for whatever reason."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    wait([parent.sentinel])
    os._exit(1)
