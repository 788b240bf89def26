"""Acquisition, release and loss detection, shared by locks, semaphore permits and elections.

A lock is lost when its key is deleted, or when the client's session ends because the lease expired or was revoked.
`held` then becomes false immediately, the `on_lost` callbacks run, the task in the `async with` block is cancelled, and
the block raises `LockLost`.

A paused process notices none of this. Its writes must therefore carry the fencing `token`, and the storage system must
reject a token that is lower than one it has already seen.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from copy import copy
from functools import partial
from types import TracebackType
from typing import Any, ClassVar, Final, ParamSpec, Self, TypeVar

from quorate.client.concurrency.cancel_scope import CancelScope
from quorate.client.concurrency.decorator import decorate_async, decorate_blocking
from quorate.client.concurrency.handoff import (
    AcquisitionHandoff,
    Release,
    WithStatement,
    current_statement,
    tracked_exit,
)
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, passthrough
from quorate.client.concurrency.task_group import require_sync_callback
from quorate.client.recipes.wait_queue import Claim, Contender, range_oldest_first, revoke_claim
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.session import Session
from quorate.client.shared.values import decode_key
from quorate.client.shared.wait_timeout import wait_deadline
from quorate.common.duration import Duration, to_seconds
from quorate.errors import ClientClosed, LockLost, NotAcquired, Refused
from quorate.net.wire.etcd.etcd_pb2 import KeyValue

P = ParamSpec("P")
R = TypeVar("R")
RELEASE_TIMEOUT_S: Final = 2.0
"""How long a release waits for the cluster. After that, the release continues in the background."""
MAX_REPLACED_CLAIMS: Final = 8
"""A new claim deletes at most this many abandoned ones, because the size of a transaction is limited."""


class AsyncBaseLock:
    """Base class of the asynchronous locks, permits and elections, which are acquired through a wait queue.

    One object holds at most one claim and is not reentrant. As with `asyncio.Lock`, acquiring it while it is held waits
    for the release.

    If the lock is lost inside an `async with` block, the block's task is cancelled and the block raises `LockLost`.
    """

    _lost_error_type: ClassVar[type[LockLost]] = LockLost

    def __init__(
        self,
        context: ClientContext,
        description: str,
        prefix: bytes,
        ttl: float,
        timeout: float | None,
        *,
        capacity: int = 1,
        claim_tag: bytes = b"",
        conflict_tag: bytes = b"",
        value: bytes = b"",
    ) -> None:
        """Initialize a lock that has not been acquired yet.

        Claim keys start with `prefix + claim_tag`, and wait for older keys that start with `prefix + conflict_tag`.
        """
        self._context = context
        self._description = description
        self._prefix = prefix
        self._ttl_s = ttl
        self._timeout_s = timeout
        self._capacity = capacity
        self._claim_tag = claim_tag
        self._conflict_tag = conflict_tag
        self._value = value or context.owner
        self._callbacks: list[Callable[[], object]] = []
        self._init_acquisition()

    def _init_acquisition(self) -> None:
        self._local_lock = asyncio.Lock()
        self._claim: Claim | None = None
        self._session: Session | None = None
        """The session of the latest claim, which explains its loss even after the release."""
        self._subscriptions: list[Callable[[], object]] = []
        """Functions that cancel the notifications about the loss of the claim."""
        self._cancel_scope = CancelScope(self._lost_error)
        self._interrupt_block: Callable[[], None] = self._cancel_scope.interrupt
        """Aborts the running `with` block when the lock is lost. It is called before the `on_lost` callbacks."""

    def _new_handle(self) -> Self:
        """Return an unacquired object for the same lock, which shares the `on_lost` callbacks of this one."""
        handle = copy(self)
        handle._init_acquisition()
        return handle

    def __call__(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        """Decorate an `async def` function, so that each call acquires the lock independently.

        Raises:
            TypeError: `function` is a generator, or is not asynchronous.
        """
        return decorate_async(function, self._new_handle)

    # --- state, readable from any thread -----------------------------------------------------------------

    @property
    def held(self) -> bool:
        """Whether this client holds the lock and its lease is guaranteed not to have expired, by the local clock."""
        claim = self._claim
        return claim is not None and claim.is_live

    @property
    def remaining(self) -> float:
        """Seconds for which the lease stays valid even if no server responds again, or 0 if the lock is not held."""
        claim = self._claim
        return 0.0 if claim is None or claim.is_lost else claim.session.remaining_s

    @property
    def _is_lost(self) -> bool:
        """Whether the lock was acquired and then lost without being released."""
        claim = self._claim
        return claim is not None and not claim.is_live

    @property
    def token(self) -> int:
        """The fencing token, which increases in the order in which clients joined the wait queue.

        Raises:
            RuntimeError: The lock is not acquired.
        """
        if self._claim is None:
            raise RuntimeError(f"{self._description} is not acquired")
        return self._claim.token

    def _lock_token(self) -> int:
        """Return `token`, for `LockLike`, which has no public members."""
        return self.token

    def _lock_key(self) -> bytes:
        """Return the key that exists in the cluster while the lock is held.

        Raises:
            RuntimeError: The lock is not acquired.
        """
        if self._claim is None:
            raise RuntimeError(f"{self._description} is not acquired")
        return self._claim.key

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Register a callback that runs whenever the lock is lost.

        Args:
            callback: Called without arguments on the client's event loop. It must not block.

        Raises:
            TypeError: `callback` is a coroutine function.
        """
        self._callbacks.append(require_sync_callback(callback))

    # --- acquire and release -----------------------------------------------------------------

    async def acquire(self, timeout: Duration | None = None) -> int:
        """Wait until the lock is acquired.

        Args:
            timeout: Seconds to wait; 0 tries once. `None` uses the timeout with which the lock was created.

        Returns:
            The fencing token.

        Raises:
            NotAcquired: The cluster confirmed that other clients still held the lock after the timeout.
            Unavailable: The cluster did not respond. This is raised at most 2 seconds after the timeout.
            TypeError: `timeout` is a bool. Unlike `threading.Lock.acquire`, this method has no `blocking` parameter.
        """
        timeout = to_seconds(timeout)
        if isinstance(timeout, bool):
            raise TypeError(
                "acquire() takes a timeout in seconds, not a bool: pass 0 to try once, or None for the default timeout"
            )
        with self._context.observer.observe_acquire(self._description):
            return await self._acquire_within(self._timeout_s if timeout is None else timeout)

    async def _acquire_within(self, timeout_s: float | None) -> int:
        try:
            async with wait_deadline(
                timeout_s, f"acquire {self._description}", self._context.etcd.failover
            ) as deadline_s:
                return await self._acquire(deadline_s)
        except TimeoutError:
            time_limit = f"within {timeout_s:g} s" if timeout_s else "immediately"
            raise NotAcquired(f"{self._description} could not be acquired {time_limit}") from None

    async def _acquire(self, deadline_s: float | None) -> int:
        """Acquire the lock, or raise `TimeoutError` if other clients still hold it after the deadline."""
        try:
            async with asyncio.timeout_at(deadline_s):
                await self._local_lock.acquire()
        except TimeoutError:
            if not self.held:
                # Raises Unavailable if the other user of this object is stuck on an outage.
                await self._read_contenders()
            raise
        try:
            claim = await self._wait_for_grant(deadline_s)
        except BaseException:
            self._local_lock.release()
            raise
        self._claim = claim
        on_lost = partial(self._on_claim_lost, claim)
        session = self._session = claim.session
        self._subscriptions = [session.on_end(on_lost), session.on_deleted(claim.key, claim.seen_revision, on_lost)]
        return claim.token

    async def _wait_for_grant(self, deadline_s: float | None) -> Claim:
        """Enqueue a claim and wait until it is granted, starting over if the session ends."""
        # The server can keep a lease longer than its session lasts here. The next claim must therefore replace the
        # abandoned ones, or a double barrier would count this client twice.
        abandoned_keys = deque[bytes](maxlen=MAX_REPLACED_CLAIMS)
        while True:
            session = await self._context.sessions.get_shared(self._ttl_s)
            claim = self._new_claim(session, b"%x.%d" % (session.lease, self._context.next_sequence()))
            cancel_scope = CancelScope(lambda: SessionEnded("the session has ended"))
            unsubscribe = session.on_end(cancel_scope.interrupt)
            try:
                with cancel_scope:
                    if not await claim.enqueue(self._value, abandoned_keys) and not await claim.wait(deadline_s):
                        raise TimeoutError
                return claim
            except SessionEnded:
                session.remove_claim(claim.key)
                abandoned_keys.append(claim.key)
                continue  # rejoin at the back of the queue with a new claim
            except BaseException as error:
                # A rejected claim was never written, and attempts to delete it could be rejected forever.
                if claim.token or not isinstance(error, Refused):
                    session.spawn(claim.withdraw())
                else:
                    session.remove_claim(claim.key)
                raise
            finally:
                unsubscribe()

    def _new_claim(self, session: Session, name: bytes) -> Claim:
        """Create a claim for `name`, which has never been used before."""
        key = self._prefix + self._claim_tag + name
        return Claim(self._context.etcd, session, key, self._prefix + self._conflict_tag, self._capacity)

    async def release(self) -> None:
        """Release the lock, so that the next waiter can acquire it.

        A `with` block may call this to release the lock early, but only if no other task or thread uses the same lock
        object. Otherwise, the end of the block could release that other user's acquisition.

        Raises:
            LockLost: The lock had already been lost.
            RuntimeError: The lock is not acquired.
        """
        if self._claim is None:
            raise RuntimeError(f"{self._description} is not acquired")
        if not await self._release_claim():
            raise self._lost_error()

    async def _release_claim(self) -> bool:
        """Release the claim, and return whether it was held until now."""
        claim, was_held = self._claim, self.held
        assert claim is not None
        await asyncio.wait([self._start_release(claim)], timeout=RELEASE_TIMEOUT_S)
        return was_held and not claim.is_lost

    def _start_release(self, claim: Claim) -> asyncio.Task[None]:
        """Delete the claim in a task, which continues if the caller is cancelled."""
        self._claim = None
        for cancel in self._subscriptions:
            cancel()
        self._subscriptions = []
        self._local_lock.release()
        return claim.session.spawn(claim.withdraw())

    def _make_releaser(self, before: Callable[[], object] = lambda: None) -> Release:
        """Return a function that calls `before` and releases the current claim, unless that was released meanwhile."""
        claim = self._claim

        def release() -> None:
            if claim is not None and self._claim is claim:
                before()
                self._start_release(claim)

        return release

    # --- loss ------------------------------------------------------------------------------------------

    def _lost_error(self) -> LockLost:
        """Return the exception that reports the loss of this lock."""
        message = f"{self._description} was lost: another client may hold it now"
        return self._lost_error_type(self._session.explain(message) if self._session else message)

    def _on_claim_lost(self, claim: Claim) -> None:
        if claim.is_lost:
            return  # a revoked lease both ends the session and deletes the key
        claim.is_lost = True
        self._context.observer.record_loss()
        self._interrupt_block()
        for callback in self._callbacks:
            asyncio.get_running_loop().call_soon(callback)

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._cancel_scope.__enter__()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self._cancel_scope.__exit__(exc_type, error, traceback)
        finally:
            await self._exit_block(error)

    async def _exit_block(self, error: BaseException | None) -> None:
        """End a `with` block. A subclass overrides this instead of `_end_block` if it needs the block's exception."""
        await self._end_block(failed=error is not None)

    async def _end_block(self, *, failed: bool) -> None:
        """Release the lock at the end of a `with` block, unless the block has already released it.

        Raises:
            LockLost: The lock was lost. This is not raised if the block `failed`, so that its own exception propagates.
        """
        if self._claim is not None and not await self._release_claim() and not failed:
            raise self._lost_error()

    # --- other clients ---------------------------------------------------------------------------------

    async def holders(self) -> list[Contender]:
        """Return the clients that currently hold the lock.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        return (await self._read_contenders())[0]

    async def waiters(self) -> list[Contender]:
        """Return the clients that are waiting for the lock, in the order in which they will acquire it.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        return (await self._read_contenders())[1]

    async def force_release(self, token: int) -> bool:
        """Take the lock away from the holder that has a given fencing token, whichever client that is.

        The holder is notified as if its session had ended, but keeps its other locks. The next waiter acquires the lock
        without waiting for the holder to stop. A holder that uses etcd's own recipe loses its whole lease, because it
        would not notice anything else.

        Args:
            token: The `token` of an entry of `holders()`.

        Returns:
            Whether the lock was released. If no current holder has this token, nothing is changed.

        Raises:
            Unavailable: The cluster did not respond, and nothing was changed.
            OutcomeUnknown: The response was lost. Calling this again with the same token is safe.
        """
        response = await self._context.etcd.read(
            self._context.etcd.range, range_oldest_first(self._prefix, with_values=True)
        )
        claim = next(
            (claim for claim in self._split_holders([*response.kvs])[0] if claim.create_revision == token), None
        )
        return claim is not None and await revoke_claim(self._context.etcd, claim)

    async def _read_contenders(self) -> tuple[list[Contender], list[Contender]]:
        response = await self._context.etcd.read(
            self._context.etcd.range, range_oldest_first(self._prefix, with_values=True)
        )
        holders, waiters = self._split_holders([*response.kvs])
        return [_to_contender(claim) for claim in holders], [_to_contender(claim) for claim in waiters]

    def _split_holders(self, queue: list[KeyValue]) -> tuple[list[KeyValue], list[KeyValue]]:
        """Split the claims, which are ordered oldest first, into holders and waiters."""
        return queue[: self._capacity], queue[self._capacity :]


