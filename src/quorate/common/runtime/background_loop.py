"""Creates event loops, including those that the blocking APIs run in background threads with support for gevent.

After `gevent.monkey.patch_all()`, a `threading.Thread` is a greenlet in the caller's operating system thread.  That
breaks two assumptions of a background loop:

- asyncio records the running loop per operating system thread.  Every other greenlet would appear to run inside our
  loop, so Django would refuse synchronous queries and a second loop could not start.
- Threads do not survive a fork, but greenlets do.  The child would read from the parent's connections and keep the
  parent's leases alive.

`_GreenletLoop` restores both.  The loop stays a greenlet instead of moving to a native thread, so callbacks can use
gevent's locks, events and sockets, which are not meant to be shared between native threads.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

from quorate.common.runtime.interpreter import has_tested_stdlib


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's faster event loop, or None on the platforms that do not have it."""
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop


def new_background_loop(
    factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> asyncio.AbstractEventLoop:
    """Return a new event loop whose `run_forever` will be called in a `threading.Thread` of its own.

    Args:
        factory: Creates the loop unless gevent has patched `threading`.  The default is `asyncio.new_event_loop`.
    """
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        if not has_tested_stdlib():
            raise RuntimeError(
                f"Quorate does not support gevent on {sys.implementation.name} {sys.version.split()[0]}: upgrade "
                "Quorate, use an older CPython, or do not monkey-patch"
            )
        return _GreenletLoop()
    with ExitStack() as stack:
        if sys.platform == "win32" and threading.current_thread() is threading.main_thread():
            # Windows' loop takes over the signal wakeup socket, through which the application's own loop sees Ctrl-C.
            stack.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(-1))
        return (factory or asyncio.new_event_loop)()


class _GreenletLoop(asyncio.SelectorEventLoop):
    """An event loop that is visible only to its own greenlet, and that never runs in a forked child."""

    def __init__(self) -> None:
        from gevent.selectors import GeventSelector

        selector = GeventSelector()
        select, creator_pid = selector.select, os.getpid()

        def select_unless_forked(timeout: float | None = None) -> Any:
            if os.getpid() == creator_pid:
                events = select(timeout)
                if os.getpid() == creator_pid:
                    return events
            # Sleep forever instead of exiting: the cleanup of tasks and transports would write to the parent's sockets.
            return threading.Event().wait()

        selector.select = select_unless_forked
        super().__init__(selector)

    def run_forever(self) -> None:
        import greenlet

        tracer = greenlet.gettrace()
        if not isinstance(tracer, _SwitchTracer):
            tracer = _SwitchTracer(tracer)
            greenlet.settrace(tracer)
        current = greenlet.getcurrent()
        tracer.app_state = tracer.loop_states[current] = _AsyncioState.capture()
        _AsyncioState(None, None, (None, None)).restore()  # the application may run its own loop in another greenlet
        try:
            super().run_forever()
        finally:
            del tracer.loop_states[current]
            tracer.app_state.restore()
            if not tracer.loop_states and greenlet.gettrace() is tracer:
                greenlet.settrace(tracer.previous)


class _AsyncioState(NamedTuple):
    """The running loop, task and generator hooks that asyncio keeps per thread, saved across greenlet switches."""

    loop: asyncio.AbstractEventLoop | None
    task: asyncio.Task[Any] | None
    generator_hooks: tuple[Any, ...]

    @classmethod
    def capture(cls) -> _AsyncioState:
        loop = asyncio._get_running_loop()
        task = asyncio.current_task(loop) if loop is not None else None
        return cls(loop, task, sys.get_asyncgen_hooks())

    def restore(self) -> None:
        if (task := self.capture().task) is not None:
            asyncio._leave_task(task.get_loop(), task)
        asyncio._set_running_loop(self.loop)
        if self.task is not None:
            asyncio._enter_task(self.task.get_loop(), self.task)
        sys.set_asyncgen_hooks(*self.generator_hooks)


class _SwitchTracer:
    """A greenlet trace function that swaps asyncio's state whenever control enters or leaves a `_GreenletLoop`.

    Swapping around `select` would not be enough: a log handler or a user's callback can also yield to other greenlets.
    """

    def __init__(self, previous: Callable[[str, Any], object] | None) -> None:
        self.previous = previous
        self.loop_states: dict[object, _AsyncioState] = {}
        """The saved state of each greenlet that runs a loop."""
        self.app_state = _AsyncioState.capture()
        """The saved state that all other greenlets share."""

    def __call__(self, event: str, greenlets: Any) -> None:
        origin, target = greenlets
        if origin in self.loop_states:
            self.loop_states[origin] = _AsyncioState.capture()
            self.loop_states.get(target, self.app_state).restore()
        elif target in self.loop_states:
            self.app_state = _AsyncioState.capture()
            self.loop_states[target].restore()
        if self.previous is not None:
            self.previous(event, greenlets)
