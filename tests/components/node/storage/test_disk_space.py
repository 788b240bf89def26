"""Tests that every group keeps a quorum for its deletions when the nodes' disks fill up at different times."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
import pytest

from quorate.consensus.registry import PROTOCOLS
from quorate.net.peer.snapshot_transfer import SnapshotOffer
from quorate.node.config.config import StorageConfig
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.node.storage import disk_space
from quorate.node.storage.space_policy import SpaceState
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import RejectReason
from quorate.simulation.harness.cluster import node_host
from quorate.storage.snapshots import SnapshotStore
from tests.support.objects_cluster import ObjectsCluster, sharded_cluster

pytestmark = pytest.mark.integration

SEGMENT_BYTES = 32 << 10
STORAGE = StorageConfig(segment_bytes=SEGMENT_BYTES, snapshot_threshold_bytes=1 << 20)


def limit_disks(cluster: ObjectsCluster, nodes: Iterable[int], segments: int = 8) -> None:
    for node in nodes:
        cluster.nodes.disks[node].capacity_bytes = segments * SEGMENT_BYTES
    cluster.sleep(1)


def drop_entries(cluster: ObjectsCluster, node: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a follower lag in the first shard, without finding out whether the entries would fit."""
    space, group_id = cluster.nodes.nodes[node].disk_space, cluster.frontend(node).locator.map.groups[0]
    monkeypatch.setattr(space, "admit", lambda group, message: group.group_id != group_id or not message.payloads())


def cells_of(cluster: ObjectsCluster, shard: int, count: int) -> list[ObjectName]:
    shard_map = cluster.frontend(cluster.leader_of(shard)).locator.map
    keys = [key for key in map(str, range(1000)) if shard_map.owner(key_slot(key)) == shard]
    return [ObjectName("cell", key) for key in keys[:count]]


def write(cluster: ObjectsCluster, shard: int, count: int) -> None:
    """Write objects of 3 kB, and wait whenever a full leader has to yield first."""
    for cell in cells_of(cluster, shard, count):

        def try_write(cell: ObjectName = cell) -> bool:
            node = cluster.leader_of(shard)
            return cluster.run(node, cluster.frontend(node).call(cell, "grow", b'{"bytes": 3000}')).problem is None

        cluster.wait_until(try_write, 10)


def assert_deletes(cluster: ObjectsCluster, shard: int, count: int) -> None:
    for cell in cells_of(cluster, shard, count):
        node = cluster.leader_of(shard)
        assert cluster.run(node, cluster.frontend(node).delete(cell)).problem is None


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_growing_shards_leave_the_reserves_for_the_deletions_of_another(protocol: str) -> None:
    cluster = sharded_cluster(4, 4, storage=STORAGE, protocol=protocol)
    small = sorted(cluster.replicas(0))[:2]
    write(cluster, 0, 15)
    limit_disks(cluster, small, 12)
    for shard in range(4):
        if len(cluster.replicas(shard).keys() & small) == 1:
            write(cluster, shard, 80)
    cluster.sleep(4)
    assert all(cluster.nodes.nodes[node].disk_space.is_full() for node in small)
    for space in (cluster.nodes.nodes[node].disk_space for node in small):
        assert space.available_bytes() > space.needed_bytes() - SEGMENT_BYTES // 2, "the next snapshots must fit"
    assert_deletes(cluster, 0, 15)


def test_follower_has_no_space_for_new_writes_if_its_backlog_needs_all_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ObjectsCluster(storage=STORAGE)
    leader = cluster.leader
    lagging, other = sorted({0, 1, 2} - {leader})
    limit_disks(cluster, [lagging])
    drop_entries(cluster, lagging, monkeypatch)
    write(cluster, 0, 60)
    limit_disks(cluster, [other])
    assert not cluster.nodes.nodes[lagging].disk_space.is_full()
    problem = cluster.add(leader, ObjectName("cell", "new"), 1).problem
    assert problem is not None and RejectReason.DISK_FULL.value in problem.message


def test_full_follower_stores_a_deletion_that_the_others_fail_to_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ObjectsCluster(storage=STORAGE)
    stalled, full = sorted({0, 1, 2} - {cluster.leader})
    write(cluster, 0, 1)
    limit_disks(cluster, [full], 2)
    drop_entries(cluster, stalled, monkeypatch)
    assert_deletes(cluster, 0, 1)


