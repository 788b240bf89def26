"""Decides what counts against the etcd service's storage quota, and which writes a full quota still admits.

History gives way to live data, so with automatic compaction only live data reaches the quota. New keys and large
values are then rejected, small writes may use the headroom, and deletions and compactions are always admitted.
"""

from __future__ import annotations

from math import inf
from types import MappingProxyType
from typing import Final

from quorate.services.common.quota import SMALL_WRITE_BYTES, StorageQuota, hard_limit_of
from quorate.services.etcd.store.growth import GrowthKind
from quorate.services.etcd.store.store import EtcdStore

COMPACTION_RATIO: Final = 0.75
"""Above this share of the quota, history is compacted by size. It is below the alert for a nearly full quota."""
MAX_IN_FLIGHT_BYTES: Final = 8 << 20
"""An allowance for the writes that the nodes have admitted but not applied yet."""
MAX_ADDED_ENTRIES: Final = 1000
"""How many leases and leased keys may be added while the data is far above the quota. This is enough for workers."""
HEADROOM_SHARES: Final = MappingProxyType(
    {GrowthKind.LARGER_VALUES: 1 / 8, GrowthKind.LEASED: 7 / 8, GrowthKind.REPLACEMENT: 1.0}
)
"""How far each kind of small write may fill the headroom. The errors of failed jobs thus leave room for sessions and
locks, which leave room for taking and finishing jobs. The first two shares are far apart, because tiny jobs that wait
for a retry can fill 70% of the headroom with their attempt counts and due times alone.
"""


class QuotaPolicy:
    """Measures the etcd store's usage of its quota on one node, and admits writes into the headroom."""

    def __init__(self, store: EtcdStore, quota: StorageQuota, *, has_auto_compaction: bool) -> None:
        self._store = store
        self._quota = quota
        self._has_auto_compaction = has_auto_compaction
        self._live_bytes = store.live_bytes
        self._filled_bytes = store.live_bytes
        """The smallest size of the live data since the last large write. It exceeds the quota if that has
        been lowered, or if writes that were admitted below the quota ended above it. The headroom then starts at
        this size and is proportional to it, because the space needed to drain a queue depends on its backlog.
        """
        self._filled_entry_count = store.entry_count
        self._settled_limit_bytes = inf
        """The quota under which this node last applied a write of its own. After a start or a lowered quota, the
        writes until then may have been admitted under a larger one, so they do not use up the headroom.
        """

    @property
    def _is_quota_new(self) -> bool:
        return self._quota.limit_bytes < self._settled_limit_bytes

    def used_bytes(self) -> int:
        """Return the usage, which omits the history that automatic compaction manages near the quota."""
        size_bytes, limit_bytes = self._store.size_bytes, self._quota.limit_bytes
        if size_bytes <= COMPACTION_RATIO * limit_bytes or not self._has_auto_compaction:
            return size_bytes
        # More history than this remains only if the leader does not compact, as when its settings differ.
        max_history_bytes = limit_bytes // 8 + MAX_IN_FLIGHT_BYTES
        return max(self._store.live_bytes, int(COMPACTION_RATIO * limit_bytes), size_bytes - max_history_bytes)

    def on_applied(self, command_count: int, *, has_own_writes: bool = True) -> None:
        """Note whether the commands included a large write. Call this with 0 after a snapshot was installed."""
        live_bytes = self._store.live_bytes
        has_large_write = live_bytes - self._live_bytes > command_count * SMALL_WRITE_BYTES
        if live_bytes < self._filled_bytes or has_large_write or self._is_quota_new:
            self._filled_bytes, self._filled_entry_count = live_bytes, self._store.entry_count
        if command_count and has_own_writes:
            self._settled_limit_bytes = self._quota.limit_bytes
        self._live_bytes = live_bytes

    def admits_when_full(self, command: bytes) -> bool:
        """Return whether a validated command may be proposed although the quota is reached.

        Raises:
            EtcdRequestError: The command's user lacks a permission, or its token is outdated.
        """
        if self._store.is_cleanup(command):
            return True
        growth = self._store.estimate_growth(command)
        if growth.kind not in HEADROOM_SHARES or growth.size_bytes > SMALL_WRITE_BYTES:
            return False
        start_bytes = max(self._live_bytes if self._is_quota_new else self._filled_bytes, self._quota.limit_bytes)
        if start_bytes > self._quota.limit_bytes + MAX_IN_FLIGHT_BYTES and growth.kind is not GrowthKind.REPLACEMENT:
            # Each restart starts a new headroom, so the data would grow exponentially if these writes could fill it.
            added_count = 0 if self._is_quota_new else self._store.entry_count - self._filled_entry_count
            if growth.kind is GrowthKind.LARGER_VALUES or added_count >= MAX_ADDED_ENTRIES:
                return False
        headroom_bytes = hard_limit_of(start_bytes) - start_bytes
        return self.used_bytes() < start_bytes + HEADROOM_SHARES[growth.kind] * headroom_bytes
