"""A session: a lease that is kept alive, and everything that hangs on it.

The client never believes longer than the server that a session lives.  Every answer to a keep-alive prolongs it by the
lease's time to live, counted from when the keep-alive was *sent*, and shortened by what two clocks may differ.  When
that time has run out, the session is over here, and a moment later there.  It also ends as soon as the server says so:
the session's own keys are watched, and go with the lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from math import inf
from typing import Any, Final
from weakref import WeakValueDictionary

from quorate.client.concurrency.task_group import Tasks
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import ClientClosed, EtcdClientError, NotDone, OutcomeUnknown, Unavailable
from quorate.client.shared.exactly_once import Once, SessionEnded
from quorate.client.shared.values import end_of_prefix
from quorate.client.shared.watch_recovery import read_with_retries, wait_for_deletions
from quorate.wire.etcd.messages import (
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    RangeRequest,
)

CLOCK_MARGIN: Final = 0.05
"""Of the time to live: two clocks may each run two percent wrong."""
RENEWALS_PER_LIFE: Final = 3
RETRY_DELAY_S: Final = 0.05
SESSIONS: Final = b"quorate/sessions/"
_BY_LEASE: Final[WeakValueDictionary[int, Session]] = WeakValueDictionary()
"""The sessions of this process, for `mark_expired` only.  Servers draw lease IDs at random, so they do not collide."""


def mark_expired(leases: Iterable[int]) -> None:
    """Make `is_live` false at once for the sessions of this process that use these expired leases.  Thread-safe.

    `Server.expire_sessions` calls this so that tests are deterministic.  It cannot wait for the clients' watches,
    because its caller may be blocking a client's event loop.  The watches still end the sessions and run the callbacks.
    """
    for lease in leases:
        if (session := _BY_LEASE.get(lease)) is not None:
            session.is_expired = True


class Session:
    """Made by `open_session`.  It lives until `close`, or until the server is not heard for too long."""

    def __init__(self, etcd: EtcdClient, lease: int, ttl_s: float, lives_until_s: float, owner: bytes) -> None:
        self._etcd = etcd
        self._loop = asyncio.get_running_loop()
        self.lease = lease
        self.ttl_s = ttl_s
        """Time to live after the last keep-alive that the server has heard, in seconds."""
        self.ended_because = ""
        """Empty until an end is noticed."""
        self.is_expired = False
        """Set by `mark_expired`."""
        _BY_LEASE[lease] = self
        self._lives_until_s = lives_until_s
        self._on_end: dict[Callable[[], object], None] = {}
        self._expiry = self._loop.call_at(lives_until_s, self._expire)
        self._tasks = Tasks()
        self._claims: dict[bytes, None] | None = None
        """The claim keys that are in use.  None until the first one: a lease of the user's holds the user's keys."""
        self._prefix = SESSIONS + b"%x/" % lease
        self.once = Once(etcd, self._prefix, lease, owner, lambda: self.is_live)
        self.run(self._keep_alive())
        self.run(self._watch_end())

    @property
    def is_live(self) -> bool:
        """By this client's clock, which is read now: so the answer is right even while the loop is busy."""
        return self.remaining_s > 0

    @property
    def remaining_s(self) -> float:
        """How long it lives if the server is not heard again."""
        return 0.0 if self.ended_because or self.is_expired else max(self._lives_until_s - self._loop.time(), 0.0)

    def on_end(self, callback: Callable[[], object]) -> Callable[[], None]:
        """`callback` is called once, when the session ends; at once if it has.  Returns how to take that back."""
        if self.ended_because:
            callback()
        else:
            self._on_end[callback] = None
        return lambda: self._on_end.pop(callback, None)

    def on_deleted(
        self, key: bytes, revision: int, callback: Callable[[], object], delay_s: float = 0.0
    ) -> Callable[[], object]:
        """Call `callback` once if a key is deleted while the session lives.

        Args:
            key: A key that is never created again.
            revision: A revision at which the key existed.
            callback: Called on the event loop.
            delay_s: Seconds before the watch starts.  A deletion during the delay is reported after it.

        Returns:
            A function that cancels the notification.
        """

        async def watch() -> None:
            if delay_s:
                await asyncio.sleep(delay_s)
            seen = revision
            while not await wait_for_deletions(self._etcd, key, b"", seen):
                answer = await read_with_retries(self._etcd, RangeRequest(key=key, count_only=True))
                if not answer.count:
                    break
                seen = answer.header.revision
            callback()

        return self.run(watch()).cancel

    def add_claim(self, key: bytes) -> None:
        """Record that a recipe is about to write `key` with this lease."""
        if self._claims is None:
            self._claims = {}
        self._claims[key] = None

    def remove_claim(self, key: bytes) -> None:
        """Record that `key` does not exist and is no longer used."""
        if self._claims is not None:
            self._claims.pop(key, None)

    def run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """In a task that ends with the session."""
        return self._tasks.run(work)

    async def close(self, reason: str = "it was closed") -> None:
        """Give up the lease, and all that hangs on it.  Without an answer the lease ends by itself."""
        is_live = self.is_live
        self._end(reason)
        if is_live:
            try:
                await self._etcd.lease_revoke(LeaseRevokeRequest(ID=self.lease))
            except EtcdClientError:
                return

    def _expire(self) -> None:
        if self._loop.time() < self._lives_until_s:
            self._expiry = self._loop.call_at(self._lives_until_s, self._expire)
        else:
            self._end(f"the server was not heard for {self.ttl_s:g} s")

    def _end(self, why: str) -> None:
        if self.ended_because:
            return
        self.ended_because = why
        self._expiry.cancel()
        self._tasks.cancel()
        callbacks = [*self._on_end]
        self._on_end.clear()
        for callback in callbacks:
            callback()

    # --- the lease ---------------------------------------------------------------------------

    async def _keep_alive(self) -> None:
        interval_s = delay_s = self.ttl_s / RENEWALS_PER_LIFE
        # It may be this task that notices the end, and then nobody cancels it.
        while not self.ended_because:
            await asyncio.sleep(delay_s)
            delay_s = interval_s if await self._is_renewed(interval_s / 2) else RETRY_DELAY_S

    async def _is_renewed(self, limit_s: float) -> bool:
        """Whether an answer came."""
        sent_s = self._loop.time()
        try:
            async with asyncio.timeout(limit_s):
                answer = await self._etcd.keep_alive(self.lease)
        except EtcdClientError:
            return False
        except TimeoutError:
            # Another member may hear us in time.  But calls of others would be lost with the connection: so one that is
            # only slow is given a second chance.
            if self.remaining_s < limit_s * 2 or not self._etcd.heard_since(sent_s):
                self._etcd.drop_connection()
            return False
        if not self.is_live:
            # The process stood still.  Whoever asked meanwhile was told that the session is over: it must stay so.
            self._expire()
        elif answer.TTL > 0:
            self._lives_until_s = sent_s + answer.TTL * (1 - CLOCK_MARGIN)
        else:
            self._end("the server has ended it")
        return True

    async def _watch_end(self) -> None:
        with suppress(SessionEnded):
            revision = await self._write_first_key()
            while not await wait_for_deletions(self._etcd, self._prefix, end_of_prefix(self._prefix), revision):
                revision = await self._resynchronize()
        self._end("the server has ended it")

    async def _resynchronize(self) -> int:
        """Compare the session with the cluster after a gap in its watch, and return the revision that was read.

        Raises:
            SessionEnded: The lease was revoked, or a restore from a backup undid a write of this session.
        """
        expected = self.once.versions()
        slots = RangeRequest(key=self._prefix, range_end=end_of_prefix(self._prefix))
        answer = await read_with_retries(self._etcd, slots)
        if not answer.kvs:
            raise SessionEnded("the server has ended the session")
        found = {item.key: item.version for item in answer.kvs}
        if any(found.get(key, 0) < version for key, version in expected.items()):
            # Revoking the lease also frees the locks and jobs that the backup shows as held by this session.
            await self.close("the cluster has lost writes of this session")
            raise SessionEnded(self.ended_because)
        await self._delete_stale_claims()
        return answer.header.revision

    async def _delete_stale_claims(self) -> None:
        """Delete released claims that a restore brought back.  They would block their lock while the lease lives."""
        while self._claims is not None:
            try:
                lease = await self._etcd.lease_time_to_live(LeaseTimeToLiveRequest(ID=self.lease, keys=True))
                for key in lease.keys:
                    if key not in self._claims and not key.startswith(self._prefix):
                        await self._etcd.delete_range(DeleteRangeRequest(key=key))
                return
            except EtcdClientError as error:
                if not error.is_transient:
                    return
                await asyncio.sleep(RETRY_DELAY_S)

    async def _write_first_key(self) -> int:
        """So that there is something to watch.  Returns the revision."""
        while True:
            try:
                return (await self.once.commit()).revision
            except NotDone:
                # Retry: the disk may have room later.
                await asyncio.sleep(self.ttl_s / RENEWALS_PER_LIFE)


