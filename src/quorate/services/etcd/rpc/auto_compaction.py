"""Compaction by itself: history is forgotten when it is older than the settings say.

Who writes all the time (each job of a queue is several changes) would else reach the quota within hours.  etcd has the
same, as `--auto-compaction-retention`.

Every node notes the store's revision now and then, so that whoever leads next can go on.  The leader alone proposes.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from quorate.services.api import Group
from quorate.services.etcd.pipeline.proposer import Proposal, Proposer
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.auth_records import ROOT
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError

NOTES: Final = 10
"""In the time for which history is kept: so it is kept for a tenth longer at most."""


class Compacting(Proposal):
    """It waits for its own proposals.  One that is lost or refused is made up for by the next."""

    def __init__(self, store: Store, group: Group, proposer: Proposer, kept_ms: int, reserve_bytes: int) -> None:
        """`kept_ms` is 0 for ever.  Where the quota has no room for `reserve_bytes`, a tenth of the history is kept."""
        self._store = store
        self._group = group
        self._proposer = proposer
        self._kept_ms = kept_ms
        self._reserve_bytes = reserve_bytes
        self._notes: deque[tuple[int, int]] = deque()
        """(time in ms, revision), oldest first."""
        self._is_under_way = False

    def tick(self, now_ms: int) -> None:
        if not self._kept_ms:
            return
        notes, distance_ms = self._notes, self._kept_ms // NOTES
        if not notes or now_ms - notes[-1][0] >= distance_ms:
            notes.append((now_ms, self._store.revision))
        noted_ms, revision = notes[0]
        kept_ms = distance_ms if self._store.has_alarm(self._reserve_bytes) else self._kept_ms
        if now_ms - noted_ms >= kept_ms and not self._is_under_way:
            notes.popleft()
            self._compact(revision)

    def _compact(self, revision: int) -> None:
        """Nothing where there is nothing to forget: an idle cluster writes no log."""
        leadership = self._group.leadership
        leads = leadership.ready and leadership.leader == self._group.node_id
        if not leads or revision <= max(self._store.compacted_revision, 1):
            return
        accounts = self._store.accounts
        head = commands.as_user(ROOT, accounts.revision) if accounts.enabled else b""
        command = head + commands.COMPACT + pb.CompactionRequest(revision=revision).SerializeToString()
        self._is_under_way = True
        self._proposer.propose_as_leader([command], [self], leadership.generation)

    def applied(self, result: Result) -> None:
        self._is_under_way = False

    def failed(self, error: EtcdError) -> None:
        self._is_under_way = False
