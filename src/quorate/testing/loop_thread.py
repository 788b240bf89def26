"""An event loop in a thread of its own, which any thread may give work to."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from typing import Any, TypeVar

from quorate.runtime.background_loop import new_background_loop

R = TypeVar("R")


class LoopThread:
    """Runs from the moment that it is made until `close`."""

    def __init__(self) -> None:
        self._loop = new_background_loop(asyncio.SelectorEventLoop)
        self._thread = threading.Thread(target=self._loop.run_forever, name="quorate-testing", daemon=True)
        self._thread.start()

    def call(self, work: Coroutine[Any, Any, R]) -> R:
        """Wait for what `work` returns or raises."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def close(self) -> None:
        """End what still runs on the loop, its helper threads, and the thread."""
        try:
            self.call(_end())
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()


async def _end() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)
    await asyncio.get_running_loop().shutdown_default_executor()
