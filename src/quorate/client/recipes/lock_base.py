"""Something that one client holds for a while, and can lose: the base of locks, permits and leaderships.

It is lost when its key is deleted, or when the client's session ends because the lease expired or was revoked.
Then `held` is false at once, callbacks are called, the task in the `async with` block is cancelled, and the block
raises LockLost.  A process that stands still notices nothing of that.  So what it writes must carry `token`, and
whoever stores it must refuse a token lower than one that it has seen.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import ClassVar, Final, Self, TypeVar

from quorate.client.concurrency.cancel_scope import Interruptible
from quorate.client.concurrency.handoff import Handoff, Release, Statement, current_statement, tracked_exit
from quorate.client.concurrency.sync_wrapper import Face, calls, waits
from quorate.client.concurrency.task_group import plain
from quorate.client.recipes.wait_queue import Claim, Contender, oldest_first, revoke_claim
from quorate.client.shared.context import Core
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.session import Session
from quorate.client.shared.values import key_text
from quorate.client.shared.wait_timeout import wait_limit
from quorate.errors import ClientClosed, LockLost, NotAcquired, Refused
from quorate.wire.etcd.messages import KeyValue

RELEASE_LIMIT_S: Final = 2.0
"""Then the claim is given up behind the caller's back."""


class AsyncBaseLock:
    """One claim at a time: to acquire it again while it is held is to wait for the release, as with `asyncio.Lock`."""

    lost_error_type: ClassVar[type[LockLost]] = LockLost

    def __init__(
        self,
        core: Core,
        what: str,
        line: bytes,
        ttl: float,
        timeout: float | None,
        *,
        capacity: int = 1,
        mark: bytes = b"",
        rivals: bytes = b"",
        value: bytes = b"",
    ) -> None:
        """Claims begin with `line` + `mark`, and wait for older ones with `line` + `rivals`."""
        self._core = core
        self._what = what
        self._line = line
        self._ttl_s = ttl
        self._timeout_s = timeout
        self._capacity = capacity
        self._mark = mark
        self._rivals = rivals
        self._value = value or core.owner
        self._turn = asyncio.Lock()
        self._claim: Claim | None = None
        self._subscriptions: list[Callable[[], object]] = []
        """Each cancels one notification about the loss of the claim."""
        self._block = Interruptible(self.lost_error)
        self.in_block: Callable[[], None] = self._block.interrupt
        """Called when this is lost, before `on_lost`'s callbacks: it ends what the block is doing."""
        self._callbacks: list[Callable[[], object]] = []

    # --- what can be asked at any time, from any thread ----------------------------------------

    @property
    def held(self) -> bool:
        """Whether it is certainly still ours, by this machine's clock as it is now."""
        claim = self._claim
        return claim is not None and claim.is_live

    @property
    def remaining(self) -> float:
        """Seconds for which it is certainly ours even if no server is heard again; 0 where it is not held."""
        claim = self._claim
        return 0.0 if claim is None or claim.is_lost else claim.session.remaining_s

    @property
    def is_lost(self) -> bool:
        """Whether it was acquired, not released, and is no longer held."""
        claim = self._claim
        return claim is not None and not claim.is_live

    @property
    def token(self) -> int:
        """Fencing token: greater than those of all earlier holders.  Raises RuntimeError where nothing is held."""
        if self._claim is None:
            raise RuntimeError(f"{self._what} is not acquired")
        return self._claim.token

    def lock_key(self) -> bytes:
        """The key that is there while this is held.  Raises RuntimeError where nothing is held."""
        if self._claim is None:
            raise RuntimeError(f"{self._what} is not acquired")
        return self._claim.key

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Call it when this is lost, in the client's thread; it must not block."""
        self._callbacks.append(plain(callback))

    # --- acquire and release -----------------------------------------------------------------

    async def acquire(self, timeout: float | None = None) -> int:
        """Wait until it is ours, `timeout` seconds at most (without it, as long as was said when this was made).

        Returns:
            The fencing token.

        Raises:
            NotAcquired: The cluster confirmed that other clients still held it after the timeout.  0 tries once.
            Unavailable: The cluster did not answer.  This is raised at most 2 seconds after the timeout.
        """
        if isinstance(timeout, bool):
            raise TypeError(
                "acquire() takes a time limit in seconds: 0 means now or not at all, None as long as it takes"
            )
        with self._core.observer.acquire(self._what):
            return await self._acquire_within(self._timeout_s if timeout is None else timeout)

    async def _acquire_within(self, timeout_s: float | None) -> int:
        try:
            async with wait_limit(timeout_s, f"acquire {self._what}", self._core.etcd.connection_error) as deadline_s:
                return await self._acquire(deadline_s)
        except TimeoutError:
            when = f"within {timeout_s:g} s" if timeout_s else "at once"
            raise NotAcquired(f"{self._what} was not to be had {when}") from None

    async def _acquire(self, deadline_s: float | None) -> int:
        """Raises TimeoutError if others still hold it after the deadline."""
        try:
            async with asyncio.timeout_at(deadline_s):
                await self._turn.acquire()
        except TimeoutError:
            if not self.held:
                await self._places()  # the other user of this object may be waiting for the cluster, not for a holder
            raise
        try:
            claim = await self._granted(deadline_s)
        except BaseException:
            self._turn.release()
            raise
        self._claim = claim
        lose = partial(self._lose, claim)
        session = claim.session
        self._subscriptions = [session.on_end(lose), session.on_deleted(claim.key, claim.seen_revision, lose)]
        return claim.token

    async def _granted(self, deadline_s: float | None) -> Claim:
        while True:
            session = await self._core.sessions.live(self._ttl_s)
            claim = self._new_claim(session, b"%x.%d" % (session.lease, self._core.next_number()))
            waiting = Interruptible(lambda: SessionEnded("the session has ended"))
            forget = session.on_end(waiting.interrupt)
            try:
                with waiting:
                    if not await claim.enter(self._value) and not await claim.wait(deadline_s):
                        raise TimeoutError
                return claim
            except SessionEnded:
                session.remove_claim(claim.key)
                continue  # with a new claim, at the end of the line
            except BaseException as error:
                # A claim that was refused is not there, and its deletion would be refused again and again.
                if claim.token or not isinstance(error, Refused):
                    session.run(claim.leave())
                else:
                    session.remove_claim(claim.key)
                raise
            finally:
                forget()

    def _new_claim(self, session: Session, name: bytes) -> Claim:
        """No claim ever had this `name`."""
        key = self._line + self._mark + name
        return Claim(self._core.etcd, session, key, self._line + self._rivals, self._capacity)

    async def release(self) -> None:
        """Let the next one have it.  Raises LockLost where it was lost, RuntimeError where it is not acquired.

        A `with` block may do this early, unless others use the same object: its end would release what they hold then.
        """
        if self._claim is None:
            raise RuntimeError(f"{self._what} is not acquired")
        if not await self._leave():
            raise self.lost_error()

    async def _leave(self) -> bool:
        """Release the claim, and return whether it was held until now."""
        claim, was_held = self._claim, self.held
        assert claim is not None
        await asyncio.wait([self._start_release(claim)], timeout=RELEASE_LIMIT_S)
        return was_held and not claim.is_lost

    def _start_release(self, claim: Claim) -> asyncio.Task[None]:
        """Delete the claim in a task, which continues if the caller is cancelled."""
        self._claim = None
        for cancel in self._subscriptions:
            cancel()
        self._subscriptions = []
        self._turn.release()
        return claim.session.run(claim.leave())

    def make_releaser(self, before: Callable[[], object] = lambda: None) -> Release:
        """Return a function that calls `before` and releases the current claim, unless that was released meanwhile."""
        claim = self._claim

        def release() -> None:
            if claim is not None and self._claim is claim:
                before()
                self._start_release(claim)

        return release

    # --- losing it ---------------------------------------------------------------------------

    def lost_error(self) -> LockLost:
        return self.lost_error_type(f"{self._what} was lost: another client may have it now")

    def _lose(self, claim: Claim) -> None:
        if claim.is_lost:
            return  # a revoked lease both ends the session and deletes the key
        claim.is_lost = True
        self._core.observer.lost()
        self.in_block()
        for callback in self._callbacks:
            asyncio.get_running_loop().call_soon(callback)

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._block.__enter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        try:
            self._block.__exit__(kind, error, where)
        finally:
            await self.end_block(failed=kind is not None)

    async def end_block(self, *, failed: bool) -> None:
        """Release it, if the block has not.  Raises LockLost, unless the block `failed` with an error of its own."""
        if self._claim is not None and not await self._leave() and not failed:
            raise self.lost_error()

    # --- who else ----------------------------------------------------------------------------

    async def holders(self) -> list[Contender]:
        """Who has it now.  Raises Refused, OutcomeUnknown."""
        return (await self._places())[0]

    async def waiters(self) -> list[Contender]:
        """Who waits for it, the next one first.  Raises Refused, OutcomeUnknown."""
        return (await self._places())[1]

    async def force_release(self, token: int) -> bool:
        """Take it away from the holder that has this fencing token, whichever client that is.

        The holder is notified as if its session had ended, but keeps its other locks.  The next waiter acquires it
        without waiting for the holder to stop.  A holder that uses etcd's own recipe loses its whole lease, because it
        would not notice anything else.

        Args:
            token: The `token` of an entry of `holders()`.

        Returns:
            False if no current holder has this token.  Nothing is changed then.

        Raises:
            Unavailable: The cluster did not answer, and nothing was changed.
            OutcomeUnknown: The response was lost.  Calling this again with the same token is safe.
        """
        answer = await self._core.etcd.read(self._core.etcd.range, oldest_first(self._line, with_values=True))
        claim = next((claim for claim in self._divide(answer.kvs)[0] if claim.create_revision == token), None)
        return claim is not None and await revoke_claim(self._core.etcd, claim)

    async def _places(self) -> tuple[list[Contender], list[Contender]]:
        answer = await self._core.etcd.read(self._core.etcd.range, oldest_first(self._line, with_values=True))
        holders, waiting = self._divide(answer.kvs)
        return [place_of(claim) for claim in holders], [place_of(claim) for claim in waiting]

    def _divide(self, line: list[KeyValue]) -> tuple[list[KeyValue], list[KeyValue]]:
        """Of a line, oldest first, those who have what they want, and those who wait."""
        return line[: self._capacity], line[self._capacity :]


