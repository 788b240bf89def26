"""Builds the blocking classes from the asynchronous ones, so that every operation has one implementation.

A blocking class subclasses `SyncWrapper` and lists the methods that it exposes:

```python
class Counter(SyncWrapper[AsyncCounter]):
    add = blocking(AsyncCounter.add)
```

Each generated method has the signature, type hints and docstring of the asynchronous method. A method that needs its
own signature or body takes only the docstring, with `documented_like`.
"""

from __future__ import annotations

import functools
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator, Sequence
from typing import Any, ClassVar, Concatenate, Generic, ParamSpec, TypeVar

from quorate.client.concurrency.finalizer import close_automatically
from quorate.client.concurrency.lazy_results import LazyResults
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.read_ahead import ReadAhead
from quorate.client.concurrency.redirection import Redirection

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
F = TypeVar("F", bound="SyncWrapper[Any]")
M = TypeVar("M", bound=Callable[..., Any])
R = TypeVar("R")
P = ParamSpec("P")


class SyncWrapper(Generic[A_co]):
    """Base class of the blocking API: wraps an asynchronous object and runs its methods through a `Portal`."""

    _survives_fork: ClassVar[bool] = True
    """Whether a forked child process gets a fresh copy, as does a test with its own server.

    False for stateful objects, such as leases and watches.
    """
    _redirection: Redirection | None = None
    """The redirection under which this object was created, if its client has no explicit address."""

    def __init__(self, wrapped: A_co, portal: Portal) -> None:
        self._wrapped = wrapped
        self._portal = portal
        self._redirection = portal.redirection
        self._copies = {(portal.pid, portal.redirection): (wrapped, portal)}
        self._factory: Callable[[], tuple[A_co, Portal]] | None = None
        """Recreates the object and its portal after a fork. It also keeps the client from being garbage collected."""

    @property
    def _current_portal(self) -> Portal:
        """The portal for the current process and test.

        Read it before `_wrapped`: in a forked child and in a test it recreates both, unless `_survives_fork` is false.
        """
        redirection, pid = self._redirection and self._redirection.resolve(), os.getpid()
        if (pid != self._portal.pid or redirection is not self._portal.redirection) and self._survives_fork:
            if (place := (pid, redirection)) not in self._copies:
                # If two threads race here, `setdefault` gives both of them the same pair.
                self._copies.setdefault(place, self._recreate())
                if redirection is not None and redirection is not self._redirection:
                    redirection.cleanup.callback(self._copies.pop, place, None)
            self._wrapped, self._portal = self._copies[place]
        return self._portal

    def _close_with_owner(self, portal: Portal, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Close a client's connection with this object, at exit, or with the test's server that it was made for."""
        close_automatically(self, functools.partial(portal.close, close))
        if portal.redirection is not None and self._redirection not in (None, portal.redirection):
            portal.redirection.cleanup.callback(portal.close, close)

    def __getstate__(self) -> object:
        raise TypeError(f"cannot pickle a {type(self).__name__}: pass the client, and create it in the other process")

    def _wrapper_attribute_names(self) -> set[str]:
        return {"_wrapped", "_portal", "_factory", "_redirection", "_copies"}

    def _recreate(self) -> tuple[A_co, Portal]:
        return (self._wrapped, self._portal) if self._factory is None else self._factory()


def documented_like(source: Callable[..., Any]) -> Callable[[M], M]:
    """Return a decorator that gives a blocking method the docstring of the asynchronous method `source`."""

    def copy_docstring(method: M) -> M:
        method.__doc__ = source.__doc__
        return method

    return copy_docstring


def blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]],
    *,
    is_write: bool = False,
    inline: bool = False,
    look_up: Callable[..., Any] | None = None,
) -> Callable[Concatenate[SyncWrapper[A], P], R]:
    """Return a method that runs the coroutine method `method` and blocks until it completes. See `Portal`."""

    @functools.wraps(method)
    def wrapper(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        portal = self._current_portal
        if look_up is not None:
            return portal.run_if_absent(look_up, method, self._wrapped, *args, **kwargs)
        run = portal.run_inline if inline else portal.run
        return run(method(self._wrapped, *args, **kwargs), is_write=is_write)

    return wrapper


def blocking_page_iterator(
    method: Callable[Concatenate[A, P], AsyncIterator[Sequence[R]]],
) -> Callable[Concatenate[SyncWrapper[A], P], Iterator[R]]:
    """Return a method that iterates over the items of the pages that `method` yields, blocking once per page."""

    @functools.wraps(method)
    def wrapper(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        def items() -> Generator[R]:
            portal = self._current_portal
            pages = method(self._wrapped, *args, **kwargs)
            while (page := portal.run(_next_or_none(pages))) is not None:
                yield from page

        return LazyResults(items())

    return wrapper


def blocking_iterator(
    method: Callable[Concatenate[A, P], AsyncIterator[R]],
) -> Callable[Concatenate[SyncWrapper[A], P], Iterator[R]]:
    """Return a method that iterates over the items that `method` yields. See `ReadAhead`."""

    @functools.wraps(method)
    def wrapper(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        portal = self._current_portal
        items = ReadAhead(method(self._wrapped, *args, **kwargs), portal)
        try:
            yield from items
        finally:
            portal.call_soon(items.stop_reading)

    return wrapper


async def _next_or_none(items: AsyncIterator[R]) -> R | None:
    return await anext(items, None)


def wrapping(
    wrapper_type: Callable[[R, Portal], F], method: Callable[Concatenate[A, P], R]
) -> Callable[Concatenate[SyncWrapper[A], P], F]:
    """Return a method that calls the factory `method` and wraps its result in `wrapper_type`."""

    @functools.wraps(method)
    def wrapper(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> F:
        def factory() -> tuple[R, Portal]:
            portal = self._current_portal
            return method(self._wrapped, *args, **kwargs), portal

        result = wrapper_type(*factory())
        result._factory = factory
        return result

    return wrapper


def passthrough(method: Callable[Concatenate[A, P], R]) -> Callable[Concatenate[SyncWrapper[A], P], R]:
    """Return a method that calls the non-blocking `method` directly, in the caller's thread."""

    @functools.wraps(method)
    def wrapper(self: SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return method(self._wrapped, *args, **kwargs)

    return wrapper
