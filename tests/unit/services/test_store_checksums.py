"""Stores compared part by part: equal ones come to equal checksums, and no difference stays unseen."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from quorate.services.etcd.store.store import Store as EtcdStore
from quorate.services.membership.commands import Add, Member, Recover
from quorate.services.membership.store import ClusterStore
from quorate.services.objects.store.commands import Commit, answer_key
from quorate.services.objects.store.store import Store as ObjectsStore
from quorate.services.zookeeper.store.store import Store as ZooKeeperStore
from tests.support.etcd.store_helpers import put
from tests.support.zookeeper.store_helpers import Writer

MANY = 1200
LARGE = bytes(700_000)


def etcd() -> EtcdStore:
    store = EtcdStore()
    for number in range(MANY):
        put(store, b"/%d" % number, b"value")
    for number in range(3):
        put(store, b"/large-%d" % number, LARGE)
    return store


def zookeeper() -> ZooKeeperStore:
    writer = Writer()
    for parent in (b"/a", b"/a/b", b"/c"):
        writer.create(parent)
        for number in range(MANY // 3):
            writer.create(parent + b"/%d" % number, b"value")
    for number in range(3):
        writer.create(b"/large-%d" % number, LARGE)
    return writer.store


def cluster() -> ClusterStore:
    store = ClusterStore()
    store.execute(Recover("c" * 32, Member(1, "a:1", "", "1" * 32, voter=True), [0, 1]))
    return store


def objects() -> ObjectsStore:
    store = ObjectsStore()
    writes = [(b"a\0%d" % number, b"value") for number in range(MANY)] + [
        (b"b\0%d" % number, LARGE) for number in range(3)
    ]
    answers = ((answer_key("1800000000000-request1"), b"told"),)
    store.apply([msgspec.msgpack.encode(Commit((), tuple(writes), answers))], 1_800_000_000_000)
    return store


def twin_of(store: Any) -> Any:
    twin = type(store)()
    loader = twin.restore()
    for slice_ in store.snapshot():
        loader.feed(slice_)
    loader.finish()
    return twin


def seen_by(store: Any, other: Any) -> list[bytes]:
    """Parts of which the two do not come to the same."""
    return [part for part in store.parts() if store.checksum(part) != other.checksum(part)]


@pytest.mark.parametrize(("make", "least"), [(etcd, 4), (zookeeper, 4), (objects, 4), (cluster, 1)])
def test_equal_stores_have_equal_checksums(make: Any, least: int) -> None:
    store = make()
    twin = twin_of(store)
    assert len([*store.parts()]) >= least
    assert seen_by(store, twin) == seen_by(twin, store) == []


@pytest.mark.parametrize("key", [b"/0", b"/1199", b"/700", b"/large-2"])
def test_any_value_of_etcd_counts(key: bytes) -> None:
    store = etcd()
    twin = twin_of(store)
    # As many writes, as many bytes.
    put(store, key, b"right")
    put(twin, key, b"wrong")
    assert len(seen_by(store, twin)) == 1


@pytest.mark.parametrize("path", [b"/", b"/a", b"/a/b/399", b"/c/0", b"/large-2"])
def test_any_znode_counts(path: bytes) -> None:
    store = zookeeper()
    twin = twin_of(store)
    twin.tree.get(path).data_buffer += b"!"
    assert len(seen_by(store, twin)) == 1


def test_it_counts_which_znodes_are_containers() -> None:
    store = zookeeper()
    twin = twin_of(store)
    store.tree.containers[b"/a/b"] = None
    twin.tree.containers[b"/c"] = None
    assert seen_by(store, twin)


def test_the_members_count() -> None:
    store = cluster()
    twin = twin_of(store)
    twin.execute(Add(0, 2, "b:1"))
    assert seen_by(store, twin) == [b""]
