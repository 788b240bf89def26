"""Tests of race conditions in replication, run on simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ConnectionLoss, ServerError
from quorate.client.zookeeper.watches import WatchEvent
from quorate.consensus.raft.state import RaftState
from quorate.node.config.config import ReplicationConfig
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.services.zookeeper.frontend import ZooKeeperFrontend
from quorate.simulation.harness.cluster import node_host
from quorate.storage.snapshots import SnapshotReceiver, SnapshotWriter
from quorate.storage.wal.log import WriteAheadLog
from tests.support.marks import soak
from tests.support.node.simulated_cluster import PROTOCOL, ZooKeeperCluster, endpoint_of, retry

SMALL_LOG_CACHE = ReplicationConfig(max_log_cache_bytes=64 << 10, max_message_bytes=16 << 10)


def make_client(cluster: ZooKeeperCluster, *nodes: int) -> ZooKeeperClient:
    hosts = [endpoint_of(node) for node in nodes or cluster.nodes]
    return ZooKeeperClient(hosts, Random(1), timeout_ms=4_000)


def write_many(cluster: ZooKeeperCluster, node: int, count: int) -> None:
    async def work() -> None:
        async with asyncio.timeout(60), make_client(cluster, node) as client:
            if await client.exists("/big") is None:
                await client.create("/big")
            for _ in range(count):
                await client.set("/big", bytes(1_000))

    cluster.run(work())


def start_cluster(
    count: int = 3, replication: ReplicationConfig | None = None, protocol: str = PROTOCOL
) -> tuple[ZooKeeperCluster, int, int]:
    """Start a cluster and return it with its leader and one follower."""
    cluster = ZooKeeperCluster(count, seed=1, replication=replication, protocol=protocol)
    leader = cluster.start_all()
    return cluster, leader, next((node for node in cluster.nodes if node != leader), leader)


def slow_down_installs(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Make loading a snapshot take as long as it would for a large store."""
    install = SnapshotTransfers._load_chunks

    async def delayed(self: SnapshotTransfers, *arguments: object) -> object:
        await asyncio.sleep(seconds)
        return await install(self, *arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(SnapshotTransfers, "_load_chunks", delayed)


def delay_installs(monkeypatch: pytest.MonkeyPatch, seconds: float) -> list[int]:
    """Slow down the WAL sync that records a snapshot. The returned list collects the snapshots' indexes."""
    install, indexes = SnapshotTransfers.install, []

    def delayed(self: SnapshotTransfers, group_id: int, index: int) -> None:
        indexes.append(index)
        asyncio.get_running_loop().call_later(seconds, install, self, group_id, index)

    monkeypatch.setattr(SnapshotTransfers, "install", delayed)
    return indexes


def assert_catches_up(cluster: ZooKeeperCluster, node: int, leader: int) -> None:
    cluster.wait_for(lambda: cluster.applied_index(node) >= cluster.applied_index(leader) or None, timeout_s=60)
    assert not cluster.nodes[node].failed.done()
    assert cluster.stores[node].digest() == cluster.stores[leader].digest()


@pytest.mark.integration
def test_follower_handles_a_newer_snapshot_while_loading_an_older_one(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, lagging = start_cluster(replication=SMALL_LOG_CACHE)
    cluster.lose_power(lagging)
    write_many(cluster, leader, 600)
    slow_down_installs(monkeypatch, 4.0)
    finish = SnapshotReceiver.finish

    async def delayed(self: SnapshotReceiver) -> object:
        # Delay the acknowledgment until the leader has compacted its log beyond this snapshot.
        await asyncio.sleep(1.0)
        return await finish(self)

    monkeypatch.setattr(SnapshotReceiver, "finish", delayed)
    cluster.start_and_wait(lagging)
    cluster.pass_time(0.5)
    write_many(cluster, leader, 600)
    cluster.pass_time(2.0)
    write_many(cluster, leader, 100)
    cluster.pass_time(12.0)
    assert_catches_up(cluster, lagging, leader)
    cluster.close()


@pytest.mark.integration
def test_follower_handles_a_newer_snapshot_before_an_older_one_is_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, lagging = start_cluster(replication=SMALL_LOG_CACHE)
    cluster.lose_power(lagging)
    write_many(cluster, leader, 200)
    indexes = delay_installs(monkeypatch, 1.0)
    cluster.start_and_wait(lagging)
    write_many(cluster, leader, 200)
    cluster.pass_time(2.0)
    assert len(indexes) >= 2
    assert_catches_up(cluster, lagging, leader)
    cluster.close()


@pytest.mark.integration
def test_watch_fires_for_a_change_in_the_first_of_two_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that saw the first snapshot's zxid without an event would restore its watch beyond that change."""
    cluster, leader, lagging = start_cluster(replication=SMALL_LOG_CACHE)
    watcher, events = ZooKeeperClient([endpoint_of(lagging)], Random(2), timeout_ms=30_000), list[WatchEvent]()
    peers, indexes = [node for node in cluster.nodes if node != lagging], delay_installs(monkeypatch, 3.0)

    async def watch() -> None:
        await watcher.__aenter__()
        await watcher.create("/watched")
        await watcher.get("/watched", events.append)

    async def change() -> None:
        async with make_client(cluster, leader) as client:
            await client.set("/watched", b"new")

    async def read_until_changed() -> None:
        while (await retry(lambda: watcher.get("/watched"), ConnectionLoss))[0] != b"new":  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    def fall_behind(before_writes: Callable[[], object]) -> None:
        count = len(indexes)
        for peer in peers:
            cluster.partition(lagging, peer)
        before_writes()
        write_many(cluster, leader, 200)
        for peer in peers:
            cluster.simulation.network.reset(node_host(lagging), node_host(peer))  # This drops the entries in transit.
            cluster.heal(lagging, peer)
        cluster.wait_for(lambda: indexes[count:] or None)

    cluster.run(watch())
    fall_behind(lambda: cluster.run(change()))
    fall_behind(lambda: None)
    assert cluster.applied_index(lagging) < indexes[0]
    cluster.run(read_until_changed())
    assert [event.path for event in events] == ["/watched"]
    assert_catches_up(cluster, lagging, leader)
    cluster.run(watcher.close())
    cluster.close()


@pytest.mark.integration
def test_snapshot_from_a_peer_supersedes_a_local_one() -> None:
    cluster, leader, lagging = start_cluster(replication=SMALL_LOG_CACHE)
    write_many(cluster, leader, 60)
    cluster.pass_time(1)
    cluster.lose_power(lagging)
    write_many(cluster, leader, 600)
    node = cluster.start_and_wait(lagging)
    cluster.disks[lagging].sync_s = (0.5, 0.5)
    for _ in range(40):
        cluster.run(_call(node.snapshotter.request_all))
        cluster.pass_time(0.05)
    assert_catches_up(cluster, lagging, leader)
    cluster.close()


async def _call(action: object) -> object:
    return action()  # type: ignore[operator]


def test_failed_snapshot_leaves_no_partial_file(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, _ = start_cluster(1)
    write_many(cluster, leader, 20)
    disk = cluster.disks[leader]
    node = cluster.nodes[leader]

    def raise_os_error(self: SnapshotWriter, *arguments: object) -> None:
        raise OSError(24, "too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(SnapshotWriter, "__init__", raise_os_error)
        cluster.run(_call(node.snapshotter.request_all))
        cluster.pass_time(1)
    assert node.status().groups[0].snapshot_index == 0
    cluster.run(_call(node.snapshotter.request_all))
    cluster.wait_for(lambda: node.status().groups[0].snapshot_index or None)
    assert not node.failed.done()
    assert [name for name in disk.list("snapshots") if name.endswith(".partial")] == []
    cluster.close()


@pytest.mark.integration
def test_follower_with_a_full_disk_rejects_writes_promptly() -> None:
    cluster, leader, follower = start_cluster()

    async def connect() -> ZooKeeperClient:
        client = make_client(cluster, follower)
        await client.start()
        return client

    client = cluster.run(connect())
    disk = cluster.disks[follower]
    disk.capacity_bytes = disk.used_bytes()
    write_many(cluster, leader, 400)

    async def write() -> None:
        async with asyncio.timeout(10):
            with pytest.raises(ServerError) as caught:
                await client.create("/x")
            assert caught.value.code == -1

    cluster.run(write())
    disk.capacity_bytes = None
    cluster.pass_time(5)

    async def write_again() -> None:
        await client.create("/x")
        await client.close()

    cluster.run(write_again())
    assert_catches_up(cluster, follower, leader)
    cluster.close()


def fill_leader_disk(cluster: ZooKeeperCluster, leader: int) -> None:
    disk = cluster.disks[leader]
    disk.capacity_bytes = disk.used_bytes()
    with pytest.raises(ServerError):
        write_many(cluster, leader, 400)


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_leader_with_a_full_disk_transfers_its_leadership(protocol: str) -> None:
    cluster, leader, follower = start_cluster(protocol=protocol)
    fill_leader_disk(cluster, leader)
    cluster.pass_time(2)
    write_many(cluster, follower, 100)
    cluster.disks[leader].capacity_bytes = None
    cluster.pass_time(5)
    write_many(cluster, leader, 1)
    cluster.close()


@pytest.mark.integration
def test_leadership_stays_with_the_node_that_has_space_until_a_quorum_can_write() -> None:
    cluster, leader, follower = start_cluster()
    cluster.lose_power(follower)
    cluster.pass_time(3)
    assert cluster.leader() == leader
    fill_leader_disk(cluster, leader)
    cluster.pass_time(5)
    [successor] = {0, 1, 2} - {leader, follower}
    assert cluster.leader() == successor
    with pytest.raises(ServerError):
        write_many(cluster, successor, 1)
    cluster.start(follower)
    cluster.pass_time(5)
    write_many(cluster, follower, 1)
    cluster.close()


@pytest.mark.integration
def test_leader_with_a_full_disk_stays_until_a_successor_can_be_elected() -> None:
    """With flexible quorums, the other voters may be enough to commit but too few to elect."""
    cluster, leader, _ = start_cluster(5, protocol="paxos:4+2")
    followers = [node for node in cluster.nodes if node != leader]
    for node in followers[:2]:
        cluster.lose_power(node)
    fill_leader_disk(cluster, leader)
    cluster.pass_time(5)
    assert cluster.leader() == leader
    cluster.start(followers[0])
    cluster.pass_time(5)
    write_many(cluster, followers[2], 1)
    cluster.close()


def test_node_handles_peer_messages_while_its_frontends_start(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, _, lagging = start_cluster()
    cluster.lose_power(lagging)
    original_start = ZooKeeperFrontend.start

    async def delayed(self: ZooKeeperFrontend) -> None:
        await asyncio.sleep(1)
        await original_start(self)

    monkeypatch.setattr(ZooKeeperFrontend, "start", delayed)
    node = cluster.start_and_wait(lagging)
    cluster.pass_time(1)
    assert not node.failed.done()
    cluster.close()


def test_node_acknowledges_no_unpersisted_entries_after_an_internal_error(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, follower = start_cluster(protocol="raft")
    commit = RaftState.commit
    has_failed = False

    def failing_commit(self: RaftState, index: int) -> bool:
        nonlocal has_failed
        if self.node_id == follower and self._log_changed and not has_failed:
            has_failed = True
            raise AssertionError("injected bug after the in-memory log was changed")
        return commit(self, index)

    monkeypatch.setattr(RaftState, "commit", failing_commit)
    exits: list[tuple[int, BaseException]] = []
    cluster.on_exit = lambda node, error, _: exits.append((node, error))
    write_many(cluster, leader, 5)
    (node, error) = exits.pop()
    assert (node, type(error)) == (follower, AssertionError) and not exits
    match_index = cluster.nodes[leader].status().groups[0].match_indexes[str(follower)]
    disk = cluster.disks[follower]
    _, recovery = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    indexes = [entry.index for entry in recovery.groups[1].entries]
    assert indexes == list(range(1, len(indexes) + 1))
    assert match_index <= len(indexes)
    cluster.close()


@pytest.mark.integration
@pytest.mark.parametrize("power_loss", [False, True])
@pytest.mark.parametrize("seed", [0, *soak(1, 2, 3)])
def test_applied_pipelined_writes_are_always_a_prefix(seed: int, power_loss: bool) -> None:
    """If the leader fails during pipelined writes, the applied writes of each connection form a prefix without gaps.

    The followers see a connection reset if the leader's process is killed, and silence if it loses power.
    """
    from tests.support.zookeeper.raw_client import RawClient

    cluster = ZooKeeperCluster(3, seed)
    leader = cluster.start_all()
    follower = next(node for node in cluster.nodes if node != leader)

    async def send_creates(number: int, raw: RawClient) -> None:
        for index in range(2_000):
            if raw.writer.is_closing() or raw.reader.at_eof() or raw.reader.exception() is not None:
                return
            raw.send_create(index + 1, b"/c%d-%06d" % (number, index))
            await asyncio.sleep(0.00005)

    async def begin() -> list[asyncio.Task[None]]:
        connections = [await RawClient.open(endpoint_of(follower)) for _ in range(8)]
        loop = asyncio.get_running_loop()
        return [loop.create_task(send_creates(number, raw)) for number, raw in enumerate(connections)]

    senders = cluster.run(begin())
    cluster.pass_time(0.05 + seed * 0.0013)
    cluster.kill(leader, power_loss=power_loss)
    cluster.wait_for_leader()
    cluster.pass_time(5)

    async def end() -> set[str]:
        for task in senders:
            task.cancel()
        async with make_client(cluster) as client:
            await client.sync()
            return set(await client.get_children("/"))

    names = cluster.run(end())
    for number in range(8):
        applied = sorted(int(name.split("-")[1]) for name in names if name.startswith(f"c{number}-"))
        assert applied == list(range(len(applied)))
    cluster.close()


@pytest.mark.parametrize("interruption", ["snapshot", "kill"])
def test_partly_applied_entry_survives_a_snapshot_or_crash(interruption: str) -> None:
    """Applying an entry's commands takes several event loop iterations, and other events can occur between them."""
    cluster, leader, follower = start_cluster()
    group = cluster.group(follower)
    assert group is not None
    observed_zxids: list[int] = []

    async def write() -> None:
        async with make_client(cluster, leader) as client:
            await client.create("/counted")
            await asyncio.gather(*(client.set("/counted", b"%d" % number) for number in range(100)))

    async def observe_mid_entry() -> None:
        while not group.is_mid_entry():  # noqa: ASYNC110 - this is true for only one loop iteration
            await asyncio.sleep(0)
        observed_zxids.append(cluster.stores[follower].zxid)
        if interruption == "snapshot":
            assert cluster.nodes[follower].snapshotter.start(group)

    cluster.simulation.start(cluster.machine(follower), observe_mid_entry())
    cluster.run(write())
    assert 0 < observed_zxids[0] < cluster.stores[leader].zxid
    cluster.wait_for(lambda: interruption == "kill" or group.snapshot_index > 0 or None)
    cluster.kill(follower)
    cluster.start_and_wait(follower)
    assert_catches_up(cluster, follower, leader)
