"""Tests for when simulated nodes take snapshots, and for the eviction of applied entries from memory."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence
from types import SimpleNamespace

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.common.runtime.scheduler import Priority
from quorate.node.config.config import ReplicationConfig
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.pinned_snapshot import PinnedSnapshot
from quorate.node.storage import snapshotter
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.simulation.harness.cluster import SERVICE_GROUP
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of

VALUE_BYTES = 4_000
SMALL_CACHE = ReplicationConfig(max_log_cache_bytes=2 * VALUE_BYTES)


def write(cluster: ZooKeeperCluster, znodes: int, updates: int, nodes: Sequence[int] = ()) -> None:
    """Create the znodes if necessary, and then update them in turn."""

    async def run() -> None:
        endpoints = [endpoint_of(node) for node in nodes or cluster.nodes]
        async with ZooKeeperClient(endpoints, cluster.random, timeout_ms=4_000) as client:
            for number in range(znodes):
                if await client.exists(f"/{number}") is None:
                    await client.create(f"/{number}", bytes(VALUE_BYTES))
            for number in range(updates):
                await client.set(f"/{number % znodes}", b"%*d" % (VALUE_BYTES, number))

    cluster.run(run())
    cluster.pass_time(1)


def group_of(cluster: ZooKeeperCluster, node: int) -> ReplicatedGroup:
    group = cluster.group(node)
    assert group is not None
    return group


def evicted_index(cluster: ZooKeeperCluster, node: int) -> int:
    return group_of(cluster, node).replica.status().first_index - 1


def evict_and_limit_space(cluster: ZooKeeperCluster, nodes: Collection[int]) -> None:
    """Make the nodes evict entries that follow their snapshots, and leave them too little space for new snapshots."""
    write(cluster, 150, 20)
    while any(evicted_index(cluster, node) <= group_of(cluster, node).snapshot_index for node in nodes):
        write(cluster, 1, 5)
    for node in nodes:
        cluster.disks[node].capacity_bytes = cluster.disks[node].used_bytes() + 50 * VALUE_BYTES


def restart_wiped(cluster: ZooKeeperCluster, node: int) -> None:
    cluster.kill(node)
    cluster.wipe(node)
    cluster.start(node)


@pytest.fixture
def snapshots(monkeypatch: pytest.MonkeyPatch) -> dict[int, list[tuple[int, int]]]:
    """The index and size of each snapshot that the nodes have taken of the service."""
    taken: dict[int, list[tuple[int, int]]] = defaultdict(list)
    on_snapshot_taken = ReplicatedGroup.on_snapshot_taken

    def record(group: ReplicatedGroup, pinned: PinnedSnapshot, size_bytes: int) -> None:
        if group.group_id == SERVICE_GROUP:
            taken[group.node_id].append((pinned.index, size_bytes))
        on_snapshot_taken(group, pinned, size_bytes)

    monkeypatch.setattr(ReplicatedGroup, "on_snapshot_taken", record)
    return taken


@pytest.mark.integration
def test_snapshots_of_a_large_store_are_proportional_to_the_writes_and_staggered(
    snapshots: dict[int, list[tuple[int, int]]],
) -> None:
    cluster, znodes, updates = ZooKeeperCluster(), 200, 800
    assert znodes * VALUE_BYTES > 10 * cluster.settings.storage.snapshot_threshold_bytes
    cluster.start_all()
    write(cluster, znodes, 0)
    snapshots.clear()
    write(cluster, znodes, updates)
    for node in cluster.nodes:
        assert 0.5 < sum(size for _, size in snapshots[node]) / (updates * VALUE_BYTES) < 2
        assert cluster.nodes[node]._wal.size_bytes() < 1.5 * znodes * VALUE_BYTES
    intervals = {snapshots[node][-1][0] - snapshots[node][-2][0] for node in cluster.nodes}
    assert max(intervals) > 1.1 * min(intervals)


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_node_that_needs_evicted_entries_gets_a_new_snapshot(protocol: str) -> None:
    cluster = ZooKeeperCluster(replication=SMALL_CACHE, protocol=protocol)
    leader = cluster.start_all()
    write(cluster, 2, 6)
    assert evicted_index(cluster, leader) > group_of(cluster, leader).snapshot_index == 0
    wiped = (leader + 1) % 3
    restart_wiped(cluster, wiped)
    cluster.wait_for(lambda: (cluster.is_serving(wiped) and len(cluster.store_digests()) == 1) or None)
    assert group_of(cluster, leader).snapshot_index > 0


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_stopped_follower_catches_up_from_the_log_of_a_new_leader(protocol: str) -> None:
    cluster = ZooKeeperCluster(replication=SMALL_CACHE, protocol=protocol)
    leader = cluster.start_all()
    stopped, running = (leader + 1) % 3, (leader + 2) % 3
    cluster.kill(stopped)
    write(cluster, 2, 6)
    cluster.kill(leader)
    cluster.start(stopped)
    cluster.wait_for(lambda: (cluster.is_serving(stopped) and len(cluster.store_digests()) == 1) or None)
    assert group_of(cluster, stopped).snapshot_index == group_of(cluster, running).snapshot_index == 0


def test_failed_snapshot_is_retried_soon_if_a_peer_needs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ZooKeeperCluster(replication=SMALL_CACHE)
    leader = cluster.start_all()
    write(cluster, 2, 6)
    store = cluster.nodes[leader].snapshotter._snapshots

    def fail_once(*_: object) -> None:
        monkeypatch.undo()
        raise OSError("too many open files")

    monkeypatch.setattr(store, "create", fail_once)
    wiped = (leader + 1) % 3
    restart_wiped(cluster, wiped)
    cluster.wait_for(lambda: cluster.is_serving(wiped) or None, snapshotter.RETRY_DELAY_MS / 2_000)


@pytest.mark.integration
@pytest.mark.parametrize("node_count", [3, 5])
def test_leadership_reaches_the_only_node_with_space_for_a_snapshot(node_count: int) -> None:
    cluster = ZooKeeperCluster(node_count, replication=SMALL_CACHE)
    leader = cluster.start_all()
    *full, with_space, wiped = sorted(cluster.nodes.keys() - {leader})
    evict_and_limit_space(cluster, [leader, *full])
    restart_wiped(cluster, wiped)
    cluster.wait_for(lambda: cluster.is_serving(wiped) or None)
    assert cluster.leader() == with_space
    assert cluster.nodes[leader]._monitor.metrics.leader_transfers["full"] in (1, 2), "once for each group"


@pytest.mark.integration
def test_operator_is_told_if_no_node_has_space_for_a_snapshot(caplog: pytest.LogCaptureFixture) -> None:
    cluster = ZooKeeperCluster(replication=SMALL_CACHE)
    cluster.start_all()
    evict_and_limit_space(cluster, [0, 1])
    restart_wiped(cluster, 2)
    cluster.wait_for(lambda: "node 2 cannot catch up" in caplog.text or None)
    assert cluster.nodes[0].status().disk_full and not cluster.is_serving(2)
    cluster.disks[0].capacity_bytes = None
    cluster.wait_for(lambda: cluster.is_serving(2) or None, 60)


@pytest.mark.parametrize("cause", ["routine", "request", "backup"])
def test_only_a_routine_snapshot_is_paced_by_the_writes(monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    monkeypatch.setattr(snapshotter, "MIN_PACED_BYTES_PER_S", 1)
    monkeypatch.setattr(snapshotter, "PACING_DELAY_S", 0.1)
    cluster, znodes = ZooKeeperCluster(1), 200
    node = cluster.nodes[cluster.start_all()]
    group = group_of(cluster, 0)
    write(cluster, znodes, 0)
    turn = node.snapshotter._scheduler.turn

    async def slow_turn(priority: Priority) -> None:
        await asyncio.sleep(0.02)  # Lets a write arrive between any two chunks.
        await turn(priority)

    async def time_snapshot() -> float:
        async with ZooKeeperClient([endpoint_of(0)], cluster.random, timeout_ms=4_000) as client:
            start_s, index = cluster.simulation.now_s, group.snapshot_index
            cluster.simulation.start(cluster.machine(0), start_snapshot())
            while group.snapshot_index == index:
                await client.set("/0", bytes(500))
                await asyncio.sleep(0.01)
            return cluster.simulation.now_s - start_s

    async def start_snapshot() -> None:
        if cause == "request":
            node.snapshotter.request_all()
        elif cause == "backup":
            await node.operations.backup(None)
        else:
            node.snapshotter.start(group)

    monkeypatch.setattr(node.snapshotter, "_scheduler", SimpleNamespace(turn=slow_turn))
    assert (cluster.run(time_snapshot()) < 0.8) is (cause != "routine")


@pytest.mark.integration
def test_entries_are_not_rewritten_while_a_snapshot_is_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Trying that on every tick would starve the installation of a large snapshot under load."""
    cluster = ZooKeeperCluster(replication=SMALL_CACHE)
    leader = cluster.start_all()
    write(cluster, 2, 6)
    wiped, rewrites = (leader + 1) % 3, list[int]()
    monkeypatch.setattr(SnapshotTransfers, "_start_install", lambda *_: None)
    restart_wiped(cluster, wiped)
    cluster.wait_for(lambda: ((group := cluster.group(wiped)) is not None and group.is_installing()) or None)
    wal = cluster.nodes[wiped]._wal
    monkeypatch.setattr(wal, "rewrite_entries", rewrites.append)
    write(cluster, 2, 50, [leader])
    assert wal.size_bytes() > 2 * cluster.settings.storage.snapshot_threshold_bytes
    assert SERVICE_GROUP not in rewrites


def test_restart_replays_evicted_entries() -> None:
    cluster = ZooKeeperCluster(1, replication=SMALL_CACHE)
    node = cluster.start_all()
    write(cluster, 2, 6)
    digests = cluster.store_digests()
    assert evicted_index(cluster, node) > 0
    cluster.lose_power(node)
    cluster.start_all()
    assert cluster.store_digests() == digests
