"""Ends the body of a `with` block when what it relies on is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Self


class Interruptible:
    """What `asyncio.timeout` does for time, for any other reason.

    `interrupt` cancels the task that is in the block, and the block then raises `error()` in place of the cancellation.
    A task that is cancelled by others meanwhile stays cancelled.  It must not be interrupted by its own task.
    """

    def __init__(self, error: Callable[[], Exception]) -> None:
        self._error = error
        self._task: asyncio.Task[object] | None = None
        self._cancelling = 0
        self._interrupted = False

    def interrupt(self) -> None:
        """No effect outside the block, or a second time."""
        if self._task is not None and not self._interrupted:
            self._interrupted = True
            self._task.cancel()

    def __enter__(self) -> Self:
        task = asyncio.current_task()
        assert task is not None, "only a task can be interrupted"
        self._task, self._cancelling, self._interrupted = task, task.cancelling(), False
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        task, self._task = self._task, None
        assert task is not None
        if self._interrupted and task.uncancel() <= self._cancelling and kind is asyncio.CancelledError:
            raise self._error() from error
