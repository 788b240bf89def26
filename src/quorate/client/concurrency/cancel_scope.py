"""A cancel scope that aborts the body of a `with` block, for example when a lock is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Self


class CancelScope:
    """A context manager that cancels the asyncio code in its block on request, for example when a lock is lost.

    `interrupt` cancels the task that is running the block, and the block raises `make_error()` instead of
    `CancelledError`. If other code also cancels the task, it stays cancelled. The task in the block must not call
    `interrupt` itself.
    """

    def __init__(self, make_error: Callable[[], Exception]) -> None:
        self._make_error = make_error
        self._task: asyncio.Task[object] | None = None
        self._cancelling = 0
        self._interrupted = False

    def interrupt(self) -> None:
        """Cancel the task in the block. Does nothing outside the block or when called again."""
        if self._task is not None and not self._interrupted:
            self._interrupted = True
            self._task.cancel()

    def __enter__(self) -> Self:
        task = asyncio.current_task()
        assert task is not None, "only a task can be interrupted"
        self._task, self._cancelling, self._interrupted = task, task.cancelling(), False
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        task, self._task = self._task, None
        assert task is not None
        if self._interrupted and task.uncancel() <= self._cancelling and exc_type is asyncio.CancelledError:
            raise self._make_error() from error
