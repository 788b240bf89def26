"""Background tasks that are cancelled with their owner, and a check that user callbacks are synchronous."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any

from quorate.errors import QuorateError


def require_sync_callback[C: Callable[..., object]](callback: C) -> C:
    """Return `callback`, or raise `TypeError` if it is a coroutine function, which would never be awaited."""
    if inspect.iscoroutinefunction(callback):
        raise TypeError(
            f"{callback!r} would be called and not awaited: expected a plain function, which may start a task"
        )
    return callback


class BackgroundTasks:
    """A set of background tasks that can be cancelled together.

    A task's exception is passed to the loop's exception handler, unless it is a `QuorateError`. The task's owner
    detects cluster failures by other means.
    """

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[None], None] = {}

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `coroutine` in a new task that belongs to this set, and return the task."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._running[task] = None
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        del self._running[task]
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, QuorateError):
            task.get_loop().call_exception_handler(
                {"message": "a background task failed", "exception": error, "task": task}
            )

    def cancel(self) -> None:
        """Cancel all tasks except the calling one."""
        for task in self._running:
            if task is not asyncio.current_task():
                # Defer the cancellation until the task has started. Otherwise its `finally` clause, which other tasks
                # may wait for, would not run.
                task.get_loop().call_soon(task.cancel)
