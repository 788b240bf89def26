"""Keeps track of the asyncio tasks that a component starts, so that they end with it or at their timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from quorate.common.runtime.deadlines import SLOTS_PER_S, DeadlineQueue

MIN_SHARED_TIMEOUT_S = 0.2
"""A shorter timeout gets its own timer, because the shared one would take away too much of it."""


class BackgroundTasks:
    """A set of asyncio tasks that nothing awaits. An exception in one of them stops the node."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[None], None] = {}

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    def cancel(self) -> None:
        for task in [*self._tasks]:
            task.cancel()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        """Pass the task's exception to the event loop, which stops the node: its caller would never get a response."""
        del self._tasks[task]
        if not task.cancelled():
            task.result()


class Timeouts:
    """A cheaper `asyncio.timeout` for the request path, whose timeouts share one timer."""

    def __init__(self) -> None:
        self._deadlines = DeadlineQueue(_expire)

    def after(self, timeout_s: float) -> _Timeout:
        """Return a context manager that raises `TimeoutError` after this time, or up to 10 ms earlier if it is long.

        It is never late, so that a request's own error precedes the less precise one of the node that forwarded it.
        """
        if timeout_s < MIN_SHARED_TIMEOUT_S:
            return _Timeout(None, timeout_s)
        return _Timeout(self._deadlines, timeout_s - 1 / SLOTS_PER_S)


class _Timeout:
    """Cancels the current task at a deadline, and turns that cancellation into a `TimeoutError`."""

    __slots__ = ("_deadline_s", "_deadlines", "_timer", "is_expired", "task")

    def __init__(self, deadlines: DeadlineQueue[_Timeout] | None, timeout_s: float) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        self.is_expired = False
        self._deadlines = deadlines
        self._deadline_s = task.get_loop().time() + timeout_s

    def __enter__(self) -> None:
        if self._deadlines is None:
            self._timer = self.task.get_loop().call_at(self._deadline_s, _expire, [self])
        else:
            self._deadlines.add(self, self._deadline_s)

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if self._deadlines is None:
            self._timer.cancel()
        else:
            self._deadlines.remove(self, self._deadline_s)
        if self.is_expired and self.task.uncancel() == 0 and error_type is asyncio.CancelledError:
            raise TimeoutError


def _expire(timeouts: list[_Timeout]) -> None:
    for timeout in timeouts:
        timeout.is_expired = True
        timeout.task.cancel()
