"""The ways to call a participant's methods, through which one protocol serves blocking and asyncio applications."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Final, cast

from quorate.client.twophase.protocol import Call
from quorate.common.runtime.loop_thread import start_daemon_thread
from quorate.errors import Unavailable

MAX_THREADS: Final = 16
"""Limits the threads that wait for one hung participant."""


async def call_directly[R, *Args](method: Callable[[*Args], Awaitable[R] | R], /, *arguments: *Args) -> R:
    result = method(*arguments)
    return cast(R, await result if inspect.isawaitable(result) else result)


def run_blocking[R](coroutine: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine in the caller's thread. Everything that it awaits must block instead of suspending."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(R, end.value)
    raise AssertionError("a blocking call was suspended")


def with_timeout[R, *Args](call: Call, timeout_s: Callable[[], float]) -> Call:
    """Limit each call. It is cancelled but not awaited, because drivers wait for their server after a cancellation."""

    async def call_with_timeout(method: Callable[[*Args], Awaitable[R] | R], /, *arguments: *Args) -> R:
        task, limit_s = asyncio.ensure_future(call(method, *arguments)), timeout_s()
        try:
            await asyncio.wait([task], timeout=limit_s)
            if not task.done():
                raise TimeoutError(f"no response within {limit_s:.3g} s")
            return task.result()
        finally:
            if task.cancel():
                task.add_done_callback(lambda finished: finished.cancelled() or finished.exception())

    return call_with_timeout


class ThreadCalls:
    """Calls blocking methods from an event loop. Unlike an executor's threads, these never delay the process's exit."""

    def __init__(self) -> None:
        self._running: set[object] = set()

    async def __call__[R, *Args](self, method: Callable[[*Args], Awaitable[R] | R], /, *arguments: *Args) -> R:
        if len(self._running) >= MAX_THREADS:
            raise Unavailable(f"{MAX_THREADS} earlier calls have not returned")
        future: Future[R] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            self._running.add(future)
            try:
                future.set_result(cast(R, method(*arguments)))
            except Exception as error:
                future.set_exception(error)
            finally:
                self._running.discard(future)

        start_daemon_thread("quorate-recovery", run)
        return await asyncio.wrap_future(future)
