"""Tests that exporting the store as an etcd database and importing it again loses nothing, even during writes."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.steps import run_to_completion
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.backup.bbolt.reader import open_database
from quorate.services.etcd.backup.bbolt.writer import Bucket, DatabaseWriter
from quorate.services.etcd.backup.bbolt_export import (
    KEY_BUCKET,
    META_BUCKET,
    REVISION_KEY,
    SCHEDULED_COMPACTION_KEY,
    build_buckets,
)
from quorate.services.etcd.backup.bbolt_import import load_state
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.store_helpers import apply_all, encode_command

ALL_KEYS_REQUEST = pb.RangeRequest(key=b"\0", range_end=b"\0")


def export_database(store: EtcdStore, between_steps: Callable[[], object] = lambda: None) -> bytes:
    writer = DatabaseWriter(run_to_completion(build_buckets(store.export(), 7, 3)))
    for _ in writer.measure():
        between_steps()
    file = []
    for pages in writer.write():
        file.append(pages)
        between_steps()
    return b"".join(file)


def import_database(file: bytes) -> EtcdStore:
    store = EtcdStore()
    store.install(load_state(open_database(file)))
    return store


def visible_state(store: EtcdStore) -> tuple[object, ...]:
    """Return all the state that clients can observe."""
    return (
        store.revision,
        store.compacted_revision,
        store.size_bytes,
        {lease.lease_id: (lease.ttl_s, sorted(lease.keys)) for lease in store.leases.values()},
        [*store.changes_since(store.compacted_revision)],
        store.range(ALL_KEYS_REQUEST).body,
    )


keys = st.sampled_from([b"a", b"b", b"c", b"d"])
puts = st.builds(pb.PutRequest, key=keys, value=st.binary(max_size=5), lease=st.sampled_from([0, 0, 1, 2]))
deletions = st.builds(pb.DeleteRangeRequest, key=keys, range_end=st.sampled_from([b"", b"c", b"\0"]))
operations = st.one_of(
    puts.map(lambda put: pb.RequestOp(request_put=put)),
    deletions.map(lambda deletion: pb.RequestOp(request_delete_range=deletion)),
)
changes = st.one_of(
    puts,
    deletions,
    st.builds(pb.TxnRequest, success=st.lists(operations, max_size=3)),
    st.builds(pb.CompactionRequest, revision=st.integers(2, 20)),
    st.builds(commands.grant, st.integers(1, 3), st.integers(2, 9)),
    st.builds(commands.revoke, st.integers(1, 3)),
)


@pytest.mark.integration
@given(st.lists(changes, max_size=25), st.integers(0, 30))
def test_export_and_import_preserve_visible_state(
    history: list[pb.PutRequest | bytes], compacted_versions: int
) -> None:
    store = EtcdStore()
    apply_all(store, [encode_command(change) for change in history], 1_000)
    store.compact_step(compacted_versions)
    file = export_database(store)
    assert visible_state(import_database(file)) == visible_state(store)
    while store.compact_step(1_000):
        pass
    assert export_database(store) == file, "the export must not depend on the progress of compaction"


def test_export_is_isolated_from_concurrent_writes_and_compaction() -> None:
    store, idle_store = EtcdStore(), EtcdStore()
    for replica in (store, idle_store):
        puts = [pb.PutRequest(key=b"%d" % (number % 700), value=bytes(100)) for number in range(2_000)]
        apply_all(replica, [encode_command(put) for put in puts], 1_000)
        apply_all(replica, [encode_command(pb.CompactionRequest(revision=900))], 1_000)
    steps = 0

    def mutate() -> None:
        nonlocal steps
        steps += 1
        deletion = pb.DeleteRangeRequest(key=b"%d" % steps, range_end=b"%d" % (steps + 9))
        apply_all(
            store, [encode_command(deletion), encode_command(pb.CompactionRequest(revision=900 + 100 * steps))], 1_000
        )
        store.compact_step(500)

    assert export_database(store, mutate) == export_database(idle_store) and steps > 8
    while store.compact_step(1_000):
        pass
    assert store._keyspace.history.count < 1_500, "the versions pinned for the export should have been released"


def test_import_accepts_revisions_skipped_by_etcdutl() -> None:
    """The file mimics the output of `snapshot restore --bump-revision 1000 --mark-compacted` in etcd 3.6."""
    store = EtcdStore()
    apply_all(
        store,
        [encode_command(pb.PutRequest(key=b"a", value=b"1")), encode_command(pb.PutRequest(key=b"a", value=b"2"))],
    )
    changes, skipped = [*run_to_completion(build_buckets(store.export(), 7, 3))], REVISION_KEY.pack(1_003, b"_", 0)
    [versions] = [bucket.entries for bucket in changes if bucket.name == KEY_BUCKET]
    writer = DatabaseWriter(
        [
            Bucket(KEY_BUCKET, lambda: [*versions(), (skipped, b"")]),
            Bucket(META_BUCKET, lambda: [(SCHEDULED_COMPACTION_KEY, skipped)]),
        ]
    )
    assert not [*writer.measure()]
    loaded = import_database(b"".join(writer.write()))
    assert (loaded.revision, loaded.compacted_revision) == (1_003, 1_003)
    assert loaded.range(ALL_KEYS_REQUEST).body == store.range(ALL_KEYS_REQUEST).body
    assert visible_state(import_database(export_database(loaded))) == visible_state(loaded)


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ((b"revision", b""), "is not a valid revision key"),
        ((bytes(7) + b"\x05_" + bytes(8), b"\xff"), "is not a valid KeyValue message"),
        ((bytes(7) + b"\x05_" + bytes(8), b"\x0a\x01k\x18\x04"), "has mod_revision 4"),
        ((bytes(7) + b"\x05_" + bytes(8), b"\x0a\x01k\x10\x05\x18\x05\x20\x01"), "does not directly follow revision 1"),
    ],
)
def test_import_rejects_invalid_key_bucket_entries(entry: tuple[bytes, bytes], message: str) -> None:
    writer = DatabaseWriter([Bucket(KEY_BUCKET, lambda: [entry])])
    assert not [*writer.measure()]
    with pytest.raises(ValueError, match=message):
        load_state(open_database(b"".join(writer.write())))
