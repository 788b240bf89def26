"""Prevents a blocking caller from leaking a lock, lease or job when a signal handler raises an exception.

A signal handler can raise between almost any two bytecodes, as Ctrl-C and Celery's soft time limit do. That includes
the first instruction of `__exit__`, where no `try` is active yet, so `try`/`finally` cannot prevent a leak (Python
issue 74174). The client keeps its leases alive, so a leaked lock would stay held until the process ends.

The event loop's thread runs no signal handlers, so it supervises the caller instead. A `with` statement keeps the bound
`__exit__` on the interpreter's stack and drops it when the statement ends, however that happens. `tracked_exit` makes
that a new object for each statement, and the loop polls whether it still exists. A finalizer would run in the caller's
thread, where a signal could interrupt it too.

This depends on CPython's opcodes and reference counts, and a wrong answer would release a lock that is still in use.
Statements are therefore tracked only on tested interpreters. On others, a signal in that short window can leak a lock.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from inspect import signature
from opcode import opmap
from typing import Any, Final, TypeAlias, cast

from quorate.client.concurrency.portal import Portal
from quorate.common.backoff import RetryDelays
from quorate.common.runtime.interpreter import is_tested_interpreter

INITIAL_POLL_INTERVAL_S: Final = 0.02
MAX_POLL_INTERVAL_S: Final = 0.5

Release: TypeAlias = Callable[[], object]
"""Starts to release one acquisition, on the event loop.  It does nothing if that acquisition has already ended."""

_WITH_OPCODE: Final = opmap.get("LOAD_SPECIAL")
"""The instruction with which a `with` statement looks up `__exit__`. An untested interpreter may not have it."""
_PENDING_STATEMENT: Final = threading.local()
"""Passes the statement from the lookup of `__exit__` to the call of `__enter__`, which follows it immediately."""


class WithStatement:
    """Detects when a `with` statement has ended, so that its lock is released even if a signal aborts `__exit__`."""

    def __init__(self, manager: object) -> None:
        self.manager_id = id(manager)
        self.marker = object()
        """The statement's bound `__exit__` holds the only other reference to this object."""
        self._base_refcount = sys.getrefcount(self.marker)

    @property
    def is_running(self) -> bool:
        """Whether the interpreter still holds the statement's bound `__exit__`."""
        # Not a weak reference: the garbage collector clears those before it closes an abandoned generator, whose
        # `finally` clauses still run inside the statement.
        return sys.getrefcount(self.marker) > self._base_refcount


class _TrackedExit:
    """A descriptor that binds `__exit__` to a new `WithStatement` each time a `with` statement looks it up."""

    def __init__(self, method: Callable[..., object]) -> None:
        self._method = method
        self._takes_statement = "statement" in signature(method).parameters

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., object]:
        if instance is None:
            return self._method
        # Unlike a bound method, a partial stays alive during its call, and no frame of a traceback refers to it.
        bound = partial(self._method, instance)
        if not is_tested_interpreter():
            return bound
        caller = sys._getframe().f_back
        # Code that looks up `__exit__` itself may drop the result while the lock is still in use.
        if caller is not None and caller.f_code.co_code[caller.f_lasti] == _WITH_OPCODE:
            statement = WithStatement(instance)
            vars(bound)["marker"] = statement.marker
            if self._takes_statement:
                bound.keywords["statement"] = statement
            _PENDING_STATEMENT.statement = statement
        return bound


def tracked_exit[F: Callable[..., object]](method: F) -> F:
    """Decorate `__exit__` so that `__enter__` can call `current_statement`.

    If `__exit__` has a parameter named `statement`, it receives the statement that is ending.
    """
    return cast(F, _TrackedExit(method))


def current_statement(manager: object) -> WithStatement | None:
    """Return the `with` statement that is entering `manager`, or None if there is none or it is not tracked."""
    statement: WithStatement | None = vars(_PENDING_STATEMENT).pop("statement", None)
    return statement if statement is not None and statement.is_running and statement.manager_id == id(manager) else None


class AcquisitionHandoff:
    """Acquires a lock, lease or job for a blocking caller, and releases it if a signal interrupts the caller."""

    def __init__(self, portal: Portal, statement: WithStatement | None = None) -> None:
        """If `statement` is given, the resource is also released when that statement ends."""
        self._portal = portal
        self._statement = statement
        self._has_failed = False
        self._has_returned = False

    def run[R](
        self,
        acquire: Callable[[], Coroutine[Any, Any, R]],
        make_releaser: Callable[[R], Release],
        on_acquired: Callable[[R], object] = lambda result: None,
    ) -> R:
        """Run `acquire` on the event loop and return its result. If this method raises, nothing stays acquired.

        Args:
            acquire: Runs on the event loop. It must clean up after itself if it fails or is cancelled.
            make_releaser: Called on the event loop with the result, before anything else can run there.
            on_acquired: Called in the caller's thread with the result.
        """

        async def supervised() -> R:
            result = await acquire()
            self._poll(make_releaser(result))
            return result

        try:
            result = self._portal.run(supervised())
            on_acquired(result)
        except BaseException:
            self._has_failed = True  # Python does not run signal handlers before a plain assignment
            raise
        finally:
            self._has_returned = True
        return result

    def supervise(self, release: Release) -> None:
        """Release an earlier acquisition when the statement has ended."""
        self._has_returned = True
        self._portal.call_soon(partial(self._poll, release))

    def _poll(self, release: Release, backoff: RetryDelays | None = None) -> None:
        has_returned = self._has_returned  # read first, because the caller's thread sets it last
        if self._has_failed or (self._statement is not None and not self._statement.is_running):
            release()
        elif self._statement is not None or not has_returned:
            backoff = backoff or RetryDelays(INITIAL_POLL_INTERVAL_S, MAX_POLL_INTERVAL_S, random=None)
            asyncio.get_running_loop().call_later(backoff.next_delay_s(), self._poll, release, backoff)