async def open_session(etcd: EtcdClient, ttl_s: float, owner: bytes, limit_s: float) -> Session:
    """`owner` is written into the session's keys, for people to read.

    The server may choose a longer time to live.  Raises Refused or OutcomeUnknown once `limit_s` seconds have passed,
    and ValueError for a time to live that is none.
    """
    whole_s = _whole_seconds(ttl_s)
    loop = asyncio.get_running_loop()
    until_s = loop.time() + limit_s
    while True:
        sent_s = loop.time()
        try:
            granted = await etcd.lease_grant(LeaseGrantRequest(TTL=whole_s))
        except EtcdClientError as error:
            # Another member may know a leader.  A lease that was granted, but whose answer was lost, ends by itself.
            if not error.is_transient or not etcd.connections or loop.time() >= until_s:
                if error.is_transient and isinstance(error, OutcomeUnknown):
                    raise Unavailable(str(error), error.error) from error
                raise
            await asyncio.sleep(RETRY_DELAY_S)
        else:
            return Session(etcd, granted.ID, granted.TTL, sent_s + granted.TTL * (1 - CLOCK_MARGIN), owner)


def _whole_seconds(ttl_s: float) -> int:
    """As leases have them.  Raises ValueError."""
    if not isinstance(ttl_s, int | float) or not 0 < ttl_s < inf:
        raise ValueError(f"ttl={ttl_s!r}: expected a number of seconds, more than 0")
    return max(1, round(ttl_s))


