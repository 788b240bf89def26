"""Proposes `Sweep` commands on the leader, which delete expired request results and correct the store's clock.

It also keeps the store's fence of retired schemas, required indexes and access rules up to date.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from quorate.services.api import Group, RejectReason
from quorate.services.common.schema_registry import SchemaFence
from quorate.services.objects.execution.quota import Quota, row_bytes
from quorate.services.objects.store.commands import SetFence, Sweep, key_timestamp_ms, time_prefix
from quorate.services.objects.store.state import (
    RESULT_RETENTION_MS,
    STRICT_CLOCK_SKEW_MS,
    SWEEP_BATCH_SIZE,
    ApplyResult,
)
from quorate.services.objects.store.store import ObjectsStore

MAX_AHEAD_MS: Final = RESULT_RETENTION_MS // 2
"""The store's time is set back when it is further ahead of the leader's clock than this."""
MAX_BEHIND_MS: Final = STRICT_CLOCK_SKEW_MS // 2
"""While log timestamps do not advance, the store's time is set forward when it lags by more than this."""
MIN_RETENTION_MS: Final = 10_000
"""Results with timestamped ids are kept for only this long while they take space that objects may need."""
NEAR_QUOTA_RETENTION_MS: Final = 500
"""Replaces `MIN_RETENTION_MS` near the quota. A client retries a write that the quota rejects for longer than this."""


class Sweeper:
    """Proposes `Sweep` commands on the leader, which expire cached results and correct the objects store's clock."""

    def __init__(
        self,
        store: ObjectsStore,
        group: Group,
        quota: Quota,
        is_leader: Callable[[], bool],
        retention_ms: int,
        schema_fence: Callable[[], SchemaFence],
    ) -> None:
        """`retention_ms` is how long the results of requests with opaque idempotency keys are kept."""
        self._store: Final = store
        self._group: Final = group
        self._quota: Final = quota
        self._is_leader: Final = is_leader
        self._retention_ms: Final = retention_ms
        self._schema_fence: Final = schema_fence
        self._is_in_flight = False

    def tick(self) -> None:
        """Propose a `Sweep` if the store has cleanup to do or its time needs to be corrected."""
        if self._is_in_flight or not self._is_leader():
            return
        store, wall_ms = self._store, self._group.wall_ms()
        if (fence := self._schema_fence()).must_replace(store.fence):
            self._is_in_flight = True
            self._group.submit([msgspec.msgpack.encode(SetFence(fence))], [self])
            return
        ahead_ms = store.time_ms - store.results.evicted.next_free_ms(wall_ms)
        sets_time = ahead_ms > MAX_AHEAD_MS or (store.log_time_ms > wall_ms and ahead_ms < -MAX_BEHIND_MS)
        expire_before_ms = wall_ms - self._retention_ms
        horizon_ms = self._early_horizon_ms(wall_ms)
        if sets_time or horizon_ms or store.needs_sweep(expire_before_ms):
            self._is_in_flight = True
            self._group.submit(
                [msgspec.msgpack.encode(Sweep(expire_before_ms, wall_ms if sets_time else None, horizon_ms))], [self]
            )

    def _early_horizon_ms(self, wall_ms: int) -> int:
        """Return a horizon that evicts the oldest results until the others fit in their allowance, or else 0."""
        excess_bytes = self._quota.excess_result_bytes()
        if not excess_bytes:
            return 0
        retention_ms = MIN_RETENTION_MS if self._quota.is_half_used() else RESULT_RETENTION_MS
        if self._quota.is_nearly_exhausted():
            retention_ms = NEAR_QUOTA_RETENTION_MS
        rows, horizon_ms = self._store.results.rows, 0
        for key in rows.keys(b"", time_prefix(wall_ms - retention_ms), SWEEP_BATCH_SIZE):
            horizon_ms = key_timestamp_ms(key) + 1
            excess_bytes -= row_bytes(rows, key)
            if excess_bytes <= 0:
                break
        return horizon_ms

    # --- commits.Waiter --------------------------------------------------------------------------------

    def on_applied(self, result: ApplyResult) -> None:
        self._is_in_flight = False

    def on_rejected(self, reason: RejectReason) -> None:
        self._is_in_flight = False

    def on_outcome_unknown(self) -> None:
        self._is_in_flight = False
