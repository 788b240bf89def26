"""Tests for the automatic compaction of old history."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import pytest

from quorate.consensus.api.replica import Leadership, Role
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.pipeline.proposer import Proposal, Waiter
from quorate.services.etcd.rpc.auto_compaction import AutoCompactor
from quorate.services.etcd.store.store import EtcdStore
from tests.support.e2e.cluster import eventually
from tests.support.etcd.auth_client import AuthClient
from tests.support.etcd.frontend_cluster import running_frontends
from tests.support.etcd.frontend_fakes import PipelineHarness
from tests.support.etcd.store_helpers import apply, apply_all, put

HISTORY_S = 3_600


class ImmediateProposer:
    """A proposer that applies each command to the store immediately."""

    def __init__(self, store: EtcdStore) -> None:
        self.store = store
        self.proposals = 0

    def propose(self, command: bytes, waiter: Waiter, cost: object = None) -> None:
        raise AssertionError("only the leader may propose an automatic compaction")

    def propose_as_leader(self, commands: Sequence[bytes], waiters: Sequence[Proposal], term: int) -> None:
        self.proposals += 1
        for waiter, result in zip(waiters, apply_all(self.store, [*commands]), strict=True):
            waiter.on_applied(result)


class CompactorHarness:
    """An `AutoCompactor` with a store in which one key can be written every simulated minute."""

    def __init__(self, quota_bytes: int = 1 << 30) -> None:
        self.store = EtcdStore()
        self.proposer = ImmediateProposer(self.store)
        self.group = PipelineHarness()
        self.compactor = AutoCompactor(
            self.store, self.group, self.proposer, HISTORY_S * 1000, StorageQuota(quota_bytes)
        )
        self.minutes = 0

    def write(self, minutes: int, value: bytes = b"") -> None:
        for _ in range(minutes):
            put(self.store, b"key", value)
            self.idle(1)

    def idle(self, minutes: int) -> None:
        for _ in range(minutes):
            self.minutes += 1
            self.compactor.tick(self.minutes * 60_000)


def test_about_one_hour_of_history_is_retained() -> None:
    harness = CompactorHarness()
    harness.write(60)
    assert harness.store.compacted_revision == -1
    harness.write(240)
    assert 60 <= harness.store.revision - harness.store.compacted_revision <= 67


def test_idle_cluster_proposes_no_compactions() -> None:
    harness = CompactorHarness()
    harness.idle(600)
    assert harness.proposer.proposals == 0
    harness.write(1)
    harness.idle(600)
    assert (harness.proposer.proposals, harness.store.compacted_revision) == (1, harness.store.revision)


def test_new_leader_continues_compaction() -> None:
    harness = CompactorHarness()
    harness.group.leadership = Leadership(Role.FOLLOWER, 1, 1, True)
    harness.write(120)
    assert harness.proposer.proposals == 0
    harness.group.leadership = Leadership(Role.LEADER, 0, 2, True)
    harness.write(7)
    assert harness.store.revision - harness.store.compacted_revision <= 67


def test_history_is_compacted_before_quota_is_exceeded() -> None:
    harness = CompactorHarness(quota_bytes=30_000)
    for _ in range(300):
        harness.write(1, bytes(500))
        assert harness.store.size_bytes < 30_000


@pytest.mark.parametrize(("live_bytes", "kept_bytes"), [(0, 748_000), (500_000, 248_000), (950_000, 62_500)])
def test_compaction_by_size_keeps_the_newest_history(live_bytes: int, kept_bytes: int) -> None:
    harness = CompactorHarness(quota_bytes=1_000_000)
    put(harness.store, b"live", bytes(live_bytes))
    for number in range(2_000):
        put(harness.store, b"key", bytes(741))  # This counts as 1,000 bytes.
        harness.compactor.compact_by_size()
        history_bytes = 1_000 * (harness.store.revision - max(harness.store.compacted_revision, 3))
        assert min(1_000 * number, kept_bytes) <= history_bytes < kept_bytes + 18_000
    assert harness.proposer.proposals < 130


def test_one_deletion_of_a_whole_quota_is_compacted() -> None:
    harness = CompactorHarness(quota_bytes=16 << 20)
    put(harness.store, b"key", bytes(16 << 20))
    apply(harness.store, pb.DeleteRangeRequest(key=b"key"))
    harness.idle(1)
    assert harness.store.size_bytes == 0


def test_history_is_not_compacted_by_size_if_automatic_compaction_is_off() -> None:
    harness = CompactorHarness()
    harness.compactor = AutoCompactor(harness.store, harness.group, harness.proposer, 0, StorageQuota(1_000))
    harness.write(100)
    harness.compactor.compact_by_size()
    assert harness.proposer.proposals == 0


def test_lost_compaction_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = CompactorHarness()

    def lose(commands: Sequence[bytes], waiters: Sequence[Proposal], term: int) -> None:
        waiters[0].on_failed(EtcdError.TIMEOUT)

    with monkeypatch.context() as patch:
        patch.setattr(harness.proposer, "propose_as_leader", lose)
        harness.write(120)
        assert harness.store.compacted_revision == -1
    harness.write(7)
    assert harness.store.revision - harness.store.compacted_revision <= 67


def test_auto_compaction_reaches_all_nodes_with_auth_enabled() -> None:
    with running_frontends(2, EtcdConfig(bcrypt_cost=4, auto_compaction_retention_s=1)) as frontends:
        root = AuthClient(frontends).enable_auth()
        first = root.call(pb.PutRequest(key=b"a")).header.revision
        root.call_all(pb.PutRequest(key=b"a"))
        old_read = pb.RangeRequest(key=b"a", revision=first, serializable=True)
        for client in (root, root.at_node(1)):
            eventually(partial(_is_compacted, client, old_read), "the old revision is compacted")


def _is_compacted(client: AuthClient, request: pb.RangeRequest) -> bool:
    return client.call(request) is EtcdError.COMPACTED
