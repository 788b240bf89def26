"""Tests for the writes that a full etcd quota admits, and for the usage that it reports."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any

import pytest
from google.protobuf.message import Message

from quorate.client.jobs.job import QueuePolicy
from quorate.common.retry_policy import Backoff, RetryPolicy
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.job_records import JobRecord
from quorate.services.common.quota import SMALL_WRITE_BYTES, StorageQuota
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.pipeline.quota_policy import MAX_IN_FLIGHT_BYTES, QuotaPolicy
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.auth_client import AuthClient
from tests.support.etcd.frontend_cluster import running_frontends
from tests.support.etcd.store_helpers import apply, encode_command

QUOTA_BYTES = 1 << 20
LARGE = 100_000
LEASE = 1


def put(key: bytes, size_bytes: int = 0, **options: Any) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=bytes(size_bytes), **options))


def delete(key: bytes, range_end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=range_end))


def txn(*operations: pb.RequestOp, **options: Any) -> pb.TxnRequest:
    return pb.TxnRequest(success=operations, **options)


def move(source: bytes, target: bytes) -> pb.RequestOp:
    exists = pb.Compare(key=source, target=pb.Compare.VERSION, result=pb.Compare.GREATER, version=0)
    return pb.RequestOp(request_txn=txn(delete(source), put(target, LARGE), compare=[exists]))


class QuotaHarness:
    """A store with a lease and a few keys, which applies the writes that its policy admits."""

    def __init__(self, filler_bytes: int = QUOTA_BYTES - LARGE, *, has_auto_compaction: bool = True) -> None:
        self.store, self.quota = EtcdStore(), StorageQuota(QUOTA_BYTES)
        self.policy = QuotaPolicy(self.store, self.quota, has_auto_compaction=has_auto_compaction)
        self.quota.measure = self.policy.used_bytes
        self.write(commands.grant(LEASE, 10))
        self.write(txn(put(b"job", LARGE), put(b"small"), put(b"leased", lease=LEASE), put(b"filler", filler_bytes)))

    def write(self, request: Message | bytes) -> bool:
        if self.quota.is_reached() and not self.policy.admits_when_full(encode_command(request)):
            return False
        assert self.store.apply([encode_command(request)], 1)[0].error is None
        self.policy.on_applied(1)
        return True

    def write_until_refused(self, make_request: Callable[[int], Message]) -> None:
        assert not all(self.write(make_request(number)) for number in range(1, 1_000))


ADMITTED: dict[str, Message | bytes] = {
    "lease": commands.grant(2, 10),
    "small leased key": pb.PutRequest(key=b"lock", lease=LEASE),
    "overwrite": pb.PutRequest(key=b"job", value=bytes(LARGE)),
    "small growth": txn(put(b"small", 500)),
    "move": txn(move(b"job", b"taken"), put(b"slot", lease=LEASE)),
    "move of a key that is gone": txn(move(b"gone", b"taken")),
    "split": txn(delete(b"j", b"k"), put(b"a", LARGE // 3), put(b"b", LARGE // 3)),
    "kept lease": txn(put(b"leased", 10, ignore_lease=True)),
}
REFUSED: dict[str, Message] = {
    "tiny key": pb.PutRequest(key=b"new"),
    "tiny job": txn(put(b"new"), put(b"slot", lease=LEASE)),
    "tiny job that deletes a leased key": txn(put(b"new"), delete(b"leased")),
    "large leased key": txn(put(b"lock", LARGE, lease=LEASE)),
    "many leased keys": txn(*[put(b"%d" % number, lease=LEASE) for number in range(100)]),
    "large growth": txn(put(b"small", LARGE)),
    "removed lease": txn(put(b"leased")),
    "deletion of a missing key": txn(delete(b"gone"), put(b"new")),
    "deletion in the other branch": txn(put(b"new"), failure=[delete(b"job")]),
    "two moves of one key": txn(move(b"job", b"a"), move(b"job", b"b")),
    "kept value": txn(put(b"job", ignore_value=True), put(b"new", LARGE // 2)),
}


@pytest.mark.parametrize("name", [*ADMITTED, *REFUSED])
@pytest.mark.parametrize("filler_bytes", [QUOTA_BYTES - LARGE, QUOTA_BYTES + 5 * LARGE], ids=["full", "overshot"])
def test_full_quota_decides_by_the_shape_of_a_write(name: str, filler_bytes: int) -> None:
    assert QuotaHarness(filler_bytes).write({**ADMITTED, **REFUSED}[name]) == (name in ADMITTED)


def test_each_kind_of_growth_leaves_room_for_the_next_until_the_hard_limit() -> None:
    harness = QuotaHarness()
    harness.write_until_refused(lambda number: txn(put(b"small", 1_000 * number)))
    assert harness.write(commands.grant(2, 10))
    harness.write_until_refused(lambda number: txn(put(b"%d" % number, 1_000, lease=LEASE)))
    assert harness.write(txn(move(b"job", b"k")))
    harness.write_until_refused(lambda n: txn(move(b"k" * (2_000 * n - 1_999), b"k" * (2_000 * n + 1))))
    assert 0 <= harness.store.live_bytes - harness.quota.hard_limit_bytes < SMALL_WRITE_BYTES
    assert harness.write(commands.revoke(LEASE)) and harness.write(txn(delete(b"filler")))
    assert not harness.quota.is_reached()


@pytest.mark.integration
def test_backlog_of_tiny_jobs_that_wait_for_retries_leaves_room_for_sessions() -> None:
    harness = QuotaHarness(0)
    harness.write(txn(delete(b"job")))
    queue = QueuePolicy("q", RetryPolicy(None, Backoff()), lambda: 0, Random(0))
    jobs: list[pb.KeyValue] = []
    while not harness.quota.is_reached():
        key = queue.waiting_key(b"099/%027d" % len(jobs))
        harness.write(pb.PutRequest(key=key, value=JobRecord(0).encode()))
        jobs.append(pb.KeyValue(key=key, value=JobRecord(0, attempts=10).encode(), mod_revision=harness.store.revision))
    for job in jobs:
        assert any(harness.write(txn(operation)) for operation in queue.fail_job_ops(job, "x" * 500))
    assert harness.write(commands.grant(2, 10))


def test_headroom_of_a_lowered_quota_is_proportional_to_the_data() -> None:
    harness = QuotaHarness(20 * QUOTA_BYTES)
    assert all(harness.write(txn(put(b"%d" % number, 4_000 - 300, lease=LEASE))) for number in range(500))
    harness.write_until_refused(lambda number: txn(put(b"more %d" % number, 4_000 - 300, lease=LEASE)))
    assert harness.write(txn(move(b"job", b"taken"))) and not harness.write(txn(put(b"new")))


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["leased keys", "larger values"])
def test_restarts_do_not_let_small_writes_multiply_the_data(kind: str) -> None:
    harness = QuotaHarness(100 * QUOTA_BYTES)
    apply(harness.store, txn(*[put(b"%d" % number) for number in range(100)]))
    size_bytes, numbers = harness.store.live_bytes, count()

    def grow(number: int) -> pb.RequestOp:
        if kind == "leased keys":
            return put(b"cache %d" % number, 3_000, lease=LEASE)
        return put(b"%d" % (number % 100), 3_000 * (number // 100 + 1))

    for lease in 2, 3, 4:
        harness.policy = QuotaPolicy(harness.store, harness.quota, has_auto_compaction=True)
        harness.quota.measure = harness.policy.used_bytes
        assert harness.write(commands.grant(lease, 10))
        while harness.write(txn(grow(next(numbers)))):
            pass
    assert harness.store.live_bytes - size_bytes < (10 if kind == "leased keys" else 1) * QUOTA_BYTES


@pytest.mark.parametrize("is_replay", [False, True], ids=["lowered by a peer", "replayed after a restart"])
def test_small_writes_from_before_a_lowered_quota_do_not_use_up_its_headroom(is_replay: bool) -> None:
    store, quota = EtcdStore(), StorageQuota(QUOTA_BYTES if is_replay else 20 * QUOTA_BYTES)
    policy = QuotaPolicy(store, quota, has_auto_compaction=True)
    for number in range(4_000):
        apply(store, txn(put(b"%d" % number, 3_000)))
        policy.on_applied(1, has_own_writes=not is_replay)
    quota.limit_bytes = QUOTA_BYTES
    for lease in 1, 2:
        assert policy.admits_when_full(commands.grant(lease, 10))
        store.apply([commands.grant(lease, 10)], 1)
        policy.on_applied(1)


@pytest.mark.parametrize("has_auto_compaction", [False, True])
def test_history_that_nobody_compacts_is_bounded(has_auto_compaction: bool) -> None:
    harness = QuotaHarness(0, has_auto_compaction=has_auto_compaction)
    harness.write_until_refused(lambda _: txn(put(b"job", LARGE)))
    assert harness.store.size_bytes < 1.4 * QUOTA_BYTES + has_auto_compaction * MAX_IN_FLIGHT_BYTES
    apply(harness.store, pb.CompactionRequest(revision=harness.store.revision))
    assert harness.quota.measure() == harness.store.live_bytes < 2 * LARGE


def test_refusal_does_not_reveal_whether_a_forbidden_key_exists() -> None:
    with running_frontends(1, EtcdConfig(bcrypt_cost=4), quota=StorageQuota(QUOTA_BYTES)) as frontends:
        root = AuthClient(frontends).enable_auth()
        root.add_user("ann")
        root.call_all(pb.PutRequest(key=b"secret", value=bytes(QUOTA_BYTES)), txn(put(b"secret", QUOTA_BYTES)))
        ann = root.log_in("ann", "secret")
        assert [ann.call(pb.PutRequest(key=key)) for key in (b"secret", b"missing")] == [
            EtcdError.PERMISSION_DENIED
        ] * 2
