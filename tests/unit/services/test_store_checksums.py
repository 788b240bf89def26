"""Tests for per-part store checksums: equal stores have equal checksums, and every difference is detected."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from quorate.services.etcd.store.store import EtcdStore
from quorate.services.membership.commands import Add, Member, Recover
from quorate.services.membership.store import ClusterStore
from quorate.services.objects.store.commands import Commit, make_result_key
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.zookeeper.store.store import ZooKeeperStore
from tests.support.etcd.store_helpers import put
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
    store.execute(Recover("c" * 32, Member(1, "a:1", "", "1" * 32, voter=True), [0, 1]))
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
    replica = type(store)()
    loader = replica.restore()
    for chunk in store.snapshot():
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


@pytest.mark.parametrize("key", [b"/0", b"/1199", b"/700", b"/large-2"])
def test_checksum_covers_every_etcd_value(key: bytes) -> None:
    store = make_etcd_store()
    replica = copy_via_snapshot(store)
    # Both stores get the same number of writes and bytes, so only the value differs.
    put(store, key, b"right")
    put(replica, key, b"wrong")
    assert len(differing_parts(store, replica)) == 1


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
