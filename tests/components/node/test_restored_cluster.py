"""Tests for a recovered cluster: revisions keep increasing, clients must re-read, and new members converge."""

from __future__ import annotations

from typing import TypeVar

import msgspec
import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.node.disaster_recovery import RecoveryOptions, inspect_data_dir, recover
from quorate.services.api import RestorableStore
from quorate.services.etcd.store.store import CompactedError, EtcdStore
from quorate.services.membership.commands import Add, Promote
from quorate.services.objects.store.commands import EnableOutbound, RetryTask
from quorate.services.objects.store.store import ObjectsStore
from tests.formats.service_samples import NOW_MS, SERVICES
from tests.support.etcd.store_helpers import apply, put
from tests.support.node.simulated_cluster import ZooKeeperCluster
from tests.support.node.zookeeper_clients import make_client

S = TypeVar("S", bound=RestorableStore)


def reload_from_snapshot(source: S) -> S:
    target = type(source)()
    loader = target.restore()
    for chunk in source.snapshot():
        loader.feed(chunk)
    loader.finish()
    return target


@pytest.mark.parametrize("keys", [0, 1, 5000])
def test_etcd_revision_is_bumped_and_marked_compacted(keys: int) -> None:
    """With 5,000 keys, the index has not caught up with the deletion when the store is prepared."""
    original = EtcdStore()
    for number in range(keys):
        put(original, b"gone/%d" % number)
    kept_revisions = [put(original, b"kept", b"%d" % number) for number in range(min(keys, 2))]
    apply(original, pb.DeleteRangeRequest(key=b"gone/", range_end=b"gone0"))
    revision = original.revision
    original.prepare_restore(1000)
    store = reload_from_snapshot(original)
    assert store.revision == store.compacted_revision == revision + 1000
    with pytest.raises(CompactedError):
        store.changes_since(revision + 999)
    assert put(store, b"new") == revision + 1001
    while store.compact_step(1000):
        pass
    store = reload_from_snapshot(store)
    pairs = pb.RangeResponse.FromString(store.get(b"kept").body).kvs
    assert [pair.mod_revision for pair in pairs] == kept_revisions[-1:]


def test_objects_get_new_revisions_and_outbound_requests_are_paused() -> None:
    original = ObjectsStore()
    original.apply(SERVICES["objects"].commands(original.cluster_format), NOW_MS)
    revision = original.revision
    original.prepare_restore(1000)
    store = reload_from_snapshot(original)
    assert store.objects.get(b"stock\0apples") == (revision + 1000, b"10")
    assert store.stats()["dead_letters"] == 1
    store.apply([msgspec.msgpack.encode(RetryTask(f"{NOW_MS}-00000001.1"))], NOW_MS)
    assert (store.stats()["outbound_paused"], store.stats()["outbound_requests"]) == (1, 1)
    store.apply([msgspec.msgpack.encode(EnableOutbound())], NOW_MS)
    store = reload_from_snapshot(store)
    assert not store.outbound_paused


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["zab", "raft", "paxos"])
def test_recovered_cluster_never_reuses_a_zxid_and_grows(protocol: str) -> None:
    cluster = ZooKeeperCluster(3, spares=1, protocol=protocol)
    cluster.start_all()

    async def create(path: str) -> int:
        async with make_client(cluster) as client:
            await client.create(path)
            stat = await client.exists(path)
        assert stat is not None
        return stat.czxid

    cluster.run(create("/kept"))
    cluster.pass_time(1)
    cluster.kill(0)
    max_lost_zxid = max(cluster.run(create(f"/lost-{number}")) for number in range(5))
    cluster.kill(1)
    cluster.kill(2)

    disk = cluster.disks[0]
    cluster.run(recover(disk, inspect_data_dir(disk), RecoveryOptions("e" * 32, "f" * 32), "test"))
    cluster.start_and_wait(0)
    assert cluster.run(create("/new")) > max_lost_zxid
    cluster.start(3)
    cluster.change_membership(Add(0, 3, cluster.peer_address(3)))
    cluster.change_membership(Promote(0, 3))
    cluster.run(create("/last"))
    cluster.pass_time(1)
    assert len(cluster.store_digests()) == 1
    assert sorted(cluster.stores[3].tree.root.children.keys() - {b"zookeeper"}) == [b"kept", b"last", b"new"]
    cluster.close()
