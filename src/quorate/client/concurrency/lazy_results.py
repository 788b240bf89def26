"""Iterators over results that are fetched on demand. Unlike a generator, which is always true, they refuse `if`."""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator
from typing import ParamSpec, TypeVar, cast

T = TypeVar("T")
P = ParamSpec("P")


class LazyResults(Iterator[T]):
    """A blocking iterator that has no truth value."""

    def __init__(self, items: Generator[T]) -> None:
        self._items = items
        self.close = items.close

    def __next__(self) -> T:
        return next(self._items)

    def __bool__(self) -> bool:
        raise _no_truth_value("list(results)", "next(results, None)")


class AsyncLazyResults(AsyncIterator[T]):
    """An asynchronous iterator that has no truth value."""

    def __init__(self, items: AsyncGenerator[T]) -> None:
        self._items = items
        self.aclose = items.aclose

    async def __anext__(self) -> T:
        return await anext(self._items)

    def __bool__(self) -> bool:
        raise _no_truth_value("[item async for item in results]", "await anext(results, None)")


def lazy_results(function: Callable[P, AsyncIterator[T]]) -> Callable[P, AsyncIterator[T]]:
    """Make an asynchronous generator function return `AsyncLazyResults`."""

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        return AsyncLazyResults(cast("AsyncGenerator[T]", function(*args, **kwargs)))

    return wrapper


def _no_truth_value(fetch_all: str, fetch_first: str) -> TypeError:
    return TypeError(
        f"these results are fetched as you iterate, so they are neither true nor false: test `{fetch_all}`, or "
        f"`{fetch_first} is not None`"
    )
