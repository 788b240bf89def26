"""Detects the coroutines that a transaction has not awaited, whose changes would be missing from its commit.

Python reports a discarded coroutine only as a warning, which filters may hide and which does not carry the coroutine to
`showwarning`. This module therefore wraps the function through which the interpreter issues that warning.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import cache
from typing import Any, Final

from quorate.objects.model.base import UnsupportedOperation
from quorate.objects.model.transaction import Transaction

_CURRENT: Final[ContextVar[AwaitChecker]] = ContextVar("quorate_await_checker")


class AwaitChecker:
    """Watches one attempt of a transaction, in the asyncio task that runs it."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._unawaited = ""

    async def run(self, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return the function's result. Raises `UnsupportedOperation` if a part of the transaction has not run."""
        _install_hook()
        previous = _CURRENT.set(self)
        reference_count = sys.getrefcount(self._transaction)
        running = function(self._transaction, *args, **kwargs)
        frame = getattr(running, "cr_frame", None)
        result = await running
        if frame is not None:
            frame.clear()  # The traceback of a caught exception may keep a coroutine in a variable alive.
        _CURRENT.reset(previous)
        if sys.getrefcount(self._transaction) > reference_count:  # Listing all tasks is slow.
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                coroutine = task.get_coro()
                # If one read of a `gather` fails, the others remain, and they change nothing.
                if not task.cancelling() and getattr(coroutine, "cr_code", None) is not Transaction.get.__code__:
                    self.record(coroutine)
        if self._unawaited:
            raise UnsupportedOperation(
                f"{self._unawaited}() was not awaited, so nothing was committed: add `await`, or run concurrent steps "
                "in an asyncio.TaskGroup"
            )
        return result

    def record(self, coroutine: Any) -> None:
        """Record an unfinished coroutine if its variables, or their parts, include the transaction or its objects.

        The garbage collector may finalize the coroutines of other work at any time.
        """
        if (frame := getattr(coroutine, "cr_frame", None)) is None:
            return
        instances = [tracked.instance for tracked in self._transaction._tracked.values()]
        own = {id(value) for value in (self._transaction, *instances) if value is not None}
        variables = [*frame.f_locals.values()]
        parts = gc.get_referents(*variables)
        attributes = gc.get_referents(*[part for part in parts if type(part) is dict])
        if not own.isdisjoint(map(id, variables + parts + attributes)):
            self._unawaited = max(self._unawaited, coroutine.__qualname__)  # independent of the order of the tasks


@cache
def _install_hook() -> None:
    warn = vars(warnings)["_warn_unawaited_coroutine"]

    def record_and_warn(coroutine: Any) -> None:
        if (checker := _CURRENT.get(None)) is not None:
            checker.record(coroutine)
        warn(coroutine)

    vars(warnings)["_warn_unawaited_coroutine"] = record_and_warn
