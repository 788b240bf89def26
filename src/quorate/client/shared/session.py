"""Client sessions: background-renewed leases that own locks and jobs, and expire on the client before the server.

A session always expires on the client before it expires on the server. Each keep-alive response extends it by the
lease's TTL, counted from when the keep-alive was *sent* and reduced by a margin for clock drift. A client that cannot
reach the cluster therefore stops relying on its locks before other clients can acquire them.

A session also ends as soon as the server revokes its lease. The client detects that by watching the session's own keys,
which are deleted with the lease.

A lease also expires in a healthy cluster if the process is paused, or its event loop or GIL is blocked. A session
measures such *stalls* as the lateness of its timer, so that it can name the real cause of an expiry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from math import inf
from typing import Any, Final
from urllib.parse import quote
from weakref import WeakValueDictionary

from quorate.client.concurrency.task_group import BackgroundTasks
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientClosed, EtcdClientError, NotExecuted, OutcomeUnknown, Unavailable
from quorate.client.shared.exactly_once import ExactlyOnceCommitter, SessionEnded
from quorate.client.shared.values import prefix_range_end
from quorate.client.shared.watch_recovery import LOG, read_with_retries, wait_for_deletions
from quorate.net.wire.etcd.etcd_pb2 import (
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    RangeRequest,
)

CLOCK_MARGIN: Final = 0.05
"""The fraction of the TTL that is reserved for clock drift. It allows the client's and the server's clock to drift by
two percent each.
"""
RENEWALS_PER_TTL: Final = 3
CHECKS_PER_TTL: Final = 20
"""How often the timer runs. A stall is measured too short by at most one interval."""
SESSIONS_PREFIX: Final = b"quorate/sessions/"
_BY_LEASE: Final[WeakValueDictionary[int, Session]] = WeakValueDictionary()
"""The sessions of this process, for `quorate.Server`. Servers choose lease IDs at random, so they do not collide."""


def session_id_prefix(user: str) -> bytes:
    """Return how the IDs of an etcd user's sessions start, so that a role can be limited to writing their keys.

    A user who could delete the keys of all sessions could make other applications lose their locks and jobs.
    """
    return f"{quote(user, safe='')}:".encode() if user else b""


def mark_expired(leases: Iterable[int]) -> None:
    """Make `is_live` false immediately for this process's sessions that use these expired leases. Thread-safe.

    `Server.expire_sessions` calls this so that tests are deterministic. It cannot wait for the clients' watches,
    because its caller may be blocking a client's event loop. The watches still end the sessions and run the callbacks.
    """
    for lease in leases:
        if (session := _BY_LEASE.get(lease)) is not None:
            session.is_expired = True


def explain_loss(lease: int, loss: str) -> str:
    """Like `Session.explain`, for a caller that has only a lease ID, which may belong to another process."""
    session = _BY_LEASE.get(lease)
    return loss if session is None else session.explain(loss)


def is_renewed_here(lease: int) -> bool:
    """Return whether a session of this process keeps the lease alive. Thread-safe."""
    session = _BY_LEASE.get(lease)
    return session is not None and session.is_live


class Session:
    """A client's etcd lease, renewed in the background, that owns its locks and jobs and notifies them of its end.

    Create it with `open_session`. It ends when it is closed, when the server revokes it, or when it cannot be renewed
    in time.
    """

    def __init__(
        self, etcd: EtcdClient, lease: int, ttl_s: float, expires_at_s: float, owner: bytes, user: str
    ) -> None:
        self._etcd = etcd
        self._loop = asyncio.get_running_loop()
        self.lease = lease
        self.id = session_id_prefix(user) + b"%x" % lease
        """Identifies the session in keys. It contains no slash."""
        self.ttl_s = ttl_s
        """Seconds for which the lease survives after the last keep-alive that the server received."""
        self.end_reason = ""
        """Why the session ended, or empty if no end has been detected."""
        self.is_expired = False
        """Set by `mark_expired`."""
        _BY_LEASE[lease] = self
        self._expires_at_s = expires_at_s
        self._end_callbacks: dict[Callable[[], object], None] = {}
        self._stalled_s = 0.0
        """The lateness of the timer since the pending renewal became due."""
        self._expiry_cause = ""
        self._set_timer()
        self._tasks = BackgroundTasks()
        self._claims: dict[bytes, None] | None = None
        """The claim keys in use. `None` until the first claim, because a user's lease holds keys that are not
        claims.
        """
        self._prefix = SESSIONS_PREFIX + self.id + b"/"
        self.exactly_once = ExactlyOnceCommitter(etcd, self._prefix, lease, owner, lambda: self.is_live)
        self.spawn(self._keep_alive())
        self.spawn(self._watch_for_end())

    @property
    def is_live(self) -> bool:
        """Whether the session has not ended.

        This reads the clock, so it is correct even while the event loop is blocked.
        """
        return self.remaining_s > 0

    @property
    def remaining_s(self) -> float:
        """Seconds until the session expires unless it is renewed."""
        return 0.0 if self.end_reason or self.is_expired else max(self._expires_at_s - self._loop.time(), 0.0)

    @property
    def expiry_cause(self) -> str:
        """Why the lease was not renewed in time, or empty if the session lives or ended otherwise. Thread-safe."""
        now_s = self._loop.time()
        if self.end_reason or now_s < self._expires_at_s:
            return self._expiry_cause
        window_s = self._expires_at_s - self._renewal_due_s
        stalled_s = self._stalled_s + self._lateness_s(self._expires_at_s)
        # A stall after the expiry is no cause, but it belongs to the duration of one that began earlier.
        total_s = self._stalled_s + max(now_s - self._timer_due_s, 0.0)
        stall = f"this process stalled for {total_s:.1f} s (it was paused, or its event loop or the GIL was blocked)"
        if stalled_s > 0.75 * window_s:
            return f"{stall} and did not renew its lease of {self.ttl_s:g} s"
        outage = f"the lease could not be renewed for {self.ttl_s:g} s; {self._etcd.failover.describe()}"
        return f"{outage}; meanwhile, {stall}" if stalled_s > 0.25 * window_s else outage

    def explain(self, loss: str) -> str:
        """Return the message that reports a loss, with its cause if the lease has expired."""
        return f"{loss}. Cause: {cause}" if (cause := self.expiry_cause) else loss

    def on_end(self, callback: Callable[[], object]) -> Callable[[], None]:
        """Call `callback` when the session ends, or immediately if it has ended.

        Return a function that unsubscribes.
        """
        if self.end_reason:
            callback()
        else:
            self._end_callbacks[callback] = None
        return lambda: self._end_callbacks.pop(callback, None)

    def on_deleted(
        self, key: bytes, revision: int, callback: Callable[[], object], delay_s: float = 0.0
    ) -> Callable[[], object]:
        """Call `callback` once if a key is deleted while the session lives.

        Args:
            key: The key to watch. Creating it again does not undo its deletion.
            revision: A revision at which the key existed.
            callback: Called on the event loop.
            delay_s: Seconds before the watch starts.  A deletion during the delay is reported after it.

        Returns:
            A function that cancels the notification.
        """

        async def watch() -> None:
            if delay_s:
                await asyncio.sleep(delay_s)
            seen_revision = revision
            while not await wait_for_deletions(self._etcd, key, b"", seen_revision):
                response = await read_with_retries(self._etcd, RangeRequest(key=key, keys_only=True))
                if not response.kvs or response.kvs[0].create_revision > revision:
                    break
                seen_revision = response.header.revision
            callback()

        return self.spawn(watch()).cancel

    def add_claim(self, key: bytes) -> None:
        """Record that a recipe is about to write `key` with this lease."""
        if self._claims is None:
            self._claims = {}
        self._claims[key] = None

    def remove_claim(self, key: bytes) -> None:
        """Record that `key` does not exist and is no longer used."""
        if self._claims is not None:
            self._claims.pop(key, None)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `coroutine` in a task that is cancelled when the session ends."""
        return self._tasks.spawn(coroutine)

    async def close(self, reason: str = "it was closed") -> None:
        """End the session and revoke its lease, which deletes its keys. If that fails, the lease expires on its own."""
        is_live = self.is_live
        self._end(reason)
        if is_live:
            try:
                await self._etcd.read(self._etcd.lease_revoke, LeaseRevokeRequest(ID=self.lease))  # It is idempotent.
            except EtcdClientError:
                return

    @property
    def _renewal_due_s(self) -> float:
        return self._expires_at_s - self.ttl_s * (1 - CLOCK_MARGIN - 1 / RENEWALS_PER_TTL)

    def _lateness_s(self, now_s: float) -> float:
        """Return for how long the timer has been overdue while a renewal was due."""
        return max(now_s - max(self._timer_due_s, self._renewal_due_s), 0.0)

    def _set_timer(self) -> None:
        self._timer_due_s = min(self._expires_at_s, self._loop.time() + self.ttl_s / CHECKS_PER_TTL)
        self._expiry_timer = self._loop.call_at(self._timer_due_s, self._check_expiry)

    def _check_expiry(self) -> None:
        if (now_s := self._loop.time()) < self._expires_at_s:
            lateness_s = self._lateness_s(now_s)
            self._set_timer()
            self._stalled_s += lateness_s
        else:
            self._end("the lease has expired")

    def _end(self, reason: str) -> None:
        if self.end_reason:
            return
        # After a stall, the news that the server has ended the lease may be handled before the timer.
        self._expiry_cause = self.expiry_cause
        self.end_reason = self._expiry_cause or reason
        if self._expiry_cause:
            LOG.warning("lease %x has expired: %s", self.lease, self._expiry_cause)
        self._expiry_timer.cancel()
        self._tasks.cancel()
        callbacks = [*self._end_callbacks]
        self._end_callbacks.clear()
        for callback in callbacks:
            callback()

    # --- the lease ---------------------------------------------------------------------------

    async def _keep_alive(self) -> None:
        interval_s = self.ttl_s / RENEWALS_PER_TTL
        # Like the TTL, the interval counts from the request, so a slow response does not delay the next renewal.
        sent_s = self._expires_at_s - self.ttl_s * (1 - CLOCK_MARGIN)
        # If this task ends the session itself, it is not cancelled, so it must check for the end.
        while not self.end_reason:
            await asyncio.sleep(sent_s + interval_s - self._loop.time())
            sent_s, backoff = self._loop.time(), self._etcd.backoff()
            while not await self._renew(interval_s / 2):
                await backoff.sleep()

    async def _renew(self, timeout_s: float) -> bool:
        """Send one keep-alive, and return whether a response arrived."""
        sent_s = self._loop.time()
        try:
            async with asyncio.timeout(timeout_s):
                response = await self._etcd.keep_alive(self.lease)
        except EtcdClientError:
            return False
        except TimeoutError:
            if self._loop.time() > sent_s + 1.5 * timeout_s:
                return False  # The timeout itself is late, so this process has stalled and the member is not at fault.
            # A short TTL leaves no time for probes. A member that is only slow gets a second chance.
            self._etcd.leave_member("a keep-alive timed out", inf if self.remaining_s < timeout_s * 2 else sent_s)
            return False
        if not self.is_live:
            # The process was paused past the expiry. Callers may already have seen the session as ended, so it must not
            # come back to life.
            self._check_expiry()
        elif response.TTL > 0:
            self._expires_at_s = sent_s + response.TTL * (1 - CLOCK_MARGIN)
            self._stalled_s = min(self._stalled_s, max(self._loop.time() - self._renewal_due_s, 0.0))
        else:
            self._end("the server has ended it")
        return True

    async def _watch_for_end(self) -> None:
        """End the session as soon as the server deletes its keys."""
        with suppress(SessionEnded):
            revision = await self._write_first_key()
            while not await wait_for_deletions(self._etcd, self._prefix, prefix_range_end(self._prefix), revision):
                revision = await self._resynchronize()
        self._end("the server has ended it")

    async def _resynchronize(self) -> int:
        """Compare the session with the cluster after a gap in its watch, and return the revision that was read.

        Raises:
            SessionEnded: The lease was revoked, or a restore from a backup undid a write of this session.
        """
        expected_versions = self.exactly_once.versions()
        read_slots = RangeRequest(key=self._prefix, range_end=prefix_range_end(self._prefix))
        response = await read_with_retries(self._etcd, read_slots)
        if not response.kvs:
            raise SessionEnded("the server has ended the session")
        actual_versions = {item.key: item.version for item in response.kvs}
        if any(actual_versions.get(key, 0) < version for key, version in expected_versions.items()):
            # Revoking the lease also frees the locks and jobs that the backup shows as held by this session.
            await self.close("the cluster has lost writes of this session")
            raise SessionEnded(self.end_reason)
        await self._delete_stale_claims()
        return response.header.revision

    async def _delete_stale_claims(self) -> None:
        """Delete released claims that a restore brought back.  They would block their lock while the lease lives."""
        backoff = self._etcd.backoff()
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
                await backoff.sleep()

    async def _write_first_key(self) -> int:
        """Write a first slot key, so that the session has a key to watch, and return the revision."""
        while True:
            try:
                return (await self.exactly_once.commit()).revision
            except NotExecuted:
                # Retry, because disk space may become available later.
                await asyncio.sleep(self.ttl_s / RENEWALS_PER_TTL)


