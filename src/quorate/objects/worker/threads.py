"""The threads in which activities and outbound HTTP requests run, so that the worker's event loop stays responsive.

`ThreadPoolExecutor` does not fit. The interpreter waits for its threads at exit, so a hung activity would hang a test.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, TypeAlias, TypeVar, TypeVarTuple

from quorate.common.runtime.loop_thread import LoopThread

T = TypeVar("T")
Args = TypeVarTuple("Args")

ACTIVITY_STACK_BYTES: Final = 2 << 20
"""Stacks count against the worker's memory limit, which 128 threads would reach with the usual size of 8 MiB."""
MAX_IDLE_THREADS: Final = 32
BLOCKED_AFTER_S: Final = 1.5
CLOSE_TIMEOUT_S: Final = 1.0
_STACK_SIZE_LOCK: Final = threading.Lock()

BUSY_THREADS: Final[ContextVar[set[int]]] = ContextVar("quorate_busy_threads")
"""The ids of the threads that are running a function for the current attempt of an async activity."""

_Inbox: TypeAlias = "SimpleQueue[Callable[[], None] | None]"


class ActivityThreads:
    """Runs blocking functions in a pool of threads, and coroutines on one shared event loop in another thread.

    Threads and the loop are reused, because libraries bind their connections to them.
    """

    def __init__(self, stack_bytes: int = ACTIVITY_STACK_BYTES, max_idle: int = MAX_IDLE_THREADS) -> None:
        self._max_idle: Final = max_idle
        self._stack_bytes: Final = stack_bytes
        self._idle: list[_Inbox] = []
        self._loop_thread: LoopThread | None = None

    def call(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Call a function in a thread, with the caller's context. Raises `RuntimeError` if no thread can start."""
        inbox = self._idle.pop() if self._idle else self._add_thread()
        result: Future[T] = Future()
        inbox.put(partial(_resolve, result, partial(copy_context().run, function)))
        future = asyncio.wrap_future(result)
        future.add_done_callback(partial(self._release_thread, inbox))
        return future

    def _release_thread(self, inbox: _Inbox, future: asyncio.Future[Any]) -> None:
        if not future.cancelled() and len(self._idle) < self._max_idle:
            self._idle.append(inbox)
        else:
            inbox.put(None)

    def _add_thread(self) -> _Inbox:
        inbox: _Inbox = SimpleQueue()
        start_thread(threading.Thread(target=_serve, args=[inbox], name="activity", daemon=True), self._stack_bytes)
        return inbox

    async def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the shared loop, with the caller's context."""
        if self._loop_thread is None:
            self._loop_thread = LoopThread("async-activities", _ActivityLoop)
        return await asyncio.wrap_future(self._loop_thread.submit(coroutine))

    async def is_loop_blocked(self) -> bool:
        """Return whether the shared loop has not responded within `BLOCKED_AFTER_S`."""
        if self._loop_thread is None:
            return False
        response: Future[None] = Future()
        self._loop_thread.loop.call_soon_threadsafe(_resolve, response, lambda: None)
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.wrap_future(response), BLOCKED_AFTER_S)
        return response.cancel()

    def close(self) -> None:
        """End the idle threads and the loop. A function that is still running is left behind."""
        while self._idle:
            self._idle.pop().put(None)
        loop_thread, self._loop_thread = self._loop_thread, None
        if loop_thread is not None:
            with suppress(TimeoutError, RuntimeError):
                loop_thread.close(timeout_s=CLOSE_TIMEOUT_S)


class _ActivityLoop(asyncio.SelectorEventLoop):
    """The event loop of async activities. It records their `BUSY_THREADS`, and does not limit the number of threads.

    With asyncio's small pool, a few hung calls of `to_thread` would block all others, and every DNS lookup.
    """

    def __init__(self) -> None:
        super().__init__()
        self._threads: Final = ActivityThreads()

    def run_in_executor(self, executor: Any, func: Callable[[*Args], T], *args: *Args) -> asyncio.Future[T]:
        busy_threads = BUSY_THREADS.get(set())

        def call() -> T:
            busy_threads.add(threading.get_ident())
            try:
                return func(*args)
            finally:
                busy_threads.discard(threading.get_ident())

        if executor is None:
            return self._threads.call(call)
        if isinstance(executor, ThreadPoolExecutor):
            return super().run_in_executor(executor, call)
        return super().run_in_executor(executor, func, *args)  # A process pool cannot pickle the wrapper.

    def close(self) -> None:
        self._threads.close()
        super().close()


def _serve(inbox: _Inbox) -> None:
    while (job := inbox.get()) is not None:
        job()
        del job  # An idle thread must not keep the arguments and the result alive.


def _resolve(result: Future[T], function: Callable[[], T]) -> None:
    if result.set_running_or_notify_cancel():
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)


def start_thread(thread: threading.Thread, stack_bytes: int) -> None:
    """Start a thread with a small stack. The size is a setting of the process, which user code's threads share."""
    with _STACK_SIZE_LOCK:
        previous_bytes = threading.stack_size(stack_bytes)
        try:
            thread.start()
        finally:
            threading.stack_size(previous_bytes)