class Sessions:
    """The sessions of a client: one for each time to live that its locks ask for, and those of its leases."""

    def __init__(self, etcd: EtcdClient, owner: bytes, limit_s: float) -> None:
        self._etcd = etcd
        self._owner = owner
        self._limit_s = limit_s
        self._shared: dict[int, asyncio.Task[Session]] = {}
        self._open: dict[Session, None] = {}
        self._is_closed = False

    async def live(self, ttl_s: float) -> Session:
        """One that others use too, opened if there is none.  Raises Refused, OutcomeUnknown."""
        whole_s = _whole_seconds(ttl_s)  # so a time to live that is computed makes few sessions
        task = self._shared.get(whole_s)
        if task is None or (task.done() and (task.cancelled() or task.exception() or not task.result().is_live)):
            task = self._shared[whole_s] = asyncio.ensure_future(self.open(whole_s))
            # Seen, although everybody who waited for it may have given up.
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        return await asyncio.shield(task)

    async def open(self, ttl_s: float) -> Session:
        """One for the caller alone.  Raises Refused, OutcomeUnknown."""
        if not self._is_closed:
            session = await open_session(self._etcd, ttl_s, self._owner, self._limit_s)
            self._open[session] = None
            session.on_end(lambda: self._open.pop(session, None))
            if not self._is_closed:
                return session
            await session.close()
        raise ClientClosed("the client is closed")

    async def close(self) -> None:
        """End all, and open no more: whoever waits for a lock would else stand in line again."""
        self._is_closed = True
        opening = [task for task in self._shared.values() if not task.done()]
        if opening and self._etcd.is_connected:
            await asyncio.wait(opening)
        await asyncio.gather(*(session.close() for session in self._open))
