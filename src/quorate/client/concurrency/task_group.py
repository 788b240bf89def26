"""Work in the background that ends with its owner, and what the loop calls back."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from quorate.errors import QuorateError

C = TypeVar("C", bound=Callable[..., object])


def plain(callback: C) -> C:
    """Raises TypeError for a coroutine function.  Nobody awaits what a callback returns, so it would never run."""
    if inspect.iscoroutinefunction(callback):
        raise TypeError(
            f"{callback!r} would be called and not awaited: expected a plain function, which may start a task"
        )
    return callback


class Tasks:
    """A task that fails is reported to the loop, unless the cluster was the reason: its owner learns of that itself."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[None], None] = {}

    def run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._running[task] = None
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[None]) -> None:
        del self._running[task]
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, QuorateError):
            task.get_loop().call_exception_handler({"message": "a task failed", "exception": error, "task": task})

    def cancel(self) -> None:
        """All but the task that calls this."""
        for task in self._running:
            if task is not asyncio.current_task():
                # Each has begun by then: else its `finally`, on which others may wait, would not run.
                task.get_loop().call_soon(task.cancel)
