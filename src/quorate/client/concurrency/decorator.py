"""Turns a lock into a decorator that holds it during each call of a function.

`contextlib.ContextDecorator` would share one lock object among all calls, and would accept functions whose body runs
only after the call has returned, and therefore without the lock. Here, each call gets its own context manager, and such
functions are rejected.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Final, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")
_USE_ASYNC_CLIENT: Final = "is asynchronous, but the lock belongs to a blocking Client: use AsyncClient"


def decorate_blocking(
    function: Callable[P, R], new_lock: Callable[[], AbstractContextManager[object, None]]
) -> Callable[P, R]:
    """Return a function that calls `function` inside `with new_lock()`. Raises `TypeError` if it cannot be locked."""
    if _is_async(function):
        raise TypeError(f"{_name_of(function)} {_USE_ASYNC_CLIENT}")

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        with new_lock():
            result = function(*args, **kwargs)
        if inspect.iscoroutine(result):  # another decorator has hidden an `async def`
            result.close()
            raise TypeError(f"{_name_of(function)} {_USE_ASYNC_CLIENT}")
        return result

    return wrapper


def decorate_async(
    function: Callable[P, Awaitable[R]], new_lock: Callable[[], AbstractAsyncContextManager[object, None]]
) -> Callable[P, Coroutine[Any, Any, R]]:
    """Return a function that awaits `function` inside `async with new_lock()`. Raises like `decorate_blocking`."""
    if not _is_async(function):
        raise TypeError(
            f"{_name_of(function)} is not defined with `async def`, but the lock belongs to an AsyncClient: use Client"
        )

    @functools.wraps(function)
    async def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        async with new_lock():
            return await function(*args, **kwargs)

    return wrapper


def _is_async(function: object) -> bool:
    """Return whether `function` is a coroutine function. Raises `TypeError` if no lock can decorate it."""
    if not callable(function) or isinstance(function, type | staticmethod):
        raise TypeError(f"a lock decorates a function, not {function!r}; put it below @staticmethod or @classmethod")
    bodies: tuple[Any, ...] = (function, type(function).__call__)
    # Unwrapping finds the generator inside a `@contextmanager`.
    if any(
        inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body) for body in map(inspect.unwrap, bodies)
    ):
        raise TypeError(
            f"{_name_of(function)} is a generator, whose body would run after the lock is released: "
            "use a `with` block inside it"
        )
    return any(map(inspect.iscoroutinefunction, bodies))


def _name_of(function: object) -> str:
    return getattr(function, "__qualname__", repr(function))
