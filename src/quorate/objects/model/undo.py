"""Undoes the changes of a method that raises an exception, even if its caller catches that exception.

A `Savepoint` costs time in proportion to the state, so taking one for each call would make a loop over a helper method
quadratic. Calls are therefore only counted. If one fails and the request continues, the result is discarded, and the
request runs again with a savepoint for that call. This is safe because methods and transactions may run several times.
A call that has evidently only read before it failed needs neither, see `failure_analysis`.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Hashable
from contextvars import ContextVar
from types import FunctionType
from typing import Any, Final

from quorate.objects.model.base import ObjectBase
from quorate.objects.model.failure_analysis import has_only_read
from quorate.objects.model.read_only import is_read_only
from quorate.objects.model.savepoint import SCALAR_TYPES, Savepoint

FIRST_CALLS: Final = frozenset(range(-16, 17))
"""The numbers of the calls and asyncio tasks that may be protected in a first run, which bounds the cost of that."""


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
        self.failures: list[tuple[int, Hashable, BaseException | None]] = []
        """The number, the function and the exception of each unprotected call that has failed."""

    def next_plan(self, error: BaseException | None) -> UndoPlan | None:
        """Return the plan for another run, or None if the outcome stands. `error` is what this run has raised."""
        failures, self.failures = self.failures, []
        if all(error is not None and raised is error for _, _, raised in failures):
            return None
        protected = self.protected.union([number for number, _, _ in failures])
        if self.run_number > 1:  # Other calls fail in each run, because of the earlier undos or of random values.
            protected = protected.union([function for _, function, _ in failures])
        return UndoPlan(protected, self.run_number + 1)


UNDO_PLAN: Final[ContextVar[UndoPlan | None]] = ContextVar("quorate_undo_plan", default=None)
"""The plan of the running method call or transaction. It is None outside of them, as in a unit test."""


def undoable(function: Any) -> Any:
    """Return a version of a synchronous function that leaves no changes if it fails, and anything else unchanged."""
    if (
        type(function) is not FunctionType
        or function.__code__.co_flags & (inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
        or is_undoable(function)
    ):
        return function
    return functools.wraps(function)(_wrap(function))


def _wrap(function: Callable[..., Any]) -> Callable[..., Any]:
    def call_method(*args: Any, **kwargs: Any) -> Any:
        plan = UNDO_PLAN.get()
        if plan is None:
            return _call_locally(function, args, kwargs)
        number = plan.call_count = plan.call_count + 1
        if plan.protected and (number in plan.protected or function in plan.protected):
            savepoint = Savepoint(_reachable(plan.root, args, kwargs))
            try:
                return function(*args, **kwargs)
            except BaseException:
                savepoint.restore()
                raise
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            if has_only_read(function, (*args, *kwargs.values()), error):
                raise
            plan.failures.append((number, function, error))
            raise

    return call_method


_WRAPPER_CODE: Final = _wrap(print).__code__


def is_undoable(function: object) -> bool:
    # An attribute would not do, because `functools.wraps` copies it to a user's decorator.
    return getattr(function, "__code__", None) is _WRAPPER_CODE


def _reachable(root: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[object]:
    """Return the objects that a call can change.

    Any other mutable argument may be part of any state, or lead to one. It is not restored unless a state holds it, so
    a method can fill the caller's own list with the reasons for its exception.
    """
    values = [value for value in (*args, *kwargs.values()) if type(value) not in SCALAR_TYPES]
    objects: list[object] = [value for value in values if isinstance(value, ObjectBase)]
    return objects if len(objects) == len(values) else [*objects, root]


def _call_locally(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run the outermost call on an instance that no worker manages, and undo failures as a worker would."""
    objects = [value for value in (*args, *kwargs.values()) if isinstance(value, ObjectBase)]
    if all(map(is_read_only, objects)):
        return function(*args, **kwargs)
    savepoint = Savepoint(objects)
    arguments = Savepoint([value for value in (*args, *kwargs.values()) if not isinstance(value, ObjectBase)])
    plan: UndoPlan | None = UndoPlan(FIRST_CALLS)
    while True:
        assert plan is not None
        plan.root = objects
        previous = UNDO_PLAN.set(plan)
        try:
            result = function(*args, **kwargs)
        except BaseException as error:
            if (plan := plan.next_plan(error)) is None:
                savepoint.restore()
                raise
        else:
            if (plan := plan.next_plan(None)) is None:
                return result
        finally:
            UNDO_PLAN.reset(previous)
        savepoint.restore()
        arguments.restore()  # The next run must find them as the first one did.
