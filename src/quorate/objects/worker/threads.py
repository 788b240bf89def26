"""The threads in which activities and outbound HTTP requests run, so that the worker's event loop stays responsive.

`ThreadPoolExecutor` does not fit. The interpreter waits for its threads at exit, so a hung activity would hang a test.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, TypeAlias

from quorate.common.runtime.loop_thread import LoopThread, call_soon_if_open

ACTIVITY_STACK_BYTES: Final = 2 << 20
"""Stacks count against the worker's memory limit, which 128 threads would reach with the usual size of 8 MiB."""
MAX_IDLE_THREADS: Final = 32
CLOSE_TIMEOUT_S: Final = 1.0
_STACK_SIZE_LOCK: Final = threading.Lock()

BUSY_THREADS: Final[ContextVar[set[int]]] = ContextVar("quorate_busy_threads")
"""The ids of the threads that are running a function for the current attempt of an async activity."""

_Batch: TypeAlias = list[tuple[Callable[[], Coroutine[Any, Any, None]], Context]]


class ActivityThreads:
    """Runs blocking functions in a pool of threads, and coroutines on one shared event loop in another thread.

    Threads and the loop are reused, because libraries bind their connections to them. No function waits for another:
    the queue never holds more functions than there are free threads. The threads share that queue, so that one of them
    can run a burst of short functions without a context switch for each.
    """

    def __init__(self, stack_bytes: int = ACTIVITY_STACK_BYTES, max_idle: int = MAX_IDLE_THREADS) -> None:
        self._max_idle: Final = max_idle
        self._stack_bytes: Final = stack_bytes
        self._queue: Final[SimpleQueue[Callable[[], None] | None]] = SimpleQueue()
        self._idle_count = 0
        self._loop_thread: LoopThread | None = None
        self._batch: _Batch = []

    def call[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Call a function in a thread, with the caller's context. Raises `RuntimeError` if no thread can start."""
        if self._idle_count:
            self._idle_count -= 1
        else:
            start_thread(threading.Thread(target=self._serve, name="activity", daemon=True), self._stack_bytes)
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._queue.put(partial(copy_context().run, self._run, function, future))
        return future

    def _serve(self) -> None:
        process_id = os.getpid()  # A fork that returns from its function must not run the queued ones a second time.
        while os.getpid() == process_id and (job := self._queue.get()) is not None:
            job()
            del job  # An idle thread must not keep the arguments and the result alive.

    def _run[T](self, function: Callable[[], T], future: asyncio.Future[T]) -> None:
        try:
            finish = partial(self._finish, future, future.set_result, None if future.cancelled() else function())
        except BaseException as error:
            finish = partial(self._finish, future, future.set_exception, error)
        if not call_soon_if_open(future.get_loop(), finish):
            self._queue.put(None)

    def _finish(self, future: asyncio.Future[Any], resolve: Callable[[Any], None], outcome: object) -> None:
        if self._idle_count < self._max_idle:
            self._idle_count += 1
        else:
            self._queue.put(None)
        if not future.cancelled():
            resolve(outcome)

    def start(self, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run an async function on the shared loop, with the caller's context. Raises `RuntimeError` like `call`.

        The functions of one iteration of the caller's loop share one wake-up of the other thread.
        """
        if self._loop_thread is None:
            self._loop_thread = LoopThread("async-activities", _ActivityLoop)
        if not self._batch:
            asyncio.get_running_loop().call_soon(self._send_batch, self._loop_thread.loop)
        self._batch.append((function, copy_context()))

    def _send_batch(self, loop: asyncio.AbstractEventLoop) -> None:
        batch, self._batch = self._batch, []
        call_soon_if_open(loop, lambda: [loop.create_task(function(), context=context) for function, context in batch])

    def close(self) -> None:
        """End the idle threads and the loop. A function that is still running is left behind."""
        for _ in range(self._idle_count):
            self._queue.put(None)
        self._idle_count = 0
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

    def run_in_executor[T, *Args](self, executor: Any, func: Callable[[*Args], T], *args: *Args) -> asyncio.Future[T]:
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


def start_thread(thread: threading.Thread, stack_bytes: int) -> None:
    """Start a thread with a small stack. The size is a setting of the process, which user code's threads share."""
    with _STACK_SIZE_LOCK:
        previous_bytes = threading.stack_size(stack_bytes)
        try:
            thread.start()
        finally:
            threading.stack_size(previous_bytes)
