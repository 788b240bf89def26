"""Undoes the changes of a method that raises an exception, even if its caller catches that exception.

A `Savepoint` costs time in proportion to the state, so taking one for each call would make a loop over a helper method
quadratic. Calls are therefore only counted. If one fails and the request continues, the result is discarded, and the
request runs again with a savepoint for that call. This is safe because methods and transactions may run several times.
A call that has evidently only read before it failed needs neither, see `read_analysis`.
"""

from __future__ import annotations

import asyncio
import inspect
import traceback
from collections.abc import Callable, Hashable
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any, Final

from quorate.objects.model.base import ObjectBase
from quorate.objects.model.read_analysis import has_only_read
from quorate.objects.model.read_only import is_read_only
from quorate.objects.model.savepoint import SCALAR_TYPES, Savepoint
from quorate.values.schema import wraps_with_hints

FIRST_CALLS: Final = frozenset(range(-16, 17))
"""The numbers of the calls and asyncio tasks that may be protected in a first run, which bounds the cost of that."""


@dataclass(slots=True)
class _Failures:
    """The unprotected calls of one function that have failed at the same instruction."""

    error: BaseException | None
    """Their exception, or None if they have several."""
    numbers: list[int] = field(default_factory=list)
    arguments: list[object] = field(default_factory=list)


class UndoPlan:
    """Says which calls are protected by a savepoint in one run of a request, and records the failures of the others."""

    __slots__ = ("call_count", "failures", "protected", "root", "run_number")

    def __init__(self, protected: frozenset[Hashable], run_number: int = 1) -> None:
        self.protected = protected
        """The numbers of calls, and the functions whose calls are all protected. asyncio tasks count down from -1."""
        self.run_number = run_number
        self.root: Any = None
        """The object or the transaction, from which all states of the request are reachable."""
        self.call_count = 0
        self.failures: dict[tuple[Any, int | None], _Failures] = {}
        """By function and offset of the failed instruction. An asyncio task has a name and no offset."""

    def record_failure(
        self, number: int, function: Hashable, error: BaseException | None = None, arguments: tuple[object, ...] = ()
    ) -> None:
        """Record the failure of an unprotected call or asyncio task. The caller has just caught `error`."""
        entry = error.__traceback__.tb_next if error is not None and error.__traceback__ else None
        failures = self.failures.setdefault((function, entry.tb_lasti if entry else None), _Failures(error))
        if failures.error is not error:
            failures.error = None
        failures.numbers.append(number)
        failures.arguments += arguments

    def has_failed_changes(self) -> bool:
        """Forget the failures of calls that have only read, and return whether any others remain."""
        self.failures = {
            (function, offset): failures
            for (function, offset), failures in self.failures.items()
            if offset is None or not has_only_read(function, offset, failures.arguments)
        }
        return bool(self.failures)

    def next_plan(self, error: BaseException) -> UndoPlan | None:
        """Return the plan for another run, or None if the outcome stands. `error` is what this run has raised."""
        is_uncaught = all(failures.error is error for failures in self.failures.values()) and not _was_caught(error)
        if is_uncaught or not self.has_failed_changes():
            self.failures = {}
            return None
        protected = self.protected.union(*[failures.numbers for failures in self.failures.values()])
        if self.run_number > 1:  # Other calls fail in each run, because of the earlier undos or of random values.
            protected = protected.union([function for function, _ in self.failures])
        self.failures = {}
        return UndoPlan(protected, self.run_number + 1)


def _was_caught(error: BaseException) -> bool:
    """Return whether user code has raised an exception again, which may have depended on the failed call's changes."""
    return any(
        frame.f_lineno != line and not frame.f_globals.get("__name__", "").startswith("quorate.objects.")
        for frame, line in traceback.walk_tb(error.__traceback__)
    )


UNDO_PLAN: Final[ContextVar[UndoPlan | None]] = ContextVar("quorate_undo_plan", default=None)
"""The plan of the running method call or transaction. It is None outside of them, as in a unit test."""
_LOCAL_ROOTS: Final[ContextVar[tuple[object, ...]]] = ContextVar("quorate_local_roots", default=())
"""The objects of the running calls that have no plan."""


def undoable(function: Any) -> Any:
    """Return a version of a function that leaves no changes if it fails. A generator or other value is unchanged."""
    if (
        type(function) is not FunctionType
        or function.__code__.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
        or is_undoable(function)
    ):
        return function
    wrap = _wrap_coroutine if function.__code__.co_flags & inspect.CO_COROUTINE else _wrap
    return wraps_with_hints(function)(wrap(function))


def _wrap_coroutine(function: Callable[..., Any]) -> Callable[..., Any]:
    """Run a private `async` method as an asyncio task, whose failure after a change fails the transaction."""

    async def await_method(*args: Any, **kwargs: Any) -> Any:
        coroutine = function(*args, **kwargs)
        return await (coroutine if UNDO_PLAN.get() is None else asyncio.create_task(coroutine))

    return await_method


def _wrap(function: Callable[..., Any]) -> Callable[..., Any]:
    def call_method(*args: Any, **kwargs: Any) -> Any:
        plan = UNDO_PLAN.get()
        if plan is None:
            with _LocalCall(args, kwargs):
                return function(*args, **kwargs)
        number = plan.call_count = plan.call_count + 1
        if plan.protected and (number in plan.protected or function in plan.protected):
            with Savepoint(_reachable(plan.root, args, kwargs)):
                return function(*args, **kwargs)
        try:
            return function(*args, **kwargs) if kwargs else function(*args)  # The latter copies no dict.
        except BaseException as error:
            plan.record_failure(number, function, error, (*args, *kwargs.values()))
            raise

    return call_method


_WRAPPER_CODES: Final = (_wrap(print).__code__, _wrap_coroutine(print).__code__)


def is_undoable(function: object) -> bool:
    # An attribute would not do, because `functools.wraps` copies it to a user's decorator.
    return getattr(function, "__code__", None) in _WRAPPER_CODES


def _reachable(root: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[object]:
    """Return the objects that a call can change.

    Any other mutable argument may be part of any state, or lead to one. It is not restored unless a state holds it, so
    a method can fill the caller's own list with the reasons for its exception.
    """
    values = [value for value in (*args, *kwargs.values()) if type(value) not in SCALAR_TYPES]
    objects: list[object] = [value for value in values if isinstance(value, ObjectBase)]
    return objects if len(objects) == len(values) else [*objects, root]


class _LocalCall:
    """Protects a call that no worker manages. It always gets a savepoint, because a test would notice a second run."""

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        objects = [value for value in (*args, *kwargs.values()) if isinstance(value, ObjectBase)]
        self._roots = (*_LOCAL_ROOTS.get(), *[each for each in objects if not is_read_only(each)])
        self._savepoint = Savepoint(_reachable(self._roots, args, kwargs) if self._roots else ())

    def __enter__(self) -> None:
        self._previous = _LOCAL_ROOTS.set(self._roots)

    def __exit__(self, error_type: type[BaseException] | None, *details: object) -> None:
        _LOCAL_ROOTS.reset(self._previous)
        self._savepoint.__exit__(error_type)
