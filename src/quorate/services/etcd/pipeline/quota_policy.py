"""Decides what counts against the etcd service's storage quota, and which writes a full quota still admits.

History gives way to live data, so with automatic compaction only live data reaches the quota. New keys and large
values are then rejected, small writes may use the headroom, and deletions and compactions are always admitted.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

from quorate.services.common.quota import SMALL_WRITE_BYTES, StorageQuota
from quorate.services.etcd.store.growth import GrowthKind
from quorate.services.etcd.store.store import EtcdStore

COMPACTION_RATIO: Final = 0.75
"""Above this share of the quota, history is compacted by size. It is below the alert for a nearly full quota."""
MAX_IN_FLIGHT_BYTES: Final = 8 << 20
"""An allowance for the writes that the nodes have admitted but not applied yet."""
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
        """The smallest size of the live data since the last large write. Writes that were admitted below the quota can
        end above it, and could use up the headroom of a small quota. The headroom then starts at this size instead.
        """

    def used_bytes(self) -> int:
        """Return the usage, which omits the history that automatic compaction manages near the quota."""
        size_bytes, limit_bytes = self._store.size_bytes, self._quota.limit_bytes
        if size_bytes <= COMPACTION_RATIO * limit_bytes or not self._has_auto_compaction:
            return size_bytes
        # More history than this remains only if the leader does not compact, as when its settings differ.
        max_history_bytes = limit_bytes // 8 + MAX_IN_FLIGHT_BYTES
        return max(self._store.live_bytes, int(COMPACTION_RATIO * limit_bytes), size_bytes - max_history_bytes)

    def on_applied(self, command_count: int) -> None:
        """Note whether the commands included a large write. Call this with 0 after a snapshot was installed."""
        live_bytes = self._store.live_bytes
        if live_bytes < self._filled_bytes or live_bytes - self._live_bytes > command_count * SMALL_WRITE_BYTES:
            self._filled_bytes = live_bytes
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
        limit_bytes = self._quota.limit_bytes
        start_bytes = min(max(self._filled_bytes, limit_bytes), limit_bytes + MAX_IN_FLIGHT_BYTES)
        headroom_bytes = self._quota.hard_limit_bytes - limit_bytes
        return self.used_bytes() < start_bytes + HEADROOM_SHARES[growth.kind] * headroom_bytes
