"""A distributed sliding-window rate limiter, whose limit applies to all clients together.

Guarantees:

- At most `limit` hits are accepted in any `per` seconds, even with concurrent clients and lost responses. A hit may be
  counted for up to five percent longer than `per`.
- If a state that the client saw in the last two seconds already implies a rejection, the client rejects the hit
  locally. An attack therefore does not reach the cluster, and deleting the key still resets the limit within two
  seconds.
- Clients take turns on a busy limiter, and a hit ends after about the client's timeout.
- Each combination of name and window has its own count in one small key, `quorate/limits/NAME/PER`, which expires when
  it is unused. So "5 per second" and "100 per hour" can use the same name. Limiters that differ only in `limit` share a
  count.

**Clocks.** Clients compute the age of a hit from their wall clocks. A client that finds a hit in its own future treats
it as new, and counts time from it onwards, so a wrong clock blocks no client for longer than `per`. A client whose
clock is ahead of the stored hits expires them early by that amount. Regardless of clock errors, the key's lease resets
the count after about `2 * per` seconds without an accepted hit.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from math import ceil, inf
from typing import Final

from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking
from quorate.client.kv.expiry import ExpiryLeases, expiry_leases
from quorate.client.recipes.wait_queue import recipe_prefix
from quorate.client.shared.cas_loop import CasLoop
from quorate.client.shared.context import ClientContext
from quorate.net.wire.etcd.etcd_pb2 import ResponseOp

LIMITERS_PREFIX: Final = b"quorate/limits/"
BUCKETS_PER_WINDOW: Final = 20
"""The window is divided into this many buckets. The hits in one bucket expire together."""
LEASE_MARGIN_S: Final = 5
CACHE_TTL_S: Final = 2.0
"""How long a client rejects hits from its cached state. It is limited because the key may have been deleted."""


@dataclass(frozen=True, slots=True)
class RateLimitResult:
    """The result of a hit on a rate limiter. It is truthy if the hit was accepted.

    Attributes:
        accepted: Whether the hit was within the limit.
    """

    accepted: bool
    remaining: int
    """How many more hits would be accepted now."""
    retry_after: float
    """Seconds until the next hit can be accepted, or 0 if that is possible now."""

    def __bool__(self) -> bool:
        return self.accepted


class _HitCounts(CasLoop):
    """Updates a rate limiter's hit counts by compare-and-swap, in a key that expires when it is no longer written."""

    window_s = 1
    """The minimum time for which the key must survive after a write."""

    clock_offset_s = 0.0
    """How far the timestamps in the key are known to be ahead of this client's wall clock."""

    def _remember(self, read: ResponseOp) -> None:
        previous = self.value
        super()._remember(read)
        if self.value != previous:
            self.clock_offset_s = 0.0  # The writer may use a smaller offset, and its hits would then expire early.

    def _leases(self) -> ExpiryLeases:
        # Another round trip before each compare-and-swap would cause more conflicts.
        return expiry_leases(self.context, self.window_s + LEASE_MARGIN_S, sharing_s=self.window_s, trust_clock=True)

    async def get_lease(self) -> int:
        return await self._leases().get_lease()

    def on_lease_missing(self) -> None:
        self._leases().invalidate()


class AsyncLimiter:
    """A sliding-window rate limiter that is shared by all clients of a cluster, for asyncio code.

    Create it with `AsyncClient.limiter`. See `quorate.client.recipes.rate_limiter` for the guarantees.

    Example:
        ```python
        if not await client.limiter(f"login:{user}", limit=5, per=60).hit():
            raise TooManyRequests
        ```
    """

    def __init__(self, context: ClientContext, name: str, limit: int, per: float) -> None:
        if limit < 1 or not 0 < per < inf:
            raise ValueError(f"limiter {name!r}: expected a limit of at least 1, and more than 0 seconds")
        self._context = context
        self._key = recipe_prefix("limits", name) + repr(float(per)).removesuffix(".0").encode()
        self._limit = limit
        self._window_s = per

    async def hit(self) -> RateLimitResult:
        """Record one hit if the limit allows it. A rejected hit is not counted.

        Returns:
            A result that is truthy if the hit was accepted.

        Raises:
            Refused: The hit could not be processed within the client's timeout, so it was not counted.
            OutcomeUnknown: No response arrived in time, so the hit may have been counted.
        """
        hits = self._context.get_shared(_HitCounts, self._key)
        hits.window_s = ceil(self._window_s)
        record_hit = partial(self._record_hit, hits)
        _, cached_result = record_hit(hits.value)
        # Other clients can only have added hits, so a cached rejection is still valid.
        is_fresh = asyncio.get_running_loop().time() < hits.refreshed_at_s + CACHE_TTL_S
        return cached_result if is_fresh and not cached_result else await hits.apply(record_hit)

    def _record_hit(self, counts: _HitCounts, value: bytes) -> tuple[bytes, RateLimitResult]:
        """Return the new stored value and the result of one hit.

        The value is a JSON list of `[bucket end in Unix seconds, hits]` pairs, oldest first.
        """
        wall_s, bucket_s = self._context.settings.wall_clock(), self._window_s / BUCKETS_PER_WINDOW
        stored = json.loads(value or b"[]")
        # Rewriting future timestamps instead would let a client with a slow clock expire the hits of all others.
        ahead_s = stored[-1][0] - bucket_s - wall_s if stored else 0.0
        counts.clock_offset_s = max(counts.clock_offset_s, ahead_s) if ahead_s > 0 else 0.0
        now_s = wall_s + counts.clock_offset_s
        buckets = [(end_s, hits) for end_s, hits in stored if end_s + self._window_s > now_s]
        remaining = self._limit - sum(hits for _, hits in buckets)
        if remaining <= 0:
            return value, RateLimitResult(False, 0, self._next_allowed_s(buckets, remaining) - now_s)
        end_s = ceil(now_s / bucket_s) * bucket_s
        if buckets and buckets[-1][0] >= end_s:
            buckets[-1] = (buckets[-1][0], buckets[-1][1] + 1)
        else:
            buckets.append((end_s, 1))
        retry_after_s = 0.0 if remaining > 1 else buckets[0][0] + self._window_s - now_s
        return json.dumps(buckets, separators=(",", ":")).encode(), RateLimitResult(True, remaining - 1, retry_after_s)

    def _next_allowed_s(self, buckets: Sequence[tuple[float, int]], remaining: int) -> float:
        """Return the Unix time at which enough hits have expired to accept another one."""
        for end_s, hits in buckets:
            remaining += hits
            if remaining > 0:
                return end_s + self._window_s
        raise AssertionError("a limit is at least 1")


class Limiter(SyncWrapper[AsyncLimiter]):
    """A sliding-window rate limiter that is shared by all clients of a cluster, for blocking code.

    Create it with `Client.limiter`. See `quorate.client.recipes.rate_limiter` for the guarantees.

    Example:
        ```python
        if not client.limiter(f"login:{user}", limit=5, per=60).hit():
            raise TooManyRequests
        ```
    """

    hit = blocking(AsyncLimiter.hit, is_write=True)
