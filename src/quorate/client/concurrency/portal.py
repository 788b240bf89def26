"""Runs coroutines for blocking callers on an event loop in a background thread.

A thread's `with` block may depend on a resource that can be lost, such as a lock. That resource is a *guard* of the
block. The portal never injects an exception into a running thread. Instead, when a guard is lost, it cancels the call
that the thread is waiting for. That call, and every later call in the block, raises the guard's error.
"""

from __future__ import annotations

import asyncio
import contextvars
import enum
import os
import sys
import threading
import warnings
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol, cast

from quorate.client.concurrency.redirection import Redirection
from quorate.common.runtime.loop_thread import LoopThread, call_soon_if_open
from quorate.errors import ClientClosed, LockLost, OutcomeUnknown

CANCEL_TIMEOUT_S: Final = 5.0
"""How long `close` and Ctrl-C wait for cancelled work to finish."""

CALLING_THREAD: Final[contextvars.ContextVar[threading.Thread]] = contextvars.ContextVar("quorate_calling_thread")
"""In a coroutine that `Portal.run` has passed to the loop, the thread that waits for it."""


class Absent(enum.Enum):
    """The result of a lookup in this process's memory that has found nothing. See `Portal.run_if_absent`."""

    ABSENT = enum.auto()


ABSENT: Final = Absent.ABSENT


class Guard(Protocol):
    """A thread-safe view of a held resource, such as a lock, whose loss fails client calls in its `with` block."""

    @property
    def _is_lost(self) -> bool: ...

    def _lost_error(self) -> LockLost: ...


class _BlockingCall[R]:
    """A coroutine that runs on the client's background event loop while its caller's thread waits for the outcome."""

    def __init__(self, coroutine: Coroutine[Any, Any, R]) -> None:
        self.coroutine = coroutine
        self.completion = threading.Lock()
        self.completion.acquire()
        self.is_submitted = False
        """Whether `start` may have been scheduled. Once it is set, only the loop's thread may touch `coroutine`."""
        self.is_done = False
        self.error: BaseException | None = None
        self.result: R | None = None
        self._task: asyncio.Task[None] | None = None
        self._has_started = False
        self._is_cancelled = False

    def start(self) -> None:
        self._task = asyncio.ensure_future(self._run())

    async def _run(self) -> None:
        self._has_started = True
        if self._is_cancelled:
            self.cancel()
        try:
            self.result = await self.coroutine
        except BaseException as error:
            self.error = error
        finally:
            self._complete()

    def _complete(self) -> None:
        # Freeing a task runs a weakref callback, which in the caller's thread could swallow a signal's exception.
        self._task = None
        self.is_done = True
        self.completion.release()

    def abort(self) -> None:
        """Cancel the call for an interrupted caller, which may have been interrupted before it scheduled `start`."""
        if self._task is not None:
            self.cancel()
        elif not self.is_done:
            self.coroutine.close()
            self._complete()

    def cancel(self) -> None:
        """Cancel the call, even before `start`.

        A task that is cancelled before its first step never runs its `finally` clause, so the caller would wait
        forever. In that case `_run` performs the cancellation itself.
        """
        self._is_cancelled = True
        if self._task is not None and self._has_started:
            self._task.cancel()


class _PortalThreadState:
    """One thread's blocking client call in flight, and the held resources (such as locks) whose loss cancels it."""

    def __init__(self) -> None:
        self.guards: list[Guard] = []
        self.is_cleaning_up = False
        """Whether the current call is a cleanup, which must run even if a guard is lost."""
        self.call: _BlockingCall[Any] | None = None

    def lost_error(self) -> LockLost | None:
        """Return the error of the first lost guard, or `None` if none is lost or a cleanup is running."""
        if self.is_cleaning_up:
            return None
        return next((guard._lost_error() for guard in self.guards if guard._is_lost), None)


