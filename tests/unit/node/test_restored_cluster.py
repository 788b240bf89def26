"""After a recovery, revisions keep growing, clients must read again, and new members reach the same state."""

from __future__ import annotations

from typing import TypeVar

import msgspec
import pytest

from quorate.consensus.registry import PROTOCOLS
from quorate.node.disaster_recovery import NewNode, examine, recover
from quorate.node.main import create_store
from quorate.runtime.format_version import NEWEST
from quorate.services.api import RestorableStore
from quorate.services.etcd.store.store import Compacted
from quorate.services.etcd.store.store import Store as EtcdStore
from quorate.services.membership.commands import Add, Promote
from quorate.services.objects.store.commands import EnableOutbound
from quorate.services.objects.store.store import Store as ObjectsStore
from quorate.wire.etcd import etcd_pb2 as pb
from tests.formats.service_samples import NOW_MS, SERVICES
from tests.support.etcd.store_helpers import apply, put
from tests.support.node.simulated_cluster import WholeNodes
from tests.unit.node.replication.test_failover import client_of

S = TypeVar("S", bound=RestorableStore)


def reloaded(source: S) -> S:
    target = type(source)()
    loader = target.restore()
    for slice_ in source.snapshot():
        loader.feed(slice_)
    loader.finish()
    return target


@pytest.mark.parametrize("keys", [0, 1, 5000])
def test_etcd_revision_is_bumped_and_marked_compacted(keys: int) -> None:
    """With 5,000 keys, the index has not caught up with the deletion when the store is prepared."""
    original = EtcdStore()
    for number in range(keys):
        put(original, b"gone/%d" % number)
    kept = [put(original, b"kept", b"%d" % number) for number in range(min(keys, 2))]
    apply(original, pb.DeleteRangeRequest(key=b"gone/", range_end=b"gone0"))
    revision = original.revision
    original.prepare_restore(1000)
    store = reloaded(original)
    assert store.revision == store.compacted_revision == revision + 1000
    with pytest.raises(Compacted):
        store.changes(revision + 999)
    assert put(store, b"new") == revision + 1001
    while store.sweep(1000):
        pass
    store = reloaded(store)
    found = pb.RangeResponse.FromString(store.get(b"kept").body).kvs
    assert [pair.mod_revision for pair in found] == kept[-1:]


def test_objects_get_new_revisions_and_outbound_requests_are_paused() -> None:
    original = ObjectsStore()
    original.common_format = NEWEST
    original.apply(SERVICES["objects"].commands(original.common_format), NOW_MS)
    revision = original.revision
    original.prepare_restore(1000)
    store = reloaded(original)
    assert store.objects.get(b"stock\0apples") == (revision + 1000, b"10")
    assert (store.summary()["outbound_paused"], store.summary()["outbound_requests"]) == (1, 1)
    store.apply([msgspec.msgpack.encode(EnableOutbound())], NOW_MS)
    store = reloaded(store)
    assert not store.outbound_paused


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_recovered_cluster_never_reuses_a_zxid_and_grows(protocol: str) -> None:
    cluster = WholeNodes(3, spares=1, protocol=protocol)
    cluster.start_all()

    async def create(path: str) -> int:
        async with client_of(cluster) as client:
            await client.create(path)
            stat = await client.exists(path)
        assert stat is not None
        return stat.czxid

    cluster.run(create("/kept"))
    cluster.pass_time(1)
    cluster.kill(0)
    lost = max(cluster.run(create(f"/lost-{number}")) for number in range(5))
    cluster.kill(1)
    cluster.kill(2)

    disk = cluster.disks[0]
    cluster.run(recover(disk, examine(disk, create_store), NewNode("e" * 32, "f" * 32), "test"))
    cluster.start_and_wait(0)
    assert cluster.run(create("/new")) > lost
    cluster.start(3)
    cluster.change(Add(0, 3, cluster.peer_address(3)))
    cluster.change(Promote(0, 3))
    cluster.run(create("/last"))
    cluster.pass_time(1)
    assert len(cluster.store_digests()) == 1
    assert sorted(cluster.stores[3].tree.root.children.keys() - {b"zookeeper"}) == [b"kept", b"last", b"new"]
    cluster.close()
