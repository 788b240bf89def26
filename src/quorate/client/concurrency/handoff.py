"""Releases what a blocking caller has acquired if an asynchronous exception keeps the caller from releasing it.

A signal handler can raise between almost any two bytecodes, as Ctrl-C and Celery's soft time limit do.  That includes
the first instruction of `__exit__`, where no `try` is active yet, so `try`/`finally` cannot prevent a leak (Python
issue 74174).  The client keeps its leases alive, so a leaked lock would stay held until the process ends.

The event loop's thread runs no signal handlers, so it supervises the caller instead.  A `with` statement keeps the
bound `__exit__` on the interpreter's stack and drops it when the statement ends, however that happens.  `tracked_exit`
makes that a new object for each statement, and the loop polls whether it still exists.  A finalizer would run in the
caller's thread, where a signal could interrupt it too.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from inspect import signature
from opcode import opmap
from typing import Any, Final, TypeAlias, TypeVar, cast

from quorate.client.concurrency.portal import Portal

R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., object])
FIRST_POLL_S: Final = 0.02
LONGEST_POLL_S: Final = 0.5

Release: TypeAlias = Callable[[], object]
"""Starts to release one acquisition, on the event loop.  It does nothing if that acquisition has already ended."""

_WITH_OPCODES: Final = frozenset(opmap[name] for name in ("BEFORE_WITH", "LOAD_SPECIAL") if name in opmap)
"""The instruction with which a `with` statement looks up `__exit__`.  Python 3.14 replaced the first by the second."""
_LOOKED_UP: Final = threading.local()
"""Passes the statement from the lookup of `__exit__` to the call of `__enter__`, which follows it immediately."""


class Statement:
    """One execution of a `with` statement."""

    def __init__(self, manager: object) -> None:
        self.manager_id = id(manager)
        self.marker = object()
        """The statement's bound `__exit__` holds the only other reference to this object."""
        self._own_references = sys.getrefcount(self.marker)

    @property
    def is_running(self) -> bool:
        """Whether the interpreter still holds the statement's bound `__exit__`."""
        # Not a weak reference: the garbage collector clears those before it closes an abandoned generator, whose
        # `finally` clauses still run inside the statement.
        return sys.getrefcount(self.marker) > self._own_references


class _TrackedExit:
    def __init__(self, method: Callable[..., object]) -> None:
        self._method = method
        self._takes_statement = "statement" in signature(method).parameters

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., object]:
        if instance is None:
            return self._method
        # Unlike a bound method, a partial stays alive during its call, and no frame of a traceback refers to it.
        bound = partial(self._method, instance)
        caller = sys._getframe().f_back
        # Code that looks up `__exit__` itself may drop the result while the lock is still in use.
        if caller is not None and caller.f_code.co_code[caller.f_lasti] in _WITH_OPCODES:
            statement = Statement(instance)
            vars(bound)["marker"] = statement.marker
            if self._takes_statement:
                bound.keywords["statement"] = statement
            _LOOKED_UP.statement = statement
        return bound


def tracked_exit(method: F) -> F:
    """Decorate `__exit__` so that `__enter__` can call `current_statement`.

    If `__exit__` has a parameter named `statement`, it receives the statement that is ending.
    """
    return cast(F, _TrackedExit(method))


def current_statement(manager: object) -> Statement | None:
    """Return the `with` statement that is entering `manager`, or None if `__enter__` was called in another way."""
    statement: Statement | None = vars(_LOOKED_UP).pop("statement", None)
    return statement if statement is not None and statement.is_running and statement.manager_id == id(manager) else None


class Handoff:
    """Passes one acquisition from the event loop to a blocking caller, and takes it back if the caller drops it."""

    def __init__(self, portal: Portal, statement: Statement | None = None) -> None:
        """With a `statement`, the acquisition is also released when that has ended."""
        self._portal = portal
        self._statement = statement
        self._has_failed = False
        self._has_returned = False

    def run(
        self,
        acquire: Callable[[], Coroutine[Any, Any, R]],
        make_releaser: Callable[[R], Release],
        then: Callable[[R], object] = lambda result: None,
    ) -> R:
        """Return the result of `acquire`.  If this method raises, nothing stays acquired.

        Args:
            acquire: Runs on the event loop.  It must clean up after itself if it fails or is cancelled.
            make_releaser: Called on the event loop with the result, before anything else can run there.
            then: Called in the caller's thread with the result.
        """

        async def supervised() -> R:
            result = await acquire()
            self._poll(make_releaser(result))
            return result

        try:
            result = self._portal.run(supervised())
            then(result)
        except BaseException:
            self._has_failed = True  # Python checks for no signal before a plain assignment
            raise
        finally:
            self._has_returned = True
        return result

    def supervise(self, release: Release) -> None:
        """Release an earlier acquisition when the statement has ended."""
        self._has_returned = True
        self._portal.call_soon(partial(self._poll, release))

    def _poll(self, release: Release, delay_s: float = FIRST_POLL_S) -> None:
        has_returned = self._has_returned  # read first, because the caller's thread sets it last
        if self._has_failed or (self._statement is not None and not self._statement.is_running):
            release()
        elif self._statement is not None or not has_returned:
            asyncio.get_running_loop().call_later(delay_s, self._poll, release, min(2 * delay_s, LONGEST_POLL_S))