async def open_session(etcd: EtcdClient, ttl_s: float, owner: bytes, timeout_s: float) -> Session:
    """Obtain a lease and start a session on it.

    Args:
        etcd: The client that renews the lease.
        ttl_s: The requested TTL, which is rounded to whole seconds. The server may grant a longer one.
        owner: Stored in the session's keys, so that operators can identify the client.
        timeout_s: How long to retry transient errors.

    Raises:
        ValueError: `ttl_s` is not a positive, finite number.
        Refused: The cluster was unavailable or rejected the request.
    """
    rounded_ttl_s = _round_ttl(ttl_s)
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    backoff = etcd.backoff()
    while True:
        sent_s = loop.time()
        try:
            user = await etcd.current_user(deadline_s)
            grant = await etcd.send_repeatable(etcd.lease_grant, LeaseGrantRequest(TTL=rounded_ttl_s), deadline_s)
        except EtcdClientError as error:
            # Another member may have a leader. If a lease was granted but the response was lost, that lease simply
            # expires.
            if not error.is_transient or not etcd.connections or loop.time() >= deadline_s:
                if error.is_transient and isinstance(error, OutcomeUnknown):
                    raise Unavailable(str(error), error.error) from error
                raise
            await backoff.sleep(deadline_s)
        else:
            return Session(etcd, grant.ID, grant.TTL, sent_s + grant.TTL * (1 - CLOCK_MARGIN), owner, user)


