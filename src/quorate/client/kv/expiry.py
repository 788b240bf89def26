"""Keys that expire at a fixed time, through etcd leases that no client renews or revokes.

The keys therefore outlive the client that wrote them. A lease stays in the cluster until it expires, even if its keys
were overwritten, so a lease for every write would let one frequently written key with a long TTL fill the store.
Instead, a client's writes with the same TTL share a lease for a short time, by which the lease is made longer. A key
can thus expire late, but not early.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from datetime import timedelta
from math import ceil
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

from quorate.client.shared.context import SESSION_TTL_S, ClientContext
from quorate.client.shared.exactly_once import CommitResult, SessionEnded
from quorate.errors import OutcomeUnknown, Unavailable
from quorate.wire.etcd import copying
from quorate.wire.etcd.etcd_pb2 import Compare, LeaseGrantRequest, PutRequest, RequestOp

Duration: TypeAlias = float | timedelta
"""A number of seconds, or a `timedelta`."""

MAX_TTL_S: Final = 8_000_000_000
"""Leaves room for the sharing time below etcd's limit of 9,000,000,000 seconds."""
MAX_SHARING_S: Final = 60
MAX_WRITES_PER_LEASE: Final = 1000
"""The server deletes all keys of a lease in one step, which must stay short."""
_BY_LEASE: Final[WeakValueDictionary[int, ExpiryLeases]] = WeakValueDictionary()
"""The leases that this process currently shares between writes, for `stop_sharing` only."""


def stop_sharing(leases: Iterable[int]) -> None:
    """Make this process's clients use new leases instead of these, which `Server.advance_time` has shortened."""
    for lease in leases:
        if (source := _BY_LEASE.get(lease)) is not None:
            source.invalidate()


def whole_seconds(name: str, duration: Duration) -> int:
    """Round the argument `name` up to whole seconds, as leases require. Raises `ValueError` unless it is positive."""
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds <= MAX_TTL_S:
        raise ValueError(f"{name}={duration!r}: expected seconds or a timedelta, more than 0 and at most {MAX_TTL_S} s")
    return ceil(seconds)


class ExpiryLeases:
    """Provides the leases for one client's keys with the same TTL. Get it from `expiry_leases`."""

    def __init__(self, context: ClientContext, durations: bytes) -> None:
        self._context = context
        self._ttl_s, self._sharing_s = map(int, durations.split())
        self._lease = 0
        self._use_until_s = 0.0
        self._writes_left = 0

    async def get_lease(self, writes: int = 1) -> int:
        """Return a lease that lasts for at least the TTL, counted from the start of this call. Raises `Refused`."""
        now_s = asyncio.get_running_loop().time()
        if self._writes_left < writes or now_s >= self._use_until_s:
            # A grant is as safe to resend as a read, because an unused lease simply expires.
            etcd = self._context.etcd
            grant = await etcd.read(etcd.lease_grant, LeaseGrantRequest(TTL=self._ttl_s + self._sharing_s))
            _BY_LEASE.pop(self._lease, None)
            _BY_LEASE[grant.ID] = self
            self._lease, self._use_until_s, self._writes_left = grant.ID, now_s + self._sharing_s, MAX_WRITES_PER_LEASE
        self._writes_left -= writes
        return self._lease

    def invalidate(self) -> None:
        """Stop using the current lease, because it has ended or was shortened."""
        self._writes_left = 0


def expiry_leases(context: ClientContext, ttl_s: int, sharing_s: int | None = None) -> ExpiryLeases:
    """Return the leases for keys that expire after `ttl_s`, and at most `sharing_s` later (by default 5% of it)."""
    if sharing_s is None:
        sharing_s = min(ttl_s // 20, MAX_SHARING_S)
    return context.get_shared(ExpiryLeases, b"%d %d" % (ttl_s, sharing_s))


async def commit_expiring(
    context: ClientContext,
    puts: Sequence[tuple[PutRequest, ExpiryLeases | None]],
    conditions: Sequence[Compare],
    on_failure: Sequence[RequestOp],
) -> CommitResult:
    """Commit puts exactly once, like `ClientContext.commit`. Those that are paired with `ExpiryLeases` expire.

    Raises:
        Refused: The transaction was not applied.
        OutcomeUnknown: The transaction may have been applied.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + context.settings.timeout_s
    sources = [source for _, source in puts if source is not None]
    while True:
        session = await context.sessions.get_shared(SESSION_TTL_S)
        leases = {source: await source.get_lease(sources.count(source)) for source in dict.fromkeys(sources)}
        changes = [
            RequestOp(request_put=put if source is None else copying.replace(put, lease=leases[source]))
            for put, source in puts
        ]
        try:
            return await session.exactly_once.commit(changes, conditions, on_failure, deadline_s)
        except SessionEnded as error:
            # The missing lease may be an expiry lease instead of the session's.
            for source in leases:
                source.invalidate()
            if isinstance(error.__cause__, OutcomeUnknown):
                raise error.__cause__ from None
            if loop.time() >= deadline_s:
                raise Unavailable("nothing was written: the leases expired before the cluster responded") from error
