"""Tests for per-part store checksums: equal stores have equal checksums, and every difference is detected."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec
import pytest

from quorate.common.runtime.format_version import NEWEST, UnknownFormatError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.store.snapshot import SnapshotHeader
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.membership.commands import Add, Member, Recover
from quorate.services.membership.store import ClusterStore
from quorate.services.objects.store.commands import Commit, make_result_key
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.zookeeper.store.store import ZooKeeperStore
from tests.formats.service_samples import SERVICES
from tests.support.etcd.store_helpers import apply_all, encode_command, finish_compaction, put
from tests.support.membership_store import RECORDS
from tests.support.zookeeper.store_helpers import Writer

ENTRY_COUNT = 1200
LARGE_VALUE = bytes(700_000)


def make_etcd_store() -> EtcdStore:
    store = EtcdStore()
    for number in range(ENTRY_COUNT):
        put(store, b"/%d" % number, b"value")
    for number in range(3):
        put(store, b"/large-%d" % number, LARGE_VALUE)
    return store


def make_zookeeper_store() -> ZooKeeperStore:
    writer = Writer()
    for parent in (b"/a", b"/a/b", b"/c"):
        writer.create(parent)
        for number in range(ENTRY_COUNT // 3):
            writer.create(parent + b"/%d" % number, b"value")
    for number in range(3):
        writer.create(b"/large-%d" % number, LARGE_VALUE)
    return writer.store


def make_cluster_store() -> ClusterStore:
    store = ClusterStore()
    store.execute(Recover("c" * 32, Member(1, "a:1", "", "1" * 32, voter=True), RECORDS))
    return store


def make_objects_store() -> ObjectsStore:
    store = ObjectsStore()
    writes = [(b"a\0%d" % number, b"value") for number in range(ENTRY_COUNT)] + [
        (b"b\0%d" % number, LARGE_VALUE) for number in range(3)
    ]
    results = ((make_result_key("1800000000000-request1"), b"told"),)
    store.apply([msgspec.msgpack.encode(Commit((), tuple(writes), results))], 1_800_000_000_000)
    return store


def copy_via_snapshot(store: Any) -> Any:
    return load(type(store), store.snapshot())


def load(create_store: Callable[[], Any], chunks: Iterable[bytes]) -> Any:
    replica = create_store()
    loader = replica.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    return replica


def differing_parts(store: Any, other: Any) -> list[bytes]:
    """Return the parts of `store` for which the two stores have different checksums."""
    return [part for part in store.checksum_parts() if store.checksum(part) != other.checksum(part)]


@pytest.mark.parametrize(
    ("make_store", "min_parts"),
    [(make_etcd_store, 4), (make_zookeeper_store, 4), (make_objects_store, 4), (make_cluster_store, 1)],
)
def test_equal_stores_have_equal_checksums(make_store: Any, min_parts: int) -> None:
    store = make_store()
    replica = copy_via_snapshot(store)
    assert len([*store.checksum_parts()]) >= min_parts
    assert differing_parts(store, replica) == differing_parts(replica, store) == []


@pytest.mark.parametrize("service", SERVICES)
def test_replay_and_snapshots_lead_to_equal_checksums(service: str) -> None:
    sample = SERVICES[service]
    replayed, restored = sample.create_store(), sample.create_store()
    for command in sample.commands(NEWEST):
        sample.apply(replayed, [command])
        sample.apply(restored, [command])
        if service == "etcd":
            restored.compact_step(1)
        restored = load(sample.create_store, restored.snapshot())
        assert differing_parts(replayed, restored) == differing_parts(restored, replayed) == []


def variants(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield copies of a decoded MessagePack value that each differ in one place, with the path to that place."""
    if isinstance(value, list | dict) and value:
        for key in [*value] if isinstance(value, dict) else range(len(value)):
            for item_path, item in variants(value[key], (*path, key)):
                changed = value.copy()
                changed[key] = item
                yield item_path, changed
    elif isinstance(value, bool):
        yield path, not value
    elif isinstance(value, int | float):
        yield from ((path, value + step) for step in (1, -1))
    elif isinstance(value, bytes):
        yield path, value[:-1] + bytes([value[-1] ^ 1]) if value else b"x"
    elif isinstance(value, str):
        yield path, value[:-1] + ("b" if value.endswith("a") else "a")
    else:  # The sample does not show the type of an empty or missing value.
        yield from ((path, guess) for guess in (1, "x", b"x", [1], ["x"], [b"x"], [[1, 2]], {1: 1}, {"x": 1}))


