"""Proposes the store's periodic maintenance command while this node is the leader."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from quorate.services.api import Group, Refused
from quorate.services.objects.store.commands import SWEEP_FORMAT, Sweep
from quorate.services.objects.store.store import FAST_MS, KEPT_MS, Result, Store

MAX_AHEAD_MS: Final = KEPT_MS // 2
"""The store's time is set back when it is further ahead of the leader's clock than this."""
MAX_BEHIND_MS: Final = FAST_MS // 2
"""While log timestamps do not advance, the store's time is set forward when it lags by more than this."""


class Sweeper:
    """Keeps at most one `Sweep` in flight, and proposes none while the store has no maintenance to do."""

    def __init__(self, store: Store, group: Group, is_leader: Callable[[], bool], retention_ms: int) -> None:
        """`retention_ms` is how long the results of requests with opaque idempotency keys are kept."""
        self._store: Final = store
        self._group: Final = group
        self._is_leader: Final = is_leader
        self._retention_ms: Final = retention_ms
        self._is_in_flight = False

    def tick(self) -> None:
        if self._is_in_flight or not self._is_leader() or self._group.format() < SWEEP_FORMAT:
            return
        store, wall_ms = self._store, self._group.wall_ms()
        ahead_ms = store.time_ms - store.next_free_ms(wall_ms)
        sets_time = ahead_ms > MAX_AHEAD_MS or (store.log_time_ms > wall_ms and ahead_ms < -MAX_BEHIND_MS)
        expired_ms = wall_ms - self._retention_ms
        if sets_time or store.needs_sweep(expired_ms):
            self._is_in_flight = True
            self._group.submit([msgspec.msgpack.encode(Sweep(expired_ms, wall_ms if sets_time else None))], [self])

    # --- submissions.Waiter ------------------------------------------------------------------

    def applied(self, result: Result) -> None:
        self._is_in_flight = False

    def refused(self, why: Refused) -> None:
        self._is_in_flight = False

    def lost(self) -> None:
        self._is_in_flight = False