def place_of(claim: KeyValue) -> Contender:
    return Contender(claim.create_revision, key_text(claim.value))


H = TypeVar("H", bound=AsyncBaseLock)


class BaseLock(Face[H]):
    """The blocking face.

    If it is lost in a `with` block, `held` says so at once.  The call that the block waits for raises LockLost, and so
    do its further calls and its end.
    """

    holders = waits(AsyncBaseLock.holders)
    waiters = waits(AsyncBaseLock.waiters)
    force_release = waits(AsyncBaseLock.force_release)

    @property
    def held(self) -> bool:
        """As `AsyncBaseLock.held`.  False in a child process: it is the parent's."""
        return self._portal.is_own and self._core.held

    @property
    def remaining(self) -> float:
        """As `AsyncBaseLock.remaining`.  0 in a child process."""
        return self._core.remaining if self._portal.is_own else 0.0

    @property
    def token(self) -> int:
        """As `AsyncBaseLock.token`."""
        return self._core.token

    lock_key = calls(AsyncBaseLock.lock_key)
    lost_error = calls(AsyncBaseLock.lost_error)

    def on_lost(self, callback: Callable[[], object]) -> None:
        """As `AsyncBaseLock.on_lost`."""
        self._core.on_lost(callback)

    def acquire(self, timeout: float | None = None) -> int:
        """As `AsyncBaseLock.acquire`.  If a signal handler raises during the call, nothing stays acquired."""
        portal, core = self.portal, self._core
        return Handoff(portal).run(partial(core.acquire, timeout), lambda _: core.make_releaser())

    def release(self) -> None:
        """As `AsyncBaseLock.release`."""
        portal, release = self.portal, self._core.make_releaser()
        try:
            portal.finish(self._core.release())
        except BaseException:
            portal.call_soon(release)  # a signal handler may have raised before the call was submitted
            raise

    def __enter__(self) -> Self:
        return self.enter_block(current_statement(self))

    def enter_block(self, statement: Statement | None) -> Self:
        """Acquire it for a `with` statement.  It is released when that ends, even if `__exit__` is interrupted."""
        portal, core = self.portal, self._core

        def guard(_: int) -> None:
            core.in_block = portal.guard(core)

        Handoff(portal, statement).run(core.acquire, lambda _: core.make_releaser(partial(portal.release, core)), guard)
        return self

    @tracked_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        portal = self.portal
        release = self._core.make_releaser(partial(portal.release, self._core))
        try:
            portal.release(self._core)
            portal.finish(self._core.end_block(failed=kind is not None))
        except ClientClosed:  # which has released it
            if kind is None:
                raise
        except BaseException:
            portal.call_soon(release)  # `ExitStack` calls this method without a statement that could be supervised
            raise
