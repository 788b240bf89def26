"""Automatically compacts history that is older than the retention period, or that would fill the storage quota.

Without it, a workload that writes constantly would reach the quota within hours; each job in a queue, for example,
takes several writes. etcd's equivalent is `--auto-compaction-retention`.

Only the leader proposes compactions, but every node samples the store's revision so that the next leader can continue.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.api import Group
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.pipeline.proposer import Proposal, Proposer
from quorate.services.etcd.pipeline.quota_policy import COMPACTION_RATIO
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.auth_records import ROOT
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore

SAMPLES_PER_RETENTION: Final = 10
"""Sampling this often keeps history at most a tenth longer than the retention period."""
MIN_HISTORY_RATIO: Final = 1 / 16
"""Compaction by size keeps this share of the quota as history, so that paged reads and new watches can finish."""
MIN_RECLAIMED_RATIO: Final = 1 / 64
"""A compaction by size waits until it reclaims this share of the quota, so that not every write causes one."""
MAX_ROUNDING_BYTES: Final = 2 << 20
"""The kept history is rounded up to a whole revision, but by at most this, because one deletion can cover every key."""


class AutoCompactor(Proposal):
    """Proposes compactions of the history that has outlived the retention period, or that exceeds its size limit.

    It is the waiter of its own proposals. A failed proposal is not retried, because the next one covers its revisions.
    """

    def __init__(
        self, store: EtcdStore, group: Group, proposer: Proposer, retention_ms: int, quota: StorageQuota
    ) -> None:
        """Create a compactor.

        Args:
            store: The store whose revision is sampled.
            group: Tells whether this node is the leader.
            proposer: Replicates the compactions.
            retention_ms: How long history is kept. 0 keeps it forever.
            quota: Limits the size of the history, unless it is kept forever.
        """
        self._store = store
        self._group = group
        self._proposer = proposer
        self._retention_ms = retention_ms
        self._quota = quota
        self._samples: deque[tuple[int, int]] = deque()
        """Samples of (time in ms, revision), oldest first."""
        self._is_in_flight = False

    def tick(self, now_ms: int) -> None:
        """Sample the store's revision, and compact up to the oldest sample once it has outlived the retention."""
        if not self._retention_ms:
            return
        samples, interval_ms = self._samples, self._retention_ms // SAMPLES_PER_RETENTION
        if not samples or now_ms - samples[-1][0] >= interval_ms:
            samples.append((now_ms, self._store.revision))
        sampled_ms, revision = samples[0]
        if now_ms - sampled_ms >= self._retention_ms and not self._is_in_flight:
            samples.popleft()
            self._compact(revision)
        self.compact_by_size()

    def compact_by_size(self) -> None:
        """Compact the oldest history if the store is near its quota.

        The frontend calls this after every batch, because large values can fill a small quota between two ticks.
        """
        store, limit_bytes = self._store, self._quota.limit_bytes
        if store.size_bytes <= COMPACTION_RATIO * limit_bytes or self._is_in_flight or not self._retention_ms:
            return
        kept_bytes = int(max(COMPACTION_RATIO * limit_bytes - store.live_bytes, MIN_HISTORY_RATIO * limit_bytes))
        if store.size_bytes - store.live_bytes - kept_bytes >= MIN_RECLAIMED_RATIO * limit_bytes:
            self._compact(
                max(store.revision_keeping(kept_bytes) - 1, store.revision_keeping(kept_bytes + MAX_ROUNDING_BYTES))
            )

    def _compact(self, revision: int) -> None:
        """Propose a compaction if this node is the leader and there is history to discard.

        An idle cluster writes nothing.
        """
        leadership = self._group.leadership
        is_leader = leadership.ready and leadership.leader == self._group.node_id
        if not is_leader or self._store.is_halted or revision <= max(self._store.compacted_revision, 1):
            return
        auth_store = self._store.auth_store
        user_prefix = commands.encode_user_prefix(ROOT, auth_store.revision) if auth_store.enabled else b""
        command = user_prefix + commands.COMPACT + pb.CompactionRequest(revision=revision).SerializeToString()
        self._is_in_flight = True
        self._proposer.propose_as_leader([command], [self], leadership.term)

    def on_applied(self, result: Result) -> None:
        self._is_in_flight = False

    def on_failed(self, error: EtcdError) -> None:
        self._is_in_flight = False
