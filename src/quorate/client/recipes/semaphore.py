"""A fair distributed semaphore, which limits the number of concurrent holders.

Guarantees:

- A client gets a permit once fewer than `limit` earlier clients hold or wait for one.
- A client that cannot renew its session reports the loss, through `held` and `LockLost`, before another client can get
  its permit.
- The fencing `token` increases in request order.
- Each client applies its own `limit`. The number of holders never exceeds the highest limit in use, so a new limit can
  be rolled out one client at a time.

Not guaranteed: a paused process may continue before it notices that it has lost its permit.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from types import TracebackType
from typing import Any, Generic, ParamSpec, TypeVar
from weakref import WeakKeyDictionary

from quorate.client.concurrency.decorator import decorate_async, decorate_blocking
from quorate.client.concurrency.handoff import WithStatement, current_statement, tracked_exit
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, wrapping
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.permit_queue import PermitClaim
from quorate.client.recipes.wait_queue import Contender, recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.session import Session


class AsyncPermit(AsyncBaseLock):
    """One permit of an `AsyncSemaphore`, which is acquired and released like a lock."""

    def _new_claim(self, session: Session, name: bytes) -> PermitClaim:
        return PermitClaim(self._context, session, self._prefix, name, self._capacity)


class Permit(BaseLock[AsyncPermit]):
    """One permit of a `Semaphore`, which is acquired and released like a lock."""


H = TypeVar("H", AsyncPermit, Permit)
P = ParamSpec("P")
R = TypeVar("R")


class _PermitStacks(Generic[H]):
    """Tracks the semaphore permits that open `with` blocks hold, in one stack for each task or thread."""

    def __init__(self) -> None:
        self._permits: dict[object, list[H]] = {}
        self._lock = threading.Lock()

    def push(self, owner: object, permit: H) -> H:
        with self._lock:
            self._permits.setdefault(owner, []).append(permit)
        return permit

    def pop(self, owner: object) -> H:
        with self._lock:
            if owner not in self._permits:
                # A generator may end its block in another task or thread. Only the number of permits matters in that
                # case.
                owner = next(reversed(self._permits))
            permit = self._permits[owner].pop()
            if not self._permits[owner]:
                del self._permits[owner]
            return permit


class AsyncSemaphore:
    """A fair distributed counting semaphore, for asyncio code.

    Create it with `AsyncClient.semaphore`. Each `async with` block holds its own permit, so tasks can share one object.
    See `quorate.client.recipes.semaphore` for the guarantees.

    Example:
        ```python
        async with client.semaphore("gpu", limit=3, timeout=60):
            await train()
        ```
    """

    def __init__(self, context: ClientContext, name: str, limit: int, ttl: float, timeout: float | None) -> None:
        if limit < 1:
            raise ValueError(f"semaphore {name!r}: expected a limit of at least 1, not {limit}")
        self._context = context
        self._name = name
        self._limit = limit
        self._ttl_s = ttl
        self._timeout_s = timeout
        self._permit_stacks: _PermitStacks[AsyncPermit] = _PermitStacks()

    def permit(self) -> AsyncPermit:
        """Return a new, unacquired permit, for use with `acquire` and `release` or as a context manager."""
        description, prefix = f"a permit of semaphore {self._name!r}", recipe_prefix("semaphores", self._name)
        return AsyncPermit(self._context, description, prefix, self._ttl_s, self._timeout_s, capacity=self._limit)

    async def holders(self) -> list[Contender]:
        """Return the clients that currently hold a permit, according to this client's `limit`.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        return await self.permit().holders()

    async def waiters(self) -> list[Contender]:
        """Return the clients that are waiting for a permit, in the order in which they will get one.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        return await self.permit().waiters()

    def __call__(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        """Decorate an `async def` function, so that each call holds its own permit.

        Raises:
            TypeError: `function` is a generator, or is not asynchronous.
        """
        return decorate_async(function, self.permit)

    async def __aenter__(self) -> AsyncPermit:
        return self._permit_stacks.push(asyncio.current_task(), await self.permit().__aenter__())

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._permit_stacks.pop(asyncio.current_task()).__aexit__(exc_type, error, traceback)


class Semaphore(SyncWrapper[AsyncSemaphore]):
    """A fair distributed counting semaphore, for blocking code.

    Create it with `Client.semaphore`. Each `with` block holds its own permit, so threads can share one object. See
    `quorate.client.recipes.semaphore` for the guarantees.

    Example:
        ```python
        with client.semaphore("gpu", limit=3, timeout=60):
            train()
        ```
    """

    permit = wrapping(Permit, AsyncSemaphore.permit)
    holders = blocking(AsyncSemaphore.holders)
    waiters = blocking(AsyncSemaphore.waiters)

    def __init__(self, wrapped: AsyncSemaphore, portal: Portal) -> None:
        super().__init__(wrapped, portal)
        self._permits_by_statement: WeakKeyDictionary[WithStatement, Permit] = WeakKeyDictionary()
        """A statement must release its own permit, because `AcquisitionHandoff` releases that one when the statement
        has ended.
        """
        self._permit_stacks: _PermitStacks[Permit] = _PermitStacks()
        """The permits that were acquired without a `with` statement, for example by `ExitStack`."""

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate a function, so that each call holds its own permit.

        Raises:
            TypeError: `function` is a generator, or is asynchronous.
        """
        return decorate_blocking(function, self.permit)

    def __enter__(self) -> Permit:
        statement = current_statement(self)
        permit = self.permit()._enter_block(statement)
        if statement is None:
            return self._permit_stacks.push(threading.get_ident(), permit)
        self._permits_by_statement[statement] = permit
        return permit

    @tracked_exit
    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        statement: WithStatement | None = None,
    ) -> None:
        permit = (
            self._permit_stacks.pop(threading.get_ident())
            if statement is None
            else self._permits_by_statement.pop(statement)
        )
        permit.__exit__(exc_type, error, traceback)
