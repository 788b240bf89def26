"""The clocks, background tasks and failure handling that all components of a node share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from quorate.common.runtime.scheduler import Scheduler
from quorate.node.host.environment import NodeEnvironment


class NodeRuntime:
    """Gives a node's components the time and background tasks, and lets any of them fail the node."""

    def __init__(self, environment: NodeEnvironment) -> None:
        self._loop = asyncio.get_running_loop()
        self.wall_ms = environment.wall_ms
        self.clock = environment.clock
        """Returns seconds for measuring durations. Unlike `now_ms`, it also advances within a loop iteration."""
        self.scheduler = Scheduler(environment.clock, self._loop.call_soon, self._loop.call_later)
        self.failed: asyncio.Future[BaseException] = self._loop.create_future()
        """Completes with the first error that was passed to `fail`."""
        self.is_stopping = False
        """Whether a graceful shutdown has begun."""
        self._halt_callbacks: list[Callable[[], None]] = []
        self._tasks: dict[asyncio.Task[None], None] = {}

    def now_ms(self) -> int:
        """Return the event loop's time in whole milliseconds."""
        return int(self._loop.time() * 1000)

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run a background task. If it raises an exception, the node fails."""
        task = self._loop.create_task(coroutine, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)

    def begin_stop(self) -> None:
        self.is_stopping = True

    def cancel_tasks(self) -> None:
        for task in list(self._tasks):
            task.cancel()

    def halt_on_failure(self, halt: Callable[[], None]) -> None:
        """Make `fail` call `halt` at once. A callback of `failed` would run one loop iteration too late."""
        self._halt_callbacks.append(halt)

    def fail(self, error: BaseException) -> None:
        """Halt the node immediately. After a bug or a disk failure, it must not acknowledge anything else."""
        for halt in self._halt_callbacks:
            halt()
        if not self.failed.done():
            self.failed.set_result(error)
