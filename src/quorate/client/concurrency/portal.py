"""An event loop in a thread of its own, for callers that wait.

A `with` block of a thread may rely on something that can be lost, a lock for example: it *guards* the block.  Nothing
is ever raised into a thread from outside.  But once a guard is lost, the call that the thread waits for ends, and that
call and every further one within the block raise what the guard says.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, Generic, Protocol, TypeVar, cast

from quorate.errors import ClientClosed, LockLost
from quorate.runtime.background_loop import new_background_loop

R = TypeVar("R")
END_LIMIT_S: Final = 5.0
"""So long `close` and Ctrl-C wait for what they have cancelled."""


class Guard(Protocol):
    """What a block relies on.  All of it may be asked by any thread."""

    @property
    def is_lost(self) -> bool: ...

    def lost_error(self) -> LockLost: ...


class _Call(Generic[R]):
    """One call, made by one thread and carried out in the loop's."""

    def __init__(self, work: Coroutine[Any, Any, R]) -> None:
        self.work = work
        self.ended = threading.Lock()
        self.ended.acquire()
        self.is_submitted = False
        """`start` may have been scheduled.  From then on, only the loop's thread may touch `work`."""
        self.has_ended = False
        self.error: BaseException | None = None
        self.result: R | None = None
        self._task: asyncio.Task[None] | None = None
        self._has_begun = False
        self._is_cancelled = False

    def start(self) -> None:
        self._task = asyncio.ensure_future(self._carry_out())

    async def _carry_out(self) -> None:
        self._has_begun = True
        if self._is_cancelled:
            self.cancel()
        try:
            self.result = await self.work
        except BaseException as error:
            self.error = error
        finally:
            self._end()

    def _end(self) -> None:
        # Freeing a task runs a weakref callback, which in the caller's thread could swallow a signal's exception.
        self._task = None
        self.has_ended = True
        self.ended.release()

    def abort(self) -> None:
        """Cancel the call for an interrupted caller, which may have been interrupted before it scheduled `start`."""
        if self._task is not None:
            self.cancel()
        elif not self.has_ended:
            self.work.close()
            self._end()

    def cancel(self) -> None:
        """It may come before `start`.  A task that is cancelled before it has begun never says that it has ended."""
        self._is_cancelled = True
        if self._task is not None and self._has_begun:
            self._task.cancel()


class _Thread:
    """What one calling thread is doing."""

    def __init__(self) -> None:
        self.guards: list[Guard] = []
        self.is_finishing = False
        """What it does now must be done, whatever is lost."""
        self.call: _Call[Any] | None = None

    def lost_error(self) -> LockLost | None:
        if self.is_finishing:
            return None
        return next((guard.lost_error() for guard in self.guards if guard.is_lost), None)


class _Own:
    """Holds one `_Thread` for each calling thread."""

    def __init__(self) -> None:
        # Not a base class: gevent may replace `threading.local` after this module has been imported.
        self._local = threading.local()

    @property
    def thread(self) -> _Thread:
        try:
            return cast(_Thread, self._local.thread)
        except AttributeError:
            return cast(_Thread, vars(self._local).setdefault("thread", _Thread()))


