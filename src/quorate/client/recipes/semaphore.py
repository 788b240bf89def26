"""A fair distributed semaphore, which limits the number of concurrent holders.

Guarantees:

- A client gets a permit once fewer than `limit` earlier clients hold or wait for one.
- A client that cannot renew its session reports the loss, through `held` and `LockLost`, before another client can get
  its permit.
- The fencing `token` increases in request order.
- Each client applies its own `limit`. The number of holders never exceeds the highest limit in use, so a new limit can
  be rolled out one client at a time.

Not guaranteed: a paused process may continue before it notices that it has lost its permit.

**Cost.** The traffic of a waiter does not depend on the length of the wait queue.
A claim cannot be granted while `limit` older claims exist. It is therefore enough to watch a *window* of the queue: the
`2 * limit - 1` nearest predecessors, until fewer than `limit` of them remain. A lock is the case of one predecessor.
No waiter relies on another one to wake it, so a paused or dead waiter occupies only its own permit.

The waiters of one client share one window, which is placed around the oldest of them. One watch covers the window's key
range. Claim names start with the time, so that this range contains few other claims. A wrong clock only causes
unnecessary events, because the create revisions determine the order of the queue.
"""

from __future__ import annotations

import asyncio
import threading
from bisect import bisect_left, insort
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from sys import maxsize
from types import TracebackType
from typing import Any, Generic, NamedTuple, ParamSpec, TypeVar
from weakref import WeakKeyDictionary

from quorate.client.concurrency.decorator import decorate_async, decorate_blocking
from quorate.client.concurrency.handoff import WithStatement, current_statement, tracked_exit
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, wrapping
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import (
    Claim,
    Contender,
    range_oldest_first,
    range_predecessors,
    read_at_least,
    recipe_prefix,
)
from quorate.client.shared.batcher import Batcher
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.session import Session
from quorate.client.shared.watch_recovery import wait_for_deletions
from quorate.net.wire.etcd.etcd_pb2 import KeyValue, RequestOp, TxnRequest


class _Position(NamedTuple):
    """Identifies a claim, and sorts in queue order. A key that is created again has a new position."""

    token: int
    key: bytes


class _Window:
    """Consecutive claims of a semaphore's queue, as read at `revision`, without those that were deleted since."""

    def __init__(self, claims: Iterable[KeyValue], revision: int) -> None:
        self.revision = revision
        self.by_key = {claim.key: _Position(claim.create_revision, claim.key) for claim in claims}
        self._positions = sorted(self.by_key.values())

    def __contains__(self, position: _Position) -> bool:
        return self.by_key.get(position.key) == position

    def count_before(self, position: _Position) -> int:
        return bisect_left(self._positions, position)

    def remove(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if key in self.by_key:
                del self._positions[self.count_before(self.by_key.pop(key))]


class _PermitWaiters:
    """Reads and watches a semaphore's queue for all claims of one client that have the same limit."""

    def __init__(self, context: ClientContext, prefix: bytes, limit: int) -> None:
        self._context = context
        self._prefix = prefix
        self._limit = limit
        self._waiters: list[tuple[_Position, asyncio.Future[int]]] = []
        """Oldest first."""
        self._task: asyncio.Task[None] | None = None
        self._followed_token = 0
        """The claim for which the task waits. No newer claim can be granted before it."""
        self.holder_reads: Batcher[None, _Window] = Batcher(context, self._read_holders, maxsize)
        """Linearizable reads of the granted claims. Waiters that time out together share one."""

    async def _read_holders(self, requests: Sequence[None]) -> list[_Window]:
        etcd = self._context.etcd
        response = await etcd.read(etcd.range, range_oldest_first(self._prefix, self._limit))
        return [_Window(response.kvs, response.header.revision)] * len(requests)

    async def wait(self, position: _Position) -> int:
        """Wait until a claim is granted, and return a revision at which it existed. Return 0 if it was deleted."""
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        insort(self._waiters, (position, future))
        if self._task is None or self._task.done() or position.token < self._followed_token:
            self._stop()
            self._task = self._context.tasks.spawn(self._follow())
        try:
            await asyncio.wait([future])  # A cancellation must not cancel a future that is still in the list.
            return future.result()
        finally:
            if future.cancel():
                del self._waiters[bisect_left(self._waiters, (position,))]
            if not self._waiters:
                self._stop()

    def _stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _follow(self) -> None:
        min_revision: int | None = 0
        try:
            while self._waiters:
                min_revision = await self._follow_window(min_revision)
        except Exception as error:
            while self._waiters:
                self._waiters.pop(0)[1].set_exception(error)

    async def _follow_window(self, min_revision: int | None) -> int | None:
        """Read a window, and notify waiters until another is needed. Return `min_revision` for the next read."""
        etcd = self._context.etcd
        self._followed_token, last_token = self._waiters[0][0].token, self._waiters[-1][0].token
        response = await read_at_least(
            etcd,
            partial(self._window_request, self._followed_token, last_token),
            None if min_revision is None else max(min_revision, last_token),
        )
        older, newer = (each.response_range for each in response.responses)
        window = _Window([*older.kvs, *newer.kvs], response.header.revision)
        if newer.more:
            last_token = newer.kvs[-1].create_revision

        def notify_waiters(deleted_keys: Iterable[bytes]) -> bool:
            """Return False if the window shows that the oldest remaining waiter must keep waiting."""
            window.remove(deleted_keys)
            while self._waiters and (position := self._waiters[0][0]).token <= last_token:
                self._followed_token = position.token
                if position in window and window.count_before(position) >= self._limit:
                    return False
                if position in window and older.more:
                    break  # Claims before the window may remain.
                self._waiters.pop(0)[1].set_result(window.revision if position in window else 0)
            return True

        if notify_waiters(()):
            return window.revision
        keys = window.by_key
        return await wait_for_deletions(etcd, min(keys), max(keys) + b"\0", window.revision, notify_waiters)

    def _window_request(self, first_token: int, last_token: int, serializable: bool) -> TxnRequest:
        older = range_predecessors(self._prefix, first_token, 2 * self._limit - 1)
        newer = range_oldest_first(self._prefix, 2 * self._limit)
        newer.min_create_revision, newer.max_create_revision = first_token, last_token
        older.serializable = newer.serializable = serializable
        return TxnRequest(success=[RequestOp(request_range=older), RequestOp(request_range=newer)])


class PermitClaim(Claim):
    """A client's entry in the wait queue of a semaphore, which is granted once fewer than `limit` older ones exist."""

    def __init__(self, context: ClientContext, session: Session, prefix: bytes, name: bytes, limit: int) -> None:
        # The limit in the key lets the web console tell holders from waiters.
        key = b"%blimit-%d.%014x.%b" % (prefix, limit, int(context.settings.wall_clock() * 1e6), name)
        super().__init__(context.etcd, session, key, prefix, limit)
        self._context = context

    async def _check(self, *, wait: bool) -> bool:
        waiters = self._context.get_shared(_PermitWaiters, self._conflict_prefix, self._capacity)
        position = _Position(self.token, self.key)
        if wait:
            self.seen_revision = await waiters.wait(position)
        else:
            holders = await waiters.holder_reads.submit(None)
            if holders.count_before(position) >= self._capacity:
                return False
            self.seen_revision = holders.revision if position in holders else 0
        if not self.seen_revision:
            raise SessionEnded("the claim was deleted")
        self._require_live_session()
        return True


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
