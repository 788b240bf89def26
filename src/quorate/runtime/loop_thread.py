"""An asyncio event loop on a background thread, to which any thread can submit coroutines."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

from quorate.runtime.background_loop import new_background_loop

R = TypeVar("R")


class LoopThread:
    """Runs an event loop on a daemon thread from construction until `close` is called."""

    def __init__(self, name: str, factory: Callable[[], asyncio.AbstractEventLoop] | None = None) -> None:
        self._loop = new_background_loop(factory)
        self._thread = threading.Thread(target=self._loop.run_forever, name=name, daemon=True)
        self._thread.start()

    def submit(self, coroutine: Coroutine[Any, Any, R]) -> Future[R]:
        """Start `coroutine` on the loop."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def call(self, coroutine: Coroutine[Any, Any, R]) -> R:
        """Run `coroutine` on the loop, block until it finishes, and return its result or raise its exception."""
        return self.submit(coroutine).result()

    def close(self, cleanup: Coroutine[Any, Any, None] | None = None) -> None:
        """Run `cleanup` and stop the thread. The default cleanup cancels all tasks and shuts down the executor."""
        try:
            self.call(cleanup or _cancel_all_tasks())
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()


async def _cancel_all_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await asyncio.get_running_loop().shutdown_default_executor()
