"""Lets a test debug the user code that a `quorate.Server` runs in the test's own process.

The server and its clients share three things through this module, none of which exists in a production node:

- `DEBUGGER_CLOCK` stands still while a debugger has stopped user code. Timeouts that use it do not expire then.
- `SERVER_CLOCKS` tells a client the date. A request id from the future would make its first call run twice.
- The original exceptions of failed calls. A response carries only a random id, so that a client in another process
  learns nothing from it.
"""

from __future__ import annotations

import asyncio
import gc
import linecache
import secrets
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import Final

POLL_INTERVAL_S: Final = 0.05
KEEPS_EXCEPTIONS: Final = ContextVar("quorate_keeps_exceptions", default=False)
"""Set while a test server runs a method or a transaction."""
SERVER_CLOCKS: Final[dict[str, Callable[[], int]]] = {}
"""The Unix time in milliseconds of each running server that has a start time, by the URL of its objects."""
_EXCEPTIONS: Final[deque[tuple[str, BaseException]]] = deque(maxlen=256)
"""This and `SERVER_CLOCKS` are process-wide, because a client knows only the URL of its server."""


def keep_exception(error: BaseException) -> str:
    """Remember an exception, and return its id for `find_exception`."""
    _EXCEPTIONS.append((exception_id := secrets.token_hex(8), error))
    return exception_id


def find_exception(exception_id: str) -> BaseException | None:
    """Return a recent exception of a server in this process, or None."""
    return dict(_EXCEPTIONS.copy()).get(exception_id) if exception_id else None


class DebuggerClock:
    """Measures the time for which a debugger has stopped user code. Any thread can read it.

    Python has no event for the end of a debugger's prompt, so a thread samples the stacks while a server is running.
    """

    def __init__(self) -> None:
        self._lock: Final = threading.Lock()
        self._server_count = 0
        self._paused_at_ms = 0
        self._state: tuple[float, float | None] = 0.0, None
        """The total of the finished pauses, and the monotonic time at which the current one began."""

    def paused_s(self) -> float:
        total_s, since_s = self._state
        return total_s if since_s is None else total_s + time.monotonic() - since_s

    def monotonic_s(self) -> float:
        """Return `time.monotonic` without the pauses."""
        total_s, since_s = self._state
        return (time.monotonic() if since_s is None else since_s) - total_s

    def wall_ms(self) -> int:
        """Return the Unix time without the pauses. Rounding must not set it back after one."""
        total_s, since_s = self._state
        if since_s is not None:
            return self._paused_at_ms
        return max(time.time_ns() // 1_000_000 - int(total_s * 1000), self._paused_at_ms if total_s else 0)

    def loop_time_s(self) -> float:
        """Return the time of the running event loop without the pauses."""
        return asyncio.get_running_loop().time() - self.paused_s()

    def timeout_at(self, deadline_s: float) -> AbstractAsyncContextManager[object]:
        """Like `asyncio.timeout_at`, for a deadline in `loop_time_s`."""
        return self._pausable_timeout(deadline_s) if self._server_count else asyncio.timeout_at(deadline_s)

    @asynccontextmanager
    async def _pausable_timeout(self, deadline_s: float) -> AsyncIterator[None]:
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def expire_if_due() -> None:
            nonlocal timer
            if (remaining_s := deadline_s - self.loop_time_s()) > 0.001:
                timer = loop.call_later(remaining_s, expire_if_due)
            else:
                timeout.reschedule(loop.time())

        async with asyncio.timeout(None) as timeout:
            timer = loop.call_at(deadline_s + self.paused_s(), expire_if_due)
            try:
                yield
            finally:
                timer.cancel()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Detect pauses until the block ends."""
        stopping = threading.Event()
        thread = threading.Thread(target=self._sample, args=[stopping], name="quorate-debugger-clock", daemon=True)
        thread.start()
        with self._lock:
            self._server_count += 1
        try:
            yield
        finally:
            stopping.set()
            thread.join()
            with self._lock:
                self._server_count -= 1
                if not self._server_count:
                    self._state = 0.0, None
                    _EXCEPTIONS.clear()

    def _sample(self, stopping: threading.Event) -> None:
        while not stopping.wait(POLL_INTERVAL_S):
            with self._lock:
                is_paused = _is_any_thread_stopped()
                if is_paused != (self._state[1] is not None):
                    self._paused_at_ms = self.wall_ms()
                    self._state = self.paused_s(), time.monotonic() if is_paused else None


DEBUGGER_CLOCK: Final = DebuggerClock()


class PausableLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers follow `DEBUGGER_CLOCK`."""

    def time(self) -> float:
        return DEBUGGER_CLOCK.monotonic_s()


def _is_any_thread_stopped() -> bool:
    # Python 3.11 can deadlock if it collects garbage while it creates the frames (python/cpython#106883).
    if suspends_gc := sys.version_info < (3, 12) and gc.isenabled():
        gc.disable()
    try:
        return any(map(_is_stopped_in_user_code, sys._current_frames().values()))
    finally:
        if suspends_gc:
            gc.enable()


def _is_stopped_in_user_code(frame: FrameType | None) -> bool:
    """Return whether a stack leads from a worker into a debugger. A breakpoint in the test itself does not count."""
    is_in_debugger = False
    while frame is not None:
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        if module.startswith("quorate.objects.worker.") and is_in_debugger:
            return True
        is_in_debugger |= module in ("bdb", "pydevd")
        if "breakpoint" in code.co_names:  # The hook of another debugger may block inside this call.
            is_in_debugger |= "breakpoint(" in linecache.getline(code.co_filename, frame.f_lineno or 0)
        frame = frame.f_back
    return False