def _round_ttl(ttl_s: float) -> int:
    """Round a TTL to whole seconds, as leases require. Raises `ValueError` unless it is positive and finite."""
    if not isinstance(ttl_s, int | float) or not 0 < ttl_s < inf:
        raise ValueError(f"ttl={ttl_s!r}: expected a number of seconds, more than 0")
    return max(1, round(ttl_s))


class SessionPool:
    """A client's auto-renewed etcd leases: a shared one per TTL for recipes, and a dedicated one per user lease."""

    def __init__(self, etcd: EtcdClient, owner: bytes, timeout_s: float) -> None:
        self._etcd = etcd
        self._owner = owner
        self._timeout_s = timeout_s
        self._shared: dict[int, asyncio.Task[Session]] = {}
        self._sessions: dict[Session, None] = {}
        self._is_closed = False

    async def get_shared(self, ttl_s: float) -> Session:
        """Return the shared session for this TTL, opening a new one if there is no live one."""
        rounded_ttl_s = _round_ttl(ttl_s)  # rounding keeps computed TTLs from creating many sessions
        task = self._shared.get(rounded_ttl_s)
        if task is None or (task.done() and (task.cancelled() or task.exception() or not task.result().is_live)):
            task = self._shared[rounded_ttl_s] = asyncio.ensure_future(self.open(rounded_ttl_s))
            # Retrieve the exception to avoid asyncio's warning, because all waiters may have been cancelled.
            task.add_done_callback(lambda finished_task: finished_task.cancelled() or finished_task.exception())
        if not task.done():
            await asyncio.wait([task])  # `shield` would log a failure that follows a cancellation.
        return task.result()

    async def open(self, ttl_s: float) -> Session:
        """Open a dedicated session for the caller."""
        if not self._is_closed:
            session = await open_session(self._etcd, ttl_s, self._owner, self._timeout_s)
            self._sessions[session] = None
            session.on_end(lambda: self._sessions.pop(session, None))
            if not self._is_closed:
                return session
            await session.close()
        raise EtcdClientClosed("the client is closed")

    async def close(self) -> None:
        """Close all sessions and reject new ones.

        Otherwise, lock waiters would rejoin their queues with a new session.
        """
        self._is_closed = True
        opening = [task for task in self._shared.values() if not task.done()]
        if opening and self._etcd.is_connected:
            await asyncio.wait(opening)
        await asyncio.gather(*(session.close() for session in self._sessions))
