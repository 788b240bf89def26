"""The store as etcd's database: nothing of it is lost on the way there and back, whatever goes on meanwhile."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.runtime.steps import finish
from quorate.services.etcd.backup.bbolt.reader import open_database
from quorate.services.etcd.backup.bbolt.writer import Bucket, DatabaseWriter
from quorate.services.etcd.backup.bbolt_export import KEY, META, REVISION, SCHEDULED_COMPACTION, buckets
from quorate.services.etcd.backup.bbolt_import import load
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.store_helpers import apply_all, command_of

EVERYTHING = pb.RangeRequest(key=b"\0", range_end=b"\0")


def written(store: Store, meanwhile: Callable[[], object] = lambda: None) -> bytes:
    writer = DatabaseWriter(finish(buckets(store.export(), 7, 3)))
    for _ in writer.measure():
        meanwhile()
    file = []
    for pages in writer.write():
        file.append(pages)
        meanwhile()
    return b"".join(file)


def read(file: bytes) -> Store:
    store = Store()
    store.install(load(open_database(file)))
    return store


def content(store: Store) -> tuple[object, ...]:
    """All that clients can see."""
    return (
        *(store.revision, store.compacted_revision, store.size_bytes),
        {lease.lease_id: (lease.ttl_s, sorted(lease.keys)) for lease in store.leases.values()},
        [*store.changes(store.compacted_revision)],
        store.range(EVERYTHING).body,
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


@given(st.lists(changes, max_size=25), st.integers(0, 30))
def test_what_is_written_is_read(history: list[pb.PutRequest | bytes], swept: int) -> None:
    store = Store()
    apply_all(store, [command_of(change) for change in history], 1_000)
    store.sweep(swept)
    file = written(store)
    assert content(read(file)) == content(store)
    while store.sweep(1_000):
        pass
    assert written(store) == file, "nobody can tell how far the sweep is"


def test_a_file_is_of_one_moment_whatever_goes_on() -> None:
    store, quiet = Store(), Store()
    for each in (store, quiet):
        puts = [pb.PutRequest(key=b"%d" % (number % 700), value=bytes(100)) for number in range(2_000)]
        apply_all(each, [command_of(put) for put in puts], 1_000)
        apply_all(each, [command_of(pb.CompactionRequest(revision=900))], 1_000)
    steps = 0

    def go_on() -> None:
        nonlocal steps
        steps += 1
        gone = pb.DeleteRangeRequest(key=b"%d" % steps, range_end=b"%d" % (steps + 9))
        apply_all(store, [command_of(gone), command_of(pb.CompactionRequest(revision=900 + 100 * steps))], 1_000)
        store.sweep(500)

    assert written(store, go_on) == written(quiet) and steps > 8
    while store.sweep(1_000):
        pass
    assert store._keyspace.history.count < 1_500, "what was held for the file is given back"


def test_revisions_that_were_skipped_by_etcdutl() -> None:
    """`snapshot restore --bump-revision 1000 --mark-compacted` of etcd 3.6."""
    store = Store()
    apply_all(store, [command_of(pb.PutRequest(key=b"a", value=b"1")), command_of(pb.PutRequest(key=b"a", value=b"2"))])
    changes, skipped = [*finish(buckets(store.export(), 7, 3))], REVISION.pack(1_003, b"_", 0)
    [versions] = [bucket.entries for bucket in changes if bucket.name == KEY]
    writer = DatabaseWriter(
        [
            Bucket(KEY, lambda: [*versions(), (skipped, b"")]),
            Bucket(META, lambda: [(SCHEDULED_COMPACTION, skipped)]),
        ]
    )
    assert not [*writer.measure()]
    loaded = read(b"".join(writer.write()))
    assert (loaded.revision, loaded.compacted_revision) == (1_003, 1_003)
    assert loaded.range(EVERYTHING).body == store.range(EVERYTHING).body
    assert content(read(written(loaded))) == content(loaded)


@pytest.mark.parametrize(
    ("entry", "why"),
    [
        ((b"revision", b""), "is no revision"),
        ((bytes(7) + b"\x05_" + bytes(8), b"\xff"), "is no KeyValue"),
        ((bytes(7) + b"\x05_" + bytes(8), b"\x0a\x01k\x18\x04"), "calls itself 4"),
        ((bytes(7) + b"\x05_" + bytes(8), b"\x0a\x01k\x10\x05\x18\x05\x20\x01"), "it comes after revision 1"),
    ],
)
def test_what_no_etcd_has_written(entry: tuple[bytes, bytes], why: str) -> None:
    writer = DatabaseWriter([Bucket(KEY, lambda: [entry])])
    assert not [*writer.measure()]
    with pytest.raises(ValueError, match=why):
        load(open_database(b"".join(writer.write())))