class _PortalThreadLocal:
    """Thread-local storage for each thread's blocking client call and the held locks whose loss cancels it."""

    def __init__(self) -> None:
        # Not a base class: gevent may replace `threading.local` after this module has been imported.
        self._local = threading.local()

    @property
    def thread(self) -> _PortalThreadState:
        try:
            return cast(_PortalThreadState, self._local.thread)
        except AttributeError:
            return cast(_PortalThreadState, vars(self._local).setdefault("thread", _PortalThreadState()))


class Portal:
    """Runs coroutines on a background event loop and blocks the calling thread until they complete.

    The first call starts the loop's thread. A portal does not survive a fork, so a child process must create its own.
    """

    def __init__(self) -> None:
        self.redirection: Redirection | None = None
        """The redirection under which the client took its default address. `None` for an explicit address."""
        self.pid = os.getpid()
        self._callers = _PortalThreadLocal()
        self._lock = threading.RLock()  # reentrant, because a signal handler may make a call while its thread holds it
        self._guard_owners: dict[Guard, _PortalThreadState] = {}
        self._thread: LoopThread | None = None
        self._closed = False
        self._inline_calls: dict[object, None] = {}
        """The calls of `run_inline` that are in flight, in either thread."""

    # --- calls -------------------------------------------------------------------------------

    def run[R](self, coroutine: Coroutine[Any, Any, R], *, is_write: bool = False) -> R:
        """Run `coroutine` on the event loop and return its result. Ctrl-C cancels it.

        Raises:
            ClientClosed: The portal is closed.
            OutcomeUnknown: The portal was closed during a call that `is_write`.
            LockLost: A guard of the calling thread was lost.
        """
        caller = self._callers.thread
        call = _BlockingCall(coroutine)
        # A signal handler may make a nested call while its thread is waiting.
        outer_call, caller.call = caller.call, call
        try:
            self._submit(caller, call)
            call.completion.acquire()
        except BaseException:
            if not call.is_submitted:
                coroutine.close()
            elif self.call_soon(call.abort) and not call.is_done:
                call.completion.acquire(timeout=CANCEL_TIMEOUT_S)
            raise
        finally:
            caller.call = outer_call
        if call.error is None:
            return cast(R, call.result)
        if isinstance(call.error, asyncio.CancelledError):
            error_type = OutcomeUnknown if is_write else ClientClosed
            raise caller.lost_error() or error_type("the client was closed during the call") from None
        raise call.error

    def run_if_absent[R](
        self, look_up: Callable[..., R | Absent], fetch: Callable[..., Coroutine[Any, Any, R]], /, *args: Any, **kw: Any
    ) -> R:
        """Return data that is already in memory without a thread switch, or else `run` the coroutine of `fetch`.

        `look_up` runs in the caller's thread, concurrently with the loop. A call that `run` would refuse skips it.
        """
        caller = self._callers.thread
        is_refused = self._closed or not self.is_current_process or self.is_loop_thread
        if is_refused or (caller.guards and caller.lost_error()) or (result := look_up(*args, **kw)) is ABSENT:
            return self.run(fetch(*args, **kw))
        return result

    def run_inline[R](self, coroutine: Coroutine[Any, Any, R], *, is_write: bool = False) -> R:
        """Like `run`, but in the caller's thread, where `coroutine` must block instead of suspending. Ignores guards.

        Only one call at a time runs inline. Concurrent ones run on the loop, where they can share a batch.
        """
        try:
            self._inline_calls[coroutine] = None  # Unlike a lock, this needs no call that a signal could interrupt.
            if len(self._inline_calls) > 1 or self._closed or self.is_loop_thread:
                return self.run(coroutine, is_write=is_write)
            contextvars.copy_context().run(coroutine.send, None)
        except StopIteration as end:
            return cast(R, end.value)
        finally:
            del self._inline_calls[coroutine]
        raise AssertionError("an inline call was suspended")

    def _submit(self, caller: _PortalThreadState, call: _BlockingCall[Any]) -> None:
        # A guard that is lost after this check cancels the call instead.
        if caller.guards and (error := caller.lost_error()):
            raise error
        self._check_not_forked()
        with self._lock:  # `close` either runs first and is detected here, or runs later and cancels the call
            loop = self._ensure_loop()
            call.is_submitted = True
            # Copy the caller's context, so that its trace continues in the loop's thread.
            context = contextvars.copy_context()
            context.run(CALLING_THREAD.set, threading.current_thread())
            loop.call_soon_threadsafe(call.start, context=context)

    def call_soon(self, callback: Callable[[], object]) -> bool:
        """Schedule `callback` in the loop's thread.  Return False if this process has no running loop."""
        return self._thread is not None and self.is_current_process and call_soon_if_open(self._thread.loop, callback)

    @property
    def is_loop_thread(self) -> bool:
        """Whether the caller runs in the loop's thread."""
        return self._thread is not None and self._thread.is_current

    @property
    def is_current_process(self) -> bool:
        """Whether this process created the portal. False after a fork, because the thread stays in the parent."""
        return self.pid == os.getpid()

    def _check_not_forked(self) -> None:
        """Raise `RuntimeError` if the portal belongs to a parent process."""
        if not self.is_current_process:
            raise RuntimeError(
                "this object was created before a fork and belongs to the parent process: create a new one"
            )

    def _ensure_loop(self) -> asyncio.AbstractEventLoop:
        if self._closed:
            raise ClientClosed("the client is closed")
        if self._thread is None:
            _warn_of_unsafe_uwsgi_fork()
            self._thread = LoopThread("quorate")
        elif self._thread.is_current:
            raise RuntimeError(
                "a callback runs in the client's own thread and must not make blocking calls to the client: start a "
                "thread"
            )
        return self._thread.loop

    def run_cleanup[R](self, coroutine: Coroutine[Any, Any, R]) -> R:
        """Run `coroutine` like `run`, but even if a guard was lost. Use it for the cleanup at the end of a block."""
        caller = self._callers.thread
        caller.is_cleaning_up = True
        try:
            return self.run(coroutine)
        finally:
            caller.is_cleaning_up = False

    # --- guards ------------------------------------------------------------------------------

    def add_guard(self, guard: Guard) -> Callable[[], None]:
        """Register `guard` for the calling thread, and return the callback that the loop must call when it is lost."""
        caller = self._callers.thread
        self._guard_owners[guard] = caller
        caller.guards.append(guard)

        def on_lost() -> None:
            call = caller.call
            if guard in caller.guards and not caller.is_cleaning_up and call is not None:
                call.cancel()

        return on_lost

    def remove_guard(self, guard: Guard) -> None:
        """Unregister `guard` at the end of its block, which a generator may reach in another thread.

        This does nothing if the guard was registered before a fork.
        """
        # In this order, a second call completes an `add_guard` or `remove_guard` that a signal handler interrupted.
        caller = self._guard_owners.get(guard)
        if caller is not None and guard in caller.guards:
            caller.guards.remove(guard)
        self._guard_owners.pop(guard, None)

    # --- shutdown --------------------------------------------------------------------------------------

    def close(self, cleanup: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `cleanup`, cancel the calls of other threads and stop the loop. Later calls do nothing.

        When called in the loop's own thread, by a callback or the garbage collector, it returns immediately and the
        shutdown continues in the background.
        """
        if not self.is_current_process:
            return
        with self._lock:
            was_closed, self._closed = self._closed, True
        if not was_closed and self._thread is not None:
            self._thread.close(cleanup(), CANCEL_TIMEOUT_S)


def _warn_of_unsafe_uwsgi_fork() -> None:
    """Warn if uWSGI will fork this process without taking the GIL. A worker hangs if any thread holds it just then."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if hasattr(uwsgi, "masterpid") and uwsgi.masterpid() == os.getpid() and "py-call-uwsgi-fork-hooks" not in uwsgi.opt:
        warnings.warn(
            "this request starts a thread in uWSGI's master process, which can make a forked worker hang: set the "
            "uWSGI option lazy-apps or py-call-uwsgi-fork-hooks",
            RuntimeWarning,
            stacklevel=1,
        )
