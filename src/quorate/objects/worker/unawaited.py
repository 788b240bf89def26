"""Fails a transaction that would commit only a part of its asynchronous work.

That is so if it does not await a coroutine or an asyncio task, if it never retrieves the exception of a future, or if
one of its tasks fails after a change. Such a change cannot be undone, because the other tasks may have seen it.

Python reports a discarded coroutine only with a warning, so this module wraps `warnings.showwarning`. It learns of new
tasks through the event loop's task factory, and of unretrieved exceptions through the loop's exception handler. All
hooks pass on whatever does not belong to a transaction.
"""

from __future__ import annotations

import asyncio
import gc
import re
import traceback
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, cast

from quorate.objects.model.base import UnsupportedOperation
from quorate.objects.model.transaction import Transaction
from quorate.objects.model.undo import UNDO_PLAN, UndoPlan

_WARNING_PATTERN: Final = "coroutine '(.*)' was never awaited"
_FILTER: Final = ("always", re.compile(_WARNING_PATTERN, re.IGNORECASE), RuntimeWarning, None, 0)
_READ: Final = Transaction.get.__qualname__
_ATOMIC_OPERATIONS: Final = (_READ, Transaction._create.__qualname__)
"""The coroutines that change nothing if they fail."""


class _ObservedTask(asyncio.Task[Any]):
    """A task that records whether any code has asked for its outcome, which asyncio does not expose."""

    was_observed = False
    watcher: _ChangeWatcher | None = None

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


class _ChangeWatcher(Coroutine[Any, Any, Any]):
    """Wraps the coroutine of an asyncio task, and records whether it or a task that it starts changes anything.

    Each step encodes all states of the transaction, so only the tasks that the `UndoPlan` names are watched.
    """

    def __init__(self, inner: Any, transaction: Transaction, parent: _ChangeWatcher | None) -> None:
        self._inner = inner
        self._transaction = transaction
        self._watchers: list[_ChangeWatcher] = [self, *(parent._watchers if parent else ())]
        self.has_changed = False

    def _step(self, resume: Callable[..., Any], *args: Any) -> Any:
        before = self._transaction._describe_changes()
        try:
            return resume(*args)
        finally:
            if self._transaction._describe_changes() != before:
                for watcher in self._watchers:
                    watcher.has_changed = True

    def send(self, value: Any) -> Any:
        return self._step(self._inner.send, value)

    def throw(self, *error: Any) -> Any:
        return self._step(self._inner.throw, *error)

    def close(self) -> None:
        self._inner.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        raise NotImplementedError  # Only its task runs it.


@dataclass(slots=True)
class _Attempt:
    """The asynchronous work of one run of a transaction function."""

    plan: UndoPlan
    own_task: object
    tasks: dict[Any, str] = field(default_factory=dict)
    """The tasks that it has started, in order, with the names of their coroutines."""
    discarded: list[str] = field(default_factory=list)
    has_unretrieved_error: bool = False
    is_collecting: bool = False
    """Whether the garbage collector has interrupted it. The garbage may be that of another transaction."""

    def has_raised(self, error: BaseException) -> bool:
        """Return whether an exception comes from one of its tasks, or from other code that uses one of its objects.

        The task factory sees neither the threads of `run_in_executor` nor a task from `asyncio.Task(...)`.
        """
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        return any(_error_of(task) is error for task in self.tasks) or any(
            self.plan.root._owns(value) for frame in frames for value in [*frame.f_locals.values()]
        )


_ATTEMPT: Final[ContextVar[_Attempt | None]] = ContextVar("quorate_attempt", default=None)


async def await_completely[R](function_call: Awaitable[R]) -> R:
    """Await a transaction function. Raises `UnsupportedOperation` if it returns with a part of its work undone."""
    handler, plan = _install_hooks(), UNDO_PLAN.get()
    assert plan is not None
    _ATTEMPT.set(attempt := _Attempt(plan, asyncio.current_task()))
    handler.attempts[id(attempt)] = attempt
    try:
        try:
            result = await function_call
        finally:
            _ATTEMPT.set(None)
            attempt.own_task = None
        if attempt.tasks:
            await _check_tasks(attempt)
    finally:
        del handler.attempts[id(attempt)]
    _check_awaited(attempt.discarded)
    if attempt.has_unretrieved_error:
        raise UnsupportedOperation(
            "a future that failed, such as the result of gather() or shield(), was not awaited, so nothing was "
            "committed: add `await`"
        )
    return result