LOCAL_ETCD_FIELDS = [
    (0, 1 + SnapshotHeader.__struct_fields__.index(name)) for name in ("compactor_revision", "compactor_kept_count")
]
"""The only values in a snapshot that are not replicated: each node frees compacted versions at its own pace."""


@pytest.mark.parametrize("service", ["cluster", "etcd", "zookeeper", "consul", "objects"])
def test_stores_with_different_snapshots_have_different_checksums(service: str) -> None:
    """Change each value of a snapshot in turn, so that a new replicated field is tested without being named here."""
    sample = SERVICES[service]
    store = sample.create_store()
    sample.apply(store, sample.commands(NEWEST))
    if service == "etcd":
        finish_compaction(store)
    store = copy_via_snapshot(store)
    chunks, loaded_count, undetected = [*store.snapshot()], 0, []
    for path, changed in variants([msgspec.msgpack.decode(chunk) for chunk in chunks]):
        try:
            replica = load(sample.create_store, map(msgspec.msgpack.encode, changed))
        except ValueError, AssertionError, msgspec.DecodeError, UnknownFormatError:
            continue  # No replica can have this state.
        if [*replica.snapshot()] != chunks and not (service == "etcd" and path in LOCAL_ETCD_FIELDS):
            loaded_count += 1
            if all(store.checksum(part) == replica.checksum(part) for part in store.checksum_parts()):
                undetected.append(path)
    assert loaded_count > 10
    assert undetected == []


@pytest.mark.parametrize("key", [b"/0", b"/1199", b"/700", b"/large-2"])
def test_checksum_covers_every_etcd_value(key: bytes) -> None:
    store = make_etcd_store()
    replica = copy_via_snapshot(store)
    # Both stores get the same number of writes and bytes, so only the value differs.
    put(store, key, b"right")
    put(replica, key, b"wrong")
    assert len(differing_parts(store, replica)) == 2  # One of the current versions, and one of the history.


def compacted_etcd_store(first_values: dict[int, bytes], second_values: dict[int, bytes]) -> EtcdStore:
    """Write every key before a compaction and twice after it, each time in a revision that spans several parts."""
    store = EtcdStore()
    for values in ({}, first_values, None, second_values, {}):
        if values is None:
            put(store, b"other", b"")
            apply_all(store, [encode_command(pb.CompactionRequest(revision=store.revision))], 0)
            continue
        puts = [pb.PutRequest(key=b"/%d" % n, value=values.get(n, b"right")) for n in range(ENTRY_COUNT)]
        apply_all(store, [encode_command(pb.TxnRequest(success=[pb.RequestOp(request_put=each) for each in puts]))], 0)
    return store


@pytest.mark.parametrize("number", [498, 499, ENTRY_COUNT - 1])
def test_checksum_covers_old_etcd_versions_but_not_the_progress_of_a_compaction(number: int) -> None:
    store, replica = compacted_etcd_store({}, {}), compacted_etcd_store({}, {})
    finish_compaction(replica)
    assert differing_parts(store, replica) == differing_parts(replica, store) == []
    assert len(differing_parts(store, compacted_etcd_store({number: b"wrong"}, {}))) == 1
    assert len(differing_parts(store, compacted_etcd_store({}, {number: b"wrong"}))) == 1


@pytest.mark.parametrize("path", [b"/", b"/a", b"/a/b/399", b"/c/0", b"/large-2"])
def test_checksum_covers_every_znode(path: bytes) -> None:
    store = make_zookeeper_store()
    replica = copy_via_snapshot(store)
    replica.tree.get(path).data_buffer += b"!"
    assert len(differing_parts(store, replica)) == 1


def test_checksum_covers_the_set_of_container_znodes() -> None:
    store = make_zookeeper_store()
    replica = copy_via_snapshot(store)
    store.tree.containers[b"/a/b"] = None
    replica.tree.containers[b"/c"] = None
    assert differing_parts(store, replica)


def test_checksum_covers_cluster_members() -> None:
    store = make_cluster_store()
    replica = copy_via_snapshot(store)
    replica.execute(Add(0, 2, "b:1"))
    assert differing_parts(store, replica) == [b""]