class Portal:
    """Started by the first call.  It does not outlive a fork: the child must make its own."""

    def __init__(self) -> None:
        self._process = os.getpid()
        self._own = _Own()
        self._changing = threading.RLock()  # a signal handler may call while its thread has it
        self._guarded: dict[Guard, _Thread] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._closed = False

    # --- calls -------------------------------------------------------------------------------

    def run(self, work: Coroutine[Any, Any, R]) -> R:
        """What `work` returns or raises.  Ctrl-C cancels it.

        Raises ClientClosed after `close`, and what a lost guard of this thread says.
        """
        thread = self._own.thread
        call = _Call(work)
        # A signal handler may call while its thread waits.
        interrupted, thread.call = thread.call, call
        try:
            self._begin(thread, call)
            call.ended.acquire()
        except BaseException:
            if not call.is_submitted:
                work.close()
            elif self.call_soon(call.abort) and not call.has_ended:
                call.ended.acquire(timeout=END_LIMIT_S)
            raise
        finally:
            thread.call = interrupted
        if call.error is None:
            return cast(R, call.result)
        if isinstance(call.error, asyncio.CancelledError):
            raise thread.lost_error() or ClientClosed("the client was closed") from None
        raise call.error

    def _begin(self, thread: _Thread, call: _Call[Any]) -> None:
        # What is lost from now on cancels the call.
        if thread.guards and (loss := thread.lost_error()):
            raise loss
        self._require_own_process()
        with self._changing:  # `close` comes before, and is noticed, or after, and ends the call
            loop = self._running_loop()
            call.is_submitted = True
            # In the caller's context, so that its trace goes on in the loop's thread.
            loop.call_soon_threadsafe(call.start, context=contextvars.copy_context())

    def call_soon(self, callback: Callable[[], object]) -> bool:
        """Schedule `callback` in the loop's thread.  Return False if this process has no running loop."""
        if self._loop is not None and self.is_own:
            try:
                self._loop.call_soon_threadsafe(callback)
            except RuntimeError:
                if not self._loop.is_closed():
                    raise  # from a signal handler
            else:
                return True
        return False

    @property
    def is_own(self) -> bool:
        """False after a fork: the thread and its connections are the parent's."""
        return self._process == os.getpid()

    def _require_own_process(self) -> None:
        """Raises RuntimeError."""
        if not self.is_own:
            raise RuntimeError("this began before a fork, so it is the parent process's: begin a new one")

    def _running_loop(self) -> asyncio.AbstractEventLoop:
        if self._closed:
            raise ClientClosed("the client is closed")
        if threading.current_thread() is self._thread:
            raise RuntimeError("a callback runs in the client's own thread and must not wait for it: start a thread")
        if self._loop is None:
            loop = new_background_loop()
            self._thread = threading.Thread(target=_serve, args=[loop], name="quorate", daemon=True)
            self._thread.start()
            self._loop = loop
        return self._loop

    def finish(self, work: Coroutine[Any, Any, R]) -> R:
        """As `run`, also after a guard was lost: for what ends a block and must not be left undone."""
        thread = self._own.thread
        thread.is_finishing = True
        try:
            return self.run(work)
        finally:
            thread.is_finishing = False

    # --- guards ------------------------------------------------------------------------------

    def guard(self, guard: Guard) -> Callable[[], None]:
        """This thread's block relies on it from now on.  Returns what the loop's thread is to call when it is lost."""
        thread = self._own.thread
        self._guarded[guard] = thread
        thread.guards.append(guard)

        def lost() -> None:
            call = thread.call
            if guard in thread.guards and not thread.is_finishing and call is not None:
                call.cancel()

        return lost

    def release(self, guard: Guard) -> None:
        """The block is over; a generator may end it in another thread.  No effect where it began before a fork."""
        # In this order, a second call completes a `guard` or `release` that a signal handler interrupted.
        thread = self._guarded.get(guard)
        if thread is not None and guard in thread.guards:
            thread.guards.remove(guard)
        self._guarded.pop(guard, None)

    # --- the end -----------------------------------------------------------------------------

    def close(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Carry out `last`, end the calls of other threads, and stop the loop.  No effect the second time.

        In the loop's own thread (a callback, or the garbage collector) it returns at once, and the rest follows.
        """
        if not self.is_own:
            return
        with self._changing:
            loop, thread = self._loop, self._thread
            if self._closed or loop is None or thread is None:
                self._closed = True
                return
            self._closed = True
        ending = asyncio.run_coroutine_threadsafe(_end(last()), loop)
        if threading.current_thread() is thread:
            ending.add_done_callback(lambda _: loop.stop())
            return
        try:
            ending.result(END_LIMIT_S)
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join(END_LIMIT_S)


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    try:
        loop.run_forever()
    finally:
        loop.close()


async def _end(last: Coroutine[Any, Any, None]) -> None:
    await last
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others)
    await asyncio.get_running_loop().shutdown_asyncgens()
