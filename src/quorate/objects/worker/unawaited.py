"""Detects the coroutines and asyncio tasks that a transaction did not await, whose changes its commit would lack.

Python reports a discarded coroutine only with a warning, so this module wraps `warnings.showwarning`. It learns of new
tasks through the event loop's task factory. Both hooks pass on whatever does not belong to a transaction.
"""

from __future__ import annotations

import asyncio
import gc
import re
import warnings
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar, cast

from quorate.objects.model.base import UnsupportedOperation
from quorate.objects.model.transaction import Transaction

R = TypeVar("R")

_WARNING_PATTERN: Final = "coroutine '(.*)' was never awaited"
_FILTER: Final = ("always", re.compile(_WARNING_PATTERN, re.IGNORECASE), RuntimeWarning, None, 0)


class _ObservedTask(asyncio.Task[Any]):
    """A task that records whether any code has asked for its outcome, which asyncio does not expose."""

    was_observed = False

    def __await__(self) -> Generator[Any, None, Any]:
        self.was_observed = True
        return super().__await__()

    def result(self) -> Any:
        self.was_observed = True
        return super().result()

    def exception(self) -> BaseException | None:
        self.was_observed = True
        return super().exception()

    def cancel(self, msg: Any = None) -> bool:
        self.was_observed = True  # The caller does not need the outcome, even if the task has already failed.
        return super().cancel(msg)

    def is_forgotten(self) -> bool:
        """Return whether the task is still running or has failed unnoticed, and was not cancelled."""
        if not self.done():
            return not self.cancelling()
        return not self.was_observed and not self.cancelled() and self.exception() is not None


@dataclass(slots=True)
class _Attempt:
    """The asynchronous work of one run of a transaction function."""

    tasks: dict[Any, str]
    """Its own task, and those that it has started with the names of their coroutines."""
    discarded: list[str] = field(default_factory=list)
    is_collecting: bool = False
    """Whether the garbage collector has interrupted it. The garbage may be that of another transaction."""


_ATTEMPT: Final[ContextVar[_Attempt | None]] = ContextVar("quorate_attempt", default=None)


async def await_completely(function_call: Awaitable[R]) -> R:
    """Await a transaction function. Raises `UnsupportedOperation` if it returns without awaiting some of its work."""
    _install_hooks()
    own_task = asyncio.current_task()
    _ATTEMPT.set(attempt := _Attempt({own_task: ""}))
    try:
        result = await function_call
    finally:
        _ATTEMPT.set(None)
        del attempt.tasks[own_task]
    if cancelled := [task for task in attempt.tasks if task.cancelling() and not task.done()]:
        await asyncio.wait(cancelled)  # They have yet to cancel the tasks that they started.
    unfinished = [name for task, name in attempt.tasks.items() if task.is_forgotten()]
    for name in attempt.discarded + unfinished:
        if name != Transaction.get.__qualname__:  # It changes nothing, and `gather` leaves reads behind if one fails.
            raise UnsupportedOperation(f"{name}() was not awaited, so nothing was committed: add `await`")
    return result


def _install_hooks() -> None:
    """Install the missing hooks. A test runner restores the settings of `warnings` after each test."""
    if not isinstance(warnings.showwarning, _WarningHook):
        warnings.showwarning = _WarningHook(warnings.showwarning)
    if not warnings.filters or warnings.filters[0] != _FILTER:  # A library may have added a filter that precedes it.
        warnings.filterwarnings("always", _WARNING_PATTERN, RuntimeWarning)  # The default is once for each line.
    if _on_collection not in gc.callbacks:
        gc.callbacks.append(_on_collection)
    loop = asyncio.get_running_loop()
    if not isinstance(factory := loop.get_task_factory(), _TaskFactory):
        loop.set_task_factory(_TaskFactory(factory))


def remove_hooks() -> None:
    """Remove the process-wide hooks, once no transaction can be running. The task factory ends with its loop."""
    if isinstance(warnings.showwarning, _WarningHook):
        warnings.showwarning = warnings.showwarning.previous
    with suppress(ValueError):
        cast(list[object], warnings.filters).remove(_FILTER)
    with suppress(ValueError):
        gc.callbacks.remove(_on_collection)


def _on_collection(phase: str, info: object) -> None:
    if (attempt := _ATTEMPT.get()) is not None:
        attempt.is_collecting = phase == "start"


@dataclass(frozen=True)
class _WarningHook:
    """Records the coroutines that the current transaction discards, and shows all other warnings."""

    previous: Callable[..., None]

    def __call__(self, message: Warning | str, *args: Any, **kwargs: Any) -> None:
        attempt = _ATTEMPT.get()
        if attempt is not None and not attempt.is_collecting and (match := re.match(_WARNING_PATTERN, str(message))):
            attempt.discarded.append(match[1])
        else:
            self.previous(message, *args, **kwargs)


@dataclass(frozen=True)
class _TaskFactory:
    """Creates asyncio tasks, and records those that the current transaction starts."""

    previous: Callable[..., Any] | None

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> Any:
        # A node in the same process inherits the context when it serves a read, but uses none of these tasks.
        if (attempt := _ATTEMPT.get()) is not None and asyncio.current_task(loop) in attempt.tasks:
            name = getattr(coroutine, "__qualname__", "")
            if name:  # The event loop closes an abandoned async generator with a task that has no such name.
                task = _ObservedTask(coroutine, loop=loop, **options)
                attempt.tasks[task] = name
                return task
        if self.previous is None:
            return asyncio.Task(coroutine, loop=loop, **options)
        return self.previous(loop, coroutine, **options)
