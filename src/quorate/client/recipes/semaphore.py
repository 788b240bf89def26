"""Permits for at most so many at a time.

    with client.semaphore("gpu", limit=3, timeout=60):
        train()

Promises:
- A client gets a permit once fewer than `limit` others are before it, in the order in which they asked.
- A client whose session cannot be renewed says that its permit is lost (`held`, LockLost) before another can get it.
- `token` is greater for whoever comes later.
- Clients may disagree on the limit: each goes by its own.  So never more than the highest limit are inside, and a new
  limit can be rolled out client by client.

Not promised: that a process which stands still notices the loss of its permit before it goes on.
"""

from __future__ import annotations

import asyncio
import threading
from types import TracebackType
from typing import Generic, TypeVar
from weakref import WeakKeyDictionary

from quorate.client.concurrency.handoff import Statement, current_statement, tracked_exit
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.sync_wrapper import Face, makes, waits
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import Contender, line_of
from quorate.client.shared.context import Core


class AsyncPermit(AsyncBaseLock):
    """Made by a semaphore."""


class Permit(BaseLock[AsyncPermit]):
    """Made by a semaphore."""


H = TypeVar("H", AsyncPermit, Permit)


class _Blocks(Generic[H]):
    """The permits of `with` blocks, by the task or thread that is in them."""

    def __init__(self) -> None:
        self._permits: dict[object, list[H]] = {}
        self._changing = threading.Lock()

    def add(self, who: object, permit: H) -> H:
        with self._changing:
            self._permits.setdefault(who, []).append(permit)
        return permit

    def take(self, who: object) -> H:
        with self._changing:
            if who not in self._permits:
                # A generator may end its block in another task or thread.  Only the number of permits counts then.
                who = next(reversed(self._permits))
            permit = self._permits[who].pop()
            if not self._permits[who]:
                del self._permits[who]
            return permit


class AsyncSemaphore:
    """Made by `client.semaphore`.  Each `async with` block holds a permit of its own, so tasks may share this."""

    def __init__(self, core: Core, name: str, limit: int, ttl: float, timeout: float | None) -> None:
        if limit < 1:
            raise ValueError(f"semaphore {name!r}: expected a limit of at least 1, not {limit}")
        self._core = core
        self._name = name
        self._limit = limit
        self._ttl_s = ttl
        self._timeout_s = timeout
        self._blocks: _Blocks[AsyncPermit] = _Blocks()

    def permit(self) -> AsyncPermit:
        """A further permit, not acquired yet."""
        what, line = f"a permit of semaphore {self._name!r}", line_of("semaphores", self._name)
        return AsyncPermit(self._core, what, line, self._ttl_s, self._timeout_s, capacity=self._limit)

    async def holders(self) -> list[Contender]:
        """Who has a permit now, by this client's limit.  Raises Refused, OutcomeUnknown."""
        return await self.permit().holders()

    async def waiters(self) -> list[Contender]:
        """Who waits for one, the next one first.  Raises Refused, OutcomeUnknown."""
        return await self.permit().waiters()

    async def __aenter__(self) -> AsyncPermit:
        return self._blocks.add(asyncio.current_task(), await self.permit().__aenter__())

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        await self._blocks.take(asyncio.current_task()).__aexit__(kind, error, where)


class Semaphore(Face[AsyncSemaphore]):
    """Made by `client.semaphore`.  Each `with` block holds a permit of its own, so threads may share this."""

    permit = makes(Permit, AsyncSemaphore.permit)
    holders = waits(AsyncSemaphore.holders)
    waiters = waits(AsyncSemaphore.waiters)

    def __init__(self, core: AsyncSemaphore, portal: Portal) -> None:
        super().__init__(core, portal)
        self._statements: WeakKeyDictionary[Statement, Permit] = WeakKeyDictionary()
        """A statement must release its own permit, because `Handoff` releases that one when the statement has ended."""
        self._blocks: _Blocks[Permit] = _Blocks()
        """The permits that were acquired without a `with` statement, for example by `ExitStack`."""

    def __enter__(self) -> Permit:
        statement = current_statement(self)
        permit = self.permit().enter_block(statement)
        if statement is None:
            return self._blocks.add(threading.get_ident(), permit)
        self._statements[statement] = permit
        return permit

    @tracked_exit
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        where: TracebackType | None,
        statement: Statement | None = None,
    ) -> None:
        permit = self._blocks.take(threading.get_ident()) if statement is None else self._statements.pop(statement)
        permit.__exit__(kind, error, where)