def test_first_reshard_waits_until_the_remaining_voters_can_catch_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first shard goes from five voters to nodes 0 to 2, two of which have no space for its data."""
    cluster = ObjectsCluster(node_count=5, storage=STORAGE)
    small = sorted({0, 1, 2} - {cluster.leader})[:2]
    limit_disks(cluster, small)
    for node in small:
        drop_entries(cluster, node, monkeypatch)
    write(cluster, 0, 60)
    cluster.start_reshard(1, 3)
    cluster.sleep(1)
    monkeypatch.undo()
    cluster.sleep(1)
    assert_deletes(cluster, 0, 60)
    cluster.wait_until(lambda: cluster.replicas(0).keys() == {0, 1, 2})


def test_linearizable_read_fails_instead_of_waiting_for_entries_that_do_not_fit() -> None:
    cluster = ObjectsCluster(storage=STORAGE)
    full, outcomes = cluster.follower, list[bool]()
    limit_disks(cluster, [full], 2)
    write(cluster, 0, 2)

    async def read() -> None:
        cluster.shard(full).group.read_index(outcomes.append)

    cluster.run(full, read())
    cluster.sleep(0.5)
    assert outcomes == [False]


@pytest.mark.parametrize("cause", ["crash", "outdated sender"])
def test_snapshot_that_was_never_installed_is_removed(cause: str) -> None:
    cluster = ObjectsCluster()
    node, group_id = cluster.follower, cluster.frontend(0).locator.map.groups[0]
    snapshots, group = SnapshotStore(cluster.nodes.disks[node]), cluster.nodes.group(node, group_id)
    assert group is not None
    header = SnapshotHeader(0, group.replica.configuration().encode(), group.store.cluster_format)

    async def receive() -> None:
        writer = snapshots.create(group_id, 1000, 0, "objects")
        await writer.write(msgspec.msgpack.encode(header))
        offer = SnapshotOffer(group_id, 0, 1000, 0, (await writer.finish()).size_bytes, "objects")
        if cause == "outdated sender":
            await cluster.nodes.nodes[node].snapshot_transfers.on_snapshot_received((node + 1) % 3, offer)

    cluster.run(node, receive())
    assert snapshots.list_snapshots(group_id)
    if cause == "crash":
        cluster.nodes.kill(node)
        cluster.boot(node)
    cluster.wait_until(lambda: not snapshots.list_snapshots(group_id), 2)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_follower_recovers_once_an_entry_that_did_not_fit_is_deleted(protocol: str) -> None:
    """With Paxos, the entry leaves a gap, so the snapshot that replaces it does not change the last index."""
    cluster = ObjectsCluster(storage=STORAGE, protocol=protocol)
    leader, follower = cluster.leader, cluster.follower
    limit_disks(cluster, [follower])
    space, [cell] = cluster.nodes.nodes[follower].disk_space, cells_of(cluster, 0, 1)
    assert cluster.run(leader, cluster.frontend(leader).call(cell, "grow", b'{"bytes": 200000}')).problem is None
    cluster.wait_until(space.is_full, 1)
    assert_deletes(cluster, 0, 1)
    cluster.sleep(5)
    assert not space.is_full()


@pytest.mark.parametrize("segments", [3, 100], ids=["accepted", "rejected"])
def test_abandoned_offer_does_not_keep_the_disk_full(segments: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_space, "OFFER_TTL_MS", 1000)
    cluster = ObjectsCluster(storage=STORAGE)
    node = cluster.follower
    limit_disks(cluster, [node], 9)
    space = cluster.nodes.nodes[node].disk_space

    async def offer() -> bool:
        return space.admit_snapshot(cluster.frontend(node).locator.map.groups[0], 1 << 60, segments * SEGMENT_BYTES)

    assert cluster.run(node, offer()) == (segments == 3)
    assert space.is_full()
    cluster.wait_until(lambda: not space.is_full(), 3)


def test_short_backlog_does_not_count_as_all_data_after_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ObjectsCluster(storage=STORAGE)
    leader = cluster.leader
    lagging, other = sorted({0, 1, 2} - {leader})
    write(cluster, 0, 60)
    limit_disks(cluster, [lagging], 28)
    drop_entries(cluster, lagging, monkeypatch)
    cluster.add(leader, ObjectName("cell", "new"), 1)
    node, group = cluster.nodes.nodes[leader], cluster.nodes.group(leader)
    assert group is not None

    async def take_snapshot() -> None:
        assert node.snapshotter.start(group)

    cluster.run(leader, take_snapshot())
    cluster.wait_until(lambda: group.snapshot_index)
    cluster.nodes.kill(other)
    cluster.sleep(0.02)
    monkeypatch.undo()
    assert cluster.nodes.nodes[lagging].disk_space.state() is SpaceState.NORMAL
    assert cluster.add(leader, ObjectName("cell", "new"), 1).problem is None


def test_full_follower_keeps_its_reserves_during_an_outage_of_the_other() -> None:
    cluster = ObjectsCluster(storage=STORAGE)
    other, full = sorted({0, 1, 2} - {cluster.leader})
    limit_disks(cluster, [full], 12)
    write(cluster, 0, 90)
    cluster.nodes.kill(other)
    cluster.sleep(5)
    cluster.boot(other)
    cluster.sleep(3)
    space = cluster.nodes.nodes[full].disk_space
    assert space.available_bytes() > space.needed_bytes() - SEGMENT_BYTES // 2, "the next snapshots must fit"
    for cell in cells_of(cluster, 0, 90):
        assert cluster.run(full, cluster.frontend(full).delete(cell, timeout_s=1)).problem is None
    cluster.wait_until(lambda: not space.is_full(), 10)


def test_limits_of_a_peer_outlast_an_outage_until_it_stops_reporting_them() -> None:
    cluster = ObjectsCluster(storage=STORAGE)
    leader, node = cluster.leader, cluster.follower
    space, network = cluster.nodes.nodes[leader].disk_space, cluster.simulation.network
    limit_disks(cluster, [node], 2)
    network.cut(node_host(node), node_host(leader))
    cluster.sleep(5)
    assert space.full_peers() == {node}
    cluster.nodes.kill(node)
    network.heal(node_host(node), node_host(leader))
    cluster.nodes.disks[node].capacity_bytes = None
    cluster.boot(node)
    cluster.wait_until(lambda: not space.full_peers(), 10)
