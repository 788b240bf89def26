"""How often something may happen: so many times in so many seconds, for all clients together.

    if not client.limiter(f"login:{user}", limit=5, per=60).hit():
        raise TooManyRequests

Promises:
- Never more than `limit` hits in any `per` seconds, however many clients ask at once and although answers get lost.
  A hit is forgotten up to five percent late.
- A refusal that a client can tell from what it saw in the last two seconds costs the cluster nothing.  So an attack
  does not reach it, and whoever deletes the key sets the name free.
- Each name and window has its own count in one small key, `quorate/limits/NAME/PER`, which expires when it is unused.
  So "5 per second" and "100 per hour" can use the same name.  Limiters that differ only in `limit` share a count.

**Clocks.**  Clients tell the age of a hit by their wall clocks, which should agree to a small part of `per`.  One that
is ahead forgets hits too early, by as much as it is ahead, and its own hits count longer for the others.  One that is
behind refuses too long.  However wrong a clock is, `2 * per` seconds without an accepted hit make a name free again.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, inf
from typing import Final

from quorate.client.concurrency.sync_wrapper import Face, waits
from quorate.client.recipes.wait_queue import line_of
from quorate.client.shared.cas_loop import Cell
from quorate.client.shared.context import SESSION_TTL_S, Core
from quorate.client.shared.exactly_once import Commit, SessionEnded
from quorate.errors import OutcomeUnknown
from quorate.wire.etcd.messages import Compare, LeaseGrantRequest, PutRequest, RequestOp

SLICES: Final = 20
"""Hits are counted by slices of `per`, and forgotten by slices."""
LEASE_RESERVE_S: Final = 5
BELIEF_S: Final = 2.0
"""So long a client refuses without asking the cluster: somebody may have deleted the key meanwhile."""


@dataclass(frozen=True, slots=True)
class RateLimitResult:
    """True where it was accepted."""

    accepted: bool
    remaining: int
    """How many more would be accepted now."""
    retry_after: float
    """Seconds until the next one can be accepted; 0 where that is now."""

    def __bool__(self) -> bool:
        return self.accepted


class _Expiry:
    """Leases that nobody keeps alive.  All keys that a client writes within `per` seconds share one."""

    def __init__(self, core: Core, per: bytes) -> None:
        self._core = core
        self._per_s = int(per)
        self._lease = 0
        self._use_until_s = 0.0

    async def lease(self) -> int:
        """It lasts for `per` seconds at least."""
        now_s = asyncio.get_running_loop().time()
        if not self._lease or now_s >= self._use_until_s:
            request = LeaseGrantRequest(TTL=2 * self._per_s + LEASE_RESERVE_S)
            self._lease = (await self._core.etcd.lease_grant(request)).ID
            self._use_until_s = now_s + self._per_s
        return self._lease

    def forget(self) -> None:
        self._lease = 0


class _Hits(Cell):
    """It disappears when it was not written for a while."""

    per_s = 1
    """For so long at least it must stay."""

    async def commit(self, puts: Sequence[PutRequest], condition: Compare, otherwise: RequestOp) -> Commit:
        expiry = self.core.shared(_Expiry, b"%d" % self.per_s)
        until_s = asyncio.get_running_loop().time() + self.core.settings.timeout_s
        while True:
            session = await self.core.sessions.live(SESSION_TTL_S)
            lease = await expiry.lease()
            changes = [RequestOp(request_put=put.replaced(lease=lease)) for put in puts]
            try:
                return await session.once.commit(changes, [condition], [otherwise], until_s)
            except SessionEnded as error:
                # It may also be the other lease that the server does not know.
                expiry.forget()
                if isinstance(error.__cause__, OutcomeUnknown):
                    raise error.__cause__ from None


class AsyncLimiter:
    """Made by `client.limiter`."""

    def __init__(self, core: Core, name: str, limit: int, per: float) -> None:
        if limit < 1 or not 0 < per < inf:
            raise ValueError(f"limiter {name!r}: expected a limit of at least 1, and more than 0 seconds")
        self._core = core
        self._key = line_of("limits", name) + repr(float(per)).removesuffix(".0").encode()
        self._limit = limit
        self._per_s = per

    async def hit(self) -> RateLimitResult:
        """Count one more, unless that is too many.  Raises Refused, OutcomeUnknown."""
        hits = self._core.shared(_Hits, self._key)
        hits.per_s = ceil(self._per_s)
        _, seen = self._count(hits.value)
        # What others did since can only have made it more.  But a hit from the future may have disappeared.
        is_fresh = asyncio.get_running_loop().time() < hits.seen_s + BELIEF_S
        is_certain = not seen and is_fresh and seen.retry_after <= self._per_s * (1 + 1 / SLICES)
        return seen if is_certain else await hits.change(self._count)

    def _count(self, value: bytes) -> tuple[bytes, RateLimitResult]:
        """The value is a list of [end of a slice in seconds since 1970, hits in it], oldest first."""
        now_s = self._core.settings.wall_clock()
        slices = [(end_s, hits) for end_s, hits in json.loads(value or b"[]") if end_s + self._per_s > now_s]
        left = self._limit - sum(hits for _, hits in slices)
        if left <= 0:
            return value, RateLimitResult(False, 0, self._wait_s(slices, left) - now_s)
        length_s = self._per_s / SLICES
        end_s = ceil(now_s / length_s) * length_s
        if slices and slices[-1][0] >= end_s:
            slices[-1] = (slices[-1][0], slices[-1][1] + 1)
        else:
            slices.append((end_s, 1))
        retry_after_s = 0.0 if left > 1 else slices[0][0] + self._per_s - now_s
        return json.dumps(slices, separators=(",", ":")).encode(), RateLimitResult(True, left - 1, retry_after_s)

    def _wait_s(self, slices: Sequence[tuple[float, int]], left: int) -> float:
        """When enough old hits are forgotten for one more, in seconds since 1970."""
        for end_s, hits in slices:
            left += hits
            if left > 0:
                return end_s + self._per_s
        raise AssertionError("a limit is at least 1")


class Limiter(Face[AsyncLimiter]):
    """Made by `client.limiter`."""

    hit = waits(AsyncLimiter.hit)
