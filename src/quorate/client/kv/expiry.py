"""Keys that expire at a fixed time, through etcd leases that no client renews or revokes.

The keys therefore outlive the client that wrote them. A lease stays in the cluster until it expires, even if its keys
were overwritten, so a lease for every write would let one frequently written key with a long TTL fill the store.
Instead, a client's writes with the same TTL share a lease for a short time, by which the lease is made longer. A key
can thus expire late, but not early.

Before the client reuses a lease, it reads the lease's remaining time from the server. Its own clock misses the time for
which its machine was suspended, and the time that `Server.advance_time` skipped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from math import ceil
from typing import Final

from quorate.client.shared.batcher import Batcher
from quorate.client.shared.context import SESSION_TTL_S, ClientContext
from quorate.client.shared.exactly_once import CommitResult, SessionEnded
from quorate.common.duration import Duration, to_seconds
from quorate.errors import OutcomeUnknown, Unavailable
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd.etcd_pb2 import Compare, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RequestOp

MAX_TTL_S: Final = 8_000_000_000
"""Leaves room for the sharing time below etcd's limit of 9,000,000,000 seconds."""
MAX_SHARING_S: Final = 60
MAX_WRITES_PER_LEASE: Final = 1000
"""The server deletes all keys of a lease in one step, which must stay short."""


def whole_seconds(name: str, duration: Duration) -> int:
    """Round the argument `name` up to whole seconds, as leases require. Raises `ValueError` unless it is positive."""
    seconds = to_seconds(duration)
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds <= MAX_TTL_S:
        raise ValueError(f"{name}={duration!r}: expected seconds or a timedelta, more than 0 and at most {MAX_TTL_S} s")
    return ceil(seconds)


class ExpiryLeases:
    """Provides the leases for one client's keys with the same TTL. Get it from `expiry_leases`."""

    def __init__(self, context: ClientContext, arguments: bytes) -> None:
        self._etcd = context.etcd
        self._ttl_s, self._sharing_s, self._trusts_clock = map(int, arguments.split())
        self._batcher: Batcher[int, int] = Batcher(
            context, self._get_for_batch, MAX_WRITES_PER_LEASE, weight=lambda writes: writes
        )
        self._lease = 0
        self._use_until_s = 0.0
        self._writes_left = 0

    async def get_lease(self, writes: int = 1) -> int:
        """Return a lease that lasts for at least the TTL, counted from the start of this call. Raises `Refused`."""
        return await self._batcher.submit(writes)

    async def _get_for_batch(self, write_counts: Sequence[int]) -> list[int]:
        now_s, writes = asyncio.get_running_loop().time(), sum(write_counts)
        if self._writes_left < writes or now_s >= self._use_until_s or not await self._has_time_left():
            # A grant is as safe to resend as a read, because an unused lease simply expires.
            grant = await self._etcd.read(self._etcd.lease_grant, LeaseGrantRequest(TTL=self._ttl_s + self._sharing_s))
            self._lease, self._use_until_s, self._writes_left = grant.ID, now_s + self._sharing_s, MAX_WRITES_PER_LEASE
        self._writes_left -= writes
        return [self._lease] * len(write_counts)

    async def _has_time_left(self) -> bool:
        if self._trusts_clock:
            return True
        response = await self._etcd.read(self._etcd.lease_time_to_live, LeaseTimeToLiveRequest(ID=self._lease))
        return self._ttl_s <= response.TTL

    def invalidate(self) -> None:
        """Stop using the current lease, because it may have ended."""
        self._writes_left = 0


def expiry_leases(
    context: ClientContext, ttl_s: int, sharing_s: int | None = None, *, trust_clock: bool = False
) -> ExpiryLeases:
    """Return the leases for keys that expire after `ttl_s`, and at most `sharing_s` later (by default 5% of it).

    With `trust_clock`, a lease is reused without reading its remaining time, which saves a round trip.
    """
    if sharing_s is None:
        sharing_s = min(ttl_s // 20, MAX_SHARING_S)
    return context.get_shared(ExpiryLeases, b"%d %d %d" % (ttl_s, sharing_s, trust_clock))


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
