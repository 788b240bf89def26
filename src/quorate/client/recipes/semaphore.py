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

from quorate.client.core import Core
from quorate.client.face import Face, makes, waits
from quorate.client.handoff import Statement, current_statement, tracked_exit
from quorate.client.portal import Portal
from quorate.client.recipes.holding import AsyncHolding, Holding
from quorate.client.recipes.line import Place, line_of


class AsyncPermit(AsyncHolding):
    """Made by a semaphore."""


class Permit(Holding[AsyncPermit]):
    """Made by a semaphore."""


H = TypeVar("H", AsyncPermit, Permit)


class _Blocks(Generic[H]):
    """The permits of `with` blocks, by the task or thread that is in them."""

    def __init__(self) -> None:
        self._permits: dict[object, list[tuple[H, Statement | None]]] = {}
        self._changing = threading.Lock()

    def add(self, who: object, permit: H, statement: Statement | None = None) -> H:
        with self._changing:
            self._permits.setdefault(who, []).append((permit, statement))
        return permit

    def take(self, who: object) -> H:
        with self._changing:
            # Drop the permits of statements whose `__exit__` was interrupted.  `Handoff` releases them.
            running = [entry for entry in self._permits.get(who, ()) if entry[1] is None or entry[1]() is not None]
            if running:
                self._permits[who] = running
            else:
                self._permits.pop(who, None)
                # A generator may end its block in another task or thread.  Only the number of permits counts then.
                who = next(other for other in reversed(self._permits) if self._permits[other])
            permit, _ = self._permits[who].pop()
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

    async def holders(self) -> list[Place]:
        """Who has a permit now, by this client's limit.  Raises Refused, OutcomeUnknown."""
        return await self.permit().holders()

    async def waiting(self) -> list[Place]:
        """Who waits for one, the next one first.  Raises Refused, OutcomeUnknown."""
        return await self.permit().waiting()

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
    waiting = waits(AsyncSemaphore.waiting)

    def __init__(self, core: AsyncSemaphore, portal: Portal) -> None:
        super().__init__(core, portal)
        self._blocks: _Blocks[Permit] = _Blocks()

    def __enter__(self) -> Permit:
        statement = current_statement(self)
        return self._blocks.add(threading.get_ident(), self.permit().enter_block(statement), statement)

    @tracked_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self._blocks.take(threading.get_ident()).__exit__(kind, error, where)
