"""Keeps track of the asyncio tasks that a component starts, so that they end with it."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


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
