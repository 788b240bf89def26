"""Blocking classes, made of the asynchronous ones.

There is one implementation of everything.  A blocking class says which methods it takes over:

    class Counter(Face[AsyncCounter]):
        add = waits(AsyncCounter.add)

Signature, types and documentation are those of the asynchronous method.
"""

from __future__ import annotations

import functools
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from typing import Any, ClassVar, Concatenate, Generic, ParamSpec, TypeVar

from quorate.client.concurrency.portal import Portal

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
F = TypeVar("F", bound="Face[Any]")
R = TypeVar("R")
P = ParamSpec("P")


class Face(Generic[A_co]):
    """An asynchronous object, and the portal through which blocking callers reach it."""

    survives_fork: ClassVar[bool] = True
    """False for what begins something that a child process cannot go on with."""

    def __init__(self, core: A_co, portal: Portal) -> None:
        self._core = core
        self._portal = portal
        self._make: Callable[[], tuple[A_co, Portal]] | None = None
        """Gives both anew.  It also refers to the client, which closes itself when nobody does."""

    @property
    def portal(self) -> Portal:
        """To be asked before `_core`: in a child process both are made anew, unless `survives_fork` is false."""
        if not self._portal.is_own and self.survives_fork:
            # Of two threads that come first at the same time, both get what one has made.
            core, portal = vars(self).setdefault(f"_in_process_{os.getpid()}", self._made_anew())
            self._core, self._portal = core, portal
        return self._portal

    def _made_anew(self) -> tuple[A_co, Portal]:
        return (self._core, self._portal) if self._make is None else self._make()


def waits(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[Face[A], P], R]:
    """A method that waits for the end of an asynchronous one."""

    @functools.wraps(method)
    def call(self: Face[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        portal = self.portal
        return portal.run(method(self._core, *args, **kwargs))

    return call


def iterates(
    method: Callable[Concatenate[A, P], AsyncIterator[Sequence[R]]],
) -> Callable[Concatenate[Face[A], P], Iterator[R]]:
    """An iterator over what an asynchronous one gives in pages: so one wait serves many items."""

    @functools.wraps(method)
    def call(self: Face[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        portal = self.portal
        pages = method(self._core, *args, **kwargs)
        while (page := portal.run(_next_of(pages))) is not None:
            yield from page

    return call


def follows(method: Callable[Concatenate[A, P], AsyncIterator[R]]) -> Callable[Concatenate[Face[A], P], Iterator[R]]:
    """An iterator over what an asynchronous one gives, which waits for each item."""

    @functools.wraps(method)
    def call(self: Face[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        portal = self.portal
        items = method(self._core, *args, **kwargs)
        while (item := portal.run(_next_of(items))) is not None:
            yield item

    return call


async def _next_of(items: AsyncIterator[R]) -> R | None:
    return await anext(items, None)


def makes(
    face: Callable[[R, Portal], F], method: Callable[Concatenate[A, P], R]
) -> Callable[Concatenate[Face[A], P], F]:
    """A method that gives the blocking face of what another one makes."""

    @functools.wraps(method)
    def call(self: Face[A], /, *args: P.args, **kwargs: P.kwargs) -> F:
        def make() -> tuple[R, Portal]:
            portal = self.portal
            return method(self._core, *args, **kwargs), portal

        made = face(*make())
        made._make = make
        return made

    return call


def calls(method: Callable[Concatenate[A, P], R]) -> Callable[Concatenate[Face[A], P], R]:
    """A method that has nothing to wait for."""

    @functools.wraps(method)
    def call(self: Face[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return method(self._core, *args, **kwargs)

    return call