def _to_contender(claim: KeyValue) -> Contender:
    return Contender(claim.create_revision, decode_key(claim.value))


H = TypeVar("H", bound=AsyncBaseLock)


class BaseLock(SyncWrapper[H]):
    """Base class of the blocking locks, permits and elections, which are acquired through a wait queue.

    If the lock is lost inside a `with` block, `held` becomes false immediately. The client call that the block is
    waiting for raises `LockLost`, as do its later client calls and the end of the block. Other code in the block is not
    interrupted.
    """

    holders = blocking(AsyncBaseLock.holders)
    waiters = blocking(AsyncBaseLock.waiters)
    force_release = blocking(AsyncBaseLock.force_release, is_write=True)

    @property
    def held(self) -> bool:
        """Whether this client holds the lock and its lease is guaranteed not to have expired, by the local clock.

        This is false in a forked child, because the lock stays with the parent.
        """
        return self._portal.is_current_process and self._wrapped.held

    @property
    def remaining(self) -> float:
        """Seconds for which the lease stays valid even if no server responds again.

        This is 0 if the lock is not held, and in a forked child.
        """
        return self._wrapped.remaining if self._portal.is_current_process else 0.0

    @property
    def token(self) -> int:
        """The fencing token, which increases in the order in which clients joined the wait queue.

        Raises:
            RuntimeError: The lock is not acquired.
        """
        return self._wrapped.token

    _lock_token = passthrough(AsyncBaseLock._lock_token)
    _lock_key = passthrough(AsyncBaseLock._lock_key)
    _lost_error = passthrough(AsyncBaseLock._lost_error)

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Register a callback that runs whenever the lock is lost.

        Args:
            callback: Called without arguments in the client's background thread. It must not block or call the client.

        Raises:
            TypeError: `callback` is a coroutine function.
        """
        self._wrapped.on_lost(callback)

    def acquire(self, timeout: Duration | None = None) -> int:
        """Block until the lock is acquired. If a signal handler raises during the call, nothing stays acquired.

        Args:
            timeout: Seconds to wait; 0 tries once. `None` uses the timeout with which the lock was created.

        Returns:
            The fencing token.

        Raises:
            NotAcquired: The cluster confirmed that other clients still held the lock after the timeout.
            Unavailable: The cluster did not respond. This is raised at most 2 seconds after the timeout.
            TypeError: `timeout` is a bool. Unlike `threading.Lock.acquire`, this method has no `blocking` parameter.
        """
        portal, lock = self._current_portal, self._wrapped
        return AcquisitionHandoff(portal).run(partial(lock.acquire, timeout), lambda _: lock._make_releaser())

    def release(self) -> None:
        """Release the lock, so that the next waiter can acquire it.

        A `with` block may call this to release the lock early, but only if no other thread uses the same lock object.
        Otherwise, the end of the block could release that thread's acquisition.

        Raises:
            LockLost: The lock had already been lost.
            RuntimeError: The lock is not acquired.
        """
        portal, release = self._current_portal, self._wrapped._make_releaser()
        try:
            portal.run_cleanup(self._wrapped.release())
        except BaseException:
            portal.call_soon(release)  # a signal handler may have raised before the call was submitted
            raise

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate a function, so that each call acquires the lock independently.

        Raises:
            TypeError: `function` is a generator, or is asynchronous.
        """
        return decorate_blocking(function, self._new_handle)

    def _new_handle(self) -> Self:
        portal = self._current_portal
        handle = type(self)(self._wrapped._new_handle(), portal)
        handle._factory = self._factory
        return handle

    def __enter__(self) -> Self:
        return self._enter_block(current_statement(self))

    def _enter_block(self, statement: WithStatement | None) -> Self:
        """Acquire the lock for a `with` statement. It is released when that ends, even if `__exit__` is interrupted."""
        portal, lock = self._current_portal, self._wrapped

        def add_guard(_: int) -> None:
            lock._interrupt_block = portal.add_guard(lock)

        AcquisitionHandoff(portal, statement).run(
            lock.acquire, lambda _: lock._make_releaser(partial(portal.remove_guard, lock)), add_guard
        )
        return self

    @tracked_exit
    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        portal = self._current_portal
        release = self._wrapped._make_releaser(partial(portal.remove_guard, self._wrapped))
        try:
            portal.remove_guard(self._wrapped)
            portal.run_cleanup(self._wrapped._exit_block(error))
        except ClientClosed:  # closing the client has released the lock
            if exc_type is None:
                raise
        except BaseException:
            portal.call_soon(release)  # `ExitStack` calls this method without a statement that could be supervised
            raise
