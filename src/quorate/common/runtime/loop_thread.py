"""An asyncio event loop on a background thread, to which any thread can submit coroutines."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from quorate.common.runtime.background_loop import new_background_loop


class LoopThread:
    """Runs an event loop on a daemon thread from construction until `close` is called."""

    def __init__(self, name: str, factory: Callable[[], asyncio.AbstractEventLoop] | None = None) -> None:
        self.loop = new_background_loop(factory)
        self._thread: threading.Thread | None = None
        self._pid = os.getpid()
        try:
            self._join = start_daemon_thread(name, self._run).join
        except PythonFinalizationError:
            self.loop.close()
            raise

    def _run(self) -> None:
        self._thread = threading.current_thread()
        try:
            self.loop.run_forever()
        finally:
            self.loop.close()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in the loop's thread."""
        return threading.current_thread() is self._thread

    @property
    def is_inherited(self) -> bool:
        """Whether the caller runs in a forked child, which does not have the thread."""
        return self._pid != os.getpid()

    def submit[R](self, coroutine: Coroutine[Any, Any, R]) -> Future[R]:
        """Start `coroutine` on the loop."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def call[R](self, coroutine: Coroutine[Any, Any, R]) -> R:
        """Run `coroutine` on the loop, block until it finishes, and return its result or raise its exception."""
        return self.submit(coroutine).result()

    def close(self, cleanup: Coroutine[Any, Any, None] | None = None, timeout_s: float | None = None) -> None:
        """Run `cleanup`, cancel the remaining tasks and stop the thread, waiting up to `timeout_s` for each.

        Without `cleanup`, the executor is shut down too. In the loop's own thread, this returns immediately and the
        shutdown continues in the background.
        """
        shutdown = self.submit(_shutdown(cleanup))
        if self.is_current:
            shutdown.add_done_callback(lambda _: self.loop.stop())
            return
        try:
            shutdown.result(timeout_s)
        finally:
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._join(timeout_s)


async def _shutdown(cleanup: Coroutine[Any, Any, None] | None) -> None:
    if cleanup is not None:
        await cleanup
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await asyncio.get_running_loop().shutdown_asyncgens()
    if cleanup is None:
        await asyncio.get_running_loop().shutdown_default_executor()


def call_soon_if_open(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> bool:
    """Schedule `callback` from any thread. Return False if the loop is closed."""
    try:
        loop.call_soon_threadsafe(callback)
    except RuntimeError:
        if not loop.is_closed():
            raise  # The error came from a signal handler.
        return False
    return True


def start_daemon_thread(name: str, target: Callable[[], None]) -> threading.Thread:
    """Start a daemon thread.

    Raises:
        RuntimeError: The system has no more threads, or the interpreter has already run its exit handlers.
    """
    thread = threading.Thread(target=target, name=name, daemon=True)
    thread.start()
    return thread
