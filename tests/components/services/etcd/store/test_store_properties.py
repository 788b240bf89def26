"""Property-based tests that compare the etcd store with a reference model.

They also check that replicas stay equal regardless of their compaction progress, and that snapshots are exact despite
concurrent writes and compactions.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
from google.protobuf.message import Message
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    RuleBasedStateMachine,
    consumes,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from quorate.common.runtime.steps import run_to_completion
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.common import sorted_keys
from quorate.services.etcd.mvcc import range as mvcc_range
from quorate.services.etcd.mvcc import read_view, revision_log
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.pinned_read import PinnedRead
from quorate.services.etcd.store.snapshot import SnapshotWriter
from quorate.services.etcd.store.store import CompactedError, EtcdStore
from tests.support.deadlines import scaled
from tests.support.etcd.store_helpers import RESPONSE_TYPES, apply_all, decode_result, encode_command
from tests.support.etcd.store_model import ModelError, StoreModel
from tests.support.marks import integration

keys = st.sampled_from([b"a", b"aa", b"ab", b"b", b"c", b"\0", b"\xff"])
range_ends = st.sampled_from([b"", b"", b"\0", b"aa", b"b", b"c", b"\xff", b"a"])
values = st.sampled_from([b"", b"x", b"y", b"z" * 200])
leases = st.integers(1, 3)
maybe_lease = st.sampled_from([0, 0, 0, 1, 2, 3, -1])
small_ints = st.integers(0, 3)
revisions = st.one_of(st.just(0), st.integers(-1, 30))

ranges = st.builds(
    pb.RangeRequest,
    key=keys,
    range_end=range_ends,
    limit=st.integers(-1, 4),
    revision=revisions,
    sort_order=st.integers(0, 2),
    sort_target=st.integers(0, 4),
    keys_only=st.booleans(),
    count_only=st.sampled_from([False, False, True]),
    min_mod_revision=st.sampled_from([0, 0, 0, 3, 10]),
    max_mod_revision=st.sampled_from([0, 0, 0, 3, 10]),
    min_create_revision=st.sampled_from([0, 0, 0, 3, 10]),
    max_create_revision=st.sampled_from([0, 0, 0, 3, 10]),
)
plain_ranges = st.builds(pb.RangeRequest, key=keys, range_end=range_ends, limit=small_ints, sort_order=small_ints)
puts = st.builds(
    pb.PutRequest,
    key=keys,
    value=values,
    lease=maybe_lease,
    prev_kv=st.booleans(),
    ignore_value=st.sampled_from([False, False, False, True]),
    ignore_lease=st.sampled_from([False, False, False, True]),
)
deletions = st.builds(pb.DeleteRangeRequest, key=keys, range_end=range_ends, prev_kv=st.booleans())


targets = st.one_of(
    st.builds(lambda n: {"target": pb.Compare.VERSION, "version": n}, small_ints),
    st.builds(lambda n: {"target": pb.Compare.CREATE, "create_revision": n}, st.integers(0, 15)),
    st.builds(lambda n: {"target": pb.Compare.MOD, "mod_revision": n}, st.integers(0, 15)),
    st.builds(lambda v: {"target": pb.Compare.VALUE, "value": v}, values),
    st.builds(lambda n: {"target": pb.Compare.LEASE, "lease": n}, small_ints),
    st.builds(lambda n: {"target": n}, st.integers(0, 4)),
)
compares = st.builds(
    lambda key, range_end, result, target: pb.Compare(key=key, range_end=range_end, result=result, **target),
    keys,
    range_ends,
    st.integers(0, 3),
    targets,
)


def put_keys(operation: pb.RequestOp) -> set[bytes]:
    if operation.HasField("request_put"):
        return {operation.request_put.key}
    if operation.HasField("request_txn"):
        request = operation.request_txn
        return {key for branch in (request.success, request.failure) for op in branch for key in put_keys(op)}
    return set()


def may_delete(operation: pb.RequestOp) -> bool:
    if operation.HasField("request_txn"):
        request = operation.request_txn
        return any(map(may_delete, [*request.success, *request.failure]))
    return operation.HasField("request_delete_range")


def without_conflicts(operations: list[pb.RequestOp]) -> list[pb.RequestOp]:
    """Drop conflicting operations: a second put of a key, which validation rejects, and any put after a deletion."""
    accepted: list[pb.RequestOp] = []
    written: set[bytes] = set()
    deleted = False
    for operation in operations:
        operation_keys = put_keys(operation)
        if operation_keys & written or (operation_keys and deleted):
            continue
        written |= operation_keys
        deleted = deleted or may_delete(operation)
        accepted.append(operation)
    return accepted


simple_operations = st.one_of(
    st.builds(lambda request: pb.RequestOp(request_range=request), ranges | plain_ranges),
    st.builds(lambda request: pb.RequestOp(request_put=request), puts),
    st.builds(lambda request: pb.RequestOp(request_delete_range=request), deletions),
)


def transactions(operations: st.SearchStrategy[pb.RequestOp]) -> st.SearchStrategy[pb.TxnRequest]:
    branches = st.lists(operations, max_size=4).map(without_conflicts)
    return st.builds(pb.TxnRequest, compare=st.lists(compares, max_size=2), success=branches, failure=branches)


operations = st.recursive(
    simple_operations,
    lambda inner: transactions(inner).map(lambda request: pb.RequestOp(request_txn=request)),
    max_leaves=6,
)


@dataclass
class OpenSnapshot:
    """A snapshot that is still being written, with the digest that it must restore to."""

    writer: SnapshotWriter
    digest: str
    chunks: list[bytes]
    later_batches: list[list[bytes]]
    """The batches applied since the snapshot was started."""


class StoreMachine(RuleBasedStateMachine):
    """Applies the same commands to the model and to two replicas, which run their compaction steps independently."""

    granted = Bundle("granted")

    @initialize(is_incremental=st.booleans())
    def inject(self, is_incremental: bool) -> None:
        self.model = StoreModel()
        self.first = self.make_incremental_store() if is_incremental else EtcdStore()
        self.second = self.make_incremental_store()
        self.time_ms = 0
        self.snapshot: OpenSnapshot | None = None
        self.pending_reads: list[tuple[PinnedRead, type[Message], Any]] = []
        """The reads in progress, each with its response type and expected response."""

    def make_incremental_store(self) -> EtcdStore:
        """Return a store that deletes only one key per step."""
        store = EtcdStore()
        store.delete_batch_size = 1
        return store

    def perform(self, request: Any, run_model: Any) -> Any:
        command = encode_command(request)
        try:
            expected = run_model()
        except ModelError as rejection:
            expected = rejection.error
        self.time_ms += 1
        while not (results := self.first.apply([command], self.time_ms)):
            pass
        (result,) = results
        (second_result,) = apply_all(self.second, [command], self.time_ms)
        response_type = RESPONSE_TYPES[command[:1]]
        assert decode_result(second_result, response_type) == expected
        if result.lazy_response is None:
            assert result == second_result
        else:
            self.pending_reads.append((self.first.build_response(result), response_type, expected))
        if self.snapshot is not None:
            self.snapshot.later_batches.append([command])
        return expected

    # --- Writes -------------

    @rule(request=puts)
    def put(self, request: pb.PutRequest) -> None:
        self.perform(request, lambda: self.model.put(request))

    @rule(key=keys, value=values)
    def plain_put(self, key: bytes, value: bytes) -> None:
        request = pb.PutRequest(key=key, value=value)
        self.perform(request, lambda: self.model.put(request))

    @rule(request=deletions)
    def delete(self, request: pb.DeleteRangeRequest) -> None:
        self.perform(request, lambda: self.model.delete_range(request))

    @rule(request=transactions(operations))
    def txn(self, request: pb.TxnRequest) -> None:
        self.perform(request, lambda: self.model.txn(request))

    @rule(revisions_back=st.integers(-1, 20))
    def compact(self, revisions_back: int) -> None:
        request = pb.CompactionRequest(revision=self.model.revision - revisions_back)
        self.perform(request, lambda: self.model.compact(request))

    @rule(target=granted, lease=leases, ttl_s=st.integers(0, 5))
    def grant(self, lease: int, ttl_s: int) -> tuple[int, int]:
        self.perform(commands.grant(lease, ttl_s), lambda: self.model.grant(lease, ttl_s))
        return lease, self.model.grants

    @rule(lease=leases)
    def revoke(self, lease: int) -> None:
        self.perform(commands.revoke(lease), lambda: self.model.revoke(lease))

    @rule(lease=consumes(granted))
    def expire(self, lease: tuple[int, int]) -> None:
        self.perform(commands.expire(*lease), lambda: self.model.expire(*lease))

    # --- Reads -------------

    @rule(request=ranges | plain_ranges)
    def range(self, request: pb.RangeRequest) -> None:
        expected: Any
        try:
            expected = self.model.range(request)
        except ModelError as rejection:
            expected = rejection.error
        assert decode_result(self.first.range(request), pb.RangeResponse) == expected
        pinned_read = self.first.read(request)
        pinned_read.step(1)
        self.pending_reads.append((pinned_read, pb.RangeResponse, expected))

    @rule(index=st.integers(0, 20), steps=st.integers(1, 10))
    def continue_read(self, index: int, steps: int) -> None:
        """Advance a pending read, whose result must be unaffected by later writes and compactions."""
        if index < len(self.pending_reads):
            pinned_read, response_type, expected = self.pending_reads[index]
            for _ in range(steps):
                if pinned_read.result is None:
                    pinned_read.step(1)
            if pinned_read.result is not None:
                assert decode_result(pinned_read.finish(), response_type) == expected
                del self.pending_reads[index]

    @rule(key=keys)
    def get(self, key: bytes) -> None:
        expected = self.model.range(pb.RangeRequest(key=key))
        assert decode_result(self.first.get(key), pb.RangeResponse) == expected

    @rule(revisions_back=st.integers(0, 20))
    def read_changes(self, revisions_back: int) -> None:
        start = self.model.revision - revisions_back
        if start < self.model.compacted:
            with pytest.raises(CompactedError):
                self.first.changes_since(start)
            return
        changes = list(self.first.changes_since(start))
        assert [tuple(map(change.__getattribute__, change.__struct_fields__)) for change in changes] == [
            tuple(change) for change in self.model.all_changes(start)
        ]
        for change in changes:
            before = self.first.version_before(change)
            revision = change.mod_revision - 1
            expected_before = self.model.states[revision].get(change.key) if revision >= self.model.compacted else None
            assert (before and before.version) == (expected_before and expected_before.version)

    # --- Maintenance -------------

    @rule(store=st.sampled_from(["first", "second"]), versions=st.integers(1, 10))
    def compact_step(self, store: str, versions: int) -> None:
        getattr(self, store).compact_step(versions)

    @rule(versions_per_chunk=st.integers(1, 5))
    def begin_snapshot(self, versions_per_chunk: int) -> None:
        if self.snapshot is None:
            writer = self.first.snapshot()
            writer.versions_per_chunk = versions_per_chunk
            self.snapshot = OpenSnapshot(writer, self.first.digest(), [], [])

    @rule(count=st.integers(1, 4), abandon=st.sampled_from([False] * 9 + [True]))
    def take_chunks(self, count: int, abandon: bool) -> None:
        """Read snapshot chunks.

        Once the snapshot is complete, restore the second replica from it and let it catch up.
        """
        if self.snapshot is None:
            return
        if abandon:
            self.snapshot.writer.close()
            self.snapshot = None
            return
        for _ in range(count):
            chunk = next(self.snapshot.writer, None)
            if chunk is None:
                self.second = self.make_incremental_store()
                loader = self.second.restore()
                for saved_chunk in self.snapshot.chunks:
                    loader.feed(saved_chunk)
                loader.finish()
                assert self.second.digest() == self.snapshot.digest
                for batch in self.snapshot.later_batches:
                    apply_all(self.second, batch, self.time_ms)
                self.snapshot = None
                return
            self.snapshot.chunks.append(chunk)

    # --- Invariants -------------

    @invariant()
    def replicas_are_equal(self) -> None:
        self.second.time_ms = self.first.time_ms
        assert self.first.digest() == self.second.digest()

    @invariant()
    def store_matches_model(self) -> None:
        store, model = self.first, self.model
        assert (store.revision, store.compacted_revision) == (model.revision, model.compacted)
        assert store.size_bytes == model.size_bytes()
        leases = {id_: (lease.ttl_s, lease.epoch, model.keys_of(id_)) for id_, lease in model.leases.items()}
        for lease in store.leases.values():
            assert (lease.ttl_s, lease.epoch, {*run_to_completion(store.lease_keys(lease))}) == leases.pop(
                lease.lease_id
            )
        assert not leases

    def teardown(self) -> None:
        """Check that a fully compacted store holds exactly the versions that the model retains."""
        if not hasattr(self, "model"):
            return
        if self.snapshot is not None:
            self.snapshot.writer.close()
        for pinned_read, response_type, expected in self.pending_reads:
            assert decode_result(pinned_read.finish(), response_type) == expected
        self.pending_reads.clear()
        for store in (self.first, self.second):
            while store.compact_step(3):
                pass
            assert store.stats()["versions"] == len(list(self.model.all_changes(0)))
        assert self.first.digest() == self.second.digest()


@pytest.mark.timeout(scaled(900))  # After a failure, Hypothesis shrinks the example for up to 300 s.
@pytest.mark.hypothesis  # Hypothesis adds this mark only to tests that use `given`.
@pytest.mark.parametrize("chunk", [4, *integration(1024)])
def test_store_and_model_agree(monkeypatch: pytest.MonkeyPatch, chunk: int) -> None:
    """One run uses a small chunk size, so that a few keys and versions span many chunks."""
    monkeypatch.setattr(revision_log, "_MAX_CHUNK_SIZE", chunk)
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK_KEYS", chunk)
    monkeypatch.setattr(sorted_keys, "_MERGE_THRESHOLD", chunk // 4)
    monkeypatch.setattr(read_view, "TURN_WORK", 2)
    monkeypatch.setattr(mvcc_range, "TURN_WORK", 2)
    run_state_machine_as_test(StoreMachine, settings=settings(stateful_step_count=50, deadline=None))


two_keys = st.sampled_from([b"a", b"b"])
batches = st.lists(
    st.one_of(
        *[st.builds(pb.PutRequest, key=two_keys, value=values)] * 4,
        *[st.builds(pb.PutRequest, key=two_keys, value=values, lease=st.just(1))] * 2,
        st.builds(pb.DeleteRangeRequest, key=two_keys),
        st.just(commands.revoke(1)),
        st.just(commands.grant(1, 10)),
    ).map(encode_command),
    min_size=1,
    max_size=30,
)


@given(batches, st.booleans(), st.data())
def test_batch_is_equivalent_to_applying_its_commands_one_by_one(
    batch: list[bytes], has_alarm: bool, data: st.DataObject
) -> None:
    """Consecutive plain puts take a batched fast path, and an alarm must reject all of them."""
    batched, one_by_one = EtcdStore(), EtcdStore()
    batch = [commands.grant(1, 10), *batch]
    if has_alarm:
        alarm = commands.ALARM + pb.AlarmRequest(action="ACTIVATE", alarm="NOSPACE").SerializeToString()
        assert batched.apply([alarm], 1) == one_by_one.apply([alarm], 1)
    results = batched.apply(batch, 1)
    assert results == [result for command in batch for result in one_by_one.apply([command], 1)]
    assert list(batched.snapshot()) == list(one_by_one.snapshot())
    assert [lease.keys for lease in batched.leases.values()] == [lease.keys for lease in one_by_one.leases.values()]
    compaction = encode_command(pb.CompactionRequest(revision=data.draw(st.integers(1, batched.revision))))
    assert batched.apply([compaction], 2) == one_by_one.apply([compaction], 2)
    restored = EtcdStore()
    loader = restored.restore()
    for part in batched.snapshot():
        loader.feed(part)
    loader.finish()
    assert batched.size_bytes == one_by_one.size_bytes == restored.size_bytes