def _check_awaited(unfinished: list[str]) -> None:
    for name in unfinished:
        if name != _READ:  # It changes nothing, and `gather` leaves reads behind if one fails.
            raise UnsupportedOperation(f"{name}() was not awaited, so nothing was committed: add `await`")


async def _check_tasks(attempt: _Attempt) -> None:
    """Raise `UnsupportedOperation` for a forgotten or half-done task, and record the failures of unwatched tasks."""
    if cancelled := [task for task in attempt.tasks if task.cancelling() and not task.done()]:
        await asyncio.wait(cancelled)  # They have yet to cancel the tasks that they started.
    _check_awaited([name for task, name in attempt.tasks.items() if task.is_forgotten()])
    if reads := [task for task in attempt.tasks if not task.done()]:
        for task in reads:  # They keep the future of their `gather` alive.
            task.cancel()
        await asyncio.wait(reads)
    for number, (task, name) in enumerate(attempt.tasks.items(), 1):
        if not task.cancelled() and task.exception() is None:
            continue
        if task.watcher is not None and task.watcher.has_changed:
            raise UnsupportedOperation(
                f"the asyncio task {name}() {'was cancelled' if task.cancelled() else 'failed'} after it had changed "
                "an object or scheduled a task, so nothing was committed: validate first, or handle the exception "
                "inside the task"
            )
        if task.watcher is None and name not in _ATOMIC_OPERATIONS:
            attempt.plan.record_failure(-number, name)
    # asyncio reports an unretrieved exception when its future is freed, which a traceback's variables would delay.
    for task in attempt.tasks:
        if (error := _error_of(task)) is not None:
            traceback.clear_frames(error.__traceback__)


def _error_of(task: asyncio.Task[Any]) -> BaseException | None:
    """Return the exception of a task that has failed, without counting that as an observation."""
    return asyncio.Task.exception(task) if task.done() and not task.cancelled() else None


def _install_hooks() -> _ExceptionHandler:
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
    if not isinstance(handler := loop.get_exception_handler(), _ExceptionHandler):
        loop.set_exception_handler(handler := _ExceptionHandler(handler))
    return handler


def remove_hooks() -> None:
    """Remove the process-wide hooks, once no transaction can be running. The others end with their loop."""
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
class _ExceptionHandler:
    """Records the futures whose exceptions a transaction never retrieves, and passes on each error for logging."""

    previous: Callable[..., object] | None
    attempts: dict[int, _Attempt] = field(default_factory=dict)

    def __call__(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        is_unretrieved = context.get("message", "").endswith(" exception was never retrieved")
        if is_unretrieved and not isinstance(context["exception"], asyncio.CancelledError):  # from `gather().cancel()`
            # The event loop frees the future of a discarded `gather` outside of the transaction's context.
            owners = [
                attempt
                for attempt in self.attempts.values()
                if context.get("future") not in attempt.tasks  # `_check_tasks` judges these.
                and (
                    attempt.has_raised(context["exception"])
                    or (attempt is _ATTEMPT.get() and not attempt.is_collecting)
                )
            ]
            for attempt in owners:
                attempt.has_unretrieved_error = True
        if self.previous is None:
            loop.default_exception_handler(context)
        else:
            self.previous(loop, context)


@dataclass(frozen=True)
class _TaskFactory:
    """Creates asyncio tasks, and records those that the current transaction starts."""

    previous: Callable[..., Any] | None

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> Any:
        # A node in the same process inherits the context when it serves a read, but uses none of these tasks.
        attempt, parent = _ATTEMPT.get(), cast(Any, asyncio.current_task(loop))
        if attempt is not None and parent is not None and (parent is attempt.own_task or parent in attempt.tasks):
            name = getattr(coroutine, "__qualname__", "")
            if name:  # The event loop closes an abandoned async generator with a task that has no such name.
                plan, watcher = attempt.plan, getattr(parent, "watcher", None)
                if watcher or name in plan.protected or -(len(attempt.tasks) + 1) in plan.protected:
                    coroutine = watcher = _ChangeWatcher(coroutine, plan.root, watcher)
                task = _ObservedTask(coroutine, loop=loop, **options)
                task.watcher = watcher
                attempt.tasks[task] = name
                return task
        if self.previous is None:
            return asyncio.Task(coroutine, loop=loop, **options)
        return self.previous(loop, coroutine, **options)
